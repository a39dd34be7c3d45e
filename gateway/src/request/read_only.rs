//! Refuses client writes to a keyspace that a link maintains as a read-only copy.

use quorate_proto::v1::{self, pipeline_request::Request};

use crate::gateway::Gateway;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace_of;

impl Gateway {
    /// Refuses client writes to a read-only copy.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the command that makes the copy writable.
    pub(crate) fn may_change(
        &self,
        request: &Request,
        context: &Context,
    ) -> Result<(), GatewayError> {
        // Leases granted before the link was created can still be renewed and revoked.
        let is_of_lease = matches!(
            request,
            Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_)
        );
        if context.forwarded.is_some() || is_of_lease || !request.is_write() {
            return Ok(());
        }
        let catalog = self.node().catalog();
        let keyspace = keyspace_of(request).and_then(|name| catalog.keyspace(name));
        match keyspace.and_then(|keyspace| keyspace.copied_by()) {
            None => Ok(()),
            Some(v1::Link {
                name,
                keyspace,
                endpoints,
                ..
            }) => Err(GatewayError::field(
                "keyspace",
                format!(
                    "`{keyspace}` is a copy to read: write at {}, or, if that cluster is gone, `quorate link promote {name}`",
                    endpoints.join(",")
                ),
            )),
        }
    }
}
