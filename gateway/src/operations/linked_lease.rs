//! Refuses a write that asks to keep its key's lease, if that lease is in a linked cluster.

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1;
use quorate_types::{LeaseId, Mode};

use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::lease::linked_lease_error;

impl Operations {
    /// Checks a write with `keep_ttl` and without a lease of its own. In a keyspace with a bidirectional link, this
    /// costs a read. A value that arrives after it is concurrent with the write.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Field`], or the failure of the read.
    pub(super) async fn check_can_keep_lease(
        &self,
        keyspace: &KeyspaceView,
        key: &Bytes,
        context: Context,
    ) -> Result<(), GatewayError> {
        let is_linked = keyspace.link.is_some() && keyspace.options.mode == Mode::Mixed;
        if !is_linked || context.forwarded.is_some() {
            return Ok(());
        }
        let get = v1::GetRequest {
            keyspace: keyspace.name.clone(),
            key: key.clone(),
            with_lease: true,
            ..v1::GetRequest::default()
        };
        if self.get(&get, context).await?.lease == LeaseId::LINKED.0 {
            return Err(linked_lease_error("keep_ttl"));
        }
        Ok(())
    }
}
