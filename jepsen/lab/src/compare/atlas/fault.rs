//! Injects a cell's fault without the store's cooperation, and confirms that it took effect.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::sync::MutexGuard;

use super::cells::Cell;
use crate::compare::etcd::KILL_ON_PARENT_EXIT;
use crate::compare::target::Target;
use crate::error::LabError;
use crate::hosts::{Link, LinkFault, LinkFaults};
use crate::node::Node;

/// The system calls that a stalled disk blocks.
const SYNC_CALLS: &str = "fsync,fdatasync";

/// A fault that is in effect.
pub(super) struct Fault<'a> {
    target: &'a dyn Target,
    cell: &'a Cell,
    /// The node ID of each role.
    nodes: &'a [usize],
    /// The value of [`affected_traffic`] before the fault.
    traffic_before: u64,
    stalls: Vec<DiskStall>,
}

/// A tracer that blocks every sync of one process. The syncs continue when the tracer exits.
struct DiskStall {
    tracer: Child,
    /// The tracer's output, which lists the blocked calls.
    log: PathBuf,
}

fn strace() -> Command {
    let [wrapper, arguments @ ..] = KILL_ON_PARENT_EXIT;
    let mut command = Command::new(wrapper);
    command.args(arguments).arg("strace");
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}

/// Checks that the programs that stall a disk are installed.
pub(super) async fn check_strace() -> Result<(), LabError> {
    match strace().arg("-V").output().await {
        Ok(output) if output.status.success() => Ok(()),
        _ => Err(LabError::refused(
            "stalling a disk needs `strace` and `setpriv` (util-linux)",
            "install them, or select other cells: --cells links,idle,net,five",
        )),
    }
}

impl DiskStall {
    fn start(node: &mut Node, dir: &Path) -> Result<Self, LabError> {
        let id = node.id;
        let failed =
            |source| LabError::Process { node: id, message: "failed to stall the disk", source };
        let process =
            node.process_id().ok_or_else(|| failed(std::io::ErrorKind::NotFound.into()))?;
        let log = dir.join(format!("strace-{id}.log"));
        let file = std::fs::File::create(&log).map_err(|error| LabError::file(&log, error))?;
        let tracer = strace()
            .args(["-f", "-p", &process.to_string()])
            .args(["-e", &format!("trace={SYNC_CALLS}")])
            // The delay exceeds the maximum duration of a fault.
            .args(["-e", &format!("inject={SYNC_CALLS}:delay_enter=4000s")])
            .stderr(file)
            .spawn()
            .map_err(failed)?;
        Ok(Self { tracer, log })
    }
}

async fn process(target: &dyn Target, node: usize) -> Result<MutexGuard<'_, Node>, LabError> {
    let process = target.process(node).await;
    process.ok_or_else(|| LabError::refused("the lab cannot control this store's processes", ""))
}

/// The number of packets or stream chunks blocked or degraded so far.
async fn affected_traffic(target: &dyn Target) -> Result<u64, LabError> {
    Ok(target.hosts().held().await? + target.hosts().strained().await?)
}

impl<'a> Fault<'a> {
    /// Starts the fault. `nodes` has the node ID of each role, and `dir` receives the tracers' logs.
    pub(super) async fn inject(
        target: &'a dyn Target,
        cell: &'a Cell,
        nodes: &'a [usize],
        dir: &Path,
    ) -> Result<Self, LabError> {
        let traffic_before = affected_traffic(target).await?;
        let blocked =
            cell.state.blocked.iter().map(|&(from, to)| Link { from: nodes[from], to: nodes[to] });
        // Links are blocked one node at a time. Among five nodes, B can be the only one that reaches a majority, and
        // Raft cannot elect it if it has missed the leader's last entry. So B loses the leader last.
        if let [a, b, _, _, ..] = *nodes {
            let is_last = |link: &Link| [(a, b), (b, a)].contains(&(link.from, link.to));
            let first = blocked.clone().filter(|link| !is_last(link));
            target.hosts().cut(&first.collect()).await?;
        }
        target.hosts().cut(&blocked.collect()).await?;
        if cell.degradation != LinkFault::default() {
            let links =
                nodes.iter().flat_map(|&from| nodes.iter().map(move |&to| Link { from, to }));
            let links = links.filter(|link| link.from != link.to);
            target.hosts().strain(&links.map(|link| (link, cell.degradation)).collect()).await?;
        }
        for &role in &cell.state.down {
            process(target, nodes[role]).await?.pause()?;
        }
        let mut stalls = Vec::new();
        for &role in &cell.state.stalled {
            stalls.push(DiskStall::start(&mut *process(target, nodes[role]).await?, dir)?);
        }
        Ok(Self { target, cell, nodes, traffic_before, stalls })
    }

    /// Ends the fault. Returns a description of each part that had no observable effect.
    pub(super) async fn heal(self) -> Result<Vec<String>, LabError> {
        let Self { target, cell, .. } = self;
        let mut unconfirmed = Vec::new();
        let affects_links =
            !cell.state.blocked.is_empty() || cell.degradation != LinkFault::default();
        if affects_links && affected_traffic(target).await? == self.traffic_before {
            unconfirmed.push("the fault affected no traffic".to_owned());
        }
        for &role in &cell.state.down {
            let mut node = process(target, self.nodes[role]).await?;
            if !node.is_stopped() {
                unconfirmed.push("the process was not frozen".to_owned());
            }
            node.resume()?;
        }
        for DiskStall { mut tracer, log } in self.stalls {
            let was_tracing = matches!(tracer.try_wait(), Ok(None)) && tracer.kill().await.is_ok();
            let calls = std::fs::read_to_string(&log).unwrap_or_default();
            if !was_tracing || !calls.contains("sync(") {
                unconfirmed.push(format!("no sync was blocked; see {}", log.display()));
            }
        }
        target.hosts().strain(&LinkFaults::new()).await?;
        target.heal().await?;
        Ok(unconfirmed)
    }
}
