//! Builds the receipts of requests that this node served itself, which state the guarantee that was met.
//!
//! Receipts from peers pass through with only the rung set. Session tokens are built in `session`.

use std::time::Duration;

use quorate_eventual::Fallback;
use quorate_proto::v1;
use quorate_raft::{Group, RaftNode};
use quorate_types::{NodeId, Revision};
use tokio::time::Instant;

use crate::request::context::Context;

/// Converts a duration to microseconds, the unit of receipts.
pub fn as_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// The latency breakdown of a request.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// When processing at the range began.
    pub started: Instant,
    /// The time until the log had committed the write, or the read was confirmed.
    pub consensus: Duration,
}

impl Timing {
    /// Starts measuring.
    pub fn start() -> Timing {
        Timing { started: Instant::now(), consensus: Duration::ZERO }
    }

    /// Attributes all time since the start to consensus.
    pub fn confirmed(self) -> Timing {
        Timing { consensus: self.started.elapsed(), ..self }
    }

    fn micros(&self, context: &Context) -> v1::Micros {
        let queue = self.started.saturating_duration_since(context.arrived);
        let total = context.arrived.elapsed();
        v1::Micros {
            queue: as_micros(queue),
            consensus: as_micros(self.consensus),
            disk: as_micros(total.saturating_sub(queue).saturating_sub(self.consensus)),
            total: as_micros(total),
        }
    }
}

/// The receipt of a request that the local replica served.
pub fn receipt(
    node: NodeId,
    group: &Group,
    level: v1::Rung,
    revision: Revision,
    timing: Timing,
    context: &Context,
) -> v1::Receipt {
    let is_leader = group.is_leader();
    let mut replicas = Vec::with_capacity(2);
    replicas.push(node.0);
    let committed = level.level == v1::Level::Linearizable as i32;
    if committed
        && !is_leader
        && let Some(leader) = group.leader().filter(|leader| *leader != node)
    {
        replicas.push(leader.0);
    }
    v1::Receipt {
        level: Some(level),
        node: node.0,
        role: if is_leader { v1::Role::Leader } else { v1::Role::Follower } as i32,
        replicas,
        revision: revision.0,
        micros: Some(timing.micros(context)),
        range: group.range_id().0,
        ..v1::Receipt::default()
    }
}

/// Merges the receipts of two parts of a request, keeping only the guarantees that both give. The session
/// merges the session tokens.
pub fn merge(mut merged: v1::Receipt, other: v1::Receipt) -> v1::Receipt {
    let larger = |left: Option<u64>, right: Option<u64>| {
        left.zip(right).map(|(left, right)| left.max(right))
    };
    merged.revision = merged.revision.max(other.revision);
    merged.staleness_ms = larger(merged.staleness_ms, other.staleness_ms);
    merged.visible_after_us = larger(merged.visible_after_us, other.visible_after_us);
    merged.tentative |= other.tentative;
    merged.by_lease |= other.by_lease;
    merged.replayed |= other.replayed;
    merged.siblings = merged.siblings.saturating_add(other.siblings);
    merged.replaced_unseen = merged.replaced_unseen.saturating_add(other.replaced_unseen);
    if other.rung > merged.rung {
        (merged.level, merged.rung, merged.failed) = (other.level, other.rung, other.failed);
    }
    // A fallback from the leader loses the fewest guarantees.
    if merged.fallback.is_empty()
        || !["", Fallback::Leader.as_str()].contains(&other.fallback.as_str())
    {
        merged.fallback = other.fallback;
    }
    if merged.session_missing.is_empty() {
        merged.session_missing = other.session_missing;
    }
    for (nodes, others) in
        [(&mut merged.replicas, other.replicas), (&mut merged.stand_ins, other.stand_ins)]
    {
        nodes.extend(others);
        nodes.sort_unstable();
        nodes.dedup();
    }
    merged
}

/// Builds the receipt for a call served from this node's catalog at the given epoch.
pub fn admin_receipt(node: &RaftNode, catalog_epoch: u64) -> v1::AdminReceipt {
    let age = node.catalog_age();
    v1::AdminReceipt {
        node: node.node_id().0,
        catalog_epoch,
        catalog_age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_only_common_guarantees() {
        let part = |staleness_ms, visible_after_us| v1::Receipt {
            staleness_ms,
            visible_after_us,
            ..v1::Receipt::default()
        };
        let both = merge(part(Some(3), Some(5)), part(Some(4), Some(2)));
        assert_eq!((both.staleness_ms, both.visible_after_us), (Some(4), Some(5)));
        let unknown = merge(part(None, Some(5)), part(Some(4), None));
        assert_eq!((unknown.staleness_ms, unknown.visible_after_us), (None, None));
    }

    #[test]
    fn merge_reports_weakest_rung_and_all_participants() {
        let part = |rung, primary, stand_in, missing: &str| v1::Receipt {
            rung,
            replicas: vec![primary],
            stand_ins: vec![stand_in],
            failed: vec!["why".to_owned(); rung as usize],
            session_missing: missing.to_owned(),
            siblings: 1,
            ..v1::Receipt::default()
        };
        let all = merge(part(0, 2, 4, ""), part(1, 1, 4, "1.1:7"));
        assert_eq!((all.rung, all.failed.len(), all.siblings), (1, 1, 2));
        assert_eq!((all.replicas, all.stand_ins), (vec![1, 2], vec![4]));
        assert_eq!(all.session_missing, "1.1:7");
    }
}
