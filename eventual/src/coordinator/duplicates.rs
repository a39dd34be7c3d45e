//! Makes the attempts of one write share their fate. A retry that cannot reach the coordinator of its first attempt
//! is stored as a second write, to stay available. Its coordinator asks the missing nodes when they return. If a
//! client has deleted or replaced the value of one attempt, it deletes the value of the other.
//!
//! A value is deleted only if its duplicate is dead, and no attempt of the write can have caused that. So attempts
//! never erase each other. While both values are live they stay siblings, because a client may have seen either.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_proto::internal::{SavedRetry, saved_retry};
use quorate_storage::log::NodeLog;
use quorate_types::causal::{Actor, Dot, Dots, KeyState, Update};
use quorate_types::{Ack, Author, Copies, NodeId, RangeId, stable_hash};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::dedup::AppliedRecord;
use super::local::decode_all;
use super::retries::AttemptSearch;
use super::retry_log::RetryLog;
use super::{SessionDots, WriteRequest, WriteRung};
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::replica::SyncHandle;

/// Approximate memory for the retries that wait for other nodes. Further retries are not checked.
const RETRIES_MAX_BYTES: usize = 16 << 20;
/// Approximate size of a retry without its key, values and context.
const RETRY_OVERHEAD_BYTES: usize = 1 << 10;
/// Approximate size of one value, or one interval of a context.
const DOT_BYTES: usize = 64;
/// Pause between two rounds over all retries.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Most rounds that wait for repair after an attempt was found.
const REPAIR_ROUNDS_MAX: u32 = 300;
/// Most retries that are checked at the same time.
const CONCURRENCY: usize = 16;
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// The values that one attempt has written.
struct Attempt {
    /// The hash of each payload.
    values: BTreeMap<Dot, u64>,
    /// The dots that it has replaced.
    context: Dots,
    is_ladder: bool,
    is_committed: bool,
}

impl Attempt {
    /// `None` if the deltas have no value.
    fn new(deltas: &[Bytes], is_ladder: bool, is_committed: bool) -> Option<Attempt> {
        let (mut values, mut context) = (BTreeMap::new(), Dots::new());
        for delta in decode_all(deltas).ok()? {
            values.extend(delta.value.map(|value| (delta.dot, stable_hash(&value))));
            context.union(&delta.context);
        }
        (!values.is_empty()).then_some(Attempt {
            values,
            context,
            is_ladder,
            is_committed,
        })
    }

    fn to_saved(&self, search: &AttemptSearch, author: Author) -> SavedRetry {
        let values = self.values.iter().map(|(dot, hash)| saved_retry::Value {
            disk: dot.actor.disk,
            incarnation: dot.actor.start,
            counter: dot.counter,
            hash: *hash,
        });
        SavedRetry {
            fetch: Some(search.fetch.clone()),
            remaining: search.remaining.iter().map(|node| node.0).collect(),
            author: author.0,
            values: values.collect(),
            context: self.context.to_bytes(),
            is_ladder: self.is_ladder,
            is_committed: self.is_committed,
        }
    }

    fn from_saved(saved: &SavedRetry) -> Result<Attempt, EventualError> {
        let values = saved.values.iter().map(|value| {
            let actor = Actor {
                disk: value.disk,
                start: value.incarnation,
            };
            (Dot::new(actor, value.counter), value.hash)
        });
        Ok(Attempt {
            values: values.collect(),
            context: Dots::from_bytes(&saved.context)?,
            is_ladder: saved.is_ladder,
            is_committed: saved.is_committed,
        })
    }

    /// Whether this attempt may have removed the value `dot` of another.
    fn may_have_removed(&self, dot: Dot, other: &Attempt) -> bool {
        // The log lets a ladder replace more than its context, and has its other attempts discarded.
        self.context.contains(dot) || self.is_ladder && !other.is_committed
    }
}

/// The live values of `attempts` whose duplicate some other write has removed.
fn outdated_values(attempts: &[Attempt], state: &KeyState) -> Dots {
    let mut live: BTreeMap<u64, Vec<Dot>> = BTreeMap::new();
    for (dot, value) in state.live() {
        live.entry(stable_hash(&value.payload))
            .or_default()
            .push(*dot);
    }
    let mut outdated = Dots::new();
    for attempt in attempts {
        for (&dead, hash) in &attempt.values {
            // Closing an incarnation also covers the writes that it lost in a crash.
            let context = state.context();
            let is_dead =
                context.contains(dead) && !context.is_closed(dead.actor) && !state.is_live(dead);
            let Some(equal) = live.get(hash).filter(|_| is_dead) else {
                continue;
            };
            // An equal value of unknown origin may be a third attempt.
            let is_duplicate = |dot: &Dot| {
                let origin = attempts.iter().find(|it| it.values.contains_key(dot));
                origin.is_some_and(|origin| !origin.may_have_removed(dead, attempt))
            };
            if equal.iter().all(is_duplicate) {
                outdated.union(&equal.iter().copied().collect());
            }
        }
    }
    outdated
}

/// A retry that was stored as a new write, although some nodes may have an earlier attempt.
pub(crate) struct UnconfirmedRetry {
    /// Its index in the [`RetryLog`].
    index: u64,
    search: AttemptSearch,
    author: Author,
    /// The retry itself, and the attempts that were found since.
    attempts: Vec<Attempt>,
    /// How often the key is read again, unless the reachable primaries have all these attempts before.
    rounds_left: u32,
    _memory: OwnedSemaphorePermit,
}

/// The queue of such retries.
pub(crate) struct UnconfirmedRetries {
    log: Mutex<RetryLog>,
    /// In the order of the log.
    queue: mpsc::UnboundedSender<UnconfirmedRetry>,
    memory: Arc<Semaphore>,
}

impl UnconfirmedRetries {
    /// Returns the queue with the retries of earlier incarnations, and its receiver for [`start`].
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn open(
        log: &NodeLog,
    ) -> Result<(Self, mpsc::UnboundedReceiver<UnconfirmedRetry>), EventualError> {
        let log = RetryLog::open(log);
        let saved = log.read()?;
        let (queue, receiver) = mpsc::unbounded_channel();
        let retries = Self {
            log: Mutex::new(log),
            queue,
            memory: Arc::new(Semaphore::new(RETRIES_MAX_BYTES)),
        };
        for (index, saved) in saved {
            let attempt = Attempt::from_saved(&saved)?;
            let search = AttemptSearch {
                fetch: saved.fetch.unwrap_or_default(),
                remaining: saved.remaining.into_iter().map(NodeId).collect(),
            };
            if let Some(retry) = retries.admit(index, search, attempt, Author(saved.author)) {
                let _ = retries.queue.send(retry);
            }
        }
        Ok((retries, receiver))
    }

    /// Continues the search of a retry that was stored as `record`, which must already be queued in the WAL. Returns
    /// the sync of the search, unless there is nothing to check.
    pub(super) fn add(
        &self,
        search: AttemptSearch,
        record: &AppliedRecord,
        author: Author,
    ) -> Option<SyncHandle> {
        if search.remaining.is_empty() {
            return None;
        }
        let attempt = Attempt::new(&record.deltas, record.is_ladder, record.is_committed)?;
        let saved = attempt.to_saved(&search, author);
        let mut log = self.log.lock();
        let retry = self.admit(log.next_index(), search, attempt, author)?;
        let synced = log.append(&saved);
        // This fails only once the node has stopped.
        let _ = self.queue.send(retry);
        Some(synced)
    }

    /// Reserves memory for the retry at `index` of the log.
    fn admit(
        &self,
        index: u64,
        mut search: AttemptSearch,
        attempt: Attempt,
        author: Author,
    ) -> Option<UnconfirmedRetry> {
        // A slice would keep the whole request in memory.
        search.fetch.key = Bytes::copy_from_slice(&search.fetch.key);
        let dots = attempt.values.len() + attempt.context.intervals();
        let bytes = RETRY_OVERHEAD_BYTES + search.fetch.key.len() + dots * DOT_BYTES;
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(memory) = self.memory.clone().try_acquire_many_owned(bytes) else {
            tracing::debug!("too many retries wait for unreachable nodes");
            return None;
        };
        Some(UnconfirmedRetry {
            index,
            search,
            author,
            attempts: vec![attempt],
            rounds_left: 0,
            _memory: memory,
        })
    }
}

/// Starts the background task.
pub(crate) fn start(
    inner: &Arc<Inner>,
    mut queue: mpsc::UnboundedReceiver<UnconfirmedRetry>,
) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        let mut retries = Vec::new();
        while !retries.is_empty() || queue.recv_many(&mut retries, 1).await > 0 {
            tokio::time::sleep(ROUND_INTERVAL).await;
            retries.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            let Some(inner) = weak.upgrade() else { return };
            let node = EventualNode { inner };
            futures::stream::iter(&mut retries)
                .for_each_concurrent(CONCURRENCY, |retry| retry.check(&node))
                .await;
            // Later ones keep their memory until they are purged too, which bounds the log.
            let finished = retries.iter().take_while(|it| it.is_finished()).count();
            if let Some(last) = retries.drain(..finished).next_back() {
                node.inner.unconfirmed_retries.log.lock().purge(last.index);
            }
        }
    });
    task.abort_handle()
}

impl UnconfirmedRetry {
    fn is_finished(&self) -> bool {
        self.rounds_left == 0 && self.search.remaining.is_empty()
    }

    /// Asks the nodes that have become reachable, and deletes outdated values.
    async fn check(&mut self, node: &EventualNode) {
        if self.is_finished() {
            return;
        }
        let inner = &node.inner;
        let Some(range) = inner.placements.range_of(&self.search.fetch.key) else {
            // The keyspace was dropped.
            (self.rounds_left, self.search.remaining) = (0, Vec::new());
            return;
        };
        let Ok(placement) = inner.placement(range) else {
            return;
        };
        let (holders, remaining) = (&placement.holders, &mut self.search.remaining);
        remaining.retain(|node| holders.is_member(*node));
        if self.rounds_left > 0 || remaining.iter().any(|node| inner.peers.reachable(*node)) {
            let mut nodes = [&remaining[..], &holders.primaries, &[inner.node]].concat();
            nodes.sort_unstable();
            nodes.dedup();
            let (state, primaries) = self.read(inner, range, nodes).await;
            let outdated = outdated_values(&self.attempts, &state);
            // Until all primaries have both values, a delete may see only one.
            let is_on_all = |dot: &Dot| primaries.iter().all(|it| it.context().contains(*dot));
            let mut dots = self.attempts.iter().flat_map(|it| it.values.keys());
            self.rounds_left = self.rounds_left.saturating_sub(1);
            if !outdated.is_empty() {
                self.delete(node, range, outdated).await;
            } else if !primaries.is_empty() && dots.all(is_on_all) {
                self.rounds_left = 0;
            }
        }
    }

    /// Reads the key and its attempts at `nodes`. Returns the joined state, and that of each primary.
    async fn read(
        &mut self,
        inner: &Inner,
        range: RangeId,
        nodes: Vec<NodeId>,
    ) -> (KeyState, Vec<KeyState>) {
        let responses: Vec<_> = inner
            .fetch_from(nodes, range, &self.search.fetch)
            .collect()
            .await;
        let (mut joined, mut primaries) = (KeyState::default(), Vec::new());
        for (node, fetched) in responses.into_iter().flatten() {
            self.search.remaining.retain(|other| *other != node);
            if let Some(store) = fetched.earlier_attempt
                && let Some(found) =
                    Attempt::new(&store.deltas, store.is_ladder, store.is_committed)
            {
                match self
                    .attempts
                    .iter_mut()
                    .find(|it| it.values == found.values)
                {
                    Some(known) => known.is_committed |= found.is_committed,
                    None => {
                        self.attempts.push(found);
                        self.rounds_left = REPAIR_ROUNDS_MAX;
                    }
                }
            }
            // A stand-in without hints of the key has no state.
            if let Ok(state) = KeyState::decode(&fetched.state) {
                joined.join(&state);
                primaries.extend(fetched.primary.then_some(state));
            }
        }
        (joined, primaries)
    }

    /// Deletes exactly these values. If it fails, the next round tries again.
    async fn delete(&self, node: &EventualNode, range: RangeId, dots: Dots) {
        tracing::debug!(%range, %dots, "deleting the duplicate of a retried write");
        let request = WriteRequest {
            range,
            key: self.search.fetch.key.clone(),
            update: Update::Delete,
            seen: Some(dots),
            session: SessionDots::default(),
            sent_at: None,
            is_retry: false,
            expiry: None,
            timestamp: node.inner.peers.expiry_clock().now,
            author: self.author,
            request_id: None,
            digest: 0,
            strong: Vec::new(),
            rungs: vec![WriteRung {
                copies: Copies::One,
                strict: false,
                ack: Ack::Disk,
                deadline: Instant::now() + DELETE_TIMEOUT,
            }],
        };
        if let Err(error) = Box::pin(node.write(&request)).await {
            tracing::debug!(%range, %error, "failed to delete the duplicate");
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::{Clock, Delta};

    use super::*;

    fn dot(disk: u64) -> Dot {
        Dot::new(Actor { disk, start: 1 }, 1)
    }

    /// A write at node `disk` that replaces the writes at the nodes in `replaced`.
    fn write(disk: u64, value: Option<&'static str>, replaced: &[u64]) -> Delta {
        Delta {
            context: replaced.iter().copied().map(dot).collect(),
            value: value.map(Bytes::from),
            ..Delta::no_op(dot(disk))
        }
    }

    /// The nodes whose value is outdated. The first two writes are the known attempts.
    fn outdated(writes: &[Delta], ladders: [(bool, bool); 2]) -> Vec<u64> {
        let attempt = |(delta, (is_ladder, is_committed)): (&Delta, _)| {
            Attempt::new(&[delta.encode()], is_ladder, is_committed).unwrap()
        };
        let attempts: Vec<_> = writes.iter().zip(ladders).map(attempt).collect();
        let mut state = KeyState::default();
        state.join_deltas(writes);
        let outdated = outdated_values(&attempts, &state);
        (1..=3)
            .filter(|disk| outdated.contains(dot(*disk)))
            .collect()
    }

    const EVENTUAL: [(bool, bool); 2] = [(false, false); 2];

    #[test]
    fn a_value_is_outdated_once_a_client_has_replaced_its_duplicate() {
        for (value, replaced, expected) in [
            (None, &[1][..], &[2][..]),
            (None, &[2], &[1]),
            (Some("new"), &[1], &[2]),
            (Some("new"), &[], &[]),
            (None, &[1, 2], &[]),
        ] {
            let writes = [
                write(1, Some("v"), &[]),
                write(2, Some("v"), &[]),
                write(3, value, replaced),
            ];
            assert_eq!(
                outdated(&writes, EVENTUAL),
                expected,
                "{value:?} {replaced:?}"
            );
        }
    }

    #[test]
    fn a_write_that_was_lost_in_a_crash_was_not_deleted() {
        let writes = [write(1, Some("v"), &[]), write(2, Some("v"), &[])];
        let attempts = writes
            .each_ref()
            .map(|it| Attempt::new(&[it.encode()], false, false).unwrap());
        let mut clock = Clock::default();
        clock.close(1, 2);
        let mut state = KeyState::new([], clock.dots().clone());
        state.join_deltas(&writes[1..]);
        assert!(state.context().contains(dot(1)) && state.is_live(dot(2)));
        assert!(outdated_values(&attempts, &state).is_empty());
    }

    #[test]
    fn attempts_do_not_erase_each_other() {
        let first = write(1, Some("v"), &[]);
        let replaced_by_second = [first.clone(), write(2, Some("v"), &[1])];
        assert!(outdated(&replaced_by_second, EVENTUAL).is_empty());
        let replaced_by_unknown = [
            first.clone(),
            write(2, Some("v"), &[]),
            write(3, Some("v"), &[1]),
        ];
        assert!(outdated(&replaced_by_unknown, EVENTUAL).is_empty());

        // The second attempt may have removed the first through the log, unless the log has applied the first.
        let removed = [first, write(2, Some("v"), &[]), write(3, None, &[1])];
        assert!(outdated(&removed, [(true, false), (true, false)]).is_empty());
        assert_eq!(outdated(&removed, [(true, true), (true, false)]), [2]);
    }
}
