//! Outcomes of the writes that this node replicated to each peer: acknowledged, lost, or in flight.
//!
//! Visibility estimates (`staleness`) need all three. Acknowledgements alone look the same on a link
//! that loses messages as on a healthy one.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_types::NodeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// Maximum age of an acknowledgement or a loss that counts for an estimate.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// Most acknowledgements that are kept per peer.
const SAMPLES_MAX: usize = 1_024;

#[derive(Debug)]
struct Sample {
    acknowledged_at: Instant,
    latency: Duration,
}

#[derive(Debug, Default)]
struct Peer {
    /// Oldest first.
    samples: VecDeque<Sample>,
    last_loss: Option<Instant>,
    /// For each message in flight, when its oldest write was queued.
    in_flight: Vec<Instant>,
}

/// Replication to one peer that has not succeeded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unacknowledged {
    /// A write was recently lost, refused, timed out, or not sent.
    pub has_losses: bool,
    /// Age of the oldest write in flight; zero if there is none.
    pub oldest_in_flight: Duration,
}

/// The statistics of all peers.
#[derive(Debug, Default)]
pub(crate) struct ReplicationStats(Mutex<HashMap<NodeId, Peer>>);

impl ReplicationStats {
    /// Records a message whose oldest write was queued at `queued`. [`ReplicationStats::record_finished`] must follow.
    pub(crate) fn record_sent(&self, node: NodeId, queued: Instant) {
        let mut peers = self.0.lock();
        peers.entry(node).or_default().in_flight.push(queued);
    }

    /// Records that a message is no longer in flight.
    pub(crate) fn record_finished(&self, node: NodeId, queued: Instant, is_acknowledged: bool) {
        let now = Instant::now();
        let mut peers = self.0.lock();
        let peer = peers.entry(node).or_default();
        if let Some(index) = peer.in_flight.iter().position(|at| *at == queued) {
            peer.in_flight.swap_remove(index);
        }
        if !is_acknowledged {
            return;
        }
        if peer.samples.len() == SAMPLES_MAX {
            peer.samples.pop_front();
        }
        peer.samples.push_back(Sample {
            acknowledged_at: now,
            latency: now.saturating_duration_since(queued),
        });
    }

    /// Records that a write did not reach a node by direct replication.
    pub(crate) fn record_lost(&self, node: NodeId) {
        self.0.lock().entry(node).or_default().last_loss = Some(Instant::now());
    }

    /// Round-trip times of a peer's recent acknowledgements, oldest first.
    pub(crate) fn latencies(&self, node: NodeId) -> Vec<Duration> {
        let peers = self.0.lock();
        let samples = peers.get(&node).into_iter().flat_map(|peer| &peer.samples);
        let now = Instant::now();
        let recent = samples.filter(|sample| now < sample.acknowledged_at + SAMPLE_AGE_MAX);
        recent.map(|sample| sample.latency).collect()
    }

    /// The writes that a peer has not acknowledged.
    pub(crate) fn unacknowledged(&self, node: NodeId) -> Unacknowledged {
        let peers = self.0.lock();
        let Some(peer) = peers.get(&node) else {
            return Unacknowledged::default();
        };
        let oldest = peer.in_flight.iter().min();
        Unacknowledged {
            has_losses: peer.last_loss.is_some_and(|at| at.elapsed() < SAMPLE_AGE_MAX),
            oldest_in_flight: oldest.map_or(Duration::ZERO, Instant::elapsed),
        }
    }
}
