//! `quorate dev partition`, `kill`, `heal` and the like: inject faults into a running local cluster.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_server::dev_network::{
    ClientFault, DevNetwork, LinkChange, LinkFault, NETWORK_FILE, TOKEN_HINT,
};
use quorate_types::parse_duration;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::GlobalArgs;
use crate::dev::{Action, PROCESSES_FILE, ProcessFault, Processes, is_running};

/// Maximum time for a restarted node to open its ports.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Subcommand)]
pub(super) enum FaultCommand {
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
    /// Kill nodes with SIGKILL
    #[command(after_help = "Example:\n  quorate dev kill 1")]
    Kill(Nodes),
    /// Start nodes again; running ones are killed first
    #[command(after_help = "Example:\n  quorate dev restart 1")]
    Restart(Nodes),
    /// Freeze nodes with SIGSTOP
    #[command(after_help = "Example:\n  quorate dev pause 2")]
    Pause(Nodes),
    /// Resume frozen nodes
    #[command(after_help = "Example:\n  quorate dev resume 2")]
    Resume(Nodes),
    /// Make nodes refuse their clients; other nodes still reach them
    #[command(after_help = "Example:
  quorate dev partition 1 && quorate dev unreachable 2,3   # clients reach only the minority")]
    Unreachable(Nodes),
    /// Make nodes execute requests, but lose the responses
    #[command(after_help = "Example:\n  quorate dev lose-responses 1,2,3")]
    LoseResponses(Nodes),
    /// End all faults, or the partitions and delays between some groups
    #[command(after_help = "Example:\n  quorate dev heal\n  quorate dev heal 1 2")]
    Heal {
        /// Groups of nodes, as for `partition` [default: all links]
        #[arg(value_name = "GROUP", value_parser = parse_group)]
        groups: Vec<Group>,
    },
}

#[derive(Args, Debug)]
pub(super) struct Nodes {
    /// Node IDs
    #[arg(value_name = "NODE", required = true, value_delimiter = ',')]
    nodes: Vec<u64>,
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

/// One line for each fault.
fn describe_all(network: &DevNetwork, processes: &Processes) -> String {
    let stopped = processes.faults.iter().map(|(node, fault)| match fault {
        ProcessFault::Killed => format!("node {node}: killed"),
        ProcessFault::Paused => format!("node {node}: paused"),
    });
    let clients = network.clients.iter().map(|(node, fault)| match fault {
        ClientFault::Unreachable => format!("node {node}: unreachable for clients"),
        ClientFault::LosesResponses => format!("node {node}: loses responses"),
    });
    let healthy = network.links.is_empty().then(|| "all links are healthy".to_owned());
    Vec::from_iter(network.links.iter().map(describe).chain(healthy).chain(stopped).chain(clients))
        .join("\n")
}

pub(super) async fn run(
    command: FaultCommand,
    dir: &Path,
    global: GlobalArgs,
) -> Result<(), CliError> {
    let (mut output, token) = (global.output(), global.with_saved_context(false)?.access_token()?);
    let token = token.as_ref().map(|token| token.0.as_str());
    if !is_running(dir) {
        let message = format!("no `quorate dev` is running in {}", dir.display());
        return Err(CliError::refused(
            Exit::Failed,
            message,
            "start one, or name its directory with --dir",
        ));
    }
    let failed = |file, error: io::Error| match error.kind() {
        ErrorKind::InvalidInput => CliError::usage(error.to_string(), ""),
        _ => CliError::file("update", &dir.join(file), error),
    };
    let read_processes = || Processes::read(dir).map_err(|error| failed(PROCESSES_FILE, error));
    let before = read_processes()?;
    let unchanged = DevNetwork::read(dir).map_err(|error| failed(NETWORK_FILE, error))?;
    let problems =
        unchanged.reload_nodes(&Vec::from_iter(before.faults.keys().copied()), token).await;
    let is_denial = |problem: &String| problem.ends_with(TOKEN_HINT);
    if let Some(denial) = problems.into_iter().find(is_denial) {
        let hint = "repeat the command after `quorate login`, or with QUORATE_ACCESS_TOKEN";
        return Err(CliError::refused(Exit::Failed, denial, hint));
    }
    let (network, request) =
        change_network(command, dir).map_err(|error| failed(NETWORK_FILE, error))?;
    let request =
        request.filter(|(action, _)| *action != Action::Heal || !before.faults.is_empty());
    let mut deadline = Instant::now();
    if let Some((action, nodes)) = request {
        Processes::request(dir, action, nodes)
            .await
            .map_err(|error| failed(PROCESSES_FILE, error))?;
        if matches!(action, Action::Restart | Action::Heal) {
            deadline += START_TIMEOUT;
        }
    }
    let processes = read_processes()?;
    let stopped = Vec::from_iter(processes.faults.keys().copied());
    let mut problems = network.reload_nodes(&stopped, token).await;
    while !problems.is_empty() && !problems.iter().any(is_denial) && Instant::now() < deadline {
        sleep(START_POLL_INTERVAL).await;
        problems = network.reload_nodes(&stopped, token).await;
    }
    let json =
        json!({"links": network.links, "processes": processes.faults, "clients": network.clients});
    output.text_or_json(describe_all(&network, &processes), &json)?;
    output.flush()?;
    if problems.is_empty() {
        return Ok(());
    }
    let hint = "a stopped node applies the change when it starts; for a frozen one, repeat the command later";
    Err(CliError::refused(Exit::Unavailable, problems.join("; "), hint))
}

/// An action for some nodes' processes.
type ProcessRequest = (Action, Vec<u64>);

/// Applies a command to the network file. Returns the result, and what remains to be done to processes.
fn change_network(
    command: FaultCommand,
    dir: &Path,
) -> io::Result<(DevNetwork, Option<ProcessRequest>)> {
    let links = |groups: Vec<Group>, blocked, delay_ms| {
        let groups = groups.into_iter().map(|group| group.0).collect();
        Ok((DevNetwork::change(dir, &LinkChange { groups, blocked, delay_ms })?, None))
    };
    let clients =
        |it: Nodes, fault| Ok((DevNetwork::change_clients(dir, &it.nodes, Some(fault))?, None));
    let processes = |nodes: &[u64], action| {
        let network = DevNetwork::read(dir)?;
        let nodes = network.select(nodes)?;
        Ok((network, Some((action, nodes))))
    };
    match command {
        FaultCommand::Partition { groups } => links(groups, Some(true), None),
        FaultCommand::Delay { delay, groups } => links(
            groups,
            None,
            Some(u64::try_from(delay.as_micros().div_ceil(1000)).unwrap_or(u64::MAX)),
        ),
        FaultCommand::Kill(it) => processes(&it.nodes, Action::Kill),
        FaultCommand::Restart(it) => processes(&it.nodes, Action::Restart),
        FaultCommand::Pause(it) => processes(&it.nodes, Action::Pause),
        FaultCommand::Resume(it) => processes(&it.nodes, Action::Resume),
        FaultCommand::Unreachable(it) => clients(it, ClientFault::Unreachable),
        FaultCommand::LoseResponses(it) => clients(it, ClientFault::LosesResponses),
        FaultCommand::Heal { groups } if groups.is_empty() => {
            links(groups, Some(false), Some(0))?;
            DevNetwork::change_clients(dir, &[], None)?;
            processes(&[], Action::Heal)
        }
        FaultCommand::Heal { groups } => links(groups, Some(false), Some(0)),
    }
}
