//! `quorate status`: the status of all nodes, as seen by one of them.

use std::collections::HashMap;

use clap::Args;
use quorate_proto::v1;
use quorate_server::admin::as_json::status_as_json;
use quorate_server::admin::is_scaled_down;

use super::ranges::hot_key_text;
use super::upgrade;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::{bytes, table};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate status
  quorate status --output json")]
pub(in crate::cli) struct StatusArgs {}

pub(in crate::cli) async fn run(session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let status = client.admin().status().await?;
    output.admin_receipt(status.receipt);
    if output.is_json() {
        output.json(&status_as_json(&status))?;
        return output.flush();
    }
    output.line(format_args!(
        "cluster {}, catalog epoch {}, answered by node {}\n",
        status.cluster, status.catalog_epoch, status.answered_by
    ))?;
    let headers = [
        "node", "endpoint", "http", "zone", "state", "ranges", "leads", "lag", "log", "engine",
        "memory", "hints", "repair", "clock", "phi", "up",
    ];
    let peer_views = peer_views_by_node(&status);
    output.line(table(&headers, status.nodes.iter().map(|node| row(node, &peer_views))))?;
    for hot in &status.hot_keys {
        output.line(hot_key_text(hot))?;
    }
    if let Some(hint) = upgrade::hint(&status) {
        output.line(format_args!("\n{hint}"))?;
    }
    output.flush()
}

/// The responding node's view of its peers.
fn peer_views_by_node(status: &v1::StatusResponse) -> HashMap<u64, v1::PeerView> {
    let responder = (status.nodes.iter()).find(|node| node.id == status.answered_by);
    let views = responder.map_or(&[][..], |node| &node.peers);
    views.iter().map(|view| (view.node, *view)).collect()
}

/// Formats a node's failure-detector suspicion level (phi), and whether it is flapping.
fn phi(view: Option<&v1::PeerView>) -> String {
    match view {
        None => "-".to_owned(),
        Some(view) if view.reachable && !view.steady => format!("{:.1}, flaps", view.phi),
        Some(view) => format!("{:.1}", view.phi),
    }
}

fn state(node: &v1::NodeStatus) -> String {
    match (node.reachable, node.trouble.is_empty()) {
        (false, _) if is_scaled_down(node) => "drained, stopped".to_owned(),
        (false, _) => "unreachable".to_owned(),
        (true, true) if node.draining => "serves, is being drained".to_owned(),
        (true, true) => "serves".to_owned(),
        (true, false) => node.trouble.clone(),
    }
}

fn row(node: &v1::NodeStatus, peer_views: &HashMap<u64, v1::PeerView>) -> [String; 16] {
    let if_reachable = |text: String| if node.reachable { text } else { "-".to_owned() };
    [
        node.id.to_string(),
        node.endpoint.clone(),
        node.http.clone(),
        match node.region.as_str() {
            "" => node.zone.clone(),
            region => format!("{region}/{}", node.zone),
        },
        state(node),
        if_reachable(node.ranges.to_string()),
        if_reachable(node.leaders.to_string()),
        if_reachable(node.apply_lag.to_string()),
        if_reachable(bytes(node.log_bytes)),
        if_reachable(bytes(node.engine_bytes)),
        if_reachable(bytes(node.memory_bytes)),
        if_reachable(node.hints.to_string()),
        if_reachable(format!("{:.1} s", node.repair_lag_ms as f64 / 1e3)),
        if_reachable(format!("{:+} ms", node.clock_offset_ms)),
        phi(peer_views.get(&node.id)),
        if_reachable(format!("{} s", node.uptime_seconds)),
    ]
}
