//! Detects whether this node's clock is wrong. A node whose clock differs from most of its peers' by more
//! than `CLOCK_OFFSET_MAX` refuses client requests, because its staleness bounds would not hold. It still
//! serves requests from other nodes.
//!
//! Only the part of an offset that message delay cannot explain counts.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::NodeId;
use quorate_types::limits::CLOCK_OFFSET_MAX;

use crate::lifecycle::Lifecycle;

/// The interval between checks of the peers' clock offsets.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the median of the out-of-bounds `offsets_ms`, if more than half of all `peers` are out of bounds.
/// A single peer cannot outvote this node; both then use the earlier time.
fn majority_offset(peers: usize, mut offsets_ms: Vec<i64>) -> Option<i64> {
    offsets_ms.retain(|offset| u128::from(offset.unsigned_abs()) > CLOCK_OFFSET_MAX.as_millis());
    offsets_ms.sort_unstable();
    (peers > 1 && offsets_ms.len() * 2 > peers).then(|| offsets_ms[offsets_ms.len() / 2])
}

/// Checks the clock offsets periodically until the gateway is dropped.
pub(crate) async fn run(lifecycle: Weak<Lifecycle>) {
    while let Some(lifecycle) = lifecycle.upgrade() {
        let (peers, offsets) = offsets(&lifecycle);
        let offset = majority_offset(peers, offsets).unwrap_or(0);
        let before = lifecycle.clock_offset_ms().swap(offset, Ordering::Relaxed);
        if (before == 0) != (offset == 0) {
            tracing::warn!(
                offset_ms = offset,
                "clock offset from most peers crossed the allowed limit"
            );
        }
        drop(lifecycle);
        quorate_timers::next_round(CHECK_INTERVAL).await;
    }
}

/// Returns the number of peers, and the clock offsets of the reachable ones in milliseconds.
fn offsets(lifecycle: &Lifecycle) -> (usize, Vec<i64>) {
    let node = lifecycle.node();
    let catalog = node.catalog();
    let members = catalog.nodes().iter().filter(|peer| !peer.removed);
    let mut peers: Vec<NodeId> = members.map(|peer| peer.id).collect();
    peers.retain(|peer| *peer != node.node_id());
    peers.retain(|peer| node.peer_reachable(*peer) || !catalog.is_drained(*peer));
    let reachable = peers.iter().filter(|peer| node.peer_reachable(**peer));
    let offsets = reachable.filter_map(|peer| node.peer_clock_offset_ms(*peer));
    (peers.len(), offsets.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(offsets: &[i64]) -> Option<i64> {
        majority_offset(offsets.len(), offsets.to_vec())
    }

    #[test]
    fn detects_offset_from_a_majority_of_peers() {
        assert_eq!(check(&[]), None);
        assert_eq!(check(&[5_000]), None);
        assert_eq!(check(&[10, -20]), None);
        assert_eq!(check(&[5_000, 0]), None);
        assert_eq!(check(&[5_000, 4_000]), Some(5_000));
        assert_eq!(check(&[-5_000, -4_000, 0]), Some(-4_000));
        assert_eq!(check(&[499, -499]), None);
    }
}
