//! Transaction: compares and operations, which only the log can serve.

use quorate_proto::v1;
use quorate_types::{Operation, boxed_future};

use crate::operations::Operations;
use crate::operations::rehearsal::is_rehearsal;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::validate;
use crate::strong::operations::{check_compares_allowed, check_puts_allowed};
use crate::strong::write::write_context;

impl Operations {
    /// Runs a transaction.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`]. A
    /// failed compare is not an error.
    #[boxed_future]
    pub(crate) async fn txn(
        &self,
        request: v1::TxnRequest,
        context: Context,
    ) -> Result<v1::TxnResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let options = keyspace.write_options();
        validate::transaction(&request, &options)?;
        check_compares_allowed(&request.compare, &keyspace.options)?;
        for (list, operations) in [("then", &request.then), ("otherwise", &request.otherwise)] {
            check_puts_allowed(list, operations, &keyspace.options)?;
        }
        self.schemas
            .check(&options, context.deadline, |checker| {
                checker.operations("then", &request.then)?;
                checker.operations("otherwise", &request.otherwise)
            })
            .await?;
        if is_rehearsal(&request) {
            self.rehearse_quotas(keyspace, &request, context).await?;
        }
        let consistency = request.consistency.as_ref();
        let context = write_context(keyspace, Operation::Transaction, consistency, context)?;
        self.transactions.run(keyspace, &request, context).await
    }
}
