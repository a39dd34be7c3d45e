//! Peer response times, which determine how long a coordinator waits before it sends a hedged read to another
//! replica.
//!
//! The delay is the 99th percentile of the peer's recent responses ("The Tail at Scale", Dean and Barroso
//! 2013).

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_types::{NodeId, per_mille};
use tracing_mutex::parkinglot::Mutex;

/// Samples kept per peer.
const SAMPLES_MAX: usize = 128;
/// The percentile is recomputed after this many new samples.
const REFRESH_SAMPLES: usize = 16;
/// Hedge delay for a peer without samples.
const HEDGE_DEFAULT: Duration = Duration::from_millis(20);
/// Minimum hedge delay.
const HEDGE_MIN: Duration = Duration::from_millis(2);
/// Maximum hedge delay.
const HEDGE_MAX: Duration = Duration::from_millis(400);

#[derive(Debug, Default)]
struct LatencyWindow {
    samples: VecDeque<Duration>,
    new_samples: usize,
    percentile: Option<Duration>,
}

/// The latencies of all peers.
#[derive(Debug, Default)]
pub struct Latencies(Mutex<HashMap<NodeId, LatencyWindow>>);

impl Latencies {
    /// Records a peer's response time.
    pub fn record(&self, node: NodeId, latency: Duration) {
        let mut peers = self.0.lock();
        let recent = peers.entry(node).or_default();
        if recent.samples.len() == SAMPLES_MAX {
            recent.samples.pop_front();
        }
        recent.samples.push_back(latency);
        recent.new_samples += 1;
        if recent.new_samples >= REFRESH_SAMPLES || recent.percentile.is_none() {
            recent.new_samples = 0;
            recent.percentile = per_mille(recent.samples.iter().copied().collect(), 990);
        }
    }

    /// A peer's recent response times, oldest first.
    pub fn recent(&self, node: NodeId) -> Vec<Duration> {
        let peers = self.0.lock();
        let recent = peers.get(&node).map(|recent| recent.samples.iter());
        recent.into_iter().flatten().copied().collect()
    }

    /// How long to wait for a peer before another one is asked as well.
    pub fn hedge_delay(&self, node: NodeId) -> Duration {
        let peers = self.0.lock();
        let percentile = peers.get(&node).and_then(|recent| recent.percentile);
        percentile.unwrap_or(HEDGE_DEFAULT).clamp(HEDGE_MIN, HEDGE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedge_delay_follows_the_99th_percentile() {
        let latencies = Latencies::default();
        let node = NodeId(1);
        assert_eq!(latencies.hedge_delay(node), HEDGE_DEFAULT);
        for millis in 1..=SAMPLES_MAX as u64 {
            latencies.record(node, Duration::from_millis(millis));
        }
        let hedge_delay = latencies.hedge_delay(node);
        assert!(hedge_delay >= Duration::from_millis(110), "{hedge_delay:?}");
        for _ in 0..SAMPLES_MAX + REFRESH_SAMPLES {
            latencies.record(node, Duration::from_micros(10));
        }
        assert_eq!(latencies.hedge_delay(node), HEDGE_MIN);
    }
}
