//! A request of the application and a node's reply, in the same form for all APIs.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::SESSION_BEGIN;
use quorate_proto::v1::pipeline_request::Request;
use quorate_proto::v1::pipeline_response::Response;
use quorate_proto::v1::{self, expect::State, operation::Operation};
use quorate_types::{Ladder, Level, stable_hash};

use super::history::Key;
use super::permits::{Demand, LONE_REPLICA};

/// What etcd calls the level `stale`.
pub(super) const ETCD_STALE_LEVEL: &str = "serializable";
/// Maximum number of keys of a batch or transaction that faults aim at.
const KEYS_MAX: usize = 100;

/// The interface that a program uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Api {
    Grpc,
    Http,
    Etcd,
}

/// What a call does beyond its [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Plain,
    /// It starts a watch, either now or at a revision.
    Watch {
        is_from_now: bool,
    },
    /// It waits at the node until it gets a lock of etcd.
    Acquisition,
    /// It joins the queue of such a lock, and reads the first entry.
    QueueEntry,
    /// It looks for its predecessor in the queue.
    QueueCheck,
}

/// Where a request comes from, as far as the proxy can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Source {
    /// A gRPC connection, by its number.
    Connection(u64),
    /// All HTTP requests whose `User-Agent` has this hash. HTTP libraries change connections at will.
    UserAgent(u64),
}

/// The client ID and the sequence number that all attempts of a write share.
pub(super) type WriteId = (u64, u64);

/// A request to a key-value or lease service.
pub(super) struct Call {
    pub(super) api: Api,
    pub(super) source: Source,
    /// What its API calls it.
    pub(super) name: &'static str,
    pub(super) role: Role,
    /// The native request that has the same effect.
    pub(super) request: Request,
    /// `None`: the keyspace's default.
    pub(super) ladder: Option<Ladder>,
    pub(super) write_id: Option<WriteId>,
}

/// What a node made of a call.
pub(super) enum Reply {
    /// It was served, at this level.
    Served(Box<Response>, Option<Level>),
    /// The cluster could not serve it, or did not respond.
    Unavailable { reason: String, may_apply: bool },
    /// It was rejected for a reason that no fault causes, or the response has no data.
    Other,
}

/// The attempt to create a key that expires, unless it exists.
pub(super) struct LockAttempt<'a> {
    pub(super) key: &'a [u8],
    /// 0: none.
    pub(super) lease: u64,
    /// Zero if it has a lease instead.
    pub(super) ttl: Duration,
}

impl Reply {
    pub(super) fn no_response() -> Self {
        Self::Unavailable { reason: "no response".to_owned(), may_apply: true }
    }

    /// The reply to the start of a watch, whose events are not observed.
    pub(super) fn watching() -> Self {
        Self::Served(Box::new(Response::History(v1::HistoryResponse::default())), None)
    }

    /// The level that was delivered.
    pub(super) fn level(&self) -> Option<Level> {
        if let Self::Served(_, level) = self { *level } else { None }
    }

    /// Whether a lower rung of the ladder served the call, or its level reported a fallback.
    pub(super) fn has_fallen_back(&self) -> bool {
        let Self::Served(response, _) = self else { return false };
        response.receipt().is_some_and(|it| it.rung > 0 || !it.fallback.is_empty())
    }

    /// The session token in its receipt; empty if there is none.
    pub(super) fn session_token(&self) -> &[u8] {
        let Self::Served(response, _) = self else { return &[] };
        response.receipt().map_or(&[], |receipt| &receipt.session_token[..])
    }

    /// Whether the call was served and its condition, if any, held.
    pub(super) fn has_succeeded(&self) -> bool {
        let Self::Served(response, _) = self else { return false };
        match &**response {
            Response::CompareAndSet(cas) => cas.succeeded,
            Response::Txn(txn) => txn.succeeded,
            _ => true,
        }
    }
}

const fn name_of(request: &Request) -> &'static str {
    match request {
        Request::Get(_) => "get",
        Request::Put(_) => "put",
        Request::Delete(v1::DeleteRequest { prefix: true, .. }) => "delete-prefix",
        Request::Delete(_) => "delete",
        Request::Scan(_) => "scan",
        Request::Batch(_) => "batch",
        Request::CompareAndSet(_) => "cas",
        Request::Txn(_) => "txn",
        Request::History(_) => "history",
        Request::Outcome(_) => "outcome",
        Request::Update(_) => "update",
        Request::AwaitConverged(_) => "await-converged",
        Request::LeaseGrant(_) => "lease-grant",
        Request::LeaseKeepAlive(_) => "lease-keep-alive",
        Request::LeaseRevoke(_) => "lease-revoke",
        Request::LeaseShow(_) => "lease-show",
        Request::Query(_) => "query",
        Request::Aggregate(_) => "aggregate",
        Request::Touch(_) => "touch",
    }
}

/// A read of a key, or else of a prefix, whose response does not show the keys.
pub(super) fn opaque_read(keyspace: String, key: Bytes, prefix: Bytes) -> Request {
    if key.is_empty() {
        return Request::Aggregate(v1::AggregateRequest { keyspace, prefix, ..Default::default() });
    }
    Request::History(v1::HistoryRequest { keyspace, key, ..Default::default() })
}

impl Call {
    /// A call at the default level, without a request ID.
    pub(super) fn new(api: Api, source: Source, request: Request) -> Self {
        let name = name_of(&request);
        Self { api, source, name, role: Role::Plain, request, ladder: None, write_id: None }
    }

    /// Makes this call the start of a watch.
    pub(super) fn into_watch(self, is_from_now: bool) -> Self {
        Self { name: "watch", role: Role::Watch { is_from_now }, ..self }
    }

    /// The requested level or ladder, in the terms of its API; `None` for the default of the keyspace.
    pub(super) fn level_name(&self) -> Option<String> {
        match self.api {
            Api::Etcd if self.accepts_stale_data() => Some(ETCD_STALE_LEVEL.to_owned()),
            _ => self.ladder.as_ref().map(ToString::to_string),
        }
    }

    /// Whether libraries send it on their own, depending on time or on faults.
    pub(super) fn is_housekeeping(&self) -> bool {
        matches!(self.request, Request::LeaseKeepAlive(_) | Request::Outcome(_))
            || self.role == Role::QueueCheck
    }

    pub(super) fn keyspace(&self) -> &str {
        self.request.keyspace().filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// The operations of a batch, or those that a transaction runs if its conditions hold.
    fn operations(&self) -> impl Iterator<Item = &Operation> {
        let operations = match &self.request {
            Request::Batch(batch) => &batch.operations[..],
            Request::Txn(txn) => &txn.then[..],
            _ => &[],
        };
        operations.iter().filter_map(|it| it.operation.as_ref())
    }

    /// The call's key, its prefix, or the key of its first operation. Empty for a lease.
    pub(super) fn key(&self) -> &[u8] {
        match &self.request {
            Request::Delete(delete) => &delete.key,
            Request::Scan(scan) => &scan.prefix,
            Request::Query(query) => &query.prefix,
            Request::Aggregate(aggregate) => &aggregate.prefix,
            request => request
                .single_key()
                .or_else(|| self.operations().next().map(key_of))
                .unwrap_or_default(),
        }
    }

    /// [`Call::key`], and the next keys of a batch or transaction. If it writes, they are those that it writes.
    pub(super) fn keys(&self) -> Vec<Key> {
        let writes = self.writes_keys();
        let operations = self.operations().filter(|it| !writes || !matches!(it, Operation::Get(_)));
        let mut names = Vec::from_iter(operations.take(KEYS_MAX).map(key_of));
        names.extend(names.is_empty().then(|| self.key()));
        names.into_iter().map(|name| Key::new(self.keyspace(), name)).collect()
    }

    /// The keys and values that it may write.
    pub(super) fn written_values(&self) -> Vec<(&[u8], &[u8])> {
        let (first, second): (&[v1::Operation], &[v1::Operation]) = match &self.request {
            Request::Put(put) => return vec![(&put.key, &put.value)],
            Request::CompareAndSet(cas) => return vec![(&cas.key, &cas.value)],
            Request::Batch(batch) => (&batch.operations, &[]),
            Request::Txn(txn) => (&txn.then, &txn.otherwise),
            _ => (&[], &[]),
        };
        let puts = first.iter().chain(second).filter_map(|it| match &it.operation {
            Some(Operation::Put(put)) => Some((&put.key[..], &put.value[..])),
            _ => None,
        });
        puts.collect()
    }

    /// Whether [`Call::key`] is a prefix.
    pub(super) fn is_about_prefix(&self) -> bool {
        matches!(
            self.request,
            Request::Scan(_)
                | Request::Query(_)
                | Request::Aggregate(_)
                | Request::Delete(v1::DeleteRequest { prefix: true, .. })
        )
    }

    /// Whether it deletes [`Call::key`].
    pub(super) fn deletes_key(&self) -> bool {
        matches!(self.request, Request::Delete(_))
            || matches!(self.operations().next(), Some(Operation::Delete(_)))
    }

    /// Identifies [`Call::key`] among the keys of all keyspaces.
    pub(super) fn key_hash(&self) -> u64 {
        stable_hash(self.keyspace().as_bytes()).rotate_left(1) ^ stable_hash(self.key())
    }

    pub(super) fn is_about_lease(&self) -> bool {
        matches!(
            self.request,
            Request::LeaseGrant(_)
                | Request::LeaseKeepAlive(_)
                | Request::LeaseRevoke(_)
                | Request::LeaseShow(_)
        )
    }

    pub(super) fn writes_keys(&self) -> bool {
        self.request.is_write() && !self.is_about_lease()
    }

    /// Its session token; empty if it has none, or begins a session.
    pub(super) fn session_token(&self) -> &[u8] {
        let token = self.request.consistency().map(|it| &it.session_token);
        token.filter(|token| **token != SESSION_BEGIN).map_or(&[], |token| &token[..])
    }

    /// Whether its keyspace determines its level.
    pub(super) fn has_default_level(&self) -> bool {
        self.ladder.is_none()
            && !self.is_about_lease()
            && !matches!(self.request, Request::CompareAndSet(_) | Request::Txn(_))
    }

    /// What it needs from the cluster. `default_level` is that of its keyspace, if known.
    pub(super) fn demand(&self, default_level: Option<Level>) -> Demand {
        let default_level = default_level.filter(|_| self.has_default_level());
        let levels = match (&self.request, &self.ladder) {
            (Request::AwaitConverged(_), _) => Vec::new(),
            (_, Some(ladder)) => ladder.rungs().iter().map(|rung| rung.level).collect(),
            (_, None) => vec![default_level.unwrap_or(Level::Linearizable)],
        };
        let is_fenced = self.request.consistency().is_some_and(|it| it.fence);
        Demand { is_write: self.request.is_write(), is_fenced, levels }
    }

    /// Whether it is a read that one replica may serve from old data.
    pub(super) fn accepts_stale_data(&self) -> bool {
        !self.request.is_write() && LONE_REPLICA.serves(&self.demand(None))
    }

    /// How the call tries to take a lock, if it does.
    pub(super) fn lock_attempt(&self) -> Option<LockAttempt<'_>> {
        let is_absent = |expect: &Option<v1::Expect>| {
            matches!(expect, Some(v1::Expect { state: Some(State::Absent(true)) }))
        };
        let (key, lease, ttl_ms) = match &self.request {
            Request::CompareAndSet(cas) if is_absent(&cas.expect) => {
                (&cas.key, cas.lease, cas.ttl_ms)
            }
            Request::Txn(txn) => self.operations().find_map(|operation| {
                let Operation::Put(put) = operation else { return None };
                let is_created =
                    txn.compare.iter().any(|it| it.key == put.key && is_absent(&it.expect));
                is_created.then_some((&put.key, put.lease, put.ttl_ms))
            })?,
            _ => return None,
        };
        (lease != 0 || ttl_ms != 0).then(|| LockAttempt {
            key,
            lease,
            ttl: Duration::from_millis(ttl_ms),
        })
    }
}

/// The key of an operation in a batch or transaction.
pub(super) fn key_of(operation: &Operation) -> &[u8] {
    match operation {
        Operation::Put(put) => &put.key,
        Operation::Delete(delete) => &delete.key,
        Operation::Get(get) => &get.key,
    }
}
