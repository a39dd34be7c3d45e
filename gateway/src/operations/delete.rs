//! Delete: removes one key through the log or the eventual store.

use quorate_proto::v1;
use quorate_types::{Operation, boxed_future};

use crate::operations::Operations;
use crate::request::consistency::{self, WritePlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::validate;
use crate::strong::write::write_context;

impl Operations {
    /// Deletes one key, or runs one step of a prefix deletion.
    ///
    /// # Errors
    ///
    /// `COMPARE_FAILED` if `if_revision` does not match; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn delete(
        &self,
        request: v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        if request.prefix {
            return self.delete_prefix(request, context).await;
        }
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let options = &keyspace.options;
        validate::key("key", &request.key, options)?;
        if !request.page_token.is_empty() {
            return Err(GatewayError::field(
                "page_token",
                "a page token is only allowed when deleting a prefix",
            ));
        }
        let consistency = request.consistency.as_ref();
        self.causality.fence(keyspace, &request.key, consistency, &context).await?;
        // Only the log can evaluate a condition.
        if request.if_revision != 0 {
            let context = write_context(keyspace, Operation::CompareAndSet, consistency, context)?;
            return self.strong.delete(keyspace, &request, context).await;
        }
        match consistency::write_plan(&keyspace.name, options.mode, Operation::Write, consistency)?
        {
            WritePlan::Strong(budget) => {
                self.strong.delete(keyspace, &request, context.within(budget)).await
            }
            WritePlan::Eventual(plan) => {
                self.eventual.delete(keyspace, &plan, &request, context).await
            }
        }
    }
}
