//! `quorate node`: a new node in the place of a lost one, and nodes that are emptied and taken out.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_client::ClientError;
use quorate_proto::v1;
use quorate_types::Reason;
use serde_json::json;

use super::error::CliError;
use super::exit::Exit;
use super::global::Session;
use super::progress::Progress;

/// How often it is looked how far a node is.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum NodeCommand {
    /// Put a new node in the place of one that lost its data, range by range
    Replace(ReplaceArgs),
    /// Move all ranges of a node to others, so that it can be stopped
    Drain(DrainArgs),
    /// Take a node that holds nothing out of the cluster, for ever
    Remove(RemoveArgs),
    /// List the nodes, as `quorate status` does
    #[command(after_help = "Example:\n  quorate node list")]
    List,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate node drain 3
  quorate node remove 3

Clients notice nothing but speed. The work goes on if this command is stopped: the same command
shows how far it is, and --cancel ends it.")]
pub(super) struct DrainArgs {
    /// The node to empty
    id: u64,
    /// Let the node keep what it still has, and get ranges again
    #[arg(long)]
    cancel: bool,
    /// Begin, and do not wait for the end
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate node drain 3
  quorate node remove 3

Its id can never be used again. For a node that has lost its data: `quorate node replace`.")]
pub(super) struct RemoveArgs {
    /// The node to take out
    id: u64,
    /// It does not answer, and never will: writes that it kept for other nodes are lost
    #[arg(long)]
    force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate server --id 4 --dir node-4 --listen 127.0.0.1:7470 --join --peer 1=127.0.0.1:7450
  quorate node replace 3

The new node must be running. The command ends once that has all data, and votes. If it breaks off,
the same command takes it up again.")]
pub(super) struct ReplaceArgs {
    /// The node that is lost
    id: u64,
    /// The node that takes its place [default: the one without ranges]
    #[arg(long, value_name = "ID")]
    with: Option<u64>,
}

pub(super) async fn run(command: NodeCommand, session: Session) -> Result<(), CliError> {
    match command {
        NodeCommand::Replace(args) => replace(args, session).await,
        NodeCommand::List => super::status::run(session).await,
        NodeCommand::Drain(args) => drain(args, session).await,
        NodeCommand::Remove(args) => remove(args, session).await,
    }
}

/// It is the cluster's state that forbids a drain or a removal, not what was typed.
fn refused(error: ClientError) -> CliError {
    if error.reason() == Some(Reason::FieldInvalid) {
        return CliError::refused(Exit::Condition, error.to_string(), "");
    }
    error.into()
}

async fn remove(args: RemoveArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    client
        .admin()
        .remove_node(args.id, args.force)
        .await
        .map_err(refused)?;
    if output.is_json() {
        output.json(&json!({"node": args.id, "removed": true}))?;
    } else {
        output.line(format_args!(
            "node {} is out of the cluster: stop it",
            args.id
        ))?;
    }
    output.flush()
}

async fn drain(args: DrainArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (id, begun) = (args.id, Instant::now());
    let first = client
        .admin()
        .drain_node(id, args.cancel)
        .await
        .map_err(refused)?;
    let mut now = first.clone();
    let mut progress = Progress::new(&output, u64::from(first.ranges_left));
    while !now.done && !args.cancel && !args.no_wait {
        let left = u64::from(now.ranges_left);
        let done = u64::from(first.ranges_left).saturating_sub(left);
        progress.tell(&output, done, &drain_step(&now, done, begun.elapsed()));
        tokio::time::sleep(LOOK_INTERVAL).await;
        now = client.admin().drain_node(id, false).await?;
    }
    progress.end();
    if output.is_json() {
        output.json(&json!({
            "node": id,
            "draining": now.draining,
            "done": now.done,
            "ranges_left": now.ranges_left,
            "hints": now.hints,
            "blocked": now.blocked,
        }))?;
    } else if args.cancel {
        output.line(format_args!(
            "node {id} keeps its {} range(s), and gets new ones again",
            now.ranges_left
        ))?;
    } else if now.done {
        output.line(format_args!(
            "node {id} holds nothing: stop it, or take it out with `quorate node remove {id}`"
        ))?;
    } else {
        output.line(format_args!(
            "node {id} is being drained: {} range(s) left",
            now.ranges_left
        ))?;
    }
    output.flush()
}

/// How far a drain is, with the time that the rest will take at this pace.
fn drain_step(now: &v1::DrainNodeResponse, done: u64, elapsed: Duration) -> String {
    let mut step = format!("{} left, {} on the way", now.ranges_left, now.moving);
    if done > 0 && now.ranges_left > 0 {
        let each = elapsed.as_secs_f64() / done as f64;
        let seconds = each * f64::from(now.ranges_left);
        step += &format!(", about {seconds:.0} s");
    }
    if now.ranges_left == 0 && now.hints > 0 {
        step = format!("{} write(s) wait for nodes that are away", now.hints);
    }
    if let Some(blocked) = now.blocked.first() {
        step += &format!("; blocked: {blocked}");
    }
    step
}

async fn replace(args: ReplaceArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let with = args.with.unwrap_or(0);
    let mut progress = Progress::new(&output, 0);
    let last = client
        .admin()
        .replace_node(args.id, with, |step| {
            progress.of(u64::from(step.ranges_total));
            progress.tell(&output, u64::from(step.ranges_done), &step.step);
        })
        .await;
    progress.end();
    let last = last?.unwrap_or_default();
    if output.is_json() {
        output.json(&json!({
            "node": args.id,
            "with": last.with,
            "ranges_done": last.ranges_done,
            "ranges_total": last.ranges_total,
        }))?
    } else {
        output.line(format_args!(
            "node {} is replaced by node {}, {} range(s)",
            args.id, last.with, last.ranges_done
        ))?
    }
    output.flush()
}
