//! Anti-entropy with Merkle trees: two primaries compare their trees from the root down, exchange the keys
//! that differ, and finally merge each other's clocks.
//!
//! Each side sends the base of its clock from *before* it read the first sum of its tree, so the clock never
//! runs ahead of the compared records: each dot in it was live in a record that was equal or exchanged, or is
//! dead. Traffic grows with the differences: 16 bytes per branch, 16 per leaf of a differing branch, a hash
//! per key of a differing leaf, and the differing keys.
//!
//! Not here: the meaning of records and clocks (`quorate_types::causal`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{
    ClockMerge, Join, KeyState as WireState, RepairedNow, TreeKeyHashes, TreeKeys, TreeLeafSums,
    TreeLeaves, TreeRoot, TreeSums, eventual_request::Request, eventual_response::Response,
    tree_key_hashes,
};
use quorate_types::causal::Clock;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Task, boxed_future};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::anti_entropy::throttle;
use crate::dependencies::PeerFailure;
use crate::error::EventualError;
use crate::node::{EventualNode, Inner, settle_all};
use crate::replica::Replica;
use crate::replica::log_entry::Step;
use crate::replica::tree::{
    FANOUT, LEAVES, SUM_BYTES, Sum, decode_sums, differing, encode_sums, hash_of,
};

/// Most branches requested in one message.
const BRANCHES_MAX: usize = 32;
/// Most leaves requested in one message.
const LEAVES_MAX: usize = 64;
/// Most key hashes in one response.
const KEYS_MAX: usize = 4_096;
/// Most keys exchanged in one message.
const EXCHANGE_KEYS_MAX: usize = 256;
/// Bytes of the states in one request; the key that crosses it is the last.
const EXCHANGE_BYTES_MAX: usize = 1 << 20;
/// Bytes of the states in the response; the key that crosses it is the last.
const RESPONSE_MAX_BYTES: u64 = 4 << 20;
/// The bandwidth limit is applied each time this many bytes have been transferred.
const THROTTLE_BYTES: usize = 64 << 10;
/// Timeout of one repair request.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a pending request checks whether its peer is still reachable.
const PEER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the local committed state to be durable as far as a peer's was.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);
/// Polling interval during that wait.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time allowed for absorption before the overlay is repaired as well.
const ABSORB_GRACE: Duration = Duration::from_secs(2);
/// Extra time per overlay row on this node beyond `BACKLOG_ROWS`, up to a limit. Replicas trim absorbed rows
/// at different times, so a repair would bring them back and grow the backlog.
const ABSORB_GRACE_PER_ROW: Duration = Duration::from_millis(10);
const BACKLOG_ROWS: usize = 256;
const ABSORB_GRACE_MAX: Duration = Duration::from_secs(60);

/// The result of repairing one range with one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RepairResult {
    /// Nothing differed.
    pub equal: bool,
    /// Keys that differed and were exchanged.
    pub keys: u64,
    /// Bytes of requests and responses.
    pub bytes: u64,
    /// Whether the peer's replica is filled.
    pub peer_is_filled: bool,
    /// A periodic repair stopped early, because hinted handoff is delivering the same writes.
    pub is_paused: bool,
}

/// Starts the background repair task, which runs one comparison at a time.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        let mut closed = Instant::now();
        loop {
            let Some(inner) = weak.upgrade() else { return };
            let pause = inner.options.repair_interval;
            Repairer::new(&inner).compare_all().await;
            inner.prepare_merges().await;
            inner.close_foreign_dots().await;
            if closed.elapsed() >= inner.options.close_interval {
                inner.close_all().await;
                closed = Instant::now();
            }
            drop(inner);
            tokio::time::sleep(pause).await;
        }
    });
    task.abort_handle()
}

/// Runs Merkle tree repair for one node.
pub(crate) struct Repairer<'a> {
    inner: &'a Inner,
}

impl<'a> Repairer<'a> {
    pub(crate) fn new(inner: &'a Inner) -> Self {
        Repairer { inner }
    }

    async fn compare_all(&self) {
        let replicas = self.inner.active_replicas();
        let rows: usize = replicas.iter().map(|replica| replica.overlay_rows()).sum();
        let backlog = u32::try_from(rows.saturating_sub(BACKLOG_ROWS)).unwrap_or(u32::MAX);
        let with_backlog = (ABSORB_GRACE + ABSORB_GRACE_PER_ROW * backlog).min(ABSORB_GRACE_MAX);
        for replica in replicas {
            let Ok(placement) = self.inner.placement(replica.range) else {
                continue;
            };
            // Repair with the nearest replicas first, so that less data comes from distant ones.
            let mut primaries = placement.holders.primaries.clone();
            primaries.sort_by_cached_key(|node| self.inner.peers.distance(*node));
            if placement.holders.is_primary(self.inner.node) {
                self.inner.fill_without_source(&replica, &placement);
                // The Raft log replicates absorbed writes, so repair only when absorption is not progressing.
                let has_log = replica.has_log() && replica.is_filled();
                let leader = self.inner.committed_state.leader(replica.range);
                let has_leader = leader
                    .is_some_and(|it| it == self.inner.node || self.inner.peers.reachable(it));
                let grace = if has_leader { with_backlog } else { ABSORB_GRACE };
                if has_log && !replica.is_absorption_stalled(grace) {
                    continue;
                }
                let leaving = placement.leaving.iter().filter(|_| !replica.is_filled());
                for node in primaries.iter().chain(leaving) {
                    if *node != self.inner.node && (has_log || self.is_due(&replica, *node)) {
                        self.compare(&replica, *node).await;
                    }
                }
            } else {
                self.inner.repair_as_non_primary(&replica, &placement).await;
            }
        }
    }

    /// Whether this node is to compare a range with another primary now.
    fn is_due(&self, replica: &Replica, node: NodeId) -> bool {
        let inner = self.inner;
        let has_losses = inner.replication_stats.unacknowledged(node).has_losses;
        inner.peers.reachable(node) && inner.repair_history.is_due(replica, node, has_losses)
    }

    /// See [`EventualNode::repair_lag`].
    pub(crate) fn repair_lag(&self) -> Duration {
        let mut lag = Duration::ZERO;
        for replica in self.inner.active_replicas() {
            let placement = if replica.has_log() {
                continue;
            } else {
                self.inner.placement(replica.range)
            };
            let Ok(placement) = placement else { continue };
            if !placement.holders.is_primary(self.inner.node) {
                continue;
            }
            let others = placement.holders.primaries.iter();
            for node in others.filter(|node| **node != self.inner.node) {
                let behind = self.inner.repair_history.behind(&replica, *node);
                lag = lag.max(behind);
            }
        }
        lag
    }

    pub(crate) async fn compare(&self, replica: &Arc<Replica>, node: NodeId) {
        if !self.inner.peers.reachable(node) {
            return;
        }
        let index = replica.index();
        let repaired = self.run_session(replica, node, replica.is_filled()).await;
        if repaired.as_ref().is_ok_and(|it| it.is_paused) {
            return;
        }
        let equal = repaired.as_ref().is_ok_and(|repaired| repaired.equal);
        let pair = (replica.range, node);
        self.inner.repair_history.record_comparison(pair, equal.then_some(index));
        self.inner.record_task(Task::Repair(node), replica.range, &repaired);
        match repaired {
            Ok(_) => self.inner.repair_history.record_completed(pair),
            Err(error) => {
                tracing::debug!(range = %replica.range, peer = %node, %error, "repair failed");
            }
        }
    }

    /// Compares a range with a peer, and brings both to the same state.
    pub(crate) async fn repair_with(
        &self,
        replica: &Arc<Replica>,
        peer: NodeId,
    ) -> Result<RepairResult, EventualError> {
        self.run_session(replica, peer, false).await
    }

    #[boxed_future]
    async fn run_session(
        &self,
        replica: &Arc<Replica>,
        peer: NodeId,
        may_pause: bool,
    ) -> Result<RepairResult, EventualError> {
        if !replica.is_tree_built() {
            return Err(EventualError::Filling(replica.range));
        }
        let mut session = RepairSession {
            may_pause,
            inner: self.inner,
            replica,
            peer,
            result: RepairResult::default(),
            unthrottled_bytes: 0,
            refused: None,
        };
        session.run().await?;
        let done = session.result;
        metrics::counter!("quorate_repairs_total").increment(1);
        metrics::counter!("quorate_repair_keys_total").increment(done.keys);
        metrics::counter!("quorate_repair_bytes_total").increment(done.bytes);
        let counts = &self.inner.counts;
        counts.keys_repaired.fetch_add(done.keys, Ordering::Relaxed);
        counts.repair_bytes.fetch_add(done.bytes, Ordering::Relaxed);
        Ok(done)
    }
}

impl EventualNode {
    /// Repairs a range with all other reachable primaries. This node must be a primary of the range.
    ///
    /// # Errors
    /// [`EventualError`] if this node does not hold the range, or cannot compare yet.
    pub async fn repair_now(&self, range: RangeId) -> Result<RepairedNow, EventualError> {
        Repairer::new(&self.inner).repair_now(range).await
    }
}

impl Repairer<'_> {
    pub(crate) async fn repair_now(&self, range: RangeId) -> Result<RepairedNow, EventualError> {
        let placement = self.inner.placement(range)?;
        if !placement.holders.is_primary(self.inner.node) {
            return Err(EventualError::NoRange(range));
        }
        let replica = self.inner.replica(range)?;
        let mut done = RepairedNow::default();
        // A second round gives the first peers the keys that were received from later ones.
        for round in 0..2 {
            let before = done.keys;
            let peers = placement.holders.primaries.iter();
            for peer in peers.filter(|node| **node != self.inner.node) {
                match self.repair_with(&replica, *peer).await {
                    Ok(repaired) => {
                        done.keys += repaired.keys;
                        done.bytes += repaired.bytes;
                    }
                    Err(error) if round == 0 => {
                        tracing::debug!(%range, %peer, %error, "repair failed");
                        done.missing.push(peer.0);
                    }
                    Err(_) => {}
                }
            }
            if done.keys == before {
                break;
            }
        }
        Ok(done)
    }
}

/// A peer's state of a range once all keys were compared.
pub(crate) struct PeerClock {
    /// The peer's encoded base; `None` if it equals the local one.
    pub(crate) clock: Option<Bytes>,
    /// The last entry of the range's log that was on the peer's disk.
    pub(crate) committed: u64,
    /// This replica's epoch when the comparison began.
    pub(crate) epoch: u64,
    /// The peer's status, if this node initiated the comparison.
    pub(crate) peer_state: Option<PeerState>,
}

/// The status that a peer reports for its replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerState {
    pub(crate) node: NodeId,
    /// The replica has every acknowledged write.
    pub(crate) is_filled: bool,
    /// The range has moved away from the peer, and the peer knows it.
    pub(crate) has_left: bool,
    /// The range's generation when the comparison began.
    pub(crate) generation: u32,
}

impl Repairer<'_> {
    /// Merges a peer's clock. Marks a new replica as filled once it has compared with enough peers.
    pub(crate) async fn merge_clock(
        &self,
        replica: &Replica,
        peer: PeerClock,
    ) -> Result<(), EventualError> {
        if let Some(clock) = peer.clock {
            // Such a replica has not stored the peer's rows, and the clock would mark them as deleted.
            if replica.lacks_log() {
                return Ok(());
            }
            if !self.wait_for_durable_log(replica, peer.committed).await {
                tracing::debug!(range = %replica.range, "clock merge skipped: log not durable yet");
                return Ok(());
            }
            let merged = if replica.has_log() {
                replica.merge_overlay_clock(clock, peer.epoch)?
            } else {
                Some(replica.submit_step(&Step::Merge { clock })?)
            };
            let Some(merged) = merged else {
                tracing::debug!(range = %replica.range, "clock merge skipped: rows were trimmed");
                return Ok(());
            };
            merged.wait().await?;
            settle_all(replica).await?;
        }
        if let Some(peer_state) = peer.peer_state.filter(|_| !replica.is_filled())
            && self.inner.record_fill_source(replica.range, peer_state)
        {
            replica.submit_step(&Step::Filled)?.wait().await?;
        }
        Ok(())
    }

    /// Waits until the committed state on this disk is as new as the peer's, and as this node's was when keys
    /// were compared; returns false on timeout. A key without a row on one side was not compared, so the
    /// clock is valid for it only together with that state.
    pub(crate) async fn wait_for_durable_log(
        &self,
        replica: &Replica,
        peer_committed: u64,
    ) -> bool {
        if !replica.has_log() || is_planted(Bug::ClockWithoutLog) {
            return true;
        }
        let range = replica.range;
        let (applied, _) = self.inner.committed_state.applied_and_durable(range);
        let needed = applied.max(peer_committed);
        let until = Instant::now() + LOG_TIMEOUT;
        loop {
            let (_, durable) = self.inner.committed_state.applied_and_durable(range);
            if durable >= needed {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            self.inner.committed_state.flush(range).await;
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
        }
    }
}

/// One comparison.
struct RepairSession<'a> {
    inner: &'a Inner,
    replica: &'a Arc<Replica>,
    peer: NodeId,
    result: RepairResult,
    /// Bytes not yet charged to the bandwidth limit.
    unthrottled_bytes: usize,
    /// Why the peer refused some keys. The other keys are still exchanged, but the clocks are not.
    refused: Option<EventualError>,
    /// Whether it stops while either node receives a backlog of hints.
    may_pause: bool,
}

fn unexpected() -> EventualError {
    EventualError::Peer("unexpected response type".to_owned())
}

impl RepairSession<'_> {
    async fn call(&mut self, request: Request) -> Result<Response, EventualError> {
        let request_bytes = request.encoded_len();
        let range = self.replica.range;
        let (inner, peer) = (self.inner, self.peer);
        let mut pending = std::pin::pin!(inner.request(peer, range, request, STEP_TIMEOUT));
        // A peer that has failed must not delay the comparisons with all others.
        let response = loop {
            match tokio::time::timeout(PEER_CHECK_INTERVAL, &mut pending).await {
                Ok(response) => break response?,
                Err(_) if inner.peers.reachable(peer) => {}
                Err(_) => return Err(PeerFailure::NoResponse(peer).into()),
            }
        };
        let has_backlog = match &response {
            Response::TreeSums(sums) => sums.has_backlog,
            Response::Joined(joined) => joined.has_backlog,
            _ => false,
        };
        self.result.is_paused |=
            self.may_pause && (has_backlog || self.inner.backlog.is_arriving());
        let bytes = request_bytes + response.encoded_len();
        self.result.bytes += bytes as u64;
        self.unthrottled_bytes += bytes;
        if self.unthrottled_bytes >= THROTTLE_BYTES {
            let owed = std::mem::take(&mut self.unthrottled_bytes);
            throttle(self.inner, self.peer, owed).await;
        }
        Ok(response)
    }

    async fn run(&mut self) -> Result<(), EventualError> {
        let generation = self.inner.placement(self.replica.range)?.change.generation;
        let filled = self.replica.is_filled();
        let epoch = self.replica.begin_comparison();
        // Read before the first sum: the clock must not run ahead of the compared records.
        let clock = self.replica.base();
        let request = TreeRoot {
            root: sum_bytes(self.replica.with_tree(|tree| tree.root())),
            clock_hash: sum_bytes(hash_of(&clock)),
        };
        let Response::TreeSums(sums) = self.call(Request::TreeRoot(request)).await? else {
            return Err(unexpected());
        };
        self.result.peer_is_filled = sums.filled;
        let peer_state = Some(PeerState {
            node: self.peer,
            is_filled: sums.filled,
            has_left: sums.left,
            generation,
        });
        if sums.equal {
            self.result.equal = true;
            self.replica.record_equal();
            let peer = PeerClock { clock: None, committed: 0, epoch, peer_state };
            return Repairer::new(self.inner).merge_clock(self.replica, peer).await;
        }
        let peer_clock = sums.clock.clone();
        self.inner.check_clock(self.replica, &Clock::decode(&peer_clock)?)?;
        if is_planted(Bug::ClockFirst) {
            let peer = PeerClock {
                clock: Some(peer_clock.clone()),
                committed: 0,
                epoch,
                peer_state: None,
            };
            Repairer::new(self.inner).merge_clock(self.replica, peer).await?;
        }
        let theirs = decode_sums(&sums.branches).ok_or_else(unexpected)?;
        let branches = differing(&self.replica.with_tree(|tree| tree.branches()), &theirs);
        for batch in branches.chunks(BRANCHES_MAX) {
            let leaves = self.differing_leaves(batch).await?;
            for batch in leaves.chunks(LEAVES_MAX) {
                let keys = self.differing_keys(batch).await?;
                self.exchange(keys).await?;
                // Without all keys, the clocks must not be merged.
                if self.result.is_paused {
                    return Ok(());
                }
            }
        }
        if let Some(error) = self.refused.take() {
            return Err(error);
        }
        let clock = if is_planted(Bug::ClockNewer) { self.replica.base() } else { clock };
        let (_, committed) = self.inner.committed_state.applied_and_durable(self.replica.range);
        let merge = ClockMerge { clock, filled, committed, epoch: sums.epoch };
        let Response::Joined(merged) = self.call(Request::ClockMerge(merge)).await? else {
            return Err(unexpected());
        };
        let peer =
            PeerClock { clock: Some(peer_clock), committed: merged.committed, epoch, peer_state };
        Repairer::new(self.inner).merge_clock(self.replica, peer).await
    }

    /// The leaves of some branches in which the trees differ.
    async fn differing_leaves(&mut self, branches: &[usize]) -> Result<Vec<u16>, EventualError> {
        let requested = branches.iter().filter_map(|at| u32::try_from(*at).ok());
        let request = TreeLeaves { branches: requested.collect() };
        let Response::TreeLeafSums(sums) = self.call(Request::TreeLeaves(request)).await? else {
            return Err(unexpected());
        };
        let mut leaves = Vec::new();
        for (branch, theirs) in branches.iter().zip(&sums.branches) {
            let theirs = decode_sums(theirs).ok_or_else(unexpected)?;
            let ours = self.replica.with_tree(|tree| tree.leaves(*branch));
            let differ = differing(&ours, &theirs).into_iter();
            leaves.extend(differ.filter_map(|at| u16::try_from(branch * FANOUT + at).ok()));
        }
        if sums.branches.len() != branches.len() {
            return Err(unexpected());
        }
        Ok(leaves)
    }

    /// The keys in these leaves whose records differ or exist on only one side.
    async fn differing_keys(&mut self, leaves: &[u16]) -> Result<Vec<Bytes>, EventualError> {
        let mut theirs: BTreeMap<Bytes, Sum> = BTreeMap::new();
        let mut rest = leaves;
        let mut after = Bytes::new();
        while !rest.is_empty() {
            let request = TreeKeys {
                leaves: rest.iter().map(|leaf| u32::from(*leaf)).collect(),
                after: std::mem::take(&mut after),
            };
            let Response::TreeKeyHashes(hashes) = self.call(Request::TreeKeys(request)).await?
            else {
                return Err(unexpected());
            };
            let done = usize::try_from(hashes.leaves_done).map_err(|_| unexpected())?;
            if done == 0 && !hashes.begun {
                return Err(unexpected());
            }
            for key in hashes.keys {
                let hash: [u8; SUM_BYTES] =
                    key.hash.as_ref().try_into().map_err(|_| unexpected())?;
                after.clone_from(&key.key);
                theirs.insert(key.key, Sum::from_be_bytes(hash));
            }
            if !hashes.begun {
                after.clear();
            }
            rest = rest.get(done..).ok_or_else(unexpected)?;
        }
        let mut differing = Vec::new();
        for leaf in leaves {
            let mut after = Bytes::new();
            loop {
                let (ours, more) = self.replica.leaf_keys(*leaf, &after, KEYS_MAX)?;
                if let Some((last, _)) = ours.last_key_value() {
                    after.clone_from(last);
                }
                for (key, hash) in ours {
                    if theirs.remove(&key) != Some(hash) {
                        differing.push(key);
                    }
                }
                if !more {
                    break;
                }
            }
        }
        differing.extend(theirs.into_keys());
        Ok(differing)
    }

    /// Sends the peer the local states of these keys, and joins the states that it returns.
    async fn exchange(&mut self, keys: Vec<Bytes>) -> Result<(), EventualError> {
        let mut keys = VecDeque::from(keys);
        while !keys.is_empty() && !self.result.is_paused {
            let states = self.next_states(&keys)?;
            let sent = states.len();
            let request =
                Join { states, answer_states: true, answer_max_bytes: RESPONSE_MAX_BYTES };
            let returned_states = match self.call(Request::Join(request)).await {
                Ok(Response::Joined(joined)) if (1..=sent).contains(&joined.states.len()) => {
                    joined.states
                }
                Ok(_) => return Err(unexpected()),
                Err(error @ EventualError::PeerFailed(PeerFailure::Refused { .. })) => {
                    self.refused = Some(error);
                    keys.drain(..sent);
                    continue;
                }
                Err(error) => return Err(error),
            };
            keys.drain(..returned_states.len());
            self.result.keys += returned_states.len() as u64;
            // A former primary only hands off its rows. Without its log it cannot seed new ones, and would pass
            // their values on as deleted.
            if self.replica.lacks_log() {
                let range = self.replica.range;
                if self.inner.placement(range)?.incoming == Some(self.inner.node) {
                    // The log opens soon, and the peer's clock must not be merged without these keys.
                    return Err(EventualError::Filling(range));
                }
                continue;
            }
            let steps = returned_states.into_iter();
            let steps = steps.map(|WireState { key, state }| Step::Join { key, state });
            self.replica.submit_steps(steps).await?;
        }
        Ok(())
    }

    /// The states of the first keys, as many as one request takes. A large state travels alone.
    fn next_states(&self, keys: &VecDeque<Bytes>) -> Result<Vec<WireState>, EventualError> {
        let (mut states, mut bytes) = (Vec::new(), 0);
        for key in keys.iter().take(EXCHANGE_KEYS_MAX).cloned() {
            let state = self.replica.key_state(&key)?.encode();
            if state.len() >= EXCHANGE_BYTES_MAX && !states.is_empty() {
                break;
            }
            bytes += key.len() + state.len();
            states.push(WireState { key, state });
            if bytes >= EXCHANGE_BYTES_MAX {
                break;
            }
        }
        Ok(states)
    }
}

fn sum_bytes(sum: Sum) -> Bytes {
    Bytes::copy_from_slice(&sum.to_be_bytes())
}

fn check_tree_built(replica: &Replica) -> Result<(), EventualError> {
    if replica.is_tree_built() {
        return Ok(());
    }
    Err(EventualError::Filling(replica.range))
}

/// Responds that the replicas are equal, or else with the sums of the branches.
///
/// `left`: the range has moved away from this node.
///
/// # Errors
/// [`EventualError`] until the tree is fully built.
pub(crate) fn serve_root(
    replica: &Replica,
    root: &TreeRoot,
    left: bool,
) -> Result<Response, EventualError> {
    check_tree_built(replica)?;
    let filled = replica.is_filled();
    // Must come before reading the clock and the sums.
    let epoch = replica.begin_comparison();
    let clock = replica.base();
    let (ours, branches) = replica.with_tree(|tree| (tree.root(), tree.branches()));
    let clock_hash = sum_bytes(hash_of(&clock));
    let equal = root.root == sum_bytes(ours) && root.clock_hash == clock_hash;
    let sums = if equal {
        replica.record_equal();
        TreeSums { equal, filled, left, ..TreeSums::default() }
    } else {
        TreeSums {
            equal,
            filled,
            branches: encode_sums(&branches).into(),
            clock,
            epoch,
            left,
            has_backlog: false,
        }
    };
    Ok(Response::TreeSums(sums))
}

/// Responds with the leaf sums of the requested branches.
pub(crate) fn serve_leaves(
    replica: &Replica,
    leaves: &TreeLeaves,
) -> Result<Response, EventualError> {
    check_tree_built(replica)?;
    let requested = leaves.branches.iter().take(BRANCHES_MAX);
    let sums = requested.map(|branch| {
        let branch = usize::try_from(*branch).unwrap_or(LEAVES);
        encode_sums(&replica.with_tree(|tree| tree.leaves(branch))).into()
    });
    Ok(Response::TreeLeafSums(TreeLeafSums { branches: sums.collect() }))
}

/// Responds with the key hashes of the requested leaves.
pub(crate) fn serve_keys(replica: &Replica, request: &TreeKeys) -> Result<Response, EventualError> {
    let mut response = TreeKeyHashes::default();
    let mut after = &request.after[..];
    for leaf in request.leaves.iter().take(LEAVES_MAX) {
        let leaf = u16::try_from(*leaf).map_err(|_| unexpected())?;
        let capacity = KEYS_MAX.saturating_sub(response.keys.len());
        if capacity == 0 {
            break;
        }
        let (keys, more) = replica.leaf_keys(leaf, after, capacity)?;
        let count_before = response.keys.len();
        response.keys.extend(
            keys.into_iter().map(|(key, hash)| tree_key_hashes::Key { key, hash: sum_bytes(hash) }),
        );
        if more {
            if response.keys.len() == count_before {
                // All keys of the page were removed meanwhile, so there is no key to resume from.
                return Err(EventualError::Peer("tree leaf changed too fast".to_owned()));
            }
            response.begun = true;
            break;
        }
        response.leaves_done += 1;
        after = &[];
    }
    Ok(Response::TreeKeyHashes(response))
}
