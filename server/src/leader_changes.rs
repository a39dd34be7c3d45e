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
    while let Some(groups) = gateway.upgrade().map(|it| it.node().groups()) {
        metrics::gauge!("quorate_raft_groups").set(groups.len() as f64);
        let previous = std::mem::take(&mut leaders);
        for group in groups {
            let before = previous.get(&group.range_id()).copied();
            if let Some(leader) = group.leader().or(before) {
                changes.increment(u64::from(before.is_some_and(|before| before != leader)));
                leaders.insert(group.range_id(), leader);
            }
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}
