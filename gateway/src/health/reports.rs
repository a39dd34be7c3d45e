//! What the nodes report about themselves when asked: their status, and the progress of index builds.

use std::collections::HashMap;

use quorate_cluster::catalog::{CatalogView, NodeView};
use quorate_cluster::etcd_settings;
use quorate_cluster::indexes::{IndexView, State};
use quorate_cluster::placement::ranges_on_node;
use quorate_proto::internal::{IndexReport, StatusRequest, StatusResponse};
use quorate_proto::v1;
use quorate_raft::RaftNode;
use quorate_types::{NodeId, boxed_future};

/// The keyspace name that stands for the meta range.
pub const META_NAME: &str = "(meta)";

/// The report of each node, or `None` if it did not respond.
pub type Reports = Vec<(NodeId, Option<StatusResponse>)>;

/// Asks all nodes for their reports, which describe no replica but that of the meta range.
#[boxed_future]
pub async fn node_reports(local: &RaftNode) -> Reports {
    let request = StatusRequest { keyspace: META_NAME.to_owned(), ..StatusRequest::default() };
    local.reports(&request).await
}

/// Returns the status of each member. One that did not respond is shown as unreachable, never omitted.
pub fn node_statuses(
    local: &RaftNode,
    catalog: &CatalogView,
    reports: Reports,
) -> Vec<v1::NodeStatus> {
    let mut reported: HashMap<NodeId, v1::NodeStatus> =
        reports.into_iter().filter_map(|(node, report)| Some((node, report?.node?))).collect();
    let members = catalog.nodes().iter().filter(|node| !node.removed);
    let nodes = members.map(|node| {
        let mut status = reported.remove(&node.id).unwrap_or_else(|| unreachable_status(node));
        status.clock_offset_ms = local.peer_clock_offset_ms(node.id).unwrap_or(0);
        status.draining = node.draining;
        if !status.reachable {
            status.etcd = etcd_settings::endpoint_of(catalog.wire(), node.id).to_owned();
        }
        if node.draining && !status.reachable {
            let ranges = ranges_on_node(catalog, node.id).len();
            status.ranges = u32::try_from(ranges).unwrap_or(u32::MAX);
        }
        status
    });
    nodes.collect()
}

/// Returns the status of a node that is in the catalog but did not respond.
fn unreachable_status(node: &NodeView) -> v1::NodeStatus {
    v1::NodeStatus {
        id: node.id.0,
        endpoint: node.endpoint.clone(),
        http: node.http.clone(),
        region: node.region.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        reachable: false,
        trouble: "does not respond".to_owned(),
        ..v1::NodeStatus::default()
    }
}

/// Collects each reachable node's report on the unfinished indexes.
pub async fn index_reports(local: &RaftNode) -> Vec<Vec<IndexReport>> {
    let reports = node_reports(local).await.into_iter();
    let index_reports = reports.filter_map(|(node, report)| match report {
        Some(report) => Some(report.indexes),
        // A reachable node that did not respond in time counts as having an empty report.
        None => local.peer_reachable(node).then(Vec::new),
    });
    index_reports.collect()
}

/// Returns the client-facing description of an index, with its build progress.
pub fn with_progress(index: &IndexView, reports: &[Vec<IndexReport>]) -> v1::Index {
    let mut info = index.descriptor.clone();
    if info.state() == State::Building {
        info.nodes = u32::try_from(reports.len()).unwrap_or(u32::MAX);
        for report in reports.iter().flatten().filter(|it| it.id == index.engine_index.id) {
            info.rows_read += report.rows;
            info.nodes_done += u32::from(report.is_built);
        }
    }
    info
}
