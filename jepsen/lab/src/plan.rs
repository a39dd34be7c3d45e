//! The options of a run, validated before anything starts.

use std::path::PathBuf;
use std::time::Duration;

use quorate_jepsen::{Model, Options};
use quorate_types::{Ack, Copies, Ladder, Level, Mode};

use crate::error::LabError;
use crate::foreign::ForeignStore;
use crate::hosts::HostsKind;
use crate::nemesis::{FaultTiming, Nemesis};
use crate::run::RESULTS;
use crate::schedule::Schedule;
use crate::workload::WorkloadKind;

/// Maximum nodes in a run.
pub const NODES_MAX: usize = 9;
/// The number of spare nodes for nemeses that replace or add nodes.
const SPARES: usize = 2;
/// Maximum duration of a run.
pub const TIME_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum concurrent clients.
pub const CLIENTS_MAX: usize = 200;
/// How long a leader fault waits for a failover, in addition to the time that an adapter declares.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a run.
#[derive(Clone, Debug)]
pub struct PlanOptions {
    /// The workload that clients run.
    pub workload: WorkloadKind,
    /// The nemeses; empty for a run without faults.
    pub nemeses: Vec<Nemesis>,
    /// The duration and frequency of faults.
    pub timing: FaultTiming,
    /// The consistency model to check; `None` uses the workload's strongest.
    pub consistency: Option<String>,
    /// An earlier run's faults, to inject instead of random ones.
    pub replay: Option<Schedule>,
    /// The number of nodes.
    pub nodes: usize,
    /// The duration of the load.
    pub time: Duration,
    /// The RNG seed.
    pub seed: u64,
    /// The consistency level; `None` uses the workload's default.
    pub level: Option<Ladder>,
    /// How nodes are hosted; `None` uses namespaces if available, otherwise proxies.
    pub hosts: Option<HostsKind>,
    /// The run's output directory.
    pub dir: PathBuf,
    /// The binary whose `server` command runs a node.
    pub program: PathBuf,
    /// An older binary that nodes start with; `None` means that all run `program`.
    pub old_program: Option<PathBuf>,
    /// The number of concurrent clients.
    pub clients: usize,
    /// Total calls per second, across all clients.
    pub rate_per_second: f64,
    /// The keyspace mode; `None` uses the workload's default.
    pub mode: Option<Mode>,
    /// The number of primaries per range; `None` uses the workload's default.
    pub replication: Option<u8>,
    /// The minimum percentage of calls that must get a response for the run to count.
    pub served_min_percent: u8,
    /// The store under test, if it is not Quorate.
    pub foreign: Option<ForeignStore>,
    /// Keep the nodes' data even if the run passes.
    pub keep_data: bool,
    /// The bank workload's initial and minimum number of ranges under the `split` nemesis.
    pub ranges: usize,
    /// Retry unanswered attempts even in workloads that normally do not, because a different
    /// coordinator would duplicate the write.
    pub retries: bool,
    /// Nodes and clients connect with TLS.
    pub secure: bool,
    /// Place the nodes in three regions with latency between them, and make the keyspace survive the
    /// loss of one.
    pub regions: bool,
    /// With `regions`: leaders serve linearizable reads with a lease.
    pub lease_reads: bool,
    /// Extra command-line arguments for each node.
    pub node_arguments: Vec<String>,
}

/// A validated run.
#[derive(Clone, Debug)]
pub struct Plan {
    pub(crate) options: PlanOptions,
    pub(crate) hosts: HostsKind,
    /// False once a third-party store has turned out to name no leader.
    pub(crate) has_leader: bool,
}

impl Plan {
    /// Validates the options without starting anything.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] describes the invalid option.
    pub async fn new(options: PlanOptions) -> Result<Self, LabError> {
        check_range("--nodes", options.nodes, 1, NODES_MAX)?;
        check_range("--clients", options.clients, 1, CLIENTS_MAX)?;
        if options.time.is_zero() || options.time > TIME_MAX {
            let message =
                format!("--time {:?} must be above 0 and at most {TIME_MAX:?}", options.time);
            return Err(LabError::refused(message, ""));
        }
        if !(options.rate_per_second > 0.0 && options.rate_per_second <= 100_000.0) {
            let message = format!("--rate {} is out of range", options.rate_per_second);
            return Err(LabError::refused(message, "use a rate above 0 and at most 100000"));
        }
        for nemesis in &options.nemeses {
            nemesis.check(options.nodes)?;
        }
        if options.nemeses.contains(&Nemesis::Upgrade) != options.old_program.is_some() {
            let message = "the nemesis upgrade and --upgrade-from must be used together";
            let hint =
                "use --nemesis upgrade --upgrade-from PROGRAM with the previous release's binary";
            return Err(LabError::refused(message, hint));
        }
        if let Some(schedule) = &options.replay {
            schedule.check(&options)?;
        }
        check_copies(&options)?;
        check_regions(&options)?;
        // Inter-region latency needs hosts that support delays.
        let mut needed = options.nemeses.clone();
        needed.extend(options.regions.then_some(Nemesis::Delay));
        let hosts = HostsKind::choose(options.hosts, &needed).await?;
        let plan = Self { options, hosts, has_leader: true };
        // Reject a level or mode that the workload does not support.
        plan.options.workload.check(&plan.options)?;
        plan.model()?;
        Ok(plan)
    }

    /// What the history is checked against. Fails if the model does not support the requested consistency.
    pub(crate) fn model(&self) -> Result<(Model, Options), LabError> {
        let (model, mut options) = self.options.workload.create(&self.options)?.model();
        match (model, self.options.consistency.as_deref()) {
            (_, None) => {}
            (Model::SetFull, Some("eventual")) => options.consistency = None,
            (_, Some(name)) => options.consistency = Some(name.to_owned()),
        }
        let hint =
            "--consistency takes an isolation level for append and batch, and `eventual` for set";
        quorate_jepsen::model::checker(model, &options)
            .map_err(|error| LabError::refused(error.to_string(), hint))?;
        Ok((model, options))
    }

    /// Whether a nemesis must cause a failover. A single node and an eventual keyspace have none, and no partition
    /// of two replicas leaves a majority.
    pub(crate) fn needs_failover(&self, nemesis: Nemesis) -> bool {
        let replicas = self.options.replication.map_or(self.options.nodes, usize::from);
        let applies = nemesis.targets_leader()
            && nemesis != Nemesis::TransferLeader
            && self.options.nodes > 1
            || nemesis.is_random_partition() && replicas > 2;
        applies && self.has_leader && self.options.mode != Some(Mode::Eventual)
    }

    /// The number of callers. A third-party store gets one more for each node, which only reads: the others may all
    /// be waiting for a write while a node returns stale data.
    pub(crate) fn callers(&self) -> usize {
        self.options.clients + self.options.foreign.as_ref().map_or(0, |_| self.options.nodes)
    }

    pub(crate) fn declared_failover_time(&self) -> Duration {
        self.options.foreign.as_ref().map_or(Duration::ZERO, |store| store.manifest.failover)
    }

    pub(crate) fn failover_timeout(&self) -> Duration {
        self.options
            .timing
            .failover_timeout
            .unwrap_or(FAILOVER_TIMEOUT + self.declared_failover_time())
    }

    /// The number of spare nodes that the nemeses need.
    pub(crate) fn spares(&self) -> usize {
        let needs = |nemesis| matches!(nemesis, &Nemesis::BitFlip | &Nemesis::Join);
        if self.options.nemeses.iter().any(needs) { SPARES } else { 0 }
    }

    /// How the nodes will be hosted.
    pub fn hosts(&self) -> HostsKind {
        self.hosts
    }

    /// The options that the plan was created from.
    pub fn options(&self) -> &PlanOptions {
        &self.options
    }

    /// The command line that repeats this run.
    pub fn command(&self) -> String {
        let options = &self.options;
        let nemeses: Vec<&str> = options.nemeses.iter().map(|nemesis| nemesis.name()).collect();
        let nemeses = if nemeses.is_empty() { "none".to_owned() } else { nemeses.join(",") };
        let mut command = format!(
            "quorate jepsen run --workload {} --nemesis {nemeses} --nodes {} --time {} --seed {} \
             --hosts {} --clients {} --rate {} --served-min {}",
            options.workload.name(),
            options.nodes,
            quorate_types::format_duration(options.time),
            options.seed,
            self.hosts.name(),
            options.clients,
            options.rate_per_second,
            options.served_min_percent,
        );
        command += &options.timing.flags();
        if let Some(consistency) = &options.consistency {
            command += &format!(" --consistency {consistency}");
        }
        if let Some(store) = &options.foreign {
            command += &store.flags();
        }
        if let Some(level) = &options.level {
            command += &format!(" --level '{level}'");
        }
        if let Some(mode) = options.mode {
            command += &format!(" --mode {mode}");
        }
        if let Some(replication) = options.replication {
            command += &format!(" --replication {replication}");
        }
        if options.ranges > 1 {
            command += &format!(" --ranges {}", options.ranges);
        }
        if options.retries {
            command += " --retries";
        }
        if options.secure {
            command += " --secure";
        }
        if options.regions {
            command += " --regions";
        }
        if options.lease_reads {
            command += " --lease-reads";
        }
        if let Some(old_program) = &options.old_program {
            command += &format!(" --upgrade-from {}", shell_quote(&old_program.to_string_lossy()));
        }
        for argument in &options.node_arguments {
            command += &format!(" {argument}");
        }
        command
    }

    /// The command line that replays this run's fault schedule, without overwriting its results.
    pub fn replay_command(&self) -> String {
        let path = |name| shell_quote(&self.options.dir.join(name).to_string_lossy());
        format!("{} --replay {} --dir {}", self.command(), path(RESULTS), path("replay"))
    }
}

/// Quotes text as one argument for a POSIX shell.
pub(crate) fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Quotes text as one argument for a POSIX shell, unless it needs no quotes.
pub fn shell_argument(text: &str) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_=./:,".contains(it);
    if !text.is_empty() && text.chars().all(is_plain) { text.to_owned() } else { shell_quote(text) }
}

fn check_regions(options: &PlanOptions) -> Result<(), LabError> {
    if options.nemeses.contains(&Nemesis::IsolateRegion) && !options.regions {
        return Err(LabError::refused("the nemesis isolate-region needs regions", "add --regions"));
    }
    if options.regions && (options.nodes < 3 || options.hosts == Some(HostsKind::Netns)) {
        let message = "--regions needs at least three nodes, on hosts that support delays";
        return Err(LabError::refused(message, "try --nodes 6 --hosts proxy"));
    }
    Ok(())
}

/// Rejects combinations that may lose data legitimately. Corrupting one node is harmless only if each
/// write has another copy, and power loss can lose a write that was acknowledged from memory.
fn check_copies(options: &PlanOptions) -> Result<(), LabError> {
    let has = |nemesis| options.nemeses.contains(&nemesis);
    let default_level = options.workload.default_level();
    let levels = options.level.iter().flat_map(Ladder::rungs).map(|rung| rung.level);
    for level in levels.chain(default_level.filter(|_| options.level.is_none())) {
        let Level::Eventual { copies, ack, .. } = level else {
            continue;
        };
        if has(Nemesis::BitFlip) && matches!(copies, Copies::One | Copies::Count(1)) {
            let message =
                format!("a write at {level} may exist only on the disk that bit-flip corrupts");
            return Err(LabError::refused(message, "try --level eventual:quorum"));
        }
        let has_power_cuts = has(Nemesis::PowerCut) || has(Nemesis::PowerCutAll);
        if has_power_cuts && ack == Ack::Memory {
            let message = format!("a write at {level} may be lost in a power cut");
            return Err(LabError::refused(message, "try a level without `,memory`"));
        }
    }
    let replication = options.replication.map_or(options.nodes, usize::from);
    if has(Nemesis::BitFlip) && replication < 3 {
        let message = format!("bit-flip needs at least 3 replicas per range, got {replication}");
        return Err(LabError::refused(message, ""));
    }
    Ok(())
}

fn check_range(flag: &str, number: usize, min: usize, max: usize) -> Result<(), LabError> {
    if (min..=max).contains(&number) {
        return Ok(());
    }
    let message = format!("{flag} {number} must be from {min} to {max}");
    Err(LabError::refused(message, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_where_a_shell_needs_it() {
        assert_eq!(shell_argument("--dir=/tmp/a-b"), "--dir=/tmp/a-b");
        assert_eq!(shell_argument("--dir=/tmp/my data"), "'--dir=/tmp/my data'");
        assert_eq!(shell_argument("it's"), r"'it'\''s'");
    }
}
