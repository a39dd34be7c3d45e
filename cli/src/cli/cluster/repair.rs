//! `quorate repair`: compares and repairs the replicas of the eventual store on demand.

use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::{ExplicitKeyspaces, Session, parse_keyspace};
use crate::cli::output::table::bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate repair
  quorate repair carts --output json

Replicas are compared continuously in the background. This command compares them now, range by
range, and reports the differences. --keyspace can also name the keyspace, but QUORATE_KEYSPACE
is ignored.")]
pub(in crate::cli) struct RepairArgs {
    /// Keyspace to repair [default: all keyspaces with an eventual store]
    #[arg(value_name = "KEYSPACE", value_parser = parse_keyspace)]
    name: Option<String>,
    #[command(flatten)]
    option: ExplicitKeyspaces,
}

pub(in crate::cli) async fn run(args: RepairArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    output.outlive_reader();
    let bar = if output.is_terminal() && !output.is_json() {
        ProgressBar::new(0)
    } else {
        ProgressBar::hidden()
    };
    if let Ok(style) = ProgressStyle::with_template("{bar:40} {pos}/{len} ranges, {msg}") {
        bar.set_style(style);
    }
    let (mut ranges, mut keys, mut moved) = (0, 0, 0);
    let mut problems = Vec::new();
    // An empty name selects all keyspaces.
    let keyspace = args.name.as_ref().or(args.option.0.first()).map_or("", String::as_str);
    client
        .admin()
        .repair(keyspace, |step| {
            ranges = step.ranges_done;
            keys += step.keys;
            moved += step.bytes;
            if !step.problem.is_empty() {
                problems.push(format!("range {}: {}", step.range, step.problem));
            }
            bar.set_length(u64::from(step.ranges_total));
            bar.set_position(u64::from(step.ranges_done));
            bar.set_message(format!("{keys} keys differed"));
        })
        .await?;
    bar.finish_and_clear();
    if output.is_json() {
        output.json(&json!({
            "ranges": ranges,
            "keys": keys,
            "bytes": moved,
            "problems": problems,
        }))?;
    } else {
        output.line(format_args!(
            "{ranges} range(s) compared, {keys} key(s) differed and were exchanged, {} moved",
            bytes(moved)
        ))?;
    }
    output.flush()?;
    if problems.is_empty() {
        return Ok(());
    }
    Err(CliError::refused(
        Exit::Unavailable,
        problems.join("; "),
        "`quorate status` shows which nodes are reachable; retry once all are, and no replica is moving",
    ))
}
