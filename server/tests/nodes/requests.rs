//! Builders of requests, levels and keyspace options, and the response type of each request.

use bytes::Bytes;
use quorate_proto::changes;
use quorate_proto::v1::{self, operation, pipeline_request::Request, pipeline_response::Response};
use quorate_types::Timestamp;
use quorate_types::causal::Update;

pub const LINEARIZABLE: &str = "linearizable";
pub const ONE: &str = "eventual:one";
/// The token that starts a session.
pub const NEW_SESSION: Bytes = Bytes::from_static(&[0]);

/// A request and the type of its response.
pub trait Call {
    type Response;

    /// The request as a gateway takes it, which can share a list with requests of other kinds.
    fn untyped(self) -> Request;

    /// Panics if the response is of another kind.
    fn typed(response: Response) -> Self::Response;
}

impl Call for Request {
    type Response = Response;

    fn untyped(self) -> Request {
        self
    }

    fn typed(response: Response) -> Response {
        response
    }
}

macro_rules! calls {
    ($($kind:ident: $request:ident -> $response:ident,)*) => {$(
        impl Call for v1::$request {
            type Response = v1::$response;

            fn untyped(self) -> Request {
                Request::$kind(self)
            }

            fn typed(response: Response) -> v1::$response {
                match response {
                    Response::$kind(response) => response,
                    other => panic!("unexpected response: {other:?}"),
                }
            }
        }
    )*};
}

calls! {
    Aggregate: AggregateRequest -> AggregateResponse,
    AwaitConverged: AwaitConvergedRequest -> AwaitConvergedResponse,
    Batch: BatchRequest -> BatchResponse,
    CompareAndSet: CompareAndSetRequest -> CompareAndSetResponse,
    Delete: DeleteRequest -> DeleteResponse,
    Touch: TouchRequest -> TouchResponse,
    Get: GetRequest -> GetResponse,
    History: HistoryRequest -> HistoryResponse,
    LeaseGrant: LeaseGrantRequest -> LeaseGrantResponse,
    LeaseKeepAlive: LeaseKeepAliveRequest -> LeaseKeepAliveResponse,
    LeaseRevoke: LeaseRevokeRequest -> LeaseRevokeResponse,
    LeaseShow: LeaseShowRequest -> LeaseShowResponse,
    Outcome: OutcomeRequest -> OutcomeResponse,
    Put: PutRequest -> PutResponse,
    Query: QueryRequest -> QueryResponse,
    Scan: ScanRequest -> ScanResponse,
    Txn: TxnRequest -> TxnResponse,
    Update: UpdateRequest -> UpdateResponse,
}

/// Implements a trait whose required method returns an optional field of the request.
macro_rules! field {
    ($name:ident::$method:ident -> $field:ident: $type:ty; $($request:ident)*) => {$(
        impl $name for v1::$request {
            fn $method(&mut self) -> &mut Option<$type> {
                &mut self.$field
            }
        }
    )*};
}

/// A request with a consistency level.
pub trait Leveled: Sized {
    fn consistency_mut(&mut self) -> &mut Option<v1::Consistency>;

    /// Replaces the request's consistency, and any session, with a [`level`].
    fn at(mut self, text: &str) -> Self {
        *self.consistency_mut() = level(text);
        self
    }

    fn in_session(mut self, token: &Bytes) -> Self {
        self.consistency_mut().get_or_insert_default().session_token = token.clone();
        self
    }

    /// Allows a response that does not meet the session's guarantees.
    fn best_available(mut self, is_allowed: bool) -> Self {
        self.consistency_mut().get_or_insert_default().best_available = is_allowed;
        self
    }

    fn fenced(mut self, is_fenced: bool) -> Self {
        self.consistency_mut().get_or_insert_default().fence = is_fenced;
        self
    }
}

field! {
    Leveled::consistency_mut -> consistency: v1::Consistency;
    AggregateRequest BatchRequest CompareAndSetRequest DeleteRequest GetRequest HistoryRequest
    PutRequest QueryRequest ScanRequest TouchRequest TxnRequest UpdateRequest
}

/// A write that a request ID makes safe to retry.
pub trait Retryable: Sized {
    fn id_mut(&mut self) -> &mut Option<v1::RequestId>;

    fn with_id(mut self, id: impl Into<Option<v1::RequestId>>) -> Self {
        *self.id_mut() = id.into();
        self
    }
}

field! {
    Retryable::id_mut -> request_id: v1::RequestId;
    BatchRequest CompareAndSetRequest DeleteRequest LeaseGrantRequest PutRequest TxnRequest UpdateRequest
}

/// A write that replaces the values in its causal context. An empty context replaces nothing.
pub trait Causal: Sized {
    fn context_mut(&mut self) -> &mut Option<Bytes>;

    fn with_context(mut self, context: impl Into<Option<Bytes>>) -> Self {
        *self.context_mut() = context.into();
        self
    }
}

field! { Causal::context_mut -> context: Bytes; DeleteRequest PutRequest UpdateRequest }

/// Parses one level, or a ladder with `@MILLISECONDS` after its rungs. It may end with `,fenced`.
pub fn level(text: &str) -> Option<v1::Consistency> {
    let rung = |text: &str| {
        let (name, budget) = text.trim().split_once('@').unwrap_or((text.trim(), "0"));
        let (name, strict) = (name.trim_end_matches(",strict"), name.ends_with(",strict"));
        let copies = match name {
            "eventual:one" => v1::Copies::One,
            "eventual:quorum" => v1::Copies::Quorum,
            "eventual:local" => v1::Copies::Local,
            "eventual:local_quorum" => v1::Copies::LocalQuorum,
            "eventual:all" => v1::Copies::All,
            "eventual:2" => v1::Copies::Count,
            _ => v1::Copies::Unspecified,
        };
        let (level, staleness_max_ms) = match name.split_once(':') {
            Some(("eventual", _)) => (v1::Level::Eventual, 0),
            Some((_, age)) => (v1::Level::Bounded, age.parse().unwrap()),
            None => {
                (v1::Level::from_str_name(&format!("LEVEL_{}", name.to_uppercase())).unwrap(), 0)
            }
        };
        let budget_ms = budget.parse().unwrap();
        v1::Rung {
            level: level as i32,
            staleness_max_ms,
            budget_ms,
            copies: copies as i32,
            copies_count: if copies == v1::Copies::Count { 2 } else { 0 },
            strict,
            ..v1::Rung::default()
        }
    };
    let rungs = text.trim_end_matches(",fenced").split('>');
    Some(v1::Consistency {
        fence: text.ends_with(",fenced"),
        rungs: rungs.map(rung).collect(),
        ..v1::Consistency::default()
    })
}

pub fn request_id(client: u64, sequence: u64, first_tried: Timestamp) -> v1::RequestId {
    v1::RequestId {
        client,
        sequence,
        first_tried: first_tried.0,
        retry_age_us: None,
        clock: v1::ClientClock::Unspecified.into(),
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// The value and the siblings of a response, sorted.
pub fn sorted_values(got: &v1::GetResponse) -> Vec<String> {
    let entries = got.entry.iter().chain(&got.siblings);
    let mut values = Vec::from_iter(entries.map(|entry| text(&entry.value)));
    values.sort();
    values
}

pub fn get(keyspace: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest { keyspace: keyspace.to_owned(), key: bytes(key), ..Default::default() }
}

pub fn put(keyspace: &str, key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest {
        keyspace: keyspace.to_owned(),
        key: bytes(key),
        value: bytes(value),
        ..Default::default()
    }
}

pub fn delete(keyspace: &str, key: &str) -> v1::DeleteRequest {
    v1::DeleteRequest { keyspace: keyspace.to_owned(), key: bytes(key), ..Default::default() }
}

pub fn update(keyspace: &str, key: &str, update: Update) -> v1::UpdateRequest {
    v1::UpdateRequest {
        keyspace: keyspace.to_owned(),
        key: bytes(key),
        change: Some(changes::to_wire(update)),
        ..Default::default()
    }
}

pub fn compare_and_set(
    keyspace: &str,
    key: &str,
    expected: v1::expect::State,
    value: &str,
) -> v1::CompareAndSetRequest {
    v1::CompareAndSetRequest {
        keyspace: keyspace.to_owned(),
        key: bytes(key),
        expect: expect(expected),
        value: bytes(value),
        ..Default::default()
    }
}

pub fn expect(state: v1::expect::State) -> Option<v1::Expect> {
    Some(v1::Expect { state: Some(state) })
}

pub fn scan(keyspace: &str, prefix: &str) -> v1::ScanRequest {
    v1::ScanRequest { keyspace: keyspace.to_owned(), prefix: bytes(prefix), ..Default::default() }
}

pub fn history(keyspace: &str, key: &str) -> v1::HistoryRequest {
    v1::HistoryRequest { keyspace: keyspace.to_owned(), key: bytes(key), ..Default::default() }
}

pub fn batch(keyspace: &str, operations: Vec<v1::Operation>) -> v1::BatchRequest {
    v1::BatchRequest { keyspace: keyspace.to_owned(), operations, ..Default::default() }
}

/// A transaction without conditions.
pub fn txn(keyspace: &str, then: Vec<v1::Operation>) -> v1::TxnRequest {
    v1::TxnRequest { keyspace: keyspace.to_owned(), then, ..Default::default() }
}

/// With an `id` of 0, the cluster chooses the lease's ID.
pub fn lease_grant(keyspace: &str, id: u64, ttl_ms: u64) -> v1::LeaseGrantRequest {
    v1::LeaseGrantRequest { keyspace: keyspace.to_owned(), id, ttl_ms, request_id: None }
}

pub fn lease_revoke(keyspace: &str, id: u64) -> v1::LeaseRevokeRequest {
    v1::LeaseRevokeRequest { keyspace: keyspace.to_owned(), id, request_id: None }
}

pub fn op(operation: operation::Operation) -> v1::Operation {
    v1::Operation { operation: Some(operation) }
}

pub fn op_get(key: &str) -> v1::Operation {
    op(operation::Operation::Get(operation::Get { key: bytes(key) }))
}

pub fn op_put(key: &str, value: &str) -> v1::Operation {
    op_put_leased(key, value, 0)
}

pub fn op_put_leased(key: &str, value: &str, lease: u64) -> v1::Operation {
    op(operation::Operation::Put(operation::Put {
        key: bytes(key),
        value: bytes(value),
        ttl_ms: 0,
        lease,
    }))
}

pub fn op_delete(key: &str) -> v1::Operation {
    let delete = operation::Delete { key: bytes(key) };
    op(operation::Operation::Delete(delete))
}

pub fn new_keyspace(name: &str, options: v1::KeyspaceOptions) -> v1::CreateKeyspaceRequest {
    v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        options: Some(options),
        ..Default::default()
    }
}

pub fn alter_keyspace(name: &str, options: v1::KeyspaceOptions) -> v1::AlterKeyspaceRequest {
    v1::AlterKeyspaceRequest { name: name.to_owned(), options: Some(options), ..Default::default() }
}

/// An ordered keyspace with the default conflict policy.
pub fn in_mode(mode: &str) -> v1::KeyspaceOptions {
    with_policy(mode, "")
}

pub fn with_policy(mode: &str, conflict: &str) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions {
        mode: mode.to_owned(),
        conflict: conflict.to_owned(),
        ..Default::default()
    }
}

pub fn mixed(conflict: &str) -> v1::KeyspaceOptions {
    with_policy("mixed", conflict)
}

pub fn strong(partitioning: &str) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions { partitioning: partitioning.to_owned(), ..in_mode("strong") }
}

pub fn hashed(buckets: u16) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions { partitioning: format!("hash({buckets})"), ..Default::default() }
}

pub fn replicated(replication: u32) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions { replication, ..Default::default() }
}
