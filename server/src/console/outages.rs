//! What losing a zone or a region would cost each level, by the prediction of `quorate explain --if-down`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_availability::{Layout, LayoutNode, LayoutRange};
use quorate_cluster::catalog::CatalogView;
use quorate_proto::v1;
use quorate_types::{Ladder, Mode, NodeId, Operation};
use serde_json::{Value, json};

use crate::admin::advice::Overview;
use crate::admin::explain::layout_of;

/// For each zone and region, its nodes, and for each level of the overview, the number of ranges that would refuse it
/// without them. Nodes that are unreachable now stay so. Only the keyspaces that `is_visible` accepts count.
pub(super) fn outages_to_json(
    catalog: &CatalogView,
    overview: &Overview,
    is_visible: impl Fn(&str) -> bool,
) -> Value {
    let nodes = &overview.status.nodes;
    let keyspaces = catalog.keyspaces().iter().filter(|keyspace| is_visible(&keyspace.name));
    let keyspaces: Vec<Layout> = keyspaces.map(|keyspace| layout_of(catalog, keyspace)).collect();
    let meta = [meta_layout(catalog, nodes)];
    let to_json = |(name, lost): (String, BTreeSet<u64>)| {
        let left = nodes.iter().filter(|node| node.reachable && !lost.contains(&node.id));
        let left: Vec<NodeId> = left.map(|node| NodeId(node.id)).collect();
        let refused = overview.availability.levels.iter().map(|level| {
            let (layouts, operation) = match level.operation {
                "get" => (&keyspaces[..], Operation::Read),
                "put" => (&keyspaces[..], Operation::Write),
                _ => (&meta[..], Operation::Write),
            };
            let ladder: Ladder = level.level.parse().ok()?;
            let refused = layouts.iter().filter_map(|layout| {
                let share = layout.share(&left, operation, &ladder)?;
                Some(((1.0 - share.served) * layout.ranges.len() as f64).round() as u64)
            });
            Some(refused.sum::<u64>())
        });
        json!({"name": name, "nodes": lost, "refused": refused.collect::<Vec<_>>()})
    };
    failure_domains(nodes).into_iter().map(to_json).collect()
}

/// The nodes of each zone and region, by a name for people. One that has all nodes is omitted.
fn failure_domains(nodes: &[v1::NodeStatus]) -> BTreeMap<String, BTreeSet<u64>> {
    let mut domains: BTreeMap<String, BTreeSet<u64>> = BTreeMap::new();
    for node in nodes {
        let names = match (&*node.region, &node.zone) {
            ("", zone) => vec![format!("Zone {zone}")],
            (region, zone) => vec![format!("Region {region}"), format!("Zone {region}/{zone}")],
        };
        for name in names {
            domains.entry(name).or_default().insert(node.id);
        }
    }
    domains.retain(|_, members| members.len() < nodes.len());
    domains
}

/// The layout of the range that stores the catalog.
fn meta_layout(catalog: &CatalogView, nodes: &[v1::NodeStatus]) -> Layout {
    let nodes = nodes.iter().map(|node| LayoutNode {
        id: NodeId(node.id),
        zone: node.zone.clone(),
        region: node.region.clone(),
        is_up: node.reachable,
    });
    let range = LayoutRange { primaries: catalog.meta_voters(), weight: 1.0 };
    Layout { mode: Mode::Strong, nodes: nodes.collect(), ranges: vec![range] }
}
