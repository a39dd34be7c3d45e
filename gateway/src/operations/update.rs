//! Update: changes a counter, set or map through the log or the eventual store.

use quorate_proto::{changes, v1};
use quorate_types::{Mode, Operation, boxed_future};

use crate::operations::Operations;
use crate::request::consistency::{self, WritePlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::validate;

impl Operations {
    /// Changes a counter, set or map.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]; the outcome is unknown only where the error says so.
    #[boxed_future]
    pub(crate) async fn update(
        &self,
        request: v1::UpdateRequest,
        context: Context,
    ) -> Result<v1::UpdateResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let update = changes::from_wire(request.change.as_ref())?;
        let consistency = request.consistency.as_ref();
        let mode = keyspace.options.mode;
        let plan = consistency::write_plan(&keyspace.name, mode, Operation::Write, consistency)?;
        let ttl = validate::ttl("ttl_ms", request.ttl_ms, &keyspace.options)?;
        match plan {
            WritePlan::Eventual(plan) => {
                self.eventual.update(keyspace, &plan, update, ttl, &request, context).await
            }
            WritePlan::Strong(budget) if mode == Mode::Mixed => {
                self.strong.update(keyspace, &request, ttl, context.within(budget)).await
            }
            WritePlan::Strong(_) => Err(GatewayError::NotImplemented {
                what: "updating a counter, set or map in a strong keyspace".to_owned(),
                alternative: "use a keyspace in mixed or eventual mode",
            }),
        }
    }
}
