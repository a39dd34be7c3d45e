//! Memory for the responses of etcd's KV service: while a range is read, and until the client has
//! received a response.

use bytes::Bytes;
use quorate_gateway::LARGE_RESPONSE_BYTES;
use quorate_gateway::request::admission::AssemblyReservation;
use quorate_gateway::request::response::with_guard;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_types::Effect;
use tonic::Status;

use super::admission::to_etcd_status;
use super::{EtcdStore, errors};

/// One read may hold this many times the node's budget for responses. A `RangeStream` in key order has no such limit.
const RANGE_MAX_BUDGETS: usize = 2;
/// The response to an applied change is never dropped for load up to this size: one previous value.
const APPLIED_MAX_BYTES: usize = 2 << 20;

/// Accounts for the `held_bytes` of a range that is being read.
///
/// # Errors
///
/// `OUT_OF_RANGE` above [`RANGE_MAX_BUDGETS`]; "too many requests" if other responses use the memory.
pub(super) fn reserve_range_memory(
    assembling: &mut AssemblyReservation,
    held_bytes: usize,
) -> Result<(), Status> {
    let max_bytes = assembling.budget_bytes().saturating_mul(RANGE_MAX_BUDGETS);
    if held_bytes > max_bytes {
        return Err(Status::out_of_range(format!(
            "etcdserver: the response exceeds the limit of {max_bytes} bytes; read the range in pages with a limit, or use RangeStream"
        )));
    }
    assembling.resize(held_bytes).map_err(to_etcd_status)
}

/// Collects the rows of a response. Returns whether its request changed a key.
fn collect_rows<'a>(response: &'a mut Response, rows: &mut Vec<&'a mut KeyValue>) -> bool {
    match response {
        Response::ResponseRange(range) => {
            rows.extend(&mut range.kvs);
            false
        }
        Response::ResponsePut(put) => {
            rows.extend(&mut put.prev_kv);
            true
        }
        Response::ResponseDeleteRange(delete) => {
            rows.extend(&mut delete.prev_kvs);
            delete.deleted > 0
        }
        Response::ResponseTxn(txn) => {
            let mut has_changed = false;
            for inner in txn.responses.iter_mut().flat_map(|one| &mut one.response) {
                has_changed |= collect_rows(inner, rows);
            }
            has_changed
        }
    }
}

impl EtcdStore {
    /// Counts the keys of a lease against the node's limit until the client has received them.
    ///
    /// # Errors
    ///
    /// As [`reserve_range_memory`].
    pub(super) fn reserve_keys_memory(&self, keys: &mut [Bytes]) -> Result<(), Status> {
        let bytes: usize = keys.iter().map(Bytes::len).sum();
        if let Some(first) = keys.first_mut().filter(|_| bytes >= LARGE_RESPONSE_BYTES) {
            let admission = self.gateway.admission();
            reserve_range_memory(&mut admission.start_assembly(), bytes)?;
            let reservation =
                admission.reserve_response(bytes, Effect::None).map_err(to_etcd_status)?;
            *first = with_guard(std::mem::take(first), reservation);
        }
        Ok(())
    }

    /// Counts a large response to a change against the node's limit until the client has received it.
    ///
    /// # Errors
    ///
    /// "too many requests" if the limit is reached and nothing was changed. A change that was applied
    /// loses only a response above [`APPLIED_MAX_BYTES`], with an error that says so.
    pub(super) fn reserve_response_memory(&self, response: &mut Response) -> Result<(), Status> {
        let mut rows = Vec::new();
        let has_changed = collect_rows(response, &mut rows);
        let bytes: usize = rows.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let is_exempt = bytes < LARGE_RESPONSE_BYTES || has_changed && bytes <= APPLIED_MAX_BYTES;
        let Some(first) = rows.first_mut().filter(|_| !is_exempt) else {
            return Ok(());
        };
        let reservation = self.gateway.admission().reserve_response(bytes, Effect::None);
        let reservation = reservation.map_err(|error| {
            if has_changed { errors::response_lost(&error) } else { to_etcd_status(error) }
        })?;
        first.key = with_guard(std::mem::take(&mut first.key), reservation);
        Ok(())
    }
}
