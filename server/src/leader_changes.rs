//! Counts the leader changes that this node's replicas see, by sampling their leaders.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_gateway::WeakGateway;

/// A leader that lasts less than this may be missed.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Updates the metrics until the gateway is dropped. A replica's first leader is not a change.
pub(crate) async fn count(gateway: WeakGateway) {
    let changes = metrics::counter!("quorate_leader_changes_total");
    let mut leaders = BTreeMap::new();
    while let Some(node) = gateway.upgrade().map(|it| it.node().clone()) {
        let count = node.group_count();
        metrics::gauge!("quorate_raft_groups").set(count as f64);
        for group in node.active_groups() {
            let Some(leader) = group.leader() else { continue };
            let before = leaders.insert(group.range_id(), leader);
            changes.increment(u64::from(before.is_some_and(|before| before != leader)));
        }
        if leaders.len() > count {
            leaders.retain(|range, _| node.group(*range).is_some());
        }
        drop(node);
        quorate_timers::next_round(SAMPLE_INTERVAL).await;
    }
}
