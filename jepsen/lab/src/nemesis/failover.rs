//! Holds a fault for its duration and, if it hit the leader, until another node has taken over.

use std::time::{Duration, Instant};

use super::runner::{NemesisContext, NemesisRunner};
use crate::cluster::POLL_INTERVAL;
use crate::plan::Plan;
use crate::schedule::ScheduledFault;

/// How long a fault continues after a failover, so that the new leader serves calls during it.
const TIME_AFTER_FAILOVER: Duration = Duration::from_millis(500);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A node that is about to be hit, and the ranges that other nodes lead.
pub(super) struct Leadership {
    pub(super) node: usize,
    other_ranges: Vec<u64>,
}

/// A change of leader during a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Failover {
    pub(crate) successor: usize,
    /// The time from the start of the fault until the lab saw the change.
    pub(crate) after: Duration,
}

impl NemesisContext {
    /// The node that leads the most ranges, if any leader is known.
    pub(super) async fn leadership(&self) -> Option<Leadership> {
        let mut leaders = self.cluster.leaders(&self.keyspace, &self.cluster.ids()).await;
        let led = |node: &usize| leaders.values().filter(|it| *it == node).count();
        let node = leaders.values().copied().max_by_key(led)?;
        leaders.retain(|_, leader| *leader != node);
        Some(Leadership { node, other_ranges: leaders.into_keys().collect() })
    }

    /// Whether a newly elected leader has taken over. In Raft, the election decides which writes survive. Other
    /// stores, such as MongoDB, still fetch the old leader's writes if the fault ends before the first new one.
    async fn has_taken_over(&self, leader: usize) -> bool {
        match self.cluster.monitor() {
            Some(monitor) => monitor.accepts_write(leader).await,
            None => true,
        }
    }

    /// Waits until a new leader has taken over one of a node's ranges.
    async fn successor(&self, old: &Leadership) -> usize {
        let mut others = self.cluster.ids();
        others.retain(|node| *node != old.node);
        loop {
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
            let mut leaders = self.cluster.leaders(&self.keyspace, &others).await.into_iter();
            if let Some((_, leader)) = leaders
                .find(|(range, leader)| *leader != old.node && !old.other_ranges.contains(range))
                && self.has_taken_over(leader).await
            {
                return leader;
            }
            // The node that responded may be on the minority side of another fault.
            others.rotate_left(1);
        }
    }

    /// Prolongs a run, by at most the failover timeout, until each nemesis that must cause a failover has done so, and
    /// the store has had as long again to serve. Otherwise a slow failover leaves too few successful calls for a verdict.
    pub(crate) async fn wait_for_failovers(&self) {
        let Plan { options, .. } = &self.plan;
        let is_pending = || {
            let now = self.recorder.elapsed();
            let faults = self.faults.lock().expect("lock is not poisoned");
            options.nemeses.iter().enumerate().any(|(number, nemesis)| {
                let hits_leader = |fault: &ScheduledFault| {
                    fault.nemesis == number && (nemesis.targets_leader() || fault.isolates_leader)
                };
                self.plan.needs_failover(*nemesis)
                    && options
                        .replay
                        .as_ref()
                        .is_none_or(|replay| replay.faults.iter().any(hits_leader))
                    && !faults.iter().any(|it| {
                        it.nemesis == *nemesis
                            && it.failover.is_some_and(|failover| it.end + failover.after <= now)
                    })
            })
        };
        let begin = Instant::now();
        while options.timing.duration.is_none()
            && begin.elapsed() < self.plan.failover_timeout()
            && is_pending()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl NemesisRunner {
    /// Whether this is a partition nemesis that has yet to cause a failover. After its first fault, it isolates the
    /// leader until it has.
    pub(super) fn owes_failover(&self) -> bool {
        let faults = self.context.faults.lock().expect("lock is not poisoned");
        self.nemesis.is_random_partition()
            && self.context.plan.needs_failover(self.nemesis)
            && !faults.iter().any(|it| it.nemesis == self.nemesis && it.failover.is_some())
    }

    /// Waits until the fault is to be healed. `usual` is its duration for a store that fails over quickly.
    pub(super) async fn hold(&mut self, usual: (Duration, Duration)) {
        let context = self.context.clone();
        let plan = &context.plan;
        let requested = plan.options.timing.duration;
        let (min, max) = requested.map_or(usual, |range| range.bounds());
        let (begin, drawn) = (Instant::now(), self.random.between(min, max));
        let leadership = self.leadership.take().filter(|_| plan.needs_failover(self.nemesis));
        let may_be_extended = !self.nemesis.targets_leader() && !self.owes_failover();
        let held = async {
            let mut length = drawn;
            if let Some(old) = leadership {
                let limit = requested.map_or(plan.failover_timeout(), |_| drawn);
                if let Ok(successor) = tokio::time::timeout(limit, context.successor(&old)).await {
                    let after = begin.elapsed();
                    self.failover = Some(Failover { successor, after });
                    length = drawn.max(limit.min(after + TIME_AFTER_FAILOVER));
                }
            } else if requested.is_none() && may_be_extended {
                length += plan.declared_failover_time();
            }
            self.failover_turn = None;
            tokio::time::sleep(length.saturating_sub(begin.elapsed())).await;
            self.extension = length - drawn;
        };
        tokio::select! {
            () = held => {}
            _ = self.stopped.wait_for(|stopped| *stopped) => {}
        }
    }
}
