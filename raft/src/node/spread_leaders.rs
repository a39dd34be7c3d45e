//! Where leaders are: in the region that their keyspace wants, or else in the one that writes come from; and
//! there spread over the nodes: whoever leads many ranges hands some to nodes that hold them and lead few.
//! Each node decides by itself, from what the others' beats say.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::moves::MOVES_VERSION;
use quorate_cluster::replica_ids::node_of;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::Inner;

/// Between two looks: by then the others have told what the last one has changed.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);
/// Who leads fewer ranges more than another node than this keeps them: each hand-over holds up writes
/// for a moment.
const LEADS_MORE_MIN: f64 = 4.0;
/// And who leads less than so many times what the other does.
const LEADS_TIMES_MIN: f64 = 1.2;
/// Ranges handed over at one look.
const HAND_OVERS_MAX: usize = 4;
/// A hand-over that takes longer is given up.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// Ranges handed to other regions at one look.
const REGION_HAND_OVERS_MAX: usize = 32;
/// Leaders follow a region that asks so many times as much as their own, at least so often, at so many looks in
/// a row: two that ask about as much do not pass them to and fro.
const WRITES_TIMES_MIN: u32 = 2;
const WRITES_MIN: u32 = 3;
const LOOKS_MIN: u32 = 3;

/// From where a leader is asked for what only it can do.
#[derive(Default)]
pub(crate) struct Writers(Mutex<Asked>);

#[derive(Default)]
struct Asked {
    /// Since the last look, by the node that has the client.
    by_node: BTreeMap<NodeId, u32>,
    /// Another region that has asked most, and at how many looks in a row.
    ahead: Option<(String, u32)>,
}

impl Asked {
    /// The region that the leader should go to, if not `own`. Begins to count anew.
    fn look<'a>(&mut self, own: &str, region_of: impl Fn(NodeId) -> &'a str) -> Option<String> {
        let mut by_region: BTreeMap<&str, u32> = BTreeMap::new();
        for (node, count) in std::mem::take(&mut self.by_node) {
            *by_region.entry(region_of(node)).or_default() += count;
        }
        let here = by_region.remove(own).unwrap_or(0);
        let most = by_region.into_iter().max_by_key(|(_, count)| *count);
        let before = self.ahead.take();
        let (region, _) =
            most.filter(|(_, count)| *count >= WRITES_MIN.max(here * WRITES_TIMES_MIN))?;
        let looks = 1 + before
            .filter(|(was, _)| was == region)
            .map_or(0, |(_, looks)| looks);
        self.ahead = Some((region.to_owned(), looks));
        (looks >= LOOKS_MIN).then(|| region.to_owned())
    }
}

impl Group {
    /// Takes note that a client of a node has asked this replica as the leader.
    pub fn count_writer(&self, node: NodeId) {
        if self.distances.has_regions() {
            let mut asked = self.writers.0.lock();
            let count = asked.by_node.entry(node).or_default();
            *count = count.saturating_add(1);
        }
    }
}

/// How many ranges each node leads, by its weight.
struct Leads(BTreeMap<NodeId, f64>);

impl Leads {
    /// Whether `from` should give one to `to`; then it is counted so.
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
    /// Counts what is led here, and hands some of it over if that is much more than elsewhere.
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
                    tracing::debug!(range = %group.range, %to, %error, "not handed over");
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
            // Each node gives to whoever leads least.
            let led = |(node, weight): &(NodeId, f64), leads: &Leads| {
                leads.0.get(node).copied().unwrap_or(0.0) / weight
            };
            let mut by_load = nodes;
            by_load.sort_by(|one, other| led(one, &leads).total_cmp(&led(other, &leads)));
            if !leads.hand_over(by_load[2], by_load[0]) {
                assert!(handed <= 30, "some went twice");
                break;
            }
        }
        assert!(leads.0[&NodeId(1)] <= 14.0, "{:?}", leads.0);
        assert!(leads.0[&NodeId(3)] >= 15.0, "{:?}", leads.0);
    }

    #[test]
    fn leaders_follow_a_region_that_writes_much_more_for_a_while() {
        let mut asked = Asked::default();
        let mut look = |here, there| {
            asked.by_node = BTreeMap::from([(NodeId(1), here), (NodeId(2), there)]);
            asked.look("eu", |node| if node == NodeId(1) { "eu" } else { "us" })
        };
        assert!((0..10).all(|_| look(100, 150).is_none()));
        assert!((0..10).all(|_| look(0, 1).is_none()));
        let bursts = [(0, 500), (0, 500), (500, 0), (0, 500), (0, 500)];
        assert!(
            bursts
                .into_iter()
                .all(|(here, there)| look(here, there).is_none())
        );
        assert_eq!(look(100, 200).as_deref(), Some("us"));
    }

    #[test]
    fn a_few_ranges_stay_with_their_leader() {
        let mut leads = Leads(BTreeMap::from([(NodeId(1), 3.0)]));
        assert!(!leads.hand_over((NodeId(1), 1.0), (NodeId(2), 1.0)));
    }
}
