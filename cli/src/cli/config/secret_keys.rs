//! `quorate config secret keys` and `rotate`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use quorate_client::Client;
use quorate_client::secrets::disagreement;
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_proto::v1::SecretKeysResponse;
use quorate_types::{format_duration, parse_duration};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::secret::describe_omissions;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::output::table::table;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config secret rotate

First add the new key as the first line of every node's --secret-keys file, in any order, and keep
the old one. This command waits until all nodes have it, and rewrites every keyspace with secrets.
It exits with 0 only if no current value needs an old key. It is safe to run again.")]
pub(in crate::cli) struct RotateArgs {
    /// Maximum time to wait until all nodes have the new key
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = parse_duration)]
    wait: Duration,
}

pub(super) async fn list(client: &Client, output: &mut Output) -> Result<(), CliError> {
    let keys = client.admin().secret_keys().await?;
    let active = Some(keys.active.as_str()).filter(|id| !id.is_empty());
    let (nodes, keyspaces) = (keys.nodes.iter(), keys.keyspaces.iter());
    if output.is_json() {
        let nodes: Value = nodes
            .map(|it| json!({"node": it.node, "reachable": it.reachable, "keys": it.loaded}))
            .collect();
        let keyspaces: Value =
            keyspaces.map(|it| json!({"keyspace": it.keyspace, "keys": it.needed})).collect();
        output.json(&json!({"active": active, "nodes": nodes, "keyspaces": keyspaces}))?;
        return output.flush();
    }
    output.line(format_args!("active key: {}\n", active.unwrap_or("none")))?;
    let nodes = nodes.map(|node| {
        let loaded =
            if node.reachable { node.loaded.join(", ") } else { "(unreachable)".to_owned() };
        [node.node.to_string(), loaded]
    });
    output.line(format_args!("{}\n", table(&["node", "has"], nodes)))?;
    output.line(table(
        &["keyspace", "needs"],
        keyspaces.map(|it| [it.keyspace.clone(), it.needed.join(", ")]),
    ))?;
    output.flush()
}

/// The keys other than the active one that keyspaces need.
fn old_keys(keys: &SecretKeysResponse) -> BTreeSet<String> {
    let needed = keys.keyspaces.iter().flat_map(|it| &it.needed);
    needed.filter(|id| **id != keys.active).cloned().collect()
}

/// Waits until all nodes encrypt with the same key and, with `needs_new`, that key replaces another.
async fn await_key(
    client: &Client,
    output: &mut Output,
    needs_new: bool,
    wait: Duration,
) -> Result<SecretKeysResponse, CliError> {
    let (started, mut shown) = (Instant::now(), String::new());
    loop {
        let keys = client.admin().secret_keys().await?;
        let problem = match disagreement(&keys) {
            Some(problem) => problem,
            None if keys.active.is_empty() => "no node has a key".to_owned(),
            None if needs_new && old_keys(&keys).is_empty() => {
                format!(
                    "no new key is on the first line: all secrets already use key {}",
                    keys.active
                )
            }
            None => return Ok(keys),
        };
        if started.elapsed() >= wait {
            let hint = "add the new key as the first line of every node's --secret-keys file, and keep the old one";
            return Err(CliError::refused(
                Exit::Condition,
                format!("nothing was rotated: {problem}"),
                hint,
            ));
        }
        if problem != shown {
            output.notice(&format!("waiting: {problem}"));
            shown = problem;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Rewrites all keyspaces, also after one has failed. Returns the number of rewritten values.
async fn rewrite(
    client: &Client,
    output: &mut Output,
    keys: &SecretKeysResponse,
) -> Result<u64, CliError> {
    let (mut rewritten, mut problems) = (0, Vec::new());
    for name in keys.keyspaces.iter().map(|it| &it.keyspace) {
        let problem = match client.keyspace(name)?.rewrite_all_secrets().await {
            Ok(report) => {
                rewritten += report.rewritten;
                describe_omissions(output, &report)
            }
            Err(error) => Some(error.to_string()),
        };
        problems.extend(problem.map(|problem| format!("keyspace {name}: {problem}")));
    }
    if problems.is_empty() {
        let remaining = old_keys(&client.admin().secret_keys().await?);
        problems.extend(
            remaining.iter().map(|id| format!("concurrent writes may still need key {id}")),
        );
    }
    if problems.is_empty() {
        return Ok(rewritten);
    }
    let message = format!("the rotation is incomplete: {}", problems.join("; "));
    Err(CliError::refused(
        Exit::Condition,
        message,
        "keep all keys, remove the cause, and run this command again",
    ))
}

pub(super) async fn rotate(
    args: RotateArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    // This needs permission on everything. Any other caller would miss the keyspaces that it cannot see.
    client.admin().survey(Default::default()).await?;
    let mut keys = await_key(client, output, false, args.wait).await?;
    let mut rewritten = rewrite(client, output, &keys).await?;
    if rewritten == 0 && old_keys(&keys).is_empty() && !keys.keyspaces.is_empty() {
        // The new file has not reached any node. Success would invite the caller to remove the active key.
        keys = await_key(client, output, true, args.wait).await?;
        rewritten = rewrite(client, output, &keys).await?;
    }
    let mut old = old_keys(&keys);
    old.extend(keys.nodes.iter().flat_map(|node| node.loaded.iter().skip(1).cloned()));
    let history_ms = keys.keyspaces.iter().map(|it| it.history_ms).max();
    let history = Duration::from_millis(history_ms.unwrap_or(0));
    let (active, old) = (&keys.active, Vec::from_iter(old));
    let removable_at = SystemClock.now().saturating_add(history).to_rfc3339();
    let mut text = format!(
        "{rewritten} value(s) rewritten in {} keyspace(s); all secrets use key {active}",
        keys.keyspaces.len()
    );
    if !old.is_empty() {
        text.push_str(&format!(
            "\nkey {} can be removed from the nodes in {}, at {removable_at}, when older revisions have expired\n\
             keep a copy for as long as you keep earlier backups",
            old.join(", "),
            format_duration(history)
        ));
    }
    let object = json!({"active": active, "rewritten": rewritten, "old_keys": old, "removable_at": removable_at});
    output.text_or_json(text, &object)?;
    output.flush()
}
