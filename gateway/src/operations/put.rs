//! Put: writes one key through the log or the eventual store.

use quorate_proto::v1;
use quorate_types::{Operation, boxed_future};

use crate::operations::Operations;
use crate::operations::touch::check_ttl_change;
use crate::request::consistency::{self, WritePlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::put_expiry::ExpiryFields;
use crate::request::{lease, validate};
use crate::strong::write::check_put_allowed;

impl Operations {
    /// Writes one key.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]; the outcome is unknown only where the error says so.
    #[boxed_future]
    pub(crate) async fn put(
        &self,
        request: &v1::PutRequest,
        context: Context,
    ) -> Result<v1::PutResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let options = &keyspace.options;
        let consistency = request.consistency.as_ref();
        validate::key("key", &request.key, options)?;
        validate::value("value", &request.value, options)?;
        check_put_allowed(&request.key, options)?;
        self.schemas
            .check(options, context.deadline, |checker| {
                checker.value("value", &request.key, &request.value)
            })
            .await?;
        let (expires_at, ttl_ms, keep_ttl) = (request.expires_at, request.ttl_ms, request.keep_ttl);
        let fields = ExpiryFields { expires_at, ttl_ms, keep_ttl, lease: request.lease };
        let expiry = fields.validate(&request.key, options, &self.node)?;
        if request.keep_ttl {
            check_ttl_change("keep_ttl", keyspace, consistency)?;
        }
        self.causality.fence(keyspace, &request.key, consistency, &context).await?;
        if request.keep_ttl && request.lease == 0 {
            self.check_can_keep_lease(keyspace, &request.key, context).await?;
        }
        lease::check(keyspace, request.lease)?;
        match consistency::write_plan(&keyspace.name, options.mode, Operation::Write, consistency)?
        {
            WritePlan::Strong(budget) => {
                self.strong.put(keyspace, expiry, request, context.within(budget)).await
            }
            WritePlan::Eventual(plan) => {
                lease::reject_eventual(request.lease)?;
                self.eventual.put(keyspace, &plan, expiry, request, context).await
            }
        }
    }
}
