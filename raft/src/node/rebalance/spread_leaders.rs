//! Leader placement. Leaders move to their keyspace's preferred region, or else to the region that writes
//! come from. Within a region, nodes that lead many ranges transfer some to replicas on nodes that lead few.
//! Each node decides independently, using the leader counts in node heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::moves::MOVES_VERSION;
use quorate_cluster::replica_ids::node_of;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::node::Inner;

/// Interval between checks, long enough for heartbeats to reflect the previous round's transfers.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);
/// Minimum difference in weighted leader counts that triggers a transfer. Each transfer briefly blocks
/// writes.
const LEADS_MORE_MIN: f64 = 4.0;
/// Minimum ratio of weighted leader counts that triggers a transfer.
const LEADS_TIMES_MIN: f64 = 1.2;
/// Maximum transfers within the region per check.
const HAND_OVERS_MAX: usize = 4;
/// Timeout for one leadership transfer.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// Maximum transfers to other regions per check.
const REGION_HAND_OVERS_MAX: usize = 32;
/// The number of ranges that each node leads.
struct Leads(BTreeMap<NodeId, f64>);

impl Leads {
    /// Whether `from` should transfer one leadership to `to`, given their weights. If so, updates the counts.
    fn hand_over(&mut self, from: (NodeId, f64), to: (NodeId, f64)) -> bool {
        let of = |node| self.0.get(&node).copied().unwrap_or(0.0);
        let (more, less) = (of(from.0) / from.1, of(to.0) / to.1);
        let is_due = more - less >= LEADS_MORE_MIN && more >= less * LEADS_TIMES_MIN;
        if is_due {
            *self.0.entry(from.0).or_default() -= 1.0;
            *self.0.entry(to.0).or_default() += 1.0;
        }
        is_due
    }
}

impl Inner {
    /// Counts the ranges that this node leads, and transfers some of them if leadership is unbalanced.
    pub(crate) fn spread_leaders(self: &Arc<Self>, view: &CatalogView, looked: &mut Instant) {
        let led = self.all_groups().into_iter().filter(|g| g.is_leader());
        let led: Vec<_> = led.filter(|group| group.range != RangeId::META).collect();
        let count = u32::try_from(led.len()).unwrap_or(u32::MAX);
        self.leads.store(count, Ordering::Relaxed);
        if looked.elapsed() < LOOK_INTERVAL || view.cluster_version() < MOVES_VERSION {
            return;
        }
        *looked = Instant::now();
        let peers = self.inbound.peers.lock();
        let told = peers
            .iter()
            .map(|(node, peer)| (*node, f64::from(peer.leads)));
        let mut leads = Leads(told.chain([(self.node, f64::from(count))]).collect());
        drop(peers);
        let weight = |node: NodeId| {
            let known = view.node(node).filter(|known| !known.draining);
            known.map_or(0.0, |known| f64::from(known.weight))
        };
        let own = (self.node, weight(self.node).max(1.0));
        let region = view.region_of(self.node);
        let (mut begun, mut begun_far) = (0, 0);
        for group in led {
            let followed = group
                .writers
                .0
                .lock()
                .look(region, |node| view.region_of(node));
            let wanted = Some(view.geography(group.range).leaders.clone());
            let wanted = wanted.filter(|it| !it.is_empty()).or(followed);
            let least_in = |region: &str| {
                let fit = group.raft.voter_ids().map(node_of).filter(|node| {
                    let lives = *node != self.node
                        && self.inbound.has_stayed(*node)
                        && self.is_healthy(*node);
                    let is_there = view.region_of(*node) == region;
                    lives && is_there && weight(*node) > 0.0 && group.has_nearly_all(*node)
                });
                let led = |node: &NodeId| leads.0.get(node).copied().unwrap_or(0.0) / weight(*node);
                fit.min_by(|one, other| led(one).total_cmp(&led(other)))
            };
            let far = wanted
                .filter(|it| it != region)
                .and_then(|it| least_in(&it));
            let to = match (far, least_in(region)) {
                (Some(to), _) if begun_far < REGION_HAND_OVERS_MAX => {
                    begun_far += 1;
                    *leads.0.entry(to).or_default() += 1.0;
                    to
                }
                (None, Some(to))
                    if begun < HAND_OVERS_MAX && leads.hand_over(own, (to, weight(to))) =>
                {
                    begun += 1;
                    to
                }
                _ => continue,
            };
            tokio::spawn(async move {
                let deadline = Instant::now() + HAND_OVER_MAX;
                if let Err(error) = group.move_leader(to, deadline).await {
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
    fn leaderships_come_to_rest() {
        let nodes = [(NodeId(1), 1.0), (NodeId(2), 1.0), (NodeId(3), 2.0)];
        let mut leads = Leads(BTreeMap::from([(NodeId(1), 40.0)]));
        for handed in 0.. {
            // Each node transfers to the node with the fewest leaders.
            let led = |(node, weight): &(NodeId, f64), leads: &Leads| {
                leads.0.get(node).copied().unwrap_or(0.0) / weight
            };
            let mut by_load = nodes;
            by_load.sort_by(|one, other| led(one, &leads).total_cmp(&led(other, &leads)));
            if !leads.hand_over(by_load[2], by_load[0]) {
                assert!(handed <= 30, "too many transfers");
                break;
            }
        }
        assert!(leads.0[&NodeId(1)] <= 14.0, "{:?}", leads.0);
        assert!(leads.0[&NodeId(3)] >= 15.0, "{:?}", leads.0);
    }

    #[test]
    fn a_few_ranges_stay_with_their_leader() {
        let mut leads = Leads(BTreeMap::from([(NodeId(1), 3.0)]));
        assert!(!leads.hand_over((NodeId(1), 1.0), (NodeId(2), 1.0)));
    }
}
