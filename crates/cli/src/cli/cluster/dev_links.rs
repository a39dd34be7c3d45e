//! `quorate dev partition`, `delay` and `heal`: change the links of a running local cluster.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use clap::Subcommand;
use quorate_server::dev_network::{DevNetwork, LinkChange, LinkFault, NETWORK_FILE};
use quorate_types::parse_duration;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::dev::is_running;

#[derive(Debug, Subcommand)]
pub(super) enum LinkCommand {
    /// Block the links between groups of nodes; clients still reach every node
    #[command(after_help = "Example:
  quorate dev partition 1           # isolate node 1
  quorate dev partition 1,2 3,4,5   # two sides
  quorate dev partition 1 2         # one link; both nodes still reach the others")]
    Partition {
        /// Comma-separated node IDs; a single group is separated from all other nodes
        #[arg(value_name = "GROUP", required = true, value_parser = parse_group)]
        groups: Vec<Group>,
    },
    /// Delay the messages between nodes
    #[command(
        after_help = "Example:\n  quorate dev delay 50ms\n  quorate dev delay 200ms 3   # only the links of node 3"
    )]
    Delay {
        /// Delay in each direction, at most 5s
        #[arg(value_name = "DURATION", value_parser = parse_duration)]
        delay: Duration,
        /// Groups of nodes, as for `partition` [default: all links]
        #[arg(value_name = "GROUP", value_parser = parse_group)]
        groups: Vec<Group>,
    },
    /// Remove partitions and delays
    #[command(after_help = "Example:\n  quorate dev heal\n  quorate dev heal 1 2")]
    Heal {
        /// Groups of nodes, as for `partition` [default: all links]
        #[arg(value_name = "GROUP", value_parser = parse_group)]
        groups: Vec<Group>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Group(Vec<u64>);

fn parse_group(text: &str) -> Result<Group, String> {
    let nodes: Result<Vec<u64>, _> = text.split(',').map(|id| id.trim().parse()).collect();
    nodes
        .map(Group)
        .map_err(|_| "expected node IDs such as 2,3, with a space between groups".to_owned())
}

fn describe(link: &LinkFault) -> String {
    let [one, other] = link.nodes;
    if link.blocked {
        format!("link {one}-{other}: blocked")
    } else {
        format!("link {one}-{other}: delayed by {} ms", link.delay_ms)
    }
}

pub(super) async fn run(
    command: LinkCommand,
    dir: &Path,
    mut output: Output,
) -> Result<(), CliError> {
    if !is_running(dir) {
        let message = format!("no `quorate dev` is running in {}", dir.display());
        return Err(CliError::refused(
            Exit::Failed,
            message,
            "start one, or name its directory with --dir",
        ));
    }
    let (groups, blocked, delay_ms) = match command {
        LinkCommand::Partition { groups } => (groups, Some(true), None),
        LinkCommand::Delay { delay, groups } => (
            groups,
            None,
            Some(u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)),
        ),
        LinkCommand::Heal { groups } => (groups, Some(false), Some(0)),
    };
    let change =
        LinkChange { groups: groups.into_iter().map(|group| group.0).collect(), blocked, delay_ms };
    let network = DevNetwork::change(dir, &change).map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => CliError::usage(error.to_string(), ""),
        _ => CliError::file("update", &dir.join(NETWORK_FILE), error),
    })?;
    let problems = network.reload_nodes().await;
    let text = match &network.links[..] {
        [] => "all links are healthy".to_owned(),
        links => Vec::from_iter(links.iter().map(describe)).join("\n"),
    };
    output.text_or_json(text, &json!({"links": network.links}))?;
    output.flush()?;
    if problems.is_empty() {
        return Ok(());
    }
    let hint = "a stopped node applies the change when it starts; for a frozen one, repeat the command later";
    Err(CliError::refused(Exit::Unavailable, problems.join("; "), hint))
}
