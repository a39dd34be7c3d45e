//! Regions and zones: a keyspace's placement policy, and how well a set of nodes satisfies it.
//!
//! No I/O. `placement` plans the moves, and `distances` tracks latencies between regions.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_proto::{internal as wire, v1};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{Api, Mode, NodeId, RangeId, Survive, format_duration};

use crate::catalog::replica_ids::replica_in;
use crate::catalog::version::{REGIONS_VERSION, all_know, rises_by_itself_to, version_of};
use crate::catalog::{CatalogError, CatalogView, KeyspaceView, NodeView, keyspace_in};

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

/// The policy of the meta range.
static NO_WISHES: Geography = Geography {
    survive: None,
    leaders: String::new(),
    lease_reads: None,
};

impl Geography {
    pub(crate) fn of(keyspace: &wire::CatalogKeyspace) -> Geography {
        let told = keyspace.geography.clone().unwrap_or_default();
        let bound = Duration::from_millis(told.lease_reads_ms().into());
        Geography {
            survive: told.survive().parse().ok(),
            leaders: told.leaders().to_owned(),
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
            let count = |at: usize| {
                nodes[..at]
                    .iter()
                    .filter(|it| is_same(it, nodes[at]))
                    .count()
            };
            (0..nodes.len()).map(count).collect()
        };
        let (regions, zones) = (before(&same_region), before(&same_zone));
        let may_go = replication.saturating_sub(1) / 2;
        let beyond = |before: &[usize]| before.iter().filter(|count| **count >= may_go).count();
        let is_away = |node: &&&NodeView| !self.leaders.is_empty() && node.region != self.leaders;
        let away = nodes.iter().filter(is_away).count();
        let stays_home = self.survive == Some(Survive::Zone) && !self.leaders.is_empty();
        Crowding {
            beyond_promise: match self.survive {
                Some(Survive::Region) => beyond(&regions),
                Some(Survive::Zone) => beyond(&zones),
                None => 0,
            },
            regions: if stays_home {
                away
            } else {
                regions.iter().sum()
            },
            zones: zones.iter().sum(),
            away,
        }
    }

    /// Greedily picks the best `replication` nodes; earlier ones win ties. The first is in the
    /// leaders' region if possible.
    fn choose<'a>(&self, mut nodes: Vec<&'a NodeView>, replication: usize) -> Vec<&'a NodeView> {
        let mut chosen = Vec::with_capacity(replication);
        while chosen.len() < replication {
            let with =
                |at: &usize| self.crowding(&[&chosen[..], &[nodes[*at]]].concat(), replication);
            let Some(best) = (0..nodes.len()).min_by_key(with) else {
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
    pub beyond_promise: usize,
    /// Pairs of replicas in one region or, if all belong in the leaders' region, replicas outside
    /// it.
    regions: usize,
    /// Pairs in one zone.
    zones: usize,
    /// Replicas outside the leaders' region.
    away: usize,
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

    /// The placement policy of a range's keyspace.
    pub fn geography(&self, range: RangeId) -> &Geography {
        let found = self.range(range);
        found.map_or(&NO_WISHES, |(keyspace, _)| &keyspace.geography)
    }

    /// The crowding of a range's replicas, now or after the move `moved` (from, to).
    pub fn crowding(&self, range: RangeId, moved: Option<(NodeId, NodeId)>) -> Crowding {
        let holders = self.replicas(range);
        let after = holders.iter().map(|node| match moved {
            Some((from, to)) if from == *node => to,
            Some(_) | None => *node,
        });
        let nodes: Vec<&NodeView> = after.filter_map(|node| self.node(node)).collect();
        self.geography(range).crowding(&nodes, holders.len())
    }

    /// Whether a range would meet its survival goal at least as well after a replica move.
    pub fn keeps_promise(&self, range: RangeId, from: NodeId, to: NodeId) -> bool {
        let beyond = |moved| self.crowding(range, moved).beyond_promise;
        self.geography(range).survive.is_none() || beyond(Some((from, to))) <= beyond(None)
    }

    /// The best crowding that the available nodes allow for a range, and so for its whole keyspace.
    pub fn least_crowding(&self, range: RangeId) -> Crowding {
        let (geography, replication) = (self.geography(range), self.replicas(range).len());
        let takes = |node: &&NodeView| !node.removed && !node.draining;
        let nodes = self.nodes().iter().filter(takes).collect();
        geography.crowding(&geography.choose(nodes, replication), replication)
    }
}

/// A node's entry for registration. Omits the region while older versions may run, because they
/// would drop it with each catalog change.
pub fn as_all_know(base: &wire::Catalog, node: &wire::CatalogNode) -> wire::CatalogNode {
    let mut node = node.clone();
    if version_of(base).max(rises_by_itself_to(base)) < REGIONS_VERSION {
        node.region.clear();
    }
    node
}

fn keyspace_of<'a>(view: &'a CatalogView, name: &str) -> Result<&'a KeyspaceView, CatalogError> {
    let found = view.keyspace(name);
    found.ok_or_else(|| CatalogError::KeyspaceMissing(name.to_owned()))
}

/// Places a new keyspace's ranges according to its policy, in the catalog change that creates it.
///
/// # Errors
/// [`CatalogError::KeyspaceMissing`].
pub fn place_new(next: &mut wire::Catalog, name: &str) -> Result<(), CatalogError> {
    let has_wishes = keyspace_in(next, name)?.geography.is_some();
    if !has_wishes && next.nodes.iter().all(|node| node.region.is_empty()) {
        return Ok(());
    }
    let view = CatalogView::new(next.clone())?;
    let (keyspace, ring) = (keyspace_of(&view, name)?, view.ring());
    let replication = keyspace.options.replication;
    for range in next
        .ranges
        .iter_mut()
        .filter(|it| it.keyspace == keyspace.id.0)
    {
        let walk = ring.place(RangeId(range.id), replication);
        let nodes = walk.primaries.iter().chain(&walk.stand_ins);
        let nodes = nodes.filter_map(|node| view.node(*node).filter(|node| !node.draining));
        let chosen = keyspace
            .geography
            .choose(nodes.collect(), replication.into());
        range.replicas = chosen.iter().map(|node| node.id.0).collect();
        let founders = chosen
            .iter()
            .map(|node| replica_in(view.wire(), node.id, 0));
        range.founders = founders.collect();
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
    all_know(next, REGIONS_VERSION, "regions")?;
    if let Some(Err(error)) =
        (change.survive.as_deref().filter(|it| !it.is_empty())).map(str::parse::<Survive>)
    {
        return Err(CatalogError::Refused(error.to_string()));
    }
    let set = keyspace_in(next, name)?.geography.get_or_insert_default();
    set.survive = change.survive.clone().or(set.survive.take());
    set.leaders = change.leaders.clone().or(set.leaders.take());
    set.lease_reads_ms = change.lease_reads_ms.or(set.lease_reads_ms);
    let view = CatalogView::new(next.clone())?;
    let keyspace = keyspace_of(&view, name)?;
    // Check placement only for the fields being set: an earlier setting's region may be gone by
    // now.
    let problem = (change
        .survive
        .as_ref()
        .and_then(|_| cannot_survive(&view, keyspace)))
    .or_else(|| {
        change
            .leaders
            .as_ref()
            .and_then(|_| cannot_lead(&view, keyspace))
    })
    .or_else(|| cannot_lease(keyspace));
    problem.map_or(Ok(()), |why| Err(CatalogError::Refused(why)))
}

fn cannot_survive(view: &CatalogView, keyspace: &KeyspaceView) -> Option<String> {
    let (what, copies) = (keyspace.geography.survive?, keyspace.options.replication);
    let may_go = copies.saturating_sub(1) / 2;
    if may_go == 0 {
        return Some(format!(
            "{copies} replicas cannot survive any failure; use --replication 3 or more"
        ));
    }
    let best = view.least_crowding(keyspace.ranges.first()?.id);
    (best.beyond_promise > 0).then(|| {
        format!(
            "to survive the loss of a {what}, none may hold more than {may_go} of the {copies} replicas; \
             this requires nodes in three {what}s, set with `quorate server --locality region=R,zone=Z`"
        )
    })
}

fn cannot_lead(view: &CatalogView, keyspace: &KeyspaceView) -> Option<String> {
    let wanted = keyspace.geography.leaders.as_str();
    let present = view
        .nodes()
        .iter()
        .filter(|node| !node.removed && !node.region.is_empty());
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

fn cannot_lease(keyspace: &KeyspaceView) -> Option<String> {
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
        let most = format_duration(CLOCK_OFFSET_MAX);
        (bound > CLOCK_OFFSET_MAX)
            .then(|| format!("the clock offset for lease reads must be at most {most}"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::catalog::moves::with_move;
    use crate::catalog::tests::nodes;
    use crate::catalog::version::with_version_raised;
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
        let base = with_version_raised(&base, |_| Some(REGIONS_VERSION)).unwrap();
        with_keyspace(&base, "k", &options).unwrap()
    }

    pub(crate) fn wanting(survive: &str, leaders: &str) -> v1::Geography {
        v1::Geography {
            survive: Some(survive.to_owned()),
            leaders: Some(leaders.to_owned()),
            lease_reads_ms: None,
        }
    }

    /// How many replicas of a range are in eu, us and asia.
    pub(crate) fn by_region(view: &CatalogView, range: RangeId) -> [usize; 3] {
        let holders = || view.replicas(range).iter();
        ["eu", "us", "asia"].map(|region| {
            holders()
                .filter(|it| view.region_of(**it) == region)
                .count()
        })
    }

    fn placed(replication: u8, survive: &str, leaders: &str) -> CatalogView {
        let mut next = catalog(replication);
        set_geography(&mut next, "k", &wanting(survive, leaders)).unwrap();
        place_new(&mut next, "k").unwrap();
        CatalogView::new(next).unwrap()
    }

    #[test]
    fn five_replicas_lie_two_two_and_one_and_the_first_with_the_leaders() {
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
    fn who_survives_a_zone_stays_with_its_leaders() {
        let view = placed(3, "zone", "us");
        for range in &view.keyspace("k").unwrap().ranges {
            assert_eq!(by_region(&view, range.id), [0, 3, 0]);
        }
    }

    #[test]
    fn no_move_by_hand_breaks_the_promise() {
        let view = placed(3, "region", "eu");
        let range = &view.keyspace("k").unwrap().ranges[0];
        let is_free = |node: &&NodeView| node.region == "eu" && node.id != range.replicas[0];
        let to = view.nodes().iter().find(is_free).unwrap().id;
        assert!(with_move(view.wire(), range.id, range.replicas[0], to).is_ok());
        let refused = with_move(view.wire(), range.id, range.replicas[1], to).unwrap_err();
        assert!(refused.to_string().contains("survive"), "{refused}");
    }

    #[test]
    fn what_the_nodes_cannot_keep_is_refused_with_what_it_takes() {
        let refusal = |mut base: wire::Catalog, wanted| {
            set_geography(&mut base, "k", &wanted)
                .unwrap_err()
                .to_string()
        };
        let mut two_regions = catalog(5);
        for node in &mut two_regions.nodes[6..] {
            node.region = "us".to_owned();
        }
        assert!(refusal(two_regions, wanting("region", "")).contains("three regions"));
        assert!(refusal(catalog(2), wanting("zone", "")).contains("--replication 3"));
        assert!(refusal(catalog(3), wanting("", "mars")).contains("asia, eu, us"));
        assert!(refusal(catalog(3), wanting("rack", "")).contains("zone, region"));
    }
}
