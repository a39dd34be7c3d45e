//! `quorate range`: moves replicas, and splits and merges ranges.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::ClientError;
use serde_json::{Value, json};

use super::range_recovery::RecoverArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::progress::Progress;

/// Interval between progress polls.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum RangeCommand {
    /// Move a replica of a range from one node to another
    Move(MoveArgs),
    /// Split a range at a key
    Split(SplitArgs),
    /// Merge the two ranges that meet at a key
    Merge(MergeArgs),
    /// Continue ranges that have lost their majority from their best remaining replicas
    Recover(RecoverArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create orders --mode strong
  quorate range split m --keyspace orders
  quorate ranges --of orders

Keys from KEY onwards move to a separate range. Clients are served during the split, which
continues if this command is interrupted. `range merge` undoes it, except in mode eventual.")]
pub(in crate::cli) struct SplitArgs {
    /// First key of the right half (used as raw bytes)
    key: OsString,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    no_wait: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate range split m --keyspace orders
  quorate range merge m --keyspace orders

Reverses `range split`: one range serves the keys on both sides. If the two ranges are on different
nodes, the right one is moved first. Clients are served during the merge, which continues if this
command is interrupted. The merge is aborted if a replica is unreachable or, in a mixed keyspace,
if any node is.")]
pub(in crate::cli) struct MergeArgs {
    /// First key of the right range (used as raw bytes)
    key: OsString,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    no_wait: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate ranges
  quorate range move 2 --from 1 --to 4

The move continues if this command is interrupted. To empty a node, use `quorate node drain`.")]
pub(in crate::cli) struct MoveArgs {
    /// Range ID, as shown by `quorate ranges`
    range: u64,
    /// Node to move the replica from
    #[arg(long, value_name = "ID")]
    from: u64,
    /// Node to move the replica to [default: the node that holds the least]
    #[arg(long, value_name = "ID")]
    to: Option<u64>,
    /// Start the operation and return without waiting for it to finish
    #[arg(long)]
    no_wait: bool,
}

pub(in crate::cli) async fn run(command: RangeCommand, session: Session) -> Result<(), CliError> {
    match command {
        RangeCommand::Move(args) => move_replica(args, session).await,
        RangeCommand::Split(args) => split(args, session).await,
        RangeCommand::Merge(args) => merge(args, session).await,
        RangeCommand::Recover(args) => super::range_recovery::run(args, session).await,
    }
}

/// Polls until a change is done, showing its progress. The last closure extracts both from a response.
async fn poll_until_done<A>(
    output: &Output,
    no_wait: bool,
    poll: impl AsyncFn() -> Result<A, ClientError>,
    progress_of: impl Fn(&A) -> (bool, &str),
) -> Result<A, CliError> {
    let mut status = poll().await?;
    let mut progress = Progress::new(output, 1);
    while let (false, step) = progress_of(&status)
        && !no_wait
    {
        progress.report(output, 0, step);
        tokio::time::sleep(POLL_INTERVAL).await;
        status = poll().await?;
    }
    progress.finish();
    Ok(status)
}

async fn merge(args: MergeArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let (admin, keyspace) = (client.admin(), client.keyspace_name());
    let poll = async || admin.merge_range(keyspace, key.clone()).await;
    let status =
        poll_until_done(&output, args.no_wait, poll, |status| (status.done, &status.step)).await?;
    let range = (status.range > 0).then_some(status.range);
    let object =
        json!({"keyspace": keyspace, "range": range, "done": status.done, "step": status.step});
    print_result(&mut output, &object, &status.step)
}

async fn split(args: SplitArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let (admin, keyspace) = (client.admin(), client.keyspace_name());
    let poll = async || admin.split_range(keyspace, key.clone()).await;
    let status =
        poll_until_done(&output, args.no_wait, poll, |status| (status.done, &status.step)).await?;
    let ranges = &status.ranges;
    let object =
        json!({"keyspace": keyspace, "ranges": ranges, "done": status.done, "step": status.step});
    print_result(&mut output, &object, &status.step)
}

fn print_result(output: &mut Output, object: &Value, step: &str) -> Result<(), CliError> {
    if output.is_json() {
        output.json(object)?;
    } else {
        output.line(step)?;
    }
    output.flush()
}

async fn move_replica(args: MoveArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let MoveArgs { range, from, .. } = args;
    let admin = client.admin();
    let mut status = admin.move_range(range, from, args.to.unwrap_or(0)).await?;
    let mut progress = Progress::new(&output, 1);
    while !status.done && !args.no_wait {
        progress.report(&output, 0, &status.step);
        tokio::time::sleep(POLL_INTERVAL).await;
        status = admin.move_range(range, from, status.to).await?;
    }
    progress.finish();
    if output.is_json() {
        output.json(&json!({
            "range": range,
            "from": from,
            "to": status.to,
            "done": status.done,
            "step": status.step,
        }))?;
    } else if status.done {
        output
            .line(format_args!("range {range} has moved from node {from} to node {}", status.to))?;
    } else {
        output
            .line(format_args!("range {range} is moving from node {from} to node {}", status.to))?;
    }
    output.flush()
}
