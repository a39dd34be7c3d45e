//! `quorate ranges`: lists ranges and their replicas, as reported by the nodes that hold them.

use clap::Args;
use quorate_proto::v1;
use quorate_transfer::display_key;
use serde_json::{Map, Value, json};

use crate::cli::error::CliError;
use crate::cli::global::{ExplicitKeyspaces, Session};
use crate::cli::output::table::table;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate ranges
  quorate ranges --of default --output json

JSON output includes a hash of each replica's logical state. Replicas with the same hash_applied
have the same hash.")]
pub(in crate::cli) struct RangesArgs {
    /// Show only the ranges of this keyspace; `--keyspace` does the same
    #[arg(long, value_name = "KEYSPACE")]
    of: Option<String>,
    #[command(flatten)]
    keyspaces: ExplicitKeyspaces,
    /// Hash each replica's state, which reads all its data [default: only with JSON output]
    #[arg(long)]
    hash: bool,
    /// Do not compute hashes
    #[arg(long, conflicts_with = "hash")]
    no_hash: bool,
}

pub(in crate::cli) async fn run(args: RangesArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let hash = args.hash || (output.is_json() && !args.no_hash);
    let keyspace = args.of.as_ref().or(args.keyspaces.0.last()).map_or("", String::as_str);
    let ranges = client.admin().ranges(keyspace, hash).await?;
    if output.is_json() {
        let list: Vec<Value> = ranges.iter().map(as_json).collect();
        output.json(&json!({"ranges": list}))?;
        return output.flush();
    }
    let mut headers = vec![
        "range", "keyspace", "part", "replica", "role", "term", "applied", "behind", "durable",
    ];
    if hash {
        headers.push("hash");
    }
    headers.push("req/s");
    let rows = ranges.iter().flat_map(|range| {
        let siblings = ranges.iter().filter(|other| other.keyspace == range.keyspace);
        let part = part(range, siblings.count() == 1);
        let replicas = range.replicas.iter();
        replicas.map(move |replica| row(range, &part, replica, hash))
    });
    output.line(table(&headers, rows))?;
    for hot in ranges.iter().filter_map(|range| range.hot_key.as_ref()) {
        output.line(hot_key_text(hot))?;
    }
    output.flush()
}

/// Describes a hot key in one line.
pub(in crate::cli) fn hot_key_text(hot: &v1::HotKey) -> String {
    format!(
        "hot key {:?} of keyspace {}: {} of the {} requests per second of range {}",
        display_key(&hot.key),
        hot.keyspace,
        percent(hot.share),
        hot.range_requests_per_second,
        hot.range
    )
}

/// Formats a fraction as a percentage.
pub(in crate::cli) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// Describes which keys a range holds. `only` means that it is the keyspace's only range.
fn part(range: &v1::RangeStatus, only: bool) -> String {
    if only {
        return "all".to_owned();
    }
    if range.start.is_empty() && range.end.is_empty() {
        return format!("bucket {}", range.bucket);
    }
    format!("{:?}..{:?}", display_key(&range.start), display_key(&range.end))
}

fn row(
    range: &v1::RangeStatus,
    part: &str,
    replica: &v1::ReplicaStatus,
    hash: bool,
) -> Vec<String> {
    let mut role = replica.role.clone();
    if replica.quiet {
        role.push_str(", quiet");
    }
    let mut row = vec![
        range.id.to_string(),
        range.keyspace.clone(),
        part.to_owned(),
        replica.node.to_string(),
        role,
        replica.term.to_string(),
        replica.applied.to_string(),
        replica.committed.saturating_sub(replica.applied).to_string(),
        replica.durable.to_string(),
    ];
    if hash {
        row.push(format!("{}@{}", replica.hash, replica.hash_applied));
    }
    row.push(replica.requests_per_second.to_string());
    row
}

fn as_json(range: &v1::RangeStatus) -> Value {
    let replicas = range.replicas.iter().map(|replica| {
        json!({
            "node": replica.node,
            "role": replica.role,
            "term": replica.term,
            "applied": replica.applied,
            "committed": replica.committed,
            "durable": replica.durable,
            "hash": replica.hash,
            "hash_applied": replica.hash_applied,
            "quiet": replica.quiet,
            "requests_per_second": replica.requests_per_second,
            "eventual": replica.eventual.as_ref().map(|eventual| json!({
                "hash": eventual.hash,
                "filled": eventual.filled,
                "record_bytes": eventual.record_bytes,
                "hints": eventual.hints,
                "hint_bytes": eventual.hint_bytes,
                "counted_hints": eventual.counted_hints,
                "gaps": eventual.gaps,
                "overlay_rows": eventual.overlay_rows,
                "overlay_age_ms": eventual.overlay_age_ms,
            })),
        })
    });
    let mut object = Map::new();
    put_bytes(&mut object, "start", &range.start);
    put_bytes(&mut object, "end", &range.end);
    match &range.hot_key {
        Some(hot) => put_bytes(&mut object, "hot_key", &hot.key),
        None => drop(object.insert("hot_key".to_owned(), Value::Null)),
    }
    let leader = range.replicas.iter().find(|one| one.node == range.leader);
    for (name, value) in [
        ("id", json!(range.id)),
        ("keyspace", json!(range.keyspace)),
        ("bucket", json!(range.bucket)),
        ("leader", json!(range.leader)),
        ("revision", json!(range.revision)),
        ("closed", json!(range.closed)),
        ("requests_per_second", json!(leader.map(|leader| leader.requests_per_second))),
        ("hot_key_share", json!(range.hot_key.as_ref().map(|hot| hot.share))),
        ("replicas", replicas.collect()),
    ] {
        object.insert(name.to_owned(), value);
    }
    Value::Object(object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn ranges_have_applied_and_hash_for_each_replica() {
        let range = v1::RangeStatus {
            id: 4,
            keyspace: "default".to_owned(),
            start: Bytes::from_static(b"a"),
            end: Bytes::from_static(b"\xff"),
            leader: 2,
            replicas: vec![v1::ReplicaStatus {
                node: 2,
                role: "leader".to_owned(),
                applied: 9,
                hash: "abcd".to_owned(),
                hash_applied: 9,
                requests_per_second: 30,
                ..v1::ReplicaStatus::default()
            }],
            ..v1::RangeStatus::default()
        };
        let json = as_json(&range);
        assert_eq!(json["id"], 4);
        assert_eq!(json["start"], "a");
        assert_eq!(json["end_base64"], "/w==");
        assert_eq!(json["replicas"][0]["applied"], 9);
        assert_eq!(json["replicas"][0]["hash"], "abcd");
        assert_eq!(json["replicas"][0]["hash_applied"], 9);
        assert!(json["hot_key"].is_null());
        assert_eq!(json["requests_per_second"], 30);
    }
}
