//! When each range was last compared with each peer. This schedules repair and gives the repair lag.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::replica::Replica;

/// Replicas that were equal and have not changed are compared again after this.
const EQUAL_INTERVAL: Duration = Duration::from_secs(30);
/// In each pair, the node with the lower ID initiates repair. If it has not done so for this long although
/// the other node has changes, the other node does.
const INITIATOR_TIMEOUT: Duration = Duration::from_secs(3);
/// A replica is busy if its WAL grew by this many entries since the previous repair round.
const BUSY_ENTRIES: u64 = 1_000;
/// Pause between comparisons of a busy replica. Its tree always differs by the writes in flight, which
/// repair would send a second time.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);

/// The repair history of one range with one peer.
struct LastComparison {
    at: Instant,
    /// When a comparison last completed, whatever it found; initially, when the node started.
    ended: Instant,
    /// The local log index when the replicas were found equal, if they were.
    equal_at: Option<u64>,
    /// The local log index at the previous repair round.
    round_index: Option<u64>,
}

/// The repair history by range and peer, whichever side initiated.
pub(crate) struct RepairHistory {
    node: NodeId,
    /// When the node started.
    started: Instant,
    repair_history: Mutex<BTreeMap<(RangeId, NodeId), LastComparison>>,
}

impl RepairHistory {
    pub(crate) fn new(node: NodeId, started: Instant) -> RepairHistory {
        RepairHistory { node, started, repair_history: Mutex::default() }
    }

    /// Whether this node should start a comparison with `node` now. Call it once per round.
    /// `has_losses`: a recent write failed to reach that node.
    pub(crate) fn is_due(&self, replica: &Replica, node: NodeId, has_losses: bool) -> bool {
        let mut repair_history = self.repair_history.lock();
        let last = repair_history.entry((replica.range, node)).or_insert_with(|| LastComparison {
            at: Instant::now(),
            ended: self.started,
            equal_at: None,
            round_index: None,
        });
        let age = last.at.elapsed();
        let index = replica.index();
        let is_busy =
            last.round_index.replace(index).is_some_and(|before| index >= before + BUSY_ENTRIES);
        let can_wait = is_busy && !has_losses && last.ended.elapsed() < BUSY_INTERVAL;
        let is_fresh = last.equal_at == Some(index) && age < EQUAL_INTERVAL;
        // Of two filled replicas, the lower ID initiates first.
        let may_initiate = node > self.node || age >= INITIATOR_TIMEOUT;
        may_initiate && !is_fresh && !can_wait
    }

    /// Time since the last completed comparison with `node`, or zero if the replicas are known to be equal.
    pub(crate) fn behind(&self, replica: &Replica, node: NodeId) -> Duration {
        let repair_history = self.repair_history.lock();
        match repair_history.get(&(replica.range, node)) {
            Some(last) if last.equal_at == Some(replica.index()) => Duration::ZERO,
            Some(last) => last.ended.elapsed(),
            None => self.started.elapsed(),
        }
    }

    /// Records a comparison, and the local log index if the replicas were equal.
    pub(crate) fn record_comparison(&self, pair: (RangeId, NodeId), equal_at: Option<u64>) {
        let at = Instant::now();
        let mut repair_history = self.repair_history.lock();
        let first = LastComparison { at, ended: self.started, equal_at, round_index: None };
        let last = repair_history.entry(pair).or_insert(first);
        (last.at, last.equal_at) = (at, equal_at);
        if equal_at.is_some() {
            last.ended = at;
        }
    }

    /// Records that a comparison completed.
    pub(crate) fn record_completed(&self, pair: (RangeId, NodeId)) {
        if let Some(repair_history) = self.repair_history.lock().get_mut(&pair) {
            repair_history.ended = Instant::now();
        }
    }
}
