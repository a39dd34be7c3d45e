//! Finds out whether a request is still queued for a slow link, or has arrived and got no response.
//!
//! A connection delivers in order, so the response to a later *probe* proves that the request is no longer in
//! transit. All requests on a connection share its probes, and none is sent while responses are prompt.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use quorate_types::NodeId;
use tokio::time::Instant;

use super::Class;
use crate::failure_detector::SILENCE_MAX;

/// A request that has been in transit for this long times out anyway.
pub(super) const TRANSIT_MAX: Duration = Duration::from_secs(600);
/// Minimum time between two probes on a connection.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// The probes of all connections.
#[derive(Debug, Default)]
pub(super) struct Probes {
    connections: HashMap<(NodeId, Class), ConnectionProbes>,
    last_heartbeats: HashMap<NodeId, Instant>,
}

#[derive(Debug, Default)]
struct ConnectionProbes {
    /// The send times of the probes without a response, by call ID.
    outstanding: BTreeMap<u64, Instant>,
    /// Everything that was sent before this time has arrived, or is lost.
    delivered_before: Option<Instant>,
}

impl Probes {
    pub(super) fn record_heartbeat(&mut self, from: NodeId) {
        self.last_heartbeats.insert(from, Instant::now());
    }

    /// Whether a message that was sent at `sent_at` may still be in transit.
    pub(super) fn may_be_in_transit(&self, to: NodeId, class: Class, sent_at: Instant) -> bool {
        self.last_heartbeats.get(&to).is_some_and(|at| at.elapsed() < SILENCE_MAX)
            && self
                .connections
                .get(&(to, class))
                .is_none_or(|it| it.delivered_before <= Some(sent_at))
    }

    /// Records a probe with call ID `id`, unless there is a recent one. Returns whether to send it.
    pub(super) fn begin(&mut self, to: NodeId, class: Class, id: u64) -> bool {
        let outstanding = &mut self.connections.entry((to, class)).or_default().outstanding;
        let is_due =
            outstanding.values().next_back().is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_due {
            outstanding.retain(|_, at| at.elapsed() < TRANSIT_MAX);
            outstanding.insert(id, Instant::now());
        }
        is_due
    }

    /// Records a response, if it belongs to a probe.
    pub(super) fn complete(&mut self, from: NodeId, id: u64) {
        for class in Class::ALL {
            if let Some(probes) = self.connections.get_mut(&(from, class))
                && let Some(sent_at) = probes.outstanding.remove(&id)
            {
                probes.outstanding.retain(|_, at| *at > sent_at);
                probes.delivered_before = Some(sent_at);
            }
        }
    }
}
