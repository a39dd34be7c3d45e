//! The nodes of a cluster and the replicas of one keyspace, and the names by which users select nodes.

use std::collections::BTreeSet;

use quorate_types::{Mode, NodeId};

/// Where a keyspace's keys are stored.
#[derive(Clone, Debug, PartialEq)]
pub struct Layout {
    /// The keyspace's mode, which determines the levels that it offers.
    pub mode: Mode,
    /// All members of the cluster, including those without a replica, which can stand in.
    pub nodes: Vec<LayoutNode>,
    /// The keyspace's ranges.
    pub ranges: Vec<LayoutRange>,
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutNode {
    /// Its ID.
    pub id: NodeId,
    /// Its failure domain within its region.
    pub zone: String,
    /// Empty if it has none.
    pub region: String,
    /// A node that is already down belongs to no side of an outage.
    pub is_up: bool,
}

/// One range of a keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct LayoutRange {
    /// The nodes that hold its replicas.
    pub primaries: Vec<NodeId>,
    /// Its part of the keyspace's keys, in any unit. At least one range has a positive weight.
    pub weight: f64,
}

impl LayoutNode {
    /// The names that select this node, each with its kind.
    fn names(&self) -> Vec<(&'static str, String)> {
        let mut names = vec![("node", self.id.to_string()), ("zone", self.zone.clone())];
        if !self.region.is_empty() {
            names.push(("region", self.region.clone()));
            names.push(("zone", format!("{}/{}", self.region, self.zone)));
        }
        names
    }
}

impl Layout {
    /// Whether any node has a region.
    pub fn has_regions(&self) -> bool {
        self.nodes.iter().any(|node| !node.region.is_empty())
    }

    /// The nodes that `names` select. A name is a node ID, a zone, a region or `REGION/ZONE`, and may state its kind,
    /// as in `zone=1`.
    ///
    /// # Errors
    ///
    /// A message that names the fix, if a name is unknown or has several meanings.
    pub fn select(&self, names: &[String]) -> Result<BTreeSet<NodeId>, String> {
        let mut selected = BTreeSet::new();
        for name in names {
            selected.extend(self.named(name)?);
        }
        Ok(selected)
    }

    fn named(&self, name: &str) -> Result<BTreeSet<NodeId>, String> {
        let of_kind = |kind: &'static str| {
            let bare = name.strip_prefix(&format!("{kind}=")).unwrap_or(name).to_owned();
            let wanted = (kind, bare);
            let nodes = self.nodes.iter().filter(|node| node.names().contains(&wanted));
            (kind, BTreeSet::from_iter(nodes.map(|node| node.id)))
        };
        let mut meanings = Vec::from(["node", "zone", "region"].map(of_kind));
        meanings.retain(|(_, nodes)| !nodes.is_empty());
        meanings.dedup_by(|one, other| one.1 == other.1);
        match &meanings[..] {
            [] => Err(format!("no node, zone or region is named {name:?}; use {}", self.choices())),
            [(_, nodes)] => Ok(nodes.clone()),
            [(one, _), (other, _), ..] => Err(format!(
                "{name:?} is both a {one} and a {other}; use {one}={name} or {other}={name}"
            )),
        }
    }

    /// All valid names, for an error message.
    fn choices(&self) -> String {
        let ids = self.nodes.iter().map(|node| node.id.to_string());
        let places = self.nodes.iter().flat_map(|node| [&node.zone, &node.region]);
        let places = BTreeSet::from_iter(places.filter(|name| !name.is_empty()));
        let places = places.into_iter().map(|name| name.escape_debug().to_string());
        Vec::from_iter(ids.chain(places)).join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_select_nodes_zones_and_regions() {
        let places = [(1, "eu", "a"), (2, "eu", "1"), (3, "us", "a")];
        let node = |(id, region, zone): (u64, &str, &str)| LayoutNode {
            id: NodeId(id),
            zone: zone.to_owned(),
            region: region.to_owned(),
            is_up: true,
        };
        let layout = Layout { mode: Mode::Mixed, nodes: places.map(node).into(), ranges: vec![] };
        let select = |names: &str| {
            let selected = layout.select(&Vec::from_iter(names.split(',').map(String::from)));
            selected.map(|nodes| Vec::from_iter(nodes.iter().map(|node| node.0)))
        };
        assert_eq!(select("a"), Ok(vec![1, 3]));
        assert_eq!(select("eu"), Ok(vec![1, 2]));
        assert_eq!(select("us/a,2"), Ok(vec![2, 3]));
        assert_eq!(select("zone=1"), Ok(vec![2]));
        assert_eq!(select("node=1"), Ok(vec![1]));
        assert!(select("1").is_err_and(|error| error.contains("use node=1 or zone=1")));
        assert!(select("b").is_err_and(|error| error.contains("use 1, 2, 3, 1, a, eu, us")));
    }
}
