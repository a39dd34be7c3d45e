//! Regions and zones: a keyspace's placement policy, and how well a set of nodes satisfies it.
//!
//! No I/O. `placement` plans the moves, and `distances` tracks latencies between regions.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::{internal as wire, v1};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{Api, Mode, NodeId, RangeId, Survive, format_duration};

use crate::catalog::moves::NO_NODE;
use crate::catalog::replica_ids::replica_id_in;
use crate::catalog::{CatalogError, CatalogView, KeyspaceView, NodeView, keyspace_mut};

/// A keyspace's placement policy for regions and zones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Geography {
    /// The survival goal: the failure domain whose loss it must survive. If `None`, replicas are
    /// spread on a best-effort basis.
    pub survive: Option<Survive>,
    /// The region for its leaders. If empty, leaders move to where the writes come from.
    pub leaders: String,
    /// The maximum clock offset assumed for lease reads. If `None`, leaders confirm reads with a
    /// majority.
    pub lease_reads: Option<Duration>,
}

/// The possible policies of the meta range.
static NO_GOAL: Geography = Geography::surviving(None);
static GOALS_STRONGEST_FIRST: [Geography; 2] =
    [Geography::surviving(Some(Survive::Region)), Geography::surviving(Some(Survive::Zone))];

impl Geography {
    const fn surviving(survive: Option<Survive>) -> Geography {
        Geography { survive, leaders: String::new(), lease_reads: None }
    }

    pub(crate) fn from_keyspace(keyspace: &wire::CatalogKeyspace) -> Geography {
        let stored = keyspace.geography.clone().unwrap_or_default();
        let bound = Duration::from_millis(stored.lease_reads_ms().into());
        Geography {
            survive: stored.survive().parse().ok(),
            leaders: stored.leaders().to_owned(),
            lease_reads: Some(bound).filter(|bound| !bound.is_zero()),
        }
    }

    /// Converts to the wire message, with all fields set.
    pub fn to_wire(&self) -> v1::Geography {
        let bound = self.lease_reads.unwrap_or_default().as_millis();
        v1::Geography {
            survive: Some(self.survive.map_or("", Survive::as_str).to_owned()),
            leaders: Some(self.leaders.clone()),
            lease_reads_ms: Some(u32::try_from(bound).unwrap_or(u32::MAX)),
        }
    }

    /// Scores `nodes`, some or all of a range's `replication` replicas, against this policy.
    fn crowding(&self, nodes: &[&NodeView], replication: usize) -> Crowding {
        let same_region = |one: &NodeView, other: &NodeView| one.region == other.region;
        let same_zone =
            |one: &NodeView, other: &NodeView| same_region(one, other) && one.zone == other.zone;
        // For each node, the number of earlier nodes in the same region or zone.
        let before = |is_same: &dyn Fn(&NodeView, &NodeView) -> bool| -> Vec<usize> {
            let count = |at: usize| nodes[..at].iter().filter(|it| is_same(it, nodes[at])).count();
            (0..nodes.len()).map(count).collect()
        };
        let (regions, zones) = (before(&same_region), before(&same_zone));
        let tolerated_losses = replication.saturating_sub(1) / 2;
        let violations =
            |before: &[usize]| before.iter().filter(|count| **count >= tolerated_losses).count();
        let is_outside_leader_region =
            |node: &&&NodeView| !self.leaders.is_empty() && node.region != self.leaders;
        let outside_leader_region = nodes.iter().filter(is_outside_leader_region).count();
        let is_single_region = self.survive == Some(Survive::Zone) && !self.leaders.is_empty();
        Crowding {
            survival_violations: match self.survive {
                Some(Survive::Region) => violations(&regions),
                Some(Survive::Zone) => violations(&zones),
                None => 0,
            },
            regions: if is_single_region { outside_leader_region } else { regions.iter().sum() },
            zones: zones.iter().sum(),
            outside_leader_region,
        }
    }

    /// Greedily picks the best `replication` nodes; earlier ones win ties. The first is in the
    /// leaders' region if possible.
    fn choose<'a>(&self, mut nodes: Vec<&'a NodeView>, replication: usize) -> Vec<&'a NodeView> {
        let mut chosen = Vec::with_capacity(replication);
        while chosen.len() < replication {
            let crowding_with =
                |at: &usize| self.crowding(&[&chosen[..], &[nodes[*at]]].concat(), replication);
            let Some(best) = (0..nodes.len()).min_by_key(crowding_with) else {
                break;
            };
            chosen.push(nodes.remove(best));
        }
        chosen
    }
}

/// How badly a range's replicas are spread. Compared field by field; lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Crowding {
    /// Number of excess replicas in zones or regions whose loss must be survived.
    pub survival_violations: usize,
    /// Pairs of replicas in one region or, if all belong in the leaders' region, replicas outside
    /// it.
    regions: usize,
    /// Pairs in one zone.
    zones: usize,
    /// Replicas outside the leaders' region.
    outside_leader_region: usize,
}

impl CatalogView {
    /// Whether any node has a region.
    pub fn has_regions(&self) -> bool {
        let mut nodes = self.nodes().iter();
        nodes.any(|node| !node.removed && !node.region.is_empty())
    }

    /// A node's region. Empty if it has none.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.node(node).map_or("", |node| &node.region)
    }

    /// The placement policy of a range's keyspace. The meta range has the strongest survival goal of all.
    pub fn geography(&self, range: RangeId) -> &Geography {
        if let Some((keyspace, _)) = self.range(range) {
            return &keyspace.geography;
        }
        let is_used = |goal: &&Geography| {
            self.keyspaces().iter().any(|it| it.geography.survive == goal.survive)
        };
        GOALS_STRONGEST_FIRST.iter().find(is_used).unwrap_or(&NO_GOAL)
    }

    /// The crowding of a range's replicas, now or after the move `moved` (from, to).
    pub fn crowding(&self, range: RangeId, moved: Option<(NodeId, NodeId)>) -> Crowding {
        let holders = self.replicas(range);
        let after = holders.iter().map(|node| match moved {
            Some((from, to)) if from == *node => to,
            Some(_) | None => *node,
        });
        let added = moved.filter(|(from, _)| *from == NO_NODE).map(|(_, to)| to);
        let nodes: Vec<&NodeView> = after.chain(added).filter_map(|node| self.node(node)).collect();
        let is_resized = nodes.len() != holders.len();
        let replication = if is_resized { self.wanted_replicas(range) } else { holders.len() };
        self.geography(range).crowding(&nodes, replication)
    }

    /// Whether a range would meet its survival goal at least as well after a replica move. A replica anywhere is
    /// better than a dead one, and a resize is judged by its last step.
    pub fn keeps_survival_goal(&self, range: RangeId, from: NodeId, to: NodeId) -> bool {
        let violations = |moved| self.crowding(range, moved).survival_violations;
        self.geography(range).survive.is_none()
            || self.is_dead(from)
            || [from, to].contains(&NO_NODE)
            || violations(Some((from, to))) <= violations(None)
    }

    /// The parts of a keyspace's policy that the current nodes cannot satisfy, each with its option.
    pub fn placement_problems(&self, keyspace: &KeyspaceView) -> Vec<String> {
        let survive = survival_problem(self, keyspace).map(|it| format!("--survive: {it}"));
        let leaders = leader_region_problem(self, keyspace).map(|it| format!("--leaders: {it}"));
        survive.into_iter().chain(leaders).collect()
    }

    /// The best crowding that the available nodes allow for a range, and so for its whole keyspace.
    pub fn least_crowding(&self, range: RangeId) -> Crowding {
        self.least_crowding_of(range, self.replicas(range).len())
    }

    /// Like [`CatalogView::least_crowding`], for another number of replicas.
    pub(crate) fn least_crowding_of(&self, range: RangeId, replication: usize) -> Crowding {
        let (geography, nodes) = (self.geography(range), self.staying_nodes().collect());
        geography.crowding(&geography.choose(nodes, replication), replication)
    }
}

pub(crate) fn keyspace_of<'a>(
    view: &'a CatalogView,
    name: &str,
) -> Result<&'a KeyspaceView, CatalogError> {
    let found = view.keyspace(name);
    found.ok_or_else(|| CatalogError::KeyspaceMissing(name.to_owned()))
}

/// Places a new keyspace's ranges according to its policy, in the catalog change that creates it. Avoids the nodes
/// that are `down`, unless the others are too few.
///
/// # Errors
/// [`CatalogError::KeyspaceMissing`].
pub fn place_new_keyspace(
    next: &mut wire::Catalog,
    name: &str,
    down: &[NodeId],
) -> Result<(), CatalogError> {
    let has_policy = keyspace_mut(next, name)?.geography.is_some();
    if !has_policy && down.is_empty() && next.nodes.iter().all(|node| node.region.is_empty()) {
        return Ok(());
    }
    let view = CatalogView::new(next.clone())?;
    let keyspace = keyspace_of(&view, name)?;
    let replication = keyspace.options.replication;
    let ring = view.ring_for_new_ranges(replication, down);
    for range in next.ranges.iter_mut().filter(|it| it.keyspace == keyspace.id.0) {
        let walk = ring.place(RangeId(range.id), replication);
        let nodes = walk.primaries.iter().chain(&walk.stand_ins);
        let nodes = nodes.filter_map(|node| view.node(*node));
        let chosen = keyspace.geography.choose(nodes.collect(), replication.into());
        range.replicas = chosen.iter().map(|node| node.id.0).collect();
        let initial_replica_ids = chosen.iter().map(|node| replica_id_in(view.wire(), node.id, 0));
        range.founders = initial_replica_ids.collect();
    }
    Ok(())
}

/// Applies the set fields of `change` to a keyspace's geography, in a catalog that is being
/// changed. Replicas and leaders then move automatically.
///
/// # Errors
/// [`CatalogError::Refused`] explains what the cluster lacks for this policy.
pub fn set_geography(
    next: &mut wire::Catalog,
    name: &str,
    change: &v1::Geography,
) -> Result<(), CatalogError> {
    if let Some(Err(error)) =
        (change.survive.as_deref().filter(|it| !it.is_empty())).map(str::parse::<Survive>)
    {
        return Err(CatalogError::Refused(error.to_string()));
    }
    let set = keyspace_mut(next, name)?.geography.get_or_insert_default();
    set.survive = change.survive.clone().or(set.survive.take());
    set.leaders = change.leaders.clone().or(set.leaders.take());
    set.lease_reads_ms = change.lease_reads_ms.or(set.lease_reads_ms);
    let view = CatalogView::new(next.clone())?;
    let keyspace = keyspace_of(&view, name)?;
    // Check placement only for the fields being set: an earlier setting's region may be gone by
    // now.
    let problem = (change.survive.as_ref().and_then(|_| survival_problem(&view, keyspace)))
        .or_else(|| change.leaders.as_ref().and_then(|_| leader_region_problem(&view, keyspace)))
        .or_else(|| lease_reads_problem(keyspace));
    problem.map_or(Ok(()), |reason| Err(CatalogError::Refused(reason)))
}

/// Gives a keyspace that a restore creates its saved policy, and places its ranges. The nodes need
/// not satisfy the policy yet: see [`CatalogView::placement_problems`].
pub(crate) fn restore_geography(
    next: &mut wire::Catalog,
    name: &str,
    saved: &v1::Geography,
) -> Result<(), CatalogError> {
    if saved.survive().is_empty() && saved.leaders().is_empty() && saved.lease_reads_ms() == 0 {
        return Ok(());
    }
    keyspace_mut(next, name)?.geography = Some(saved.clone());
    let view = CatalogView::new(next.clone())?;
    if let Some(reason) = lease_reads_problem(keyspace_of(&view, name)?) {
        return Err(CatalogError::Refused(reason));
    }
    place_new_keyspace(next, name, &[])
}

pub(crate) fn survival_problem(view: &CatalogView, keyspace: &KeyspaceView) -> Option<String> {
    let (domain, copies) = (keyspace.geography.survive?, keyspace.options.replication);
    let tolerated_losses = copies.saturating_sub(1) / 2;
    if tolerated_losses == 0 {
        return Some(format!(
            "{copies} replicas cannot survive any failure; use --replication 3 or more"
        ));
    }
    let best = view.least_crowding_of(keyspace.ranges.first()?.id, copies.into());
    (best.survival_violations > 0).then(|| {
        format!(
            "to survive the loss of a {domain}, none may hold more than {tolerated_losses} of the {copies} replicas; \
             this requires nodes in three {domain}s, set with `quorate server --locality region=R,zone=Z`"
        )
    })
}

fn leader_region_problem(view: &CatalogView, keyspace: &KeyspaceView) -> Option<String> {
    let wanted = keyspace.geography.leaders.as_str();
    let present = view.nodes().iter().filter(|node| !node.removed && !node.region.is_empty());
    let regions: BTreeSet<&str> = present.map(|node| node.region.as_str()).collect();
    if wanted.is_empty() || regions.contains(wanted) {
        return None;
    }
    Some(if regions.is_empty() {
        "no node has a region; set one with `quorate server --locality region=R,zone=Z`".to_owned()
    } else {
        format!(
            "no node is in region {wanted}; known regions: {}",
            Vec::from_iter(regions).join(", ")
        )
    })
}

fn lease_reads_problem(keyspace: &KeyspaceView) -> Option<String> {
    let bound = keyspace.geography.lease_reads?;
    if keyspace.options.mode == Mode::Eventual {
        Some("lease reads need a leader, and a keyspace in mode eventual has none".to_owned())
    } else if keyspace.options.api == Api::Etcd {
        Some(
            "etcd keyspaces do not support lease reads: their reads have no receipt to report a lease, \
             and always contact a majority"
                .to_owned(),
        )
    } else {
        let max_offset = format_duration(CLOCK_OFFSET_MAX);
        (bound > CLOCK_OFFSET_MAX)
            .then(|| format!("the clock offset for lease reads must be at most {max_offset}"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::catalog::moves::with_move;
    use crate::catalog::tests::nodes;
    use crate::catalog::{first_catalog, with_keyspace};
    use quorate_types::{KeyspaceOptions, Partitioning};

    /// Nine nodes, three zones in each of eu, us and asia; 16 ranges in the keyspace `k`.
    pub(crate) fn catalog(replication: u8) -> wire::Catalog {
        let mut nodes = nodes(9);
        for (at, node) in nodes.iter_mut().enumerate() {
            node.region = ["eu", "us", "asia"][at / 3].to_owned();
            node.zone = ["a", "b", "c"][at % 3].to_owned();
        }
        let base = first_catalog("c", nodes, &[1, 2, 3, 4, 5].map(NodeId)).unwrap();
        let options = KeyspaceOptions {
            partitioning: Partitioning::Hash(16),
            replication,
            ..KeyspaceOptions::default()
        };
        with_keyspace(&base, "k", &options).unwrap()
    }

    pub(crate) fn geography_with(survive: &str, leaders: &str) -> v1::Geography {
        v1::Geography {
            survive: Some(survive.to_owned()),
            leaders: Some(leaders.to_owned()),
            lease_reads_ms: None,
        }
    }

    /// How many replicas of a range are in eu, us and asia.
    pub(crate) fn by_region(view: &CatalogView, range: RangeId) -> [usize; 3] {
        let holders = || view.replicas(range).iter();
        ["eu", "us", "asia"]
            .map(|region| holders().filter(|it| view.region_of(**it) == region).count())
    }

    fn placed(replication: u8, survive: &str, leaders: &str) -> CatalogView {
        let mut next = catalog(replication);
        set_geography(&mut next, "k", &geography_with(survive, leaders)).unwrap();
        place_new_keyspace(&mut next, "k", &[]).unwrap();
        CatalogView::new(next).unwrap()
    }

    #[test]
    fn five_replicas_spread_2_2_1_with_the_first_in_the_leader_region() {
        let view = placed(5, "region", "asia");
        for range in &view.keyspace("k").unwrap().ranges {
            let counts = by_region(&view, range.id);
            assert!(counts == [2, 1, 2] || counts == [1, 2, 2], "{counts:?}");
            assert_eq!(view.region_of(range.replicas[0]), "asia");
        }
        let default = view.keyspace("default").unwrap().ranges[0].id;
        assert_eq!(by_region(&view, default), [1, 1, 1]);
    }

    #[test]
    fn zone_survival_keeps_replicas_in_the_leader_region() {
        let view = placed(3, "zone", "us");
        for range in &view.keyspace("k").unwrap().ranges {
            assert_eq!(by_region(&view, range.id), [0, 3, 0]);
        }
    }

    #[test]
    fn manual_move_cannot_break_the_survival_goal() {
        let view = placed(3, "region", "eu");
        let range = &view.keyspace("k").unwrap().ranges[0];
        let is_free = |node: &&NodeView| node.region == "eu" && node.id != range.replicas[0];
        let to = view.nodes().iter().find(is_free).unwrap().id;
        assert!(with_move(view.wire(), range.id, range.replicas[0], to).is_ok());
        let refused = with_move(view.wire(), range.id, range.replicas[1], to).unwrap_err();
        assert!(refused.to_string().contains("survive"), "{refused}");
    }

    #[test]
    fn unsatisfiable_policy_is_rejected_with_a_hint() {
        let refusal = |mut base: wire::Catalog, wanted| {
            set_geography(&mut base, "k", &wanted).unwrap_err().to_string()
        };
        let mut two_regions = catalog(5);
        for node in &mut two_regions.nodes[6..] {
            node.region = "us".to_owned();
        }
        assert!(refusal(two_regions, geography_with("region", "")).contains("three regions"));
        assert!(refusal(catalog(2), geography_with("zone", "")).contains("--replication 3"));
        assert!(refusal(catalog(3), geography_with("", "mars")).contains("asia, eu, us"));
        assert!(refusal(catalog(3), geography_with("rack", "")).contains("zone, region"));
    }
}
