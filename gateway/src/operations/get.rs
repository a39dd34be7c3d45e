//! Get: reads one key. Each rung of its ladder reads either committed state or the eventual store.

use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::{Revision, boxed_future};

use crate::causality::session::Views;
use crate::operations::Operations;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::{KeyRef, keyspace};
use crate::request::ladder::run_ladder;
use crate::request::validate;

impl Operations {
    /// Reads one key.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]. A missing key is not an error.
    #[boxed_future]
    pub(crate) async fn get(
        &self,
        request: &v1::GetRequest,
        context: Context,
    ) -> Result<v1::GetResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let at = Revision(request.at_revision);
        let consistency = request.consistency.as_ref();
        self.causality.fence(keyspace, &request.key, consistency, &context).await?;
        let read = self.strong.read_params(keyspace, &request.key, at, consistency, &context)?;
        let (request, with_lease, read) = (&request.key, request.with_lease, &read);
        let name = &keyspace.name;
        run_ladder(&read.plan, &context, |rung, context| async move {
            let level = rung.level;
            match read.eventual_copies(&self.node, level) {
                None => self.strong.get(keyspace, request, read, level, with_lease, context).await,
                Some(copies) => {
                    let key_ref = KeyRef {
                        keyspace,
                        range: read.range,
                        user_key: request,
                        key: read.key.clone(),
                    };
                    let resend = || {
                        Request::Get(v1::GetRequest {
                            keyspace: name.clone(),
                            key: request.clone(),
                            consistency: read.consistency(level),
                            at_revision: 0,
                            with_lease,
                        })
                    };
                    let eventual_read = Views { level, copies, session: &read.session };
                    self.eventual.get(&key_ref, &eventual_read, with_lease, &context, resend).await
                }
            }
        })
        .await
    }
}
