//! The entry point of every key or lease request from a client, over gRPC or HTTP.

use quorate_proto::v1::pipeline_request::Request;
use quorate_types::Mode;

use super::Principal;
use super::audit::code_of;
use crate::gateway::Gateway;
use crate::metrics::OperationLabel;
use crate::request::context::Context;
use crate::request::fields;
use crate::request::response::{BoxedResult, receipt_in};

impl Gateway {
    /// Completes a client's request, authorizes it and serves it.
    ///
    /// # Errors
    ///
    /// `UNAUTHENTICATED`, `PERMISSION_DENIED`, or any error of [`Gateway::serve`].
    pub(crate) async fn authorize_and_serve(
        &self,
        principal: &Principal,
        request: &mut Request,
        mut context: Context,
    ) -> BoxedResult {
        fields::fill_defaults(request, &mut context, |name| {
            let catalog = self.node().catalog();
            catalog
                .keyspace(name)
                .is_some_and(|keyspace| keyspace.options.mode == Mode::Eventual)
        });
        let call = OperationLabel::for_request(request).name();
        let audit = self.audit_request(principal, call, request);
        let traceparent = principal.traceparent.as_deref();
        let timed = self
            .slow_requests()
            .time(request, context.arrived, traceparent);
        let mut result = self
            .serve_with_limits(principal, timed.request, context)
            .await;
        timed.finish(&mut result);
        audit.finish(code_of(&result));
        if let Ok(response) = &mut result
            && let Some(receipt) = receipt_in(response)
        {
            fields::report_ignored(request, receipt);
        }
        result
    }
}
