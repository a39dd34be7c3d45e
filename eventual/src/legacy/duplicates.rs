//! Makes the attempts of one write share their fate. A retry that cannot reach the coordinator of its first attempt
//! is stored as a second write, to stay available. Its coordinator asks the missing nodes when they return. If a
//! client has deleted or replaced the value of one attempt, it deletes the value of the other.
//!
//! Not here: which values these are (`attempts`), and how a node remembers its attempts (`attempt_log`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use quorate_proto::internal::{Fetch, Fetched, WriteAttempt};
use quorate_types::causal::{Dots, KeyState, Update};
use quorate_types::{Ack, Author, Copies, NodeId, RangeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::attempts::Attempts;
use crate::error::EventualError;
use crate::host::Host;
use crate::request::{AttemptKind, SessionDots, WriteRequest, WriteResult, WriteRung};
use crate::retries::KeyAccess;

/// Approximate memory for the retries that wait for other nodes. Further retries are not checked.
const RETRIES_MAX_BYTES: usize = 16 << 20;
/// Approximate size of a retry without its key, values and context.
const RETRY_OVERHEAD_BYTES: usize = 1 << 10;
/// Approximate memory for the attempts of a retry, per byte of its entry in the attempt log.
const DECODED_SIZE_FACTOR: usize = 4;
/// Most retries that read their key locally in one round, while they wait for other nodes.
const LOCAL_READS_PER_ROUND: usize = 128;
/// Pause between two rounds over all retries.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Most rounds that wait for repair after an attempt was found.
const REPAIR_ROUNDS_MAX: u32 = 300;
/// Most retries that are checked at the same time.
const CONCURRENCY: usize = 16;
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// The local reads and the writes that the removal of duplicates needs. The coordinator provides them.
pub(crate) trait KeyWriter: KeyAccess + Send + Sync + 'static {
    /// The state of a key in this node's view or hints.
    fn local_state(&self, key: &Bytes) -> Result<Option<KeyState>, EventualError>;

    /// Coordinates a write.
    fn submit<'a>(
        &'a self,
        request: &'a WriteRequest,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>>;
}

/// A retry that was stored as a new write, although some nodes may have an earlier attempt.
pub(crate) struct UnconfirmedRetry {
    /// The request that asks a node for its attempts.
    fetch: Fetch,
    /// The nodes that have yet to report theirs.
    remaining: Vec<NodeId>,
    author: Author,
    attempts: Attempts,
    /// How often the key is read again, unless the reachable primaries have all attempts before.
    rounds_left: u32,
    _memory: OwnedSemaphorePermit,
}

/// The queue of such retries.
pub(crate) struct UnconfirmedRetries {
    node: NodeId,
    queue: mpsc::UnboundedSender<UnconfirmedRetry>,
    memory: Arc<Semaphore>,
}

impl UnconfirmedRetries {
    /// Returns the queue of this node, and its receiver.
    pub(crate) fn new(node: NodeId) -> (Self, RetryQueue) {
        let (queue, receiver) = mpsc::unbounded_channel();
        let memory = Arc::new(Semaphore::new(RETRIES_MAX_BYTES));
        (Self { node, queue, memory }, RetryQueue(receiver))
    }

    /// Continues the search of an entry of the attempt log, if it has one.
    pub(crate) fn add(&self, attempt: &WriteAttempt) {
        let Some(search) = &attempt.search else {
            return;
        };
        let bytes = RETRY_OVERHEAD_BYTES + DECODED_SIZE_FACTOR * attempt.encoded_len();
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(memory) = self.memory.clone().try_acquire_many_owned(bytes) else {
            tracing::debug!("too many retries wait for unreachable nodes");
            return;
        };
        let mut fetch = search.fetch.clone().unwrap_or_default();
        // A slice would keep the whole request in memory.
        fetch.key = Bytes::copy_from_slice(&fetch.key);
        let others = search.nodes.iter().copied().map(NodeId);
        // This fails only once the node has stopped.
        let _ = self.queue.send(UnconfirmedRetry {
            fetch,
            // This node is asked like the others, because it may still discard a ladder's attempt.
            remaining: others.chain([self.node]).collect(),
            author: Author(search.author),
            attempts: Attempts::default(),
            rounds_left: 0,
            _memory: memory,
        });
    }
}

/// The receiving end of [`UnconfirmedRetries`].
pub(crate) struct RetryQueue(mpsc::UnboundedReceiver<UnconfirmedRetry>);

impl RetryQueue {
    /// Starts the background task.
    pub(crate) fn start(self, host: &Arc<Host>, keys: &Arc<impl KeyWriter>) -> AbortHandle {
        let (mut queue, host, keys) = (self.0, Arc::downgrade(host), Arc::downgrade(keys));
        let task = tokio::spawn(async move {
            let mut retries = Vec::new();
            while !retries.is_empty() || queue.recv_many(&mut retries, 1).await > 0 {
                tokio::time::sleep(ROUND_INTERVAL).await;
                retries.extend(std::iter::from_fn(|| queue.try_recv().ok()));
                let Some((host, keys)) = host.upgrade().zip(keys.upgrade()) else { return };
                futures::stream::iter(&mut retries)
                    .for_each_concurrent(CONCURRENCY, |retry| retry.check(&host, &*keys))
                    .await;
                retries.retain(|it| it.rounds_left > 0 || !it.remaining.is_empty());
                let count = retries.len().min(LOCAL_READS_PER_ROUND);
                for retry in &mut retries[..count] {
                    if let Ok(Some(state)) = keys.local_state(&retry.fetch.key) {
                        retry.attempts.observe(&state);
                    }
                }
                retries.rotate_left(count);
            }
        });
        task.abort_handle()
    }
}

impl UnconfirmedRetry {
    /// Asks the nodes that have become reachable, and deletes outdated values.
    async fn check(&mut self, host: &Host, keys: &impl KeyWriter) {
        let Some(range) = host.placements.range_of(&self.fetch.key) else {
            // The keyspace was dropped.
            (self.rounds_left, self.remaining) = (0, Vec::new());
            return;
        };
        let Ok(placement) = host.placement(range) else {
            return;
        };
        let (holders, remaining) = (&placement.holders, &mut self.remaining);
        remaining.retain(|node| holders.is_member(*node));
        let is_reachable = |node: &NodeId| host.can_reach(*node);
        if self.rounds_left > 0 || remaining.iter().any(is_reachable) {
            let mut others = [&holders.primaries[..], &[host.node]].concat();
            others.retain(|node| !remaining.contains(node));
            others.sort_unstable();
            others.dedup();
            let (state, primaries) = self.read(host, keys, range, others).await;
            let outdated = self.attempts.outdated_values(&state);
            self.rounds_left = self.rounds_left.saturating_sub(1);
            if !outdated.is_empty() {
                self.delete(host, keys, range, outdated).await;
            } else if !primaries.is_empty() && primaries.iter().all(|it| self.attempts.are_in(it)) {
                // From now on, a delete at any primary sees all values.
                self.rounds_left = 0;
            }
        }
    }

    /// Reads the key and its attempts at the remaining nodes, and only the key at `others`. Returns the joined
    /// state, and that of each primary.
    async fn read(
        &mut self,
        host: &Host,
        keys: &impl KeyWriter,
        range: RangeId,
        others: Vec<NodeId>,
    ) -> (KeyState, Vec<KeyState>) {
        let key_only = Fetch { key: self.fetch.key.clone(), ..Fetch::default() };
        let responses = futures::stream::select(
            fetch_from(host, keys, self.remaining.clone(), range, &self.fetch),
            fetch_from(host, keys, others, range, &key_only),
        );
        let responses: Vec<_> = responses.collect().await;
        let (mut joined, mut primaries) = (KeyState::default(), Vec::new());
        let known = self.attempts.count();
        for (node, fetched) in responses.into_iter().flatten() {
            let mut found = fetched.logged_attempts.iter();
            if !fetched.has_pending_attempt && found.all(|it| self.attempts.add(it).is_ok()) {
                self.remaining.retain(|other| *other != node);
            }
            // A stand-in without hints of the key has no state.
            if let Ok(state) = KeyState::decode(&fetched.state) {
                joined.join(&state);
                primaries.extend(fetched.primary.then_some(state));
            }
        }
        if self.attempts.count() > known.max(1) {
            self.rounds_left = REPAIR_ROUNDS_MAX;
        }
        (joined, primaries)
    }

    /// Deletes exactly these values. If it fails, the next round tries again.
    async fn delete(&self, host: &Host, keys: &impl KeyWriter, range: RangeId, dots: Dots) {
        tracing::debug!(%range, %dots, "deleting the duplicate of a retried write");
        let request = WriteRequest {
            range,
            key: self.fetch.key.clone(),
            update: Update::Delete,
            seen: Some(dots),
            session: SessionDots::default(),
            sent_at: None,
            prompt_until: None,
            attempt: AttemptKind::First,
            expiry: None,
            timestamp: host.peers.expiry_clock().now,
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
        if let Err(error) = keys.submit(&request).await {
            tracing::debug!(%range, %error, "failed to delete the duplicate");
        }
    }
}

/// Sends `fetch` to those of `nodes` that are reachable, which may include this one. Yields `None` for each that fails.
fn fetch_from<'a>(
    host: &Host,
    keys: &'a impl KeyAccess,
    nodes: Vec<NodeId>,
    range: RangeId,
    fetch: &'a Fetch,
) -> FuturesUnordered<impl Future<Output = Option<(NodeId, Fetched)>>> {
    let fetch_at =
        move |node| async move { Some((node, keys.fetch_at(node, range, fetch).await?)) };
    nodes.into_iter().filter(|node| host.can_reach(*node)).map(fetch_at).collect()
}
