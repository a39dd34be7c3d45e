//! `quorate node`: replaces, drains and removes nodes, and pauses rebuilds.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use quorate_client::ClientError;
use quorate_proto::v1;
use quorate_types::Reason;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::progress::Progress;

/// Interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum NodeCommand {
    /// Replace a node that lost its data with a new node, range by range
    Replace(ReplaceArgs),
    /// Move all ranges off a node so that it can be stopped
    Drain(DrainArgs),
    /// Permanently remove a drained or lost node from the cluster
    Remove(RemoveArgs),
    /// Stop rebuilding the replicas of unreachable nodes, for maintenance
    #[command(after_help = "Example:
  quorate node pause-rebuilds
  quorate node resume-rebuilds

The pause applies to the whole cluster, and does not expire. `node remove --force` and
`node replace` still rebuild their node.")]
    PauseRebuilds,
    /// Rebuild the replicas of unreachable nodes again
    #[command(after_help = "Example:\n  quorate node resume-rebuilds")]
    ResumeRebuilds,
    /// List the nodes (same as `quorate status`)
    #[command(after_help = "Example:\n  quorate node list")]
    List,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate node drain 3
  quorate node remove 3

Clients are unaffected except for performance. The drain continues if this command is interrupted:
run it again to see the progress, or with --cancel to stop the drain.")]
pub(in crate::cli) struct DrainArgs {
    /// ID of the node to drain
    id: u64,
    /// Stop the drain; the node keeps its remaining ranges and can receive new ones
    #[arg(long)]
    cancel: bool,
    /// Start the operation and return without waiting for it to finish
    #[arg(long, conflicts_with = "cancel")]
    no_wait: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate node drain 3
  quorate node remove 3

The node's ID can never be reused. If the node is lost, use --force: it needs no drain and no spare
node. If the command is interrupted, run it again.")]
pub(in crate::cli) struct RemoveArgs {
    /// ID of the node to remove
    id: u64,
    /// Rebuild an unreachable node's replicas on the others, and remove it; eventual writes that only it has are lost
    #[arg(long)]
    force: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate server --id 4 --dir node-4 --listen 127.0.0.1:7470 --join --peer 1=127.0.0.1:7450
  quorate node replace 3

The new node must be running. The command returns once that node has all the data and is a voter.
If it is interrupted, run it again to resume.")]
pub(in crate::cli) struct ReplaceArgs {
    /// ID of the lost node
    id: u64,
    /// ID of the replacement node [default: a reachable node that has joined and has the fewest ranges]
    #[arg(long, value_name = "ID")]
    with: Option<u64>,
}

pub(in crate::cli) async fn run(command: NodeCommand, session: Session) -> Result<(), CliError> {
    match command {
        NodeCommand::Replace(args) => replace(args, session).await,
        NodeCommand::List => super::status::run(session).await,
        NodeCommand::Drain(args) => drain(args, session).await,
        NodeCommand::Remove(args) => remove(args, session).await,
        NodeCommand::PauseRebuilds => set_rebuilds_paused(true, session).await,
        NodeCommand::ResumeRebuilds => set_rebuilds_paused(false, session).await,
    }
}

async fn set_rebuilds_paused(is_paused: bool, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    client.admin().set_rebuilds_paused(is_paused).await.map_err(map_rejection)?;
    let text = if is_paused {
        "rebuilds are paused until `quorate node resume-rebuilds`"
    } else {
        "rebuilds are enabled"
    };
    output.text_or_json(text, &json!({"paused": is_paused}))?;
    output.flush()
}

/// A rejected change of the nodes or replicas is due to the cluster's state, so it is not a usage error.
pub(super) fn map_rejection(error: ClientError) -> CliError {
    if error.reason() == Some(Reason::FieldInvalid) {
        return CliError::refused(Exit::Condition, error.to_string(), "");
    }
    error.into()
}

async fn remove(args: RemoveArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let mut last_step = String::new();
    let removed = loop {
        match client.admin().remove_node(args.id, args.force).await {
            Err(error) if error.metadata("field") == Some("force") => {
                let step = error.metadata("problem").unwrap_or_default();
                if step != last_step && !output.is_json() {
                    output.notice(step);
                    step.clone_into(&mut last_step);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            result => break result,
        }
    };
    removed.map_err(map_rejection)?;
    if output.is_json() {
        output.json(&json!({"node": args.id, "removed": true}))?;
    } else {
        output
            .line(format_args!("node {} was removed from the cluster: you can stop it", args.id))?;
    }
    output.flush()
}

async fn drain(args: DrainArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (id, started) = (args.id, Instant::now());
    let first = client.admin().drain_node(id, args.cancel).await.map_err(map_rejection)?;
    let mut status = first.clone();
    let mut progress = Progress::new(&output, u64::from(first.ranges_left));
    while !status.done && !args.cancel && !args.no_wait {
        let left = u64::from(status.ranges_left);
        let done = u64::from(first.ranges_left).saturating_sub(left);
        progress.report(&output, done, &drain_step(&status, done, started.elapsed()));
        tokio::time::sleep(POLL_INTERVAL).await;
        status = client.admin().drain_progress(id).await?;
        if !status.draining {
            let problem = format!("the drain of node {id} was cancelled");
            return Err(CliError::refused(Exit::Condition, problem, ""));
        }
    }
    progress.finish();
    if output.is_json() {
        output.json(&json!({
            "node": id,
            "draining": status.draining,
            "done": status.done,
            "ranges_left": status.ranges_left,
            "hints": status.hints,
            "blocked": status.blocked,
        }))?;
    } else if args.cancel {
        output.line(format_args!(
            "node {id} keeps its {} range(s), and can receive new ones",
            status.ranges_left
        ))?;
    } else if status.done {
        output.line(format_args!(
            "node {id} is drained: stop it, or remove it with `quorate node remove {id}`"
        ))?;
    } else {
        output.line(format_args!(
            "node {id} is being drained: {} range(s) left",
            status.ranges_left
        ))?;
    }
    output.flush()
}

/// Describes a drain's progress, with the estimated time remaining at the current rate.
fn drain_step(status: &v1::DrainNodeResponse, done: u64, elapsed: Duration) -> String {
    let mut step = format!("{} left, {} moving", status.ranges_left, status.moving);
    if done > 0 && status.ranges_left > 0 {
        let seconds_per_range = elapsed.as_secs_f64() / done as f64;
        let seconds = seconds_per_range * f64::from(status.ranges_left);
        step += &format!(", about {seconds:.0} s");
    }
    if status.ranges_left == 0 && status.hints > 0 {
        step = format!("{} write(s) waiting for unreachable nodes", status.hints);
    }
    if let Some(blocked) = status.blocked.first() {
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
            progress.set_total(u64::from(step.ranges_total));
            progress.report(&output, u64::from(step.ranges_done), &step.step);
        })
        .await;
    progress.finish();
    let last = last.map_err(map_rejection)?.unwrap_or_default();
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
