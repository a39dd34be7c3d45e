//! The wait queue of a lock or an election: keys under one prefix, each attached to its owner's lease and
//! ordered by create revision. The first key holds the lock. Each waiter watches only the key before its own,
//! so a deletion wakes a single waiter.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::watch::{MESSAGE_BYTES_MAX, Page, PageRequest, WatchSpec};
use quorate_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::response_op::Response as Done;
use quorate_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest, request_op,
};
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::internal::EtcdLook;
use quorate_raft::EventPosition;
use quorate_types::{Revision, prefix_end};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{EtcdStore, TIMEOUT_DEFAULT, find_keyspace, unexpected_outcome};

/// The TTL, in seconds, of the lease granted to a client that supplies none. Same as in etcd.
const TTL_SECONDS: i64 = 60;
/// Maximum time that one watch request waits for a change before it is repeated.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause before polling again when a watch fails.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// One entry in a queue.
#[derive(Clone, Debug)]
pub(super) struct QueueEntry {
    /// The entry's key.
    pub(super) key: Bytes,
    /// The key's create revision, which is a fencing token.
    pub(super) revision: i64,
    /// The existing key and value, if this lease was already in the queue.
    pub(super) before: Option<KeyValue>,
}

/// Returns the deadline of one step. Only the client's deadline limits the wait as a whole.
pub(super) fn step_deadline() -> Instant {
    Instant::now() + TIMEOUT_DEFAULT
}

/// Returns the key prefix of a queue: its name followed by `/`.
pub(super) fn prefix_of(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// Builds a compare that holds if a key was created at `revision`. 0 means that the key does not exist.
pub(super) fn created_at(key: Bytes, revision: i64) -> Compare {
    Compare {
        target: CompareTarget::Create.into(),
        key,
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

pub(super) fn operation(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

impl EtcdStore {
    /// Returns the client's lease, or grants a new one if `lease` is 0.
    pub(super) async fn lease_or_new(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let request = LeaseGrantRequest { ttl: TTL_SECONDS, id: 0 };
        Ok(self.lease_grant(request, step_deadline()).await?.id)
    }

    /// Joins a queue. Each lease has at most one entry.
    pub(super) async fn enqueue(
        &self,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<QueueEntry, Status> {
        let key: Bytes = [&prefix_of(name)[..], format!("{lease:x}").as_bytes()].concat().into();
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![created_at(key.clone(), 0)],
            success: vec![operation(request_op::Request::RequestPut(put))],
            failure: vec![operation(request_op::Request::RequestRange(get))],
        };
        let response = self.txn(txn, step_deadline()).await;
        let response = response.map_err(|status| match status.code() {
            // etcd's lock service is a client of its own store, and passes on the message but not the code.
            Code::NotFound => Status::unknown(status.message()),
            _ => status,
        })?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let before = match response.responses.into_iter().next().and_then(|one| one.response) {
            Some(Done::ResponsePut(_)) => None,
            Some(Done::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => return Err(unexpected_outcome()),
        };
        Ok(QueueEntry {
            key,
            revision: before.as_ref().map_or(revision, |kv| kv.create_revision),
            before,
        })
    }

    /// Waits until an entry is first in its queue.
    pub(super) async fn wait_turn(&self, name: &[u8], entry: &QueueEntry) -> Result<(), Status> {
        let prefix = prefix_of(name);
        loop {
            let before = RangeRequest {
                key: prefix.clone(),
                range_end: prefix_end(&prefix),
                limit: 1,
                sort_order: SortOrder::Descend.into(),
                sort_target: SortTarget::Create.into(),
                max_create_revision: entry.revision - 1,
                ..RangeRequest::default()
            };
            let response = self.range(before, step_deadline()).await?;
            let revision = response.header.map_or(0, |header| header.revision);
            let Some(last) = response.kvs.into_iter().next() else {
                return Ok(());
            };
            self.wait_change(last.key, revision, true).await;
        }
    }

    /// Returns the first entry of a queue, and a header with the revision of the read.
    pub(super) async fn first_entry(
        &self,
        name: &[u8],
    ) -> Result<(Option<ResponseHeader>, Option<KeyValue>), Status> {
        let prefix = prefix_of(name);
        let request = RangeRequest {
            range_end: prefix_end(&prefix),
            key: prefix,
            limit: 1,
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        let response = self.range(request, step_deadline()).await?;
        Ok((response.header, response.kvs.into_iter().next()))
    }

    /// Waits for a key to change after a revision. If the watch fails, sleeps briefly instead.
    pub(super) async fn wait_change(&self, key: Bytes, after: i64, only_deletes: bool) {
        let end = [&key[..], &[0]].concat().into();
        self.wait_change_in((key, end), after, only_deletes).await;
    }

    /// Like [`EtcdStore::wait_change`], for an interval of keys.
    pub(super) async fn wait_change_in(
        &self,
        (start, end): (Bytes, Bytes),
        after: i64,
        only_deletes: bool,
    ) {
        let query = PageRequest {
            start,
            end,
            after: None,
            events_max: 1,
            bytes_max: MESSAGE_BYTES_MAX,
            no_puts: only_deletes,
            no_deletes: false,
            previous: false,
            tentative: None,
            through: None,
            wait: WAIT_MAX,
        };
        if self.watch_once(query, after).await.is_none() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits for the first matching event. Returns `None` if the watch fails.
    async fn watch_once(&self, mut query: PageRequest, after: i64) -> Option<()> {
        let state_query = EtcdLook { revision: after, ..EtcdLook::default() };
        let (_, state) = self.query_state(state_query, step_deadline()).await.ok()?;
        query.after = Some(EventPosition::after(Revision(state.moment)));
        let (watched, range) = {
            let catalog = self.gateway.node().catalog();
            let (keyspace, range) = find_keyspace(&catalog, &self.keyspace).ok()?;
            (WatchSpec::for_etcd(keyspace, &query), range.id)
        };
        loop {
            let Page { events, position, .. } =
                self.gateway.watches().next_page(&watched, range, &query).await.ok()?;
            if !events.is_empty() {
                return Some(());
            }
            query.after = Some(position);
        }
    }

    /// Leaves a queue by deleting the key, if it still has this create revision.
    pub(super) async fn dequeue(
        &self,
        key: Bytes,
        revision: i64,
    ) -> Result<ResponseHeader, Status> {
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        let txn = TxnRequest {
            compare: vec![created_at(key, revision)],
            success: vec![operation(request_op::Request::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        Ok(self.txn(txn, step_deadline()).await?.header.unwrap_or_default())
    }
}

/// A guard that removes a queue entry if its client goes away while waiting.
pub(super) struct WaiterGuard {
    store: EtcdStore,
    entry: Option<QueueEntry>,
}

impl WaiterGuard {
    pub(super) fn new(store: &EtcdStore, entry: &QueueEntry) -> WaiterGuard {
        WaiterGuard { store: store.clone(), entry: Some(entry.clone()) }
    }

    /// Keeps the entry, which has reached the front of the queue.
    pub(super) fn keep(mut self) {
        self.entry = None;
    }
}

impl Drop for WaiterGuard {
    fn drop(&mut self) {
        let Some(entry) = self.entry.take() else {
            return;
        };
        let store = self.store.clone();
        tokio::spawn(async move {
            // If this fails, the entry is removed when its lease ends.
            let _ = store.dequeue(entry.key, entry.revision).await;
        });
    }
}
