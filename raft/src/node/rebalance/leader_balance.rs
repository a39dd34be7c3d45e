//! Leader placement. Leaders move to their keyspace's preferred region, or else to the region that writes
//! come from. Within a region, nodes that lead many ranges transfer some to replicas on nodes that lead few.
//! Each node decides independently, using the leader counts in node heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::node_of;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::rebalance::Rebalancer;

/// Interval between checks, long enough for heartbeats to reflect the previous round's transfers.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum difference in weighted leader counts that triggers a transfer. Each transfer briefly blocks
/// writes.
const LEADER_DIFFERENCE_MIN: f64 = 4.0;
/// Minimum ratio of weighted leader counts that triggers a transfer.
const LEADER_RATIO_MIN: f64 = 1.2;
/// Maximum transfers within the region per check.
const TRANSFERS_MAX: usize = 4;
/// Maximum transfers to other regions per check.
const REGION_TRANSFERS_MAX: usize = 32;

/// The previous check of the leaders.
pub(super) struct LeaderCheck {
    at: Instant,
    /// The last log index of each range that this node led.
    last_indexes: BTreeMap<RangeId, u64>,
}

impl LeaderCheck {
    pub(super) fn new(at: Instant) -> LeaderCheck {
        LeaderCheck { at, last_indexes: BTreeMap::new() }
    }

    /// Starts a check. Returns the nodes that still lack entries which were written before the previous one. A transfer
    /// to such a node would wait behind its backlog, even in a range that is up to date, and block writes meanwhile.
    fn start(&mut self, led: &[Arc<Group>]) -> BTreeSet<NodeId> {
        let previous = std::mem::replace(self, LeaderCheck::new(Instant::now())).last_indexes;
        let mut lagging = BTreeSet::new();
        for group in led {
            let due = previous.get(&group.range).copied().unwrap_or(0);
            let is_lagging = |id: &u64| group.replication_progress(Some(*id)).0 < due;
            lagging.extend(group.raft.voter_ids().filter(is_lagging).map(node_of));
            self.last_indexes.insert(group.range, group.replication_progress(None).1);
        }
        lagging
    }
}

/// The number of ranges that each node leads.
struct LeaderCounts(BTreeMap<NodeId, f64>);

impl LeaderCounts {
    /// Whether `from` should transfer one leadership to `to`, given their weights. If so, updates the counts.
    fn try_transfer(&mut self, from: (NodeId, f64), to: (NodeId, f64)) -> bool {
        let count_for = |node| self.0.get(&node).copied().unwrap_or(0.0);
        let (from_load, to_load) = (count_for(from.0) / from.1, count_for(to.0) / to.1);
        let is_due =
            from_load - to_load >= LEADER_DIFFERENCE_MIN && from_load >= to_load * LEADER_RATIO_MIN;
        if is_due {
            *self.0.entry(from.0).or_default() -= 1.0;
            *self.0.entry(to.0).or_default() += 1.0;
        }
        is_due
    }
}

impl Rebalancer {
    /// Counts the ranges that this node leads, and transfers some of them if leadership is unbalanced.
    pub(super) fn balance_leaders(self: &Arc<Self>, view: &CatalogView, check: &mut LeaderCheck) {
        let led = self.groups.all().into_iter().filter(|g| g.is_leader());
        let led: Vec<_> = led.filter(|group| group.range != RangeId::META).collect();
        let count = u32::try_from(led.len()).unwrap_or(u32::MAX);
        self.leader_count.store(count, Ordering::Relaxed);
        if check.at.elapsed() < CHECK_INTERVAL {
            return;
        }
        let lagging = check.start(&led);
        let counts = self.peers.leader_counts().into_iter().chain([(self.node, count)]);
        let mut leader_counts =
            LeaderCounts(counts.map(|(node, count)| (node, f64::from(count))).collect());
        let weight = |node: NodeId| {
            let known = view.node(node).filter(|known| !known.draining);
            known.map_or(0.0, |known| f64::from(known.weight))
        };
        let own = (self.node, weight(self.node).max(1.0));
        let region = view.region_of(self.node);
        let (mut transfers, mut region_transfers) = (0, 0);
        for group in led {
            let writer_region =
                group.request_origins.0.lock().check(region, |node| view.region_of(node));
            let preferred = Some(view.geography(group.range).leaders.clone());
            let preferred = preferred.filter(|it| !it.is_empty()).or(writer_region);
            // That replica would hand the leadership back, and each change of leader restarts the move's snapshot.
            let leaving = view.moves(group.range).current.map(|it| NodeId(it.from));
            let least_loaded_in = |region: &str| {
                let eligible = group.raft.voter_ids().map(node_of).filter(|node| {
                    let is_alive = *node != self.node
                        && self.peers.is_stably_connected(*node)
                        && self.peers.is_healthy(*node);
                    let is_in_region = view.region_of(*node) == region;
                    is_alive
                        && is_in_region
                        && Some(*node) != leaving
                        && weight(*node) > 0.0
                        && !lagging.contains(node)
                        && group.is_nearly_caught_up(*node)
                        && !group.may_lag_in_apply(*node)
                        && self.peers.can_lead(&group, *node)
                });
                let led = |node: &NodeId| {
                    leader_counts.0.get(node).copied().unwrap_or(0.0) / weight(*node)
                };
                eligible.min_by(|one, other| led(one).total_cmp(&led(other)))
            };
            let remote_target =
                preferred.filter(|it| it != region).and_then(|it| least_loaded_in(&it));
            let to = match (remote_target, least_loaded_in(region)) {
                (Some(to), _) if region_transfers < REGION_TRANSFERS_MAX => {
                    region_transfers += 1;
                    *leader_counts.0.entry(to).or_default() += 1.0;
                    to
                }
                (None, Some(to))
                    if transfers < TRANSFERS_MAX
                        && leader_counts.try_transfer(own, (to, weight(to))) =>
                {
                    transfers += 1;
                    to
                }
                _ => continue,
            };
            tokio::spawn(async move {
                if let Err(error) = group.transfer_leadership(to, group.step_deadline()).await {
                    tracing::debug!(range = %group.range, %to, %error, "failed to transfer leadership");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn balancing_converges() {
        let nodes = [(NodeId(1), 1.0), (NodeId(2), 1.0), (NodeId(3), 2.0)];
        let mut leader_counts = LeaderCounts(BTreeMap::from([(NodeId(1), 40.0)]));
        for transfers in 0.. {
            // Each node transfers to the node with the fewest leaders.
            let led = |(node, weight): &(NodeId, f64), leader_counts: &LeaderCounts| {
                leader_counts.0.get(node).copied().unwrap_or(0.0) / weight
            };
            let mut by_load = nodes;
            by_load.sort_by(|one, other| {
                led(one, &leader_counts).total_cmp(&led(other, &leader_counts))
            });
            if !leader_counts.try_transfer(by_load[2], by_load[0]) {
                assert!(transfers <= 30, "too many transfers");
                break;
            }
        }
        assert!(leader_counts.0[&NodeId(1)] <= 14.0, "{:?}", leader_counts.0);
        assert!(leader_counts.0[&NodeId(3)] >= 15.0, "{:?}", leader_counts.0);
    }

    #[test]
    fn a_few_ranges_stay_with_their_leader() {
        let mut leader_counts = LeaderCounts(BTreeMap::from([(NodeId(1), 3.0)]));
        assert!(!leader_counts.try_transfer((NodeId(1), 1.0), (NodeId(2), 1.0)));
    }
}
