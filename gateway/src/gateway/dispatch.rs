//! The entry point for every request: admits it, passes it to its operation, and records its metrics.

use prost::Message;
use quorate_cluster::transport::ENVELOPE_MAX_BYTES;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{Mode, NodeId};
use tonic::Code;

use crate::expiry::check_clock_for_ttl;
use crate::gateway::Gateway;
use crate::metrics::OperationLabel;
use crate::request::admission::waits_at_gate;
use crate::request::context::Context;
use crate::request::digest::digest_of;
use crate::request::errors::GatewayError;
use crate::request::receipt::as_micros;
use crate::request::response::{
    BoxedResult, attach_guard, effect_of, is_read_only_batch, payload_bytes, receipt_in,
};
use crate::request::validate;

/// Responses of at least this size count against the admission limit until the client has received them.
/// Smaller ones are bounded by the number of requests in flight.
pub const LARGE_RESPONSE_BYTES: usize = 16 << 10;

impl Gateway {
    /// Admits and executes a request of any kind, and records its metrics.
    ///
    /// # Errors
    ///
    /// A [`GatewayError`], which states the request's effect on the data.
    pub async fn serve(
        &self,
        mut request: Request,
        context: Context,
    ) -> Result<Response, GatewayError> {
        Ok(*self.dispatch(&mut request, context).await?)
    }

    /// Like [`Gateway::serve`]. Encrypts the request's secrets in place, and may assign it a request ID.
    pub(crate) async fn dispatch(&self, request: &mut Request, context: Context) -> BoxedResult {
        let operation = OperationLabel::for_request(request);
        let is_read_only_batch = is_read_only_batch(request);
        let mut result = self.admit_and_execute(request, context).await.and_then(|mut response| {
            if context.forwarded.is_none() {
                self.shared.secrets.open_response(&mut response)?;
            }
            self.reserve_response_memory(&mut response, is_read_only_batch)?;
            Ok(response)
        });
        if context.forwarded.is_some() {
            // The node that the client is connected to counts it as a request.
            self.meters().forwarded();
            return result;
        }
        match &mut result {
            Ok(response) => {
                self.add_region(response);
                let latency = context.arrived.elapsed();
                self.meters().record_served(operation, response, latency);
                self.shared.latencies.record(response, latency);
            }
            // The caller checks the leases' keys next, and may then repeat the request.
            Err(error) if context.is_owner_only && error.code() == Code::PermissionDenied => {}
            Err(error) => self.meters().record_failure(operation, error.code()),
        }
        result
    }

    async fn admit_and_execute(&self, request: &mut Request, context: Context) -> BoxedResult {
        self.check_serving(request, &context)?;
        if self.refuses_late_write(request) {
            return Err(GatewayError::NoCpuTime);
        }
        let permit = match request {
            _ if waits_at_gate(request) => {
                Some(self.admission().enter(request_bytes(request), context.deadline).await?)
            }
            Request::LeaseShow(_) => Some(self.admission().admit(0)?),
            _ => None,
        };
        let result = self.execute_admitted(request, context).await;
        permit.into_iter().for_each(|it| it.finish(context.deadline));
        result
    }

    /// Whether a request is refused for lack of CPU time. If so, it has been counted. Starting it first would take as
    /// much CPU time as serving it does.
    pub(crate) fn refuses_on_arrival(&self, request: &mut Request) -> bool {
        let gate = self.admission().gate();
        gate.client_tasks().is_limited()
            && waits_at_gate(request)
            && (gate.refuses_arrival() || self.refuses_late_write(request))
    }

    /// An eventual write that is resent or delayed must ask other nodes for its first attempt, and often bypasses the
    /// log. If an overloaded node served those, it would refuse more new writes, which would then return late too.
    fn refuses_late_write(&self, request: &mut Request) -> bool {
        self.admission().gate().refuses_costly(|| self.is_late_write(request))
    }

    fn is_late_write(&self, request: &mut Request) -> bool {
        let id = request.request_id_mut().and_then(|id| *id);
        id.is_some_and(|id| self.causality().is_late(&id)) && self.may_be_eventual(request)
    }

    fn may_be_eventual(&self, request: &Request) -> bool {
        let is_eventual = |rung: &v1::Rung| rung.level() == v1::Level::Eventual;
        let catalog = self.node().catalog();
        let keyspace = request.keyspace().and_then(|name| catalog.keyspace(name));
        request.consistency().is_some_and(|it| it.rungs.iter().any(is_eventual))
            || keyspace.is_some_and(|it| it.options.mode == Mode::Eventual)
    }

    async fn execute_admitted(&self, request: &mut Request, context: Context) -> BoxedResult {
        // It may have become late in the queue.
        if self.refuses_late_write(request) {
            return Err(GatewayError::NoCpuTime);
        }
        self.admission().gate().simulate_costly(|| self.is_late_write(request));
        if let Some(name) = request.keyspace() {
            self.shared.router.require_keyspace(name, &context).await?;
        }
        self.check_writable(request, &context)?;
        let documents = &self.shared.documents;
        let checked = if context.forwarded.is_none() && documents.needs_check(request) {
            documents.check(request, context).await?
        } else {
            None
        };
        let _sealing_key =
            if context.forwarded.is_none() && self.shared.secrets.needs_sealing(request)? {
                self.shared.secrets.seal_request(request, context).await?
            } else {
                None
            };
        // A forwarded request brings its own digest.
        let digest = if context.forwarded.is_none() { digest_of(request) } else { context.digest };
        let context = Context { digest, ..context };
        match checked {
            Some(checked) => documents.execute(request, checked, context).await,
            None => self.shared.operations.execute_with_known_ranges(request, context).await,
        }
    }

    /// Adds the serving node's region, and its distance from this node, to the receipt.
    fn add_region(&self, response: &mut Response) {
        let distances = self.node().distances();
        if distances.has_regions()
            && let Some(receipt) = receipt_in(response)
        {
            let node = NodeId(receipt.node);
            receipt.region = self.node().catalog().region_of(node).to_owned();
            receipt.distance_us = as_micros(distances.round_trip_to(node));
        }
    }

    pub(super) fn check_serving(
        &self,
        request: &Request,
        context: &Context,
    ) -> Result<(), GatewayError> {
        self.shared.lifecycle.check_serving()?;
        if context.forwarded.is_none() {
            self.check_clock()?;
            check_clock_for_ttl(self.node(), request)?;
        }
        Ok(())
    }

    /// Refuses client writes to a read-only copy.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the command that makes the copy writable.
    fn check_writable(&self, request: &Request, context: &Context) -> Result<(), GatewayError> {
        // Renewing a lease changes no key. Revoking one would delete keys that the source still has.
        let is_renewal = matches!(request, Request::LeaseKeepAlive(_));
        if context.forwarded.is_some() || is_renewal || !request.is_write() {
            return Ok(());
        }
        let catalog = self.node().catalog();
        let keyspace = request.keyspace().and_then(|name| catalog.keyspace(name));
        match keyspace.and_then(|keyspace| keyspace.copied_by()) {
            None => Ok(()),
            Some(v1::Link { name, keyspace, endpoints, .. }) => Err(GatewayError::field(
                "keyspace",
                format!(
                    "`{keyspace}` is a read-only copy; write to {}, or run `quorate link promote {name}` if \
                     that cluster is lost",
                    endpoints.join(",")
                ),
            )),
        }
    }

    /// Reserves memory for a large response until the client has received it.
    fn reserve_response_memory(
        &self,
        response: &mut Response,
        is_read_only_batch: bool,
    ) -> Result<(), GatewayError> {
        let bytes = payload_bytes(response);
        if bytes >= LARGE_RESPONSE_BYTES {
            let effect = effect_of(response, is_read_only_batch);
            // The codec would reject it without reporting its effect, and would close its pipeline.
            if bytes > RESPONSE_MAX_BYTES && response.encoded_len() > ENVELOPE_MAX_BYTES {
                return Err(GatewayError::ResponseTooLarge {
                    advice: "request less data at a time".into(),
                    effect,
                    transaction: None,
                });
            }
            let reservation = self.admission().reserve_response(bytes, effect)?;
            attach_guard(response, reservation);
        }
        Ok(())
    }
}

/// Bytes of keys and values that a request carries.
pub(crate) fn request_bytes(request: &Request) -> usize {
    let total_bytes = |operations: &[v1::Operation]| -> usize {
        operations.iter().map(validate::operation_bytes).sum()
    };
    match request {
        Request::Get(get) => get.key.len(),
        Request::Put(put) => put.key.len() + put.value.len(),
        Request::Delete(delete) => delete.key.len(),
        Request::Scan(scan) => scan.encoded_len(),
        Request::Query(query) => query.encoded_len(),
        Request::Aggregate(aggregate) => aggregate.encoded_len(),
        Request::Batch(batch) => total_bytes(&batch.operations),
        Request::Touch(touch) => touch.key.len(),
        Request::CompareAndSet(cas) => cas.key.len() + cas.value.len(),
        Request::Txn(txn) => total_bytes(&txn.then) + total_bytes(&txn.otherwise),
        Request::History(history) => history.key.len(),
        Request::Outcome(outcome) => outcome.handle.len(),
        Request::AwaitConverged(converge) => converge.key.len() + converge.context.len(),
        Request::LeaseKeepAlive(kept) => kept.ids.len() * size_of::<u64>(),
        Request::LeaseGrant(_) | Request::LeaseRevoke(_) | Request::LeaseShow(_) => 0,
        Request::Update(update) => {
            update.key.len() + quorate_proto::changes::bytes_of(update.change.as_ref())
        }
    }
}
