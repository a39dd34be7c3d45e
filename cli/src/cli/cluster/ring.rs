//! `quorate ring`: shows each node's share of the ring and the placement of ranges.

use clap::Args;
use quorate_proto::v1;
use quorate_types::ring::{Ring, RingNode};
use quorate_types::{NodeId, RangeId};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::global::{ExplicitKeyspaces, Session};
use crate::cli::output::Output;
use crate::cli::output::table::table;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate ring
  quorate ring --ranges --of default

Primaries store a range. Stand-ins are fallback nodes that accept writes for unreachable primaries,
in the order listed.")]
pub(in crate::cli) struct RingArgs {
    /// List each range with its primaries and stand-ins instead
    #[arg(long)]
    ranges: bool,
    /// Show only the ranges of this keyspace; `--keyspace` does the same
    #[arg(long, value_name = "KEYSPACE", requires = "ranges")]
    of: Option<String>,
    #[command(flatten)]
    keyspaces: ExplicitKeyspaces,
}

pub(in crate::cli) async fn run(args: RingArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let admin = client.admin();
    let shares = admin.ring().await?;
    if args.ranges {
        let keyspace = args.of.as_ref().or(args.keyspaces.0.last()).map_or("", String::as_str);
        let ranges = admin.ranges(keyspace, false).await?;
        print_ranges(&mut output, &shares, &ranges)?;
    } else {
        print_shares(&mut output, &shares)?;
    }
    output.flush()
}

fn print_shares(output: &mut Output, shares: &[v1::RingShare]) -> Result<(), CliError> {
    if output.is_json() {
        let shares = shares.iter().map(|share| {
            json!({
                "node": share.node,
                "zone": share.zone,
                "weight": share.weight,
                "share": share.share,
                "replicas": share.replicas,
            })
        });
        return output.json(&json!({"shares": shares.collect::<Vec<_>>()}));
    }
    let rows = shares.iter().map(|share| {
        [
            share.node.to_string(),
            share.zone.clone(),
            share.weight.to_string(),
            format!("{:.1} %", share.share * 100.0),
            share.replicas.to_string(),
        ]
    });
    let headers = ["node", "zone", "weight", "share", "replicas"];
    output.line(table(&headers, rows))
}

fn print_ranges(
    output: &mut Output,
    shares: &[v1::RingShare],
    ranges: &[v1::RangeStatus],
) -> Result<(), CliError> {
    let ring = ring_of(shares);
    if output.is_json() {
        let ranges = ranges.iter().map(|range| {
            json!({
                "id": range.id,
                "keyspace": range.keyspace,
                "primaries": primaries(range),
                "stand_ins": stand_ins(&ring, range),
            })
        });
        return output.json(&json!({"ranges": ranges.collect::<Vec<Value>>()}));
    }
    let rows = ranges.iter().map(|range| {
        [
            range.id.to_string(),
            range.keyspace.clone(),
            format_nodes(&primaries(range)),
            format_nodes(&stand_ins(&ring, range)),
        ]
    });
    output.line(table(&["range", "keyspace", "primaries", "stand-ins"], rows))
}

fn ring_of(shares: &[v1::RingShare]) -> Ring {
    Ring::new(shares.iter().map(|share| RingNode {
        id: NodeId(share.node),
        zone: share.zone.clone(),
        weight: share.weight,
    }))
}

fn primaries(range: &v1::RangeStatus) -> Vec<NodeId> {
    let nodes = range.replicas.iter().map(|replica| NodeId(replica.node));
    nodes.collect()
}

/// The catalog defines the primaries. All other nodes are stand-ins, in ring order.
fn stand_ins(ring: &Ring, range: &v1::RangeStatus) -> Vec<NodeId> {
    let primaries = primaries(range);
    let count = u8::try_from(primaries.len()).unwrap_or(u8::MAX);
    let placement = ring.place(RangeId(range.id), count);
    let walk = placement.primaries.into_iter().chain(placement.stand_ins);
    walk.filter(|node| !primaries.contains(node)).collect()
}

fn format_nodes(nodes: &[NodeId]) -> String {
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    if nodes.is_empty() { "-".to_owned() } else { nodes.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn non_primaries_are_stand_ins() {
        let shares: Vec<v1::RingShare> = (1..=5)
            .map(|node| v1::RingShare {
                node,
                zone: format!("z{node}"),
                weight: 1,
                ..v1::RingShare::default()
            })
            .collect();
        let replicas =
            [2, 4, 5].map(|node| v1::ReplicaStatus { node, ..v1::ReplicaStatus::default() });
        let range =
            v1::RangeStatus { id: 9, replicas: replicas.into(), ..v1::RangeStatus::default() };
        assert_eq!(format_nodes(&primaries(&range)), "2, 4, 5");
        let mut others = stand_ins(&ring_of(&shares), &range);
        others.sort();
        assert_eq!(others, [NodeId(1), NodeId(3)]);
    }
}
