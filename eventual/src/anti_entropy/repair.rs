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
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{
    ClockMerge, Join, KeyState as WireState, RepairedNow, TreeKeys, TreeLeaves, TreeRoot,
    eventual_request::Request, eventual_response::Response,
};
use quorate_types::batches::Batch;
use quorate_types::causal::Clock;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Task, boxed_future, probe};
use tokio::time::Instant;

use crate::anti_entropy::repair_history::RepairHistory;
use crate::anti_entropy::replica_moves::MoveState;
use crate::anti_entropy::throttle;
use crate::coordinator::staleness::replication_stats::ReplicationStats;
use crate::dependencies::{PeerFailure, RangePlacement};
use crate::error::{EventualError, unexpected};
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::registry::Replicas;
use crate::replica::log_entry::Step;
use crate::replica::tree::{FANOUT, SUM_BYTES, Sum, decode_sums, differing, hash_of};
use crate::replica::trim_pause::{Comparison, ComparisonEvent};
use crate::replica::{RepairRole, Replica, Stall};
use crate::transport::Transport;

/// Most branches requested in one message.
pub(super) const BRANCHES_MAX: usize = 32;
/// Most leaves requested in one message.
pub(super) const LEAVES_MAX: usize = 64;
/// Most key hashes in one response.
pub(super) const KEYS_MAX: usize = 4_096;
/// Most keys exchanged in one message.
const EXCHANGE_KEYS_MAX: usize = 256;
/// Bytes of the states in one request; the key that crosses it is the last.
const EXCHANGE_BYTES_MAX: usize = 1 << 20;
/// Bytes of the states in the response; the key that crosses it is the last.
const RESPONSE_MAX_BYTES: u64 = 4 << 20;
/// The bandwidth limit is applied each time this many bytes have been transferred.
const THROTTLE_BYTES: usize = 64 << 10;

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
    /// A periodic repair stopped early, because hinted handoff or absorption is delivering the same writes.
    pub is_paused: bool,
}

/// Runs Merkle tree repair for one node, and with it fills and hands off the replicas of moved ranges.
pub(crate) struct Repairer {
    pub(crate) host: Arc<Host>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) replicas: Arc<Replicas>,
    pub(super) logs: Arc<RaftLogs>,
    replication_stats: Arc<ReplicationStats>,
    pub(super) history: RepairHistory,
    pub(super) move_state: MoveState,
    /// Keys that differed, since the node started.
    pub(crate) keys_repaired: AtomicU64,
    /// Bytes of repair, both ways, since the node started.
    pub(crate) repair_bytes: AtomicU64,
}

impl Repairer {
    pub(crate) fn new(
        replicas: Arc<Replicas>,
        logs: Arc<RaftLogs>,
        replication_stats: Arc<ReplicationStats>,
    ) -> Repairer {
        Repairer {
            history: RepairHistory::new(logs.host.node, Instant::now()),
            host: logs.host.clone(),
            transport: logs.transport.clone(),
            replicas,
            logs,
            replication_stats,
            move_state: MoveState::default(),
            keys_repaired: AtomicU64::new(0),
            repair_bytes: AtomicU64::new(0),
        }
    }

    /// Runs one round of periodic repair.
    pub(super) async fn compare_all(&self, round: u64) {
        for (replica, placement) in self.replicas.place(self.replicas.due(round)) {
            match replica.permits(&placement).repair {
                RepairRole::None => {}
                RepairRole::Copy | RepairRole::Fill => self.fill(&replica, &placement).await,
                RepairRole::Compare => self.compare_if_due(&replica, &placement).await,
                RepairRole::HandOff => self.hand_off_once(&replica, &placement).await,
            }
        }
    }

    /// The other primaries, the nearest first, so that less data comes from distant ones. Among equals, a leader is first.
    pub(super) fn other_primaries(
        &self,
        range: RangeId,
        placement: &RangePlacement,
    ) -> Vec<NodeId> {
        let (mut nodes, leader) =
            (placement.holders.primaries.clone(), self.host.committed_state.leader(range));
        nodes.retain(|node| *node != self.host.node);
        nodes.sort_by_cached_key(|node| (self.host.peers.distance(*node), Some(*node) != leader));
        nodes
    }

    async fn compare_if_due(&self, replica: &Arc<Replica>, placement: &RangePlacement) {
        // The Raft log replicates absorbed writes, so repair only when absorption is not advancing.
        let may_pause = match replica.has_log().then(|| replica.absorption_stall()) {
            Some(None) => return,
            Some(Some(Stall::Overdue)) => {
                self.host.signals.awaits_hints(|it| self.host.can_reach(it))
            }
            // Absorption is then only slow. A repair would queue its rows again, and keep the CPU saturated.
            Some(Some(Stall::Stopped)) if self.host.signals.saturation.is_recent() => return,
            Some(Some(Stall::Stopped)) | None => true,
        };
        for node in self.other_primaries(replica.range, placement) {
            let is_due = replica.has_log() || self.is_due(replica, node);
            let is_paused = is_due && self.compare(replica, node, may_pause).await;
            // The other followers wait for the same backlog.
            if is_paused
                && replica.has_log()
                && self.host.committed_state.leader(replica.range) == Some(node)
            {
                return;
            }
        }
    }

    /// Whether this node is to compare a range with another primary now.
    fn is_due(&self, replica: &Replica, node: NodeId) -> bool {
        let has_losses = self.replication_stats.unacknowledged(node).has_losses;
        self.host.peers.reachable(node) && self.history.is_due(replica, node, has_losses)
    }

    /// See [`crate::EventualNode::repair_lag`].
    pub(crate) fn repair_lag(&self) -> Duration {
        let mut lag = Duration::ZERO;
        for (replica, placement) in self.replicas.place(self.replicas.busy()) {
            if !replica.has_log() && replica.permits(&placement).stores_rows {
                let others = placement.holders.primaries.iter().filter(|it| **it != self.host.node);
                lag = others
                    .map(|node| self.history.behind(&replica, *node))
                    .fold(lag, Duration::max);
            }
        }
        lag
    }

    /// Repairs with a peer if it is reachable, and records the result. Returns whether it has paused for a backlog.
    pub(crate) async fn compare(
        &self,
        replica: &Arc<Replica>,
        node: NodeId,
        may_pause: bool,
    ) -> bool {
        if !self.host.peers.reachable(node) {
            return false;
        }
        let index = replica.index();
        let repaired = self.run_session(replica, node, may_pause).await;
        if repaired.as_ref().is_ok_and(|it| it.is_paused) {
            return true;
        }
        let equal = repaired.as_ref().is_ok_and(|repaired| repaired.equal);
        let pair = (replica.range, node);
        self.history.record_comparison(pair, equal.then_some(index));
        self.host.record_task(Task::Repair(node), replica.range, &repaired);
        match repaired {
            Ok(_) => self.history.record_completed(pair),
            Err(error) => {
                tracing::debug!(range = %replica.range, peer = %node, %error, "repair failed");
            }
        }
        false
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
            repairer: self,
            replica,
            peer,
            result: RepairResult::default(),
            unthrottled_bytes: 0,
            refused: None,
        };
        let result = session.run().await;
        replica.record_comparison(Comparison::With(peer), ComparisonEvent::Ended);
        result?;
        let done = session.result;
        metrics::counter!("quorate_repairs_total").increment(1);
        metrics::counter!("quorate_repair_keys_total").increment(done.keys);
        metrics::counter!("quorate_repair_bytes_total").increment(done.bytes);

        self.keys_repaired.fetch_add(done.keys, Ordering::Relaxed);
        self.repair_bytes.fetch_add(done.bytes, Ordering::Relaxed);
        Ok(done)
    }

    pub(crate) async fn repair_now(&self, range: RangeId) -> Result<RepairedNow, EventualError> {
        let placement = self.host.placement(range)?;
        if !placement.holders.is_primary(self.host.node) {
            return Err(EventualError::NoRange(range));
        }
        let replica = self.replicas.get(range)?;
        let mut done = RepairedNow::default();
        // A second round gives the first peers the keys that were received from later ones.
        for round in 0..2 {
            let before = done.keys;
            for peer in self.other_primaries(range, &placement) {
                match self.repair_with(&replica, peer).await {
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
    /// The comparison that has ended.
    pub(crate) comparison: Comparison,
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

impl Repairer {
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
            if !self.logs.wait_for_durable_log(replica, peer.committed).await {
                probe!("repair: clock merge skipped for an unsynced log");
                tracing::debug!(range = %replica.range, "clock merge skipped: log not durable yet");
                return Ok(());
            }
            let merged = if replica.has_log() {
                replica.merge_overlay_clock(clock, peer.comparison, peer.epoch)?
            } else {
                Some(replica.submit_step(&Step::Merge { clock })?)
            };
            let Some(merged) = merged else {
                probe!("repair: clock merge skipped after a trim");
                tracing::debug!(range = %replica.range, "clock merge skipped: rows were trimmed");
                return Ok(());
            };
            merged.wait().await?;
            replica.settle_all().await?;
        }
        if let Some(peer_state) = peer.peer_state.filter(|_| !replica.is_filled())
            && self.record_fill_source(replica.range, peer_state)
        {
            probe!("repair: new primary filled");
            let synced = replica.submit_step(&Step::Filled)?;
            replica.record_phase(self.host.placements.place(replica.range).as_deref());
            synced.wait().await?;
        }
        Ok(())
    }
}

/// One comparison.
struct RepairSession<'a> {
    repairer: &'a Repairer,
    replica: &'a Arc<Replica>,
    peer: NodeId,
    result: RepairResult,
    /// Bytes not yet charged to the bandwidth limit.
    unthrottled_bytes: usize,
    /// Why the peer refused some keys. The other keys are still exchanged, but the clocks are not.
    refused: Option<EventualError>,
    /// Whether it stops while either node has a backlog; see [`Host::has_backlog`].
    may_pause: bool,
}

impl RepairSession<'_> {
    async fn call(&mut self, request: Request) -> Result<Response, EventualError> {
        let request_bytes = request.encoded_len();
        let range = self.replica.range;
        let response =
            self.repairer.transport.call(self.peer, range, request).await.inspect_err(|_| {
                if !self.repairer.host.peers.reachable(self.peer) {
                    probe!("repair: peer failed during a session");
                }
            })?;
        self.replica.record_comparison(Comparison::With(self.peer), ComparisonEvent::Advanced);
        let has_backlog = match &response {
            Response::TreeSums(sums) => sums.has_backlog,
            Response::Joined(joined) => joined.has_backlog,
            _ => false,
        };
        self.result.is_paused |=
            self.may_pause && (has_backlog || self.repairer.host.has_backlog(range));
        let bytes = request_bytes + response.encoded_len();
        self.result.bytes += bytes as u64;
        self.unthrottled_bytes += bytes;
        if self.unthrottled_bytes >= THROTTLE_BYTES {
            let owed = std::mem::take(&mut self.unthrottled_bytes);
            throttle(&self.repairer.host, self.peer, owed).await;
        }
        Ok(response)
    }

    async fn run(&mut self) -> Result<(), EventualError> {
        let generation = self.repairer.host.placement(self.replica.range)?.change.generation;
        let filled = self.replica.is_filled();
        let comparison = Comparison::With(self.peer);
        let epoch = self.replica.record_comparison(comparison, ComparisonEvent::Began);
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
            let peer = PeerClock { clock: None, committed: 0, comparison, epoch, peer_state };
            return self.repairer.merge_clock(self.replica, peer).await;
        }
        let peer_clock = sums.clock.clone();
        self.repairer.replicas.check_clock(self.replica, &Clock::decode(&peer_clock)?)?;
        if is_planted(Bug::ClockFirst) {
            let peer = PeerClock {
                clock: Some(peer_clock.clone()),
                committed: 0,
                comparison,
                epoch,
                peer_state: None,
            };
            self.repairer.merge_clock(self.replica, peer).await?;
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
        let (_, committed) =
            self.repairer.host.committed_state.applied_and_durable(self.replica.range);
        let merge = ClockMerge { clock, filled, committed, epoch: sums.epoch };
        let Response::Joined(merged) = self.call(Request::ClockMerge(merge)).await? else {
            return Err(unexpected());
        };
        let peer = PeerClock {
            clock: Some(peer_clock),
            committed: merged.committed,
            comparison,
            epoch,
            peer_state,
        };
        self.repairer.merge_clock(self.replica, peer).await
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
                let (ours, more) =
                    self.replica.leaf_keys(*leaf, &after, Batch::Repair.size(KEYS_MAX))?;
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
            self.repairer.host.check_memory()?;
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
                probe!("repair: keys exchanged without a log");
                let range = self.replica.range;
                if self.repairer.host.placement(range)?.incoming == Some(self.repairer.host.node) {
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
        for key in keys.iter().take(Batch::Repair.size(EXCHANGE_KEYS_MAX)).cloned() {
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

pub(super) fn sum_bytes(sum: Sum) -> Bytes {
    Bytes::copy_from_slice(&sum.to_be_bytes())
}
