//! A common trait for the responses of all operations, so that routing can unpack a peer's response and
//! complete its receipt generically.

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_storage::engine::Version;
use quorate_types::Effect;

use crate::request::budget::is_omitted;
use crate::request::errors::GatewayError;

/// The result of a request inside the gateway. A response has over 500 bytes and a request almost 300, and every
/// `async fn` that takes or returns one by value copies it. Requests are therefore borrowed, and responses boxed.
pub(crate) type BoxedResult = Result<Box<Response>, GatewayError>;

/// The response of an operation.
pub trait OperationResponse: Sized + Send {
    /// Extracts it from a peer's response, if that is of this type.
    fn unpack(response: Response) -> Option<Self>;
    /// Wraps it in a pipeline response.
    fn pack(self) -> Response;
    /// Returns its receipt, creating one if it is missing.
    fn receipt(&mut self) -> &mut v1::Receipt;
}

macro_rules! impl_operation_response {
    ($($response:ident = $variant:ident,)*) => {
        $(impl OperationResponse for v1::$response {
            fn unpack(response: Response) -> Option<Self> {
                match response {
                    Response::$variant(inner) => Some(inner),
                    _ => None,
                }
            }

            fn pack(self) -> Response {
                Response::$variant(self)
            }

            fn receipt(&mut self) -> &mut v1::Receipt {
                self.receipt.get_or_insert_default()
            }
        })*

        /// The receipt of a response of any type, if it has one.
        pub(crate) fn receipt_in(response: &mut Response) -> Option<&mut v1::Receipt> {
            match response {
                $(Response::$variant(inner) => inner.receipt.as_mut(),)*
                Response::Error(_) => None,
            }
        }
    };
}

impl_operation_response! {
    GetResponse = Get,
    PutResponse = Put,
    DeleteResponse = Delete,
    ScanResponse = Scan,
    QueryResponse = Query,
    AggregateResponse = Aggregate,
    BatchResponse = Batch,
    CompareAndSetResponse = CompareAndSet,
    TouchResponse = Touch,
    TxnResponse = Txn,
    HistoryResponse = History,
    OutcomeResponse = Outcome,
    UpdateResponse = Update,
    AwaitConvergedResponse = AwaitConverged,
    LeaseGrantResponse = LeaseGrant,
    LeaseKeepAliveResponse = LeaseKeepAlive,
    LeaseRevokeResponse = LeaseRevoke,
    LeaseShowResponse = LeaseShow,
}

/// The bytes of keys and values in a response, which admission control counts until it is sent.
pub fn payload_bytes(response: &Response) -> usize {
    let bytes_of = |entry: &Option<v1::KeyValue>| entry.as_ref().map_or(0, entry_bytes);
    match response {
        Response::Get(get) => {
            bytes_of(&get.entry)
                + get.siblings.iter().map(entry_bytes).sum::<usize>()
                + typed_bytes(get.typed.as_ref())
        }
        Response::Update(update) => typed_bytes(update.typed.as_ref()),
        Response::LeaseShow(show) => {
            let lease_keys = show.held.iter().flat_map(|lease| &lease.keys);
            show.keys.iter().chain(lease_keys).map(Bytes::len).sum()
        }
        Response::Scan(scan) => {
            scan.entries.iter().map(entry_bytes).chain(scan.prefixes.iter().map(Bytes::len)).sum()
        }
        Response::Query(query) => {
            let terms = query.terms.iter().map(Message::encoded_len);
            query.entries.iter().map(entry_bytes).chain(terms).sum()
        }
        Response::Aggregate(aggregate) => aggregate.groups.iter().map(Message::encoded_len).sum(),
        Response::Batch(batch) => batch.results.iter().map(|result| bytes_of(&result.entry)).sum(),
        Response::Txn(txn) => txn.results.iter().map(|result| bytes_of(&result.entry)).sum(),
        Response::CompareAndSet(cas) => bytes_of(&cas.current),
        Response::History(history) => {
            history.entries.iter().map(|entry| bytes_of(&entry.version)).sum()
        }
        Response::Put(_)
        | Response::Touch(_)
        | Response::Delete(_)
        | Response::Outcome(_)
        | Response::AwaitConverged(_)
        | Response::LeaseGrant(_)
        | Response::LeaseKeepAlive(_)
        | Response::LeaseRevoke(_)
        | Response::Error(_) => 0,
    }
}

/// A set or map counts with its encoding, because it can have thousands of parts of a few bytes.
fn typed_bytes(typed: Option<&v1::TypedValue>) -> usize {
    let is_counter =
        |it: &&v1::TypedValue| matches!(it.value, Some(v1::typed_value::Value::Counter(_)));
    typed.filter(|it| !is_counter(it)).map_or(0, Message::encoded_len)
}

/// Bytes of a row's key and its value, set or map.
pub(crate) fn entry_bytes(entry: &v1::KeyValue) -> usize {
    entry.key.len() + entry.value.len() + typed_bytes(entry.typed.as_deref())
}

/// Attaches a guard to a response's bytes. It is dropped with them, once the response has been encoded for a
/// client that is reading.
pub fn attach_guard<G: Send + Sync + 'static>(response: &mut Response, guard: G) {
    let entry = match response {
        Response::Get(get) => get.entry.as_mut(),
        Response::Scan(scan) => scan.entries.first_mut(),
        Response::Query(query) => query.entries.first_mut(),
        Response::Batch(batch) => batch.results.iter_mut().find_map(|result| result.entry.as_mut()),
        Response::Txn(txn) => txn.results.iter_mut().find_map(|result| result.entry.as_mut()),
        Response::CompareAndSet(cas) => cas.current.as_mut(),
        Response::History(history) => {
            history.entries.iter_mut().find_map(|entry| entry.version.as_mut())
        }
        Response::Put(_)
        | Response::Touch(_)
        | Response::Delete(_)
        | Response::Aggregate(_)
        | Response::Outcome(_)
        | Response::Update(_)
        | Response::AwaitConverged(_)
        | Response::LeaseGrant(_)
        | Response::LeaseKeepAlive(_)
        | Response::LeaseRevoke(_)
        | Response::LeaseShow(_)
        | Response::Error(_) => None,
    };
    if let Some(entry) = entry {
        entry.key = with_guard(std::mem::take(&mut entry.key), guard);
    }
}

/// A copy of a message that shares no buffer with the message that it was decoded from.
pub fn detached<M: Message + Default>(message: M) -> M {
    M::decode(&message.encode_to_vec()[..]).unwrap_or(message)
}

/// Returns the same bytes with a guard that is dropped with them.
pub fn with_guard<G: Send + Sync + 'static>(bytes: Bytes, guard: G) -> Bytes {
    Bytes::from_owner(GuardedBytes { bytes, _guard: guard })
}

struct GuardedBytes<G> {
    bytes: Bytes,
    _guard: G,
}

impl<G> AsRef<[u8]> for GuardedBytes<G> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Whether a request is a batch without puts and deletes. The results do not tell: those of writes at
/// eventual levels have no revision.
pub(crate) fn is_read_only_batch(request: &Request) -> bool {
    matches!(request, Request::Batch(batch) if batch.operations.iter().all(is_get))
}

/// Whether an operation of a batch or a transaction only reads.
pub(crate) fn is_get(operation: &v1::Operation) -> bool {
    matches!(operation.operation, Some(v1::operation::Operation::Get(_)))
}

/// A batch's effect on the data, derived from its results.
pub(crate) fn effect_of_batch(results: &[v1::OperationResult], is_read_only: bool) -> Effect {
    if is_read_only {
        Effect::None
    } else if results.iter().all(|result| result.error.is_none() || is_omitted(result)) {
        Effect::Applied
    } else {
        Effect::Unknown
    }
}

/// A request's effect on the data, for the error that replaces a response that is too large to keep.
pub(crate) fn effect_of(response: &Response, is_read_only_batch: bool) -> Effect {
    match response {
        Response::Get(_)
        | Response::Scan(_)
        | Response::Query(_)
        | Response::Aggregate(_)
        | Response::History(_)
        | Response::Outcome(_)
        | Response::AwaitConverged(_)
        | Response::LeaseShow(_)
        | Response::Error(_) => Effect::None,
        // The response is only large if it has the current value, which means that the condition failed.
        Response::CompareAndSet(cas) if !cas.succeeded => Effect::None,
        Response::Batch(batch) => effect_of_batch(&batch.results, is_read_only_batch),
        Response::Txn(txn) if txn.results.iter().all(|result| result.revision == 0) => Effect::None,
        Response::CompareAndSet(_)
        | Response::Touch(_)
        | Response::Txn(_)
        | Response::Put(_)
        | Response::Update(_)
        | Response::LeaseGrant(_)
        | Response::LeaseKeepAlive(_)
        | Response::LeaseRevoke(_)
        | Response::Delete(_) => Effect::Applied,
    }
}

/// Converts a plain or evaluated version of a key to protobuf.
pub(crate) fn key_value(key: Bytes, version: Version) -> v1::KeyValue {
    v1::KeyValue {
        key,
        value: version.value,
        revision: version.revision,
        expires_at: version.expiry.unwrap_or(0),
        ..v1::KeyValue::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_guard_lives_as_long_as_the_bytes() {
        let guard = Arc::new(());
        let entry = v1::KeyValue { key: "key".into(), value: "v".into(), ..Default::default() };
        let get = v1::GetResponse { found: true, entry: Some(entry), ..Default::default() };
        let mut response = Response::Get(get);
        assert_eq!(payload_bytes(&response), 4);
        attach_guard(&mut response, Arc::clone(&guard));
        assert_eq!(Arc::strong_count(&guard), 2);
        let Response::Get(get) = response else { return };
        let key = get.entry.clone().unwrap_or_default().key;
        drop(get);
        assert_eq!(key, "key");
        assert_eq!(Arc::strong_count(&guard), 2);
        drop(key);
        assert_eq!(Arc::strong_count(&guard), 1);
    }
}
