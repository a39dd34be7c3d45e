//! The node's times, and the alarm and metrics about its clock. `quorate_cluster::node_clock` computes them.

use std::time::Duration;

use quorate_cluster::clock_offsets::ClockEstimate;
use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ExpiryClock, NodeId, Timestamp};

use crate::node::alarms::AlarmSubject;
use crate::node::{Inner, RaftNode};

/// Heartbeats for which the clock must be far off before an alarm is raised.
const HEARTBEATS_BEFORE_ALARM: u64 = 30;
/// Heartbeats after which connected peers are expected to follow a new revision time.
const HEARTBEATS_TO_SPREAD: u32 = 5;
/// A smaller lead of the revisions is not logged.
const REPORTED_LEAD_MIN: Duration = Duration::from_secs(2);

impl RaftNode {
    /// A hybrid logical clock timestamp in revision time, greater than all earlier ones from this node.
    pub fn clock(&self) -> Timestamp {
        self.inner.clock.tick()
    }

    /// Like [`RaftNode::clock`], for a write to the eventual store.
    pub fn value_timestamp(&self) -> Timestamp {
        self.inner.clock.tick_for_value()
    }

    /// The revision time. After a wrong clock, it can be far ahead of [`RaftNode::wall_clock`].
    pub fn now(&self) -> Timestamp {
        self.inner.clock.now()
    }

    /// The time for dates that users see, or that come from outside the cluster.
    pub fn wall_clock(&self) -> Timestamp {
        self.inner.clock.wall_clock()
    }

    /// The time for deciding what has expired.
    pub fn expiry_clock(&self) -> ExpiryClock {
        self.inner.clock.expiry_clock()
    }

    /// How far apart the known clocks are if no majority of them agrees; otherwise zero.
    pub fn clock_disagreement(&self) -> Duration {
        self.inner.clock.disagreement()
    }

    /// Advances the revision time of the cluster to `time`, for data from a cluster whose revisions were ahead.
    /// This cannot be undone.
    pub async fn advance_revision_time(&self, time: Timestamp) {
        self.inner.clock.observe_revision(time.saturating_add(CLOCK_OFFSET_MAX));
        tokio::time::sleep(self.scaled_timeout(HEARTBEATS_TO_SPREAD * HEARTBEAT_INTERVAL)).await;
    }
}

/// Compares the node's clock with its peers' clocks and with the revisions, at every heartbeat.
#[derive(Debug, Default)]
pub(super) struct ClockMonitor {
    /// The number of consecutive heartbeats with a problem.
    bad_heartbeats: u64,
    has_logged_lead: bool,
}

impl ClockMonitor {
    pub(super) fn check(&mut self, node: &Inner) {
        let catalog = node.catalog.current();
        let mut peers = node.peers.ids();
        // The last readings of stopped, drained nodes must not outvote the others.
        peers.retain(|peer| node.peers.is_alive(*peer) || !catalog.is_drained(*peer));
        let verdict = node.clock.refresh(&peers);
        let lead = node.clock.revision_lead();
        metrics::gauge!("quorate_clock_offset_seconds").set(-verdict.to_median as f64 / 1e6);
        metrics::gauge!("quorate_revision_lead_seconds").set(lead.as_secs_f64());

        let (has_lead, seconds) = (lead > REPORTED_LEAD_MIN, lead.as_secs());
        if has_lead && !self.has_logged_lead {
            tracing::warn!(
                "revisions are {seconds} s ahead of the clock and continue from there; check that the clock is right"
            );
        }
        self.has_logged_lead = has_lead;
        let problem = verdict.is_alarming().then(|| clock_alarm(node.node, verdict));
        self.bad_heartbeats = if problem.is_some() { self.bad_heartbeats + 1 } else { 0 };
        let is_lasting = self.bad_heartbeats > HEARTBEATS_BEFORE_ALARM;
        node.alarms.set(AlarmSubject::Clock, problem.filter(|_| is_lasting));
    }
}

/// The alarm message for a clock that is far from its peers' clocks.
fn clock_alarm(node: NodeId, verdict: ClockEstimate) -> String {
    let seconds = |micros: i64| micros.unsigned_abs() as f64 / 1e6;
    let undecided = seconds(verdict.disagreement);
    match verdict.correction {
        0 => format!(
            "node clocks are {undecided:.1} s apart and no majority agrees on the time; \
             revisions and expiry follow the earlier ones; correct the wrong clock"
        ),
        ahead if ahead < 0 => format!(
            "the clock of node {node} is {:.1} s ahead of the majority and is ignored; correct the clock",
            seconds(ahead)
        ),
        behind => format!(
            "the clock of node {node} is {:.1} s behind the majority and is ignored; correct the clock",
            seconds(behind)
        ),
    }
}
