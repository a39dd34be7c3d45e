//! The node that hosts the eventual store: its identity, settings and dependencies, and what follows from them
//! alone, such as the reachability of a range's primaries.

use std::sync::Arc;
use std::time::Duration;

use quorate_storage::engine::Engine;
use quorate_storage::log::{NodeLog, Vote};
use quorate_types::causal::Actor;
use quorate_types::memory::Budget;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, Task, invariant};
use tokio::time::Instant;

use crate::dependencies::{
    CommittedState, EventualDependencies, Peers, Placements, RangePlacement,
};
use crate::error::EventualError;
use crate::options::EventualOptions;
use crate::quorum::{Holders, Reachability, Targets};
use crate::replica::SyncHandle;
use crate::replica::rows::INCARNATION_GROUP;
use crate::signals::Signals;

/// Incarnation numbers reserved per disk. A node's next disk starts above them.
const INCARNATIONS_PER_DISK: u32 = 1 << 24;

/// Longest wait of one step for nodes that are reachable, among near nodes.
const STEP_TIMEOUT: Duration = Duration::from_millis(500);

/// What every component knows about its node. It never changes.
pub(crate) struct Host {
    pub(crate) node: NodeId,
    incarnation: u32,
    pub(crate) options: EventualOptions,
    pub(crate) log: NodeLog,
    pub(crate) engine: Engine,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) placements: Arc<dyn Placements>,
    pub(crate) committed_state: Arc<dyn CommittedState>,
    pub(crate) signals: Arc<Signals>,
}

impl Host {
    /// Begins a new incarnation of the node.
    pub(crate) async fn open(
        node: NodeId,
        dependencies: EventualDependencies,
        options: EventualOptions,
    ) -> Result<Host, EventualError> {
        let EventualDependencies { log, engine, peers, placements, committed_state } = dependencies;
        let incarnation = next_incarnation(&log).await?;
        let signals = Arc::default();
        Ok(Host {
            node,
            incarnation,
            options,
            log,
            engine,
            peers,
            placements,
            committed_state,
            signals,
        })
    }

    /// The actor that issues this incarnation's dots. Losing a disk loses the incarnation count, so each new
    /// disk starts above all numbers that the previous one could have used.
    pub(crate) fn actor(&self) -> Actor {
        let former = self.peers.former_disks().unwrap_or(0);
        Actor {
            disk: self.node.0,
            start: self.incarnation.saturating_add(former.saturating_mul(INCARNATIONS_PER_DISK)),
        }
    }

    /// Rejects data from other nodes while flushes have fallen behind. A coordinator throttles its writes only by
    /// its own memory. Repair delivers them later.
    pub(crate) fn check_memory(&self) -> Result<(), EventualError> {
        let budget = self.options.memory.bytes(Budget::Memtables);
        if self.engine.backlog_bytes() >= self.engine.memory_bytes_max().max(budget) {
            let problem = format!("the memory for unflushed writes on node {} is full", self.node);
            return Err(EventualError::Peer(problem));
        }
        Ok(())
    }

    /// Where a range lives.
    pub(crate) fn placement(&self, range: RangeId) -> Result<Arc<RangePlacement>, EventualError> {
        self.placements.place(range).ok_or(EventualError::NoRange(range))
    }

    /// Whether a range has ended or was dropped.
    pub(crate) fn has_ended(&self, range: RangeId) -> bool {
        // Most ranges are being served, which is the cheap check.
        self.placements.place(range).is_none()
            && (self.placements.was_dropped(range) || !self.placements.successors(range).is_empty())
    }

    /// The nodes that this node contacts for a range, in order.
    pub(crate) fn targets(&self, holders: &Holders) -> Targets {
        let targets = holders.targets(self.node, |node| self.reachability(node));
        holders.nearest_first(targets, |node| self.peers.distance(node))
    }

    /// Whether `node` is this node or a reachable peer.
    pub(crate) fn can_reach(&self, node: NodeId) -> bool {
        node == self.node || self.peers.reachable(node)
    }

    /// Whether all of `nodes` are reachable.
    pub(crate) fn can_reach_all<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>) -> bool {
        nodes.into_iter().all(|node| self.can_reach(*node))
    }

    /// Whether hints or absorption are delivering writes that a repair of the range would send again.
    pub(crate) fn has_backlog(&self, range: RangeId) -> bool {
        self.signals.awaits_hints(|node| self.can_reach(node))
            || self.signals.has_absorption_backlog()
                && self.placement(range).is_ok_and(|it| it.has_log)
    }

    /// The reachability of another node.
    fn reachability(&self, node: NodeId) -> Reachability {
        match (self.peers.reachable(node), self.peers.steady(node)) {
            (false, _) => Reachability::Unreachable,
            (true, false) => Reachability::Flapping,
            (true, true) => Reachability::Steady,
        }
    }

    /// Whether a majority of the range's primaries is reachable.
    pub(crate) fn has_majority(&self, placement: &RangePlacement) -> bool {
        let is_reachable = |node: &&NodeId| self.can_reach(**node);
        let primaries = &placement.holders.primaries;
        primaries.iter().filter(is_reachable).count() * 2 > primaries.len()
    }

    /// How long one step may take. It leaves two thirds of the time until `deadline` to the later steps.
    pub(crate) fn step_timeout(&self, placement: &RangePlacement, deadline: Instant) -> Duration {
        self.step_timeout_max(placement).min(deadline.saturating_duration_since(Instant::now()) / 3)
    }

    /// How long one step may take in a request with enough time.
    pub(crate) fn step_timeout_max(&self, placement: &RangePlacement) -> Duration {
        let distances = placement.holders.primaries.iter().map(|node| self.peers.distance(*node));
        STEP_TIMEOUT + 2 * distances.max().unwrap_or_default()
    }

    /// Reports one attempt of a background task to the node's alarms. Failures are expected while the
    /// range is being split, merged or moved, and do not count then.
    pub(crate) fn record_task<T>(
        &self,
        task: Task,
        range: RangeId,
        result: &Result<T, EventualError>,
    ) {
        let is_stable = || {
            self.placement(range).is_ok_and(|placement| {
                !placement.is_ending()
                    && placement.incoming.is_none()
                    && placement.leaving.is_empty()
            })
        };
        let error = result.as_ref().err().filter(|_| is_stable());
        self.peers.record_task(task, range, error.map(ToString::to_string));
    }
}

/// Takes the next incarnation number and returns once it is on disk, so that no dot is issued twice even if
/// unsynced writes were lost.
async fn next_incarnation(log: &NodeLog) -> Result<u32, EventualError> {
    let group = log.group(INCARNATION_GROUP);
    let vote = group.vote().unwrap_or_default();
    let term = if is_planted(Bug::ReuseIncarnation) { vote.term.max(1) } else { vote.term + 1 };
    invariant!(
        term > vote.term || is_planted(Bug::ReuseIncarnation),
        "a dot is used once: each start must take a new incarnation"
    );
    let (done, synced) = SyncHandle::pair();
    group.save_vote(Vote { term, ..vote }, done);
    synced.wait().await?;
    Ok(u32::try_from(term).unwrap_or(u32::MAX))
}
