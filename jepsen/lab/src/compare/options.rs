//! The options of a comparison, validated before anything starts.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_types::{Ladder, format_duration};

use super::blueprint::{Blueprint, LayoutOptions};
use super::quorate::probes_for;
use super::results::Comparison;
use crate::error::LabError;
use crate::foreign::ForeignStore;
use crate::hosts::HostsKind;
use crate::plan::{NODES_MAX, shell_argument, shell_quote};

/// Maximum duration of a phase.
const PHASE_MAX: Duration = Duration::from_secs(3600);
/// Minimum duration of a phase that still gives useful results.
const PHASE_MIN: Duration = Duration::from_secs(1);
/// The minimum and maximum call timeout.
const TIMEOUT_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(30));
const RATE_MAX: f64 = 20_000.0;
/// The name of etcd's binary in PATH.
const ETCD: &str = "etcd";
const ETCD_HINT: &str = "pass --etcd-binary FILE, set ETCD=FILE, or put etcd in PATH; get it from your \
    system's package (etcd-server on Debian), an etcd release, or \
     `tests/bench/fetch etcd`, which builds one from Go modules";

/// The store under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TargetKind {
    /// Quorate, at all its levels.
    Quorate,
    /// etcd, with the operations that it supports.
    Etcd,
    /// Any store, through the adapter protocol.
    Adapter,
}

/// The shape of the partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionShape {
    /// Two sides of equal or nearly equal size.
    Halves,
    /// The leader is isolated from all other nodes.
    Leader,
}

/// The side that the leader is on when the partition starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderSide {
    /// The majority side, which keeps serving.
    Majority,
    /// The minority side, so the majority must first elect a new leader.
    Minority,
}

fn parse_choice<T: Copy, const N: usize>(text: &str, choices: [(&str, T); N]) -> Result<T, String> {
    let found = choices.iter().find(|(name, _)| *name == text);
    let names = choices.map(|(name, _)| name).join(", ");
    found.map(|(_, kind)| *kind).ok_or(format!("valid values are {names}"))
}

impl TargetKind {
    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Quorate => "quorate",
            Self::Etcd => ETCD,
            Self::Adapter => "adapter",
        }
    }
}

impl PartitionShape {
    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Halves => "halves",
            Self::Leader => "leader",
        }
    }
}

impl LeaderSide {
    /// Its name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Majority => "majority",
            Self::Minority => "minority",
        }
    }
}

impl FromStr for TargetKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(
            text,
            [Self::Quorate, Self::Etcd, Self::Adapter].map(|kind| (kind.name(), kind)),
        )
    }
}

impl FromStr for PartitionShape {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(text, [Self::Halves, Self::Leader].map(|kind| (kind.name(), kind)))
    }
}

impl FromStr for LeaderSide {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_choice(text, [Self::Majority, Self::Minority].map(|kind| (kind.name(), kind)))
    }
}

/// The options of a comparison.
#[derive(Clone, Debug)]
pub struct CompareOptions {
    /// The store under test.
    pub target: TargetKind,
    /// The path of etcd's binary; `None` searches PATH.
    pub etcd_binary: Option<PathBuf>,
    /// The store of [`TargetKind::Adapter`].
    pub adapter: Option<ForeignStore>,
    /// The number of nodes.
    pub nodes: usize,
    /// The replication factor; `None` means 3 for Quorate and all nodes for etcd.
    pub replication: Option<u8>,
    /// The ranges, zones and sides, or the keyspace to copy.
    pub layout: LayoutOptions,
    /// The levels and ladders of Quorate to compare with `linearizable`; empty means the usual ones.
    pub levels: Vec<Ladder>,
    /// The shape of the partition.
    pub cut: PartitionShape,
    /// The side that the leader is on.
    pub leader: LeaderSide,
    /// How long the load runs before the partition.
    pub before: Duration,
    /// How long the partition lasts.
    pub partition_time: Duration,
    /// How long the load continues after the heal.
    pub after: Duration,
    /// Total calls per second, across all levels and both sides.
    pub rate_per_second: f64,
    /// The timeout of each call.
    pub timeout: Duration,
    /// The RNG seed.
    pub seed: u64,
    /// How nodes are hosted; `None` uses namespaces if available, otherwise proxies.
    pub hosts: Option<HostsKind>,
    /// The run's output directory.
    pub dir: PathBuf,
    /// The binary whose `server` command runs a node.
    pub program: PathBuf,
    /// Keep the nodes' data even if the run passes.
    pub keep_data: bool,
    /// Result files of earlier comparisons to include in the report.
    pub baselines: Vec<PathBuf>,
}

impl CompareOptions {
    /// These options for each distinct target, with [`TargetKind::Adapter`] standing for all `adapters`.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] if two stores have the same name.
    pub fn for_stores(
        &self,
        targets: &[TargetKind],
        adapters: &[ForeignStore],
    ) -> Result<Vec<Self>, LabError> {
        let mut stores: Vec<Self> = Vec::new();
        for &target in targets {
            let with = |adapter| Self { target, adapter, ..self.clone() };
            match target {
                _ if stores.iter().any(|store| store.target == target) => {}
                TargetKind::Adapter if !adapters.is_empty() => {
                    stores.extend(adapters.iter().cloned().map(Some).map(with))
                }
                _ => stores.push(with(None)),
            }
        }
        let name = |store: &Self| store.adapter.as_ref().map(|it| it.manifest.name.clone());
        for (index, store) in stores.iter().enumerate() {
            let is_same = |other: &Self| {
                other.label() == store.label()
                    || (store.adapter.is_some() && name(other) == name(store))
            };
            if stores[..index].iter().any(is_same) {
                return Err(LabError::refused(
                    format!("two stores are named {}", store.label()),
                    "give each adapter its own `name`",
                ));
            }
        }
        Ok(stores)
    }

    /// The store's name in the names of directories.
    pub fn label(&self) -> String {
        match &self.adapter {
            Some(store) if store.file.is_some() => {
                store.manifest.name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "-")
            }
            _ => self.target.name().to_owned(),
        }
    }

    /// The failover time that the store's adapter declares, or zero.
    pub(crate) fn failover_time(&self) -> Duration {
        self.adapter.as_ref().map_or(Duration::ZERO, |store| store.manifest.failover)
    }
}

/// A validated comparison.
#[derive(Clone, Debug)]
pub struct ComparePlan {
    pub(crate) options: CompareOptions,
    pub(crate) hosts: HostsKind,
    pub(crate) replication: u8,
    pub(crate) blueprint: Blueprint,
    /// The binary that nodes run.
    pub(crate) program: PathBuf,
    /// Earlier comparisons to include in the report.
    pub(crate) baselines: Vec<Comparison>,
}

impl ComparePlan {
    /// The earlier comparisons to include in the report.
    pub fn baselines(&self) -> &[Comparison] {
        &self.baselines
    }

    /// Validates the options without starting anything.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] describes the invalid option.
    pub async fn new(mut options: CompareOptions) -> Result<Self, LabError> {
        let is_quorate = options.target == TargetKind::Quorate;
        if let Some(original) = &options.layout.like {
            options.nodes = original.layout.nodes.len();
            options.replication = Some(original.replication()?).filter(|_| is_quorate);
        }
        let nodes = options.nodes;
        if !(3..=NODES_MAX).contains(&nodes) {
            let message = format!("--nodes {nodes} must be from 3 to {NODES_MAX}");
            return Err(LabError::refused(
                message,
                "a partition needs two sides, one of them with a majority",
            ));
        }
        let phases = [
            ("--before", options.before),
            ("--cut-time", options.partition_time),
            ("--after", options.after),
        ];
        for (flag, time) in phases {
            check_range(flag, time, PHASE_MIN, PHASE_MAX)?;
        }
        check_range("--call-timeout", options.timeout, TIMEOUT_RANGE.0, TIMEOUT_RANGE.1)?;
        if !(options.rate_per_second > 0.0 && options.rate_per_second <= RATE_MAX) {
            let message = format!("--rate {} is out of range", options.rate_per_second);
            return Err(LabError::refused(
                message,
                format!("use a rate above 0 and at most {RATE_MAX}"),
            ));
        }
        let all = u8::try_from(nodes).expect("the node count is small");
        let replication = match (options.target, options.replication) {
            (TargetKind::Etcd | TargetKind::Adapter, Some(requested)) if requested != all => {
                let message = format!(
                    "{} has a replica on each of its {nodes} nodes, not {requested}",
                    options.target.name()
                );
                return Err(LabError::refused(message, "omit --replication"));
            }
            (TargetKind::Etcd | TargetKind::Adapter, _) => all,
            (TargetKind::Quorate, requested) => requested.unwrap_or(3),
        };
        if !(3..=all).contains(&replication) {
            let message = format!(
                "--replication {replication} must be at least 3, and at most --nodes ({nodes})"
            );
            return Err(LabError::refused(message, ""));
        }
        probes_for(&options.levels)?;
        let mut blueprint = Blueprint::new(&options.layout, nodes)?;
        if !is_quorate {
            blueprint = Blueprint { sides: blueprint.sides, ..Blueprint::SINGLE_RANGE };
        }
        let baselines = options.baselines.iter().map(|path| load_comparison(path));
        let baselines = baselines.collect::<Result<_, _>>()?;
        let hosts = HostsKind::choose(options.hosts, &[]).await?;
        let program = match options.target {
            TargetKind::Adapter if options.adapter.is_none() => {
                return Err(LabError::refused(
                    "--target adapter needs a store",
                    "add --adapter FILE, or --node COMMAND --client COMMAND",
                ));
            }
            TargetKind::Quorate | TargetKind::Adapter => options.program.clone(),
            TargetKind::Etcd => {
                check_etcd_hosts(hosts)?;
                find_etcd(options.etcd_binary.as_deref())?
            }
        };
        Ok(Self { options, hosts, replication, blueprint, program, baselines })
    }

    /// The total duration of the three phases.
    pub fn load_time(&self) -> Duration {
        self.options.before + self.options.partition_time + self.options.after
    }

    /// The command line that repeats this comparison.
    pub(crate) fn command(&self) -> String {
        let options = &self.options;
        let mut layout = String::new();
        if options.layout.like.is_none() {
            layout += &format!(" --nodes {} --replication {}", options.nodes, self.replication);
        }
        layout += &options.layout.flags();
        if options.layout.partitioned.is_empty() {
            layout += &format!(" --cut {} --leader {}", options.cut.name(), options.leader.name());
        }
        let levels = options.levels.iter().map(|level| shell_argument(&level.to_string()));
        layout.extend(levels.map(|level| format!(" --level {level}")));
        format!(
            "quorate jepsen compare --target {}{layout} --before {} --cut-time {} --after {} --rate {} \
             --call-timeout {} --seed {} --hosts {}{}",
            options.target.name(),
            format_duration(options.before),
            format_duration(options.partition_time),
            format_duration(options.after),
            options.rate_per_second,
            format_duration(options.timeout),
            options.seed,
            self.hosts.name(),
            self.adapter_flags()
        )
    }

    /// The flags that define the target if it is an adapter, each preceded by a space.
    pub(crate) fn adapter_flags(&self) -> String {
        match &self.options.adapter {
            Some(store) if store.file.is_some() => store.flags(),
            Some(store) => {
                format!("{} --name {}", store.flags(), shell_quote(&store.manifest.name))
            }
            None => String::new(),
        }
    }
}

fn check_range(flag: &str, time: Duration, min: Duration, max: Duration) -> Result<(), LabError> {
    if (min..=max).contains(&time) {
        return Ok(());
    }
    let [time, min, max] = [time, min, max].map(format_duration);
    let message = format!("{flag} {time} must be from {min} to {max}");
    Err(LabError::refused(message, ""))
}

/// Loads the results of an earlier comparison.
fn load_comparison(path: &Path) -> Result<Comparison, LabError> {
    let text = std::fs::read_to_string(path).map_err(|error| LabError::file(path, error))?;
    Comparison::parse(&text).map_err(|problem| {
        let message = format!("{} is not a comparison results file: {problem}", path.display());
        LabError::refused(message, "pass the results.json of an earlier comparison")
    })
}

fn check_etcd_hosts(hosts: HostsKind) -> Result<(), LabError> {
    match hosts {
        HostsKind::Netns => Ok(()),
        HostsKind::Proxy => {
            // With one proxy per pair, each peer would need a different address for the same member.
            let message = "each etcd member has a single address, so proxies cannot be placed between members";
            let hint =
                "use --hosts netns, which needs Linux, root, `ip` (iproute2) and `nft` (nftables)";
            Err(LabError::refused(message, hint))
        }
    }
}

/// Returns the given etcd binary, or the first one in PATH.
fn find_etcd(explicit: Option<&Path>) -> Result<PathBuf, LabError> {
    if let Some(path) = explicit {
        let path = std::path::absolute(path).map_err(|error| LabError::file(path, error))?;
        if path.is_file() {
            return Ok(path);
        }
        let message = format!("etcd binary not found: {}", path.display());
        return Err(LabError::refused(message, ETCD_HINT));
    }
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    let mut programs = std::env::split_paths(&dirs).map(|dir| dir.join(ETCD));
    let found = programs.find(|path| path.is_file());
    found.ok_or_else(|| LabError::refused("etcd was not found in PATH", ETCD_HINT))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn options() -> CompareOptions {
        CompareOptions {
            target: TargetKind::Quorate,
            etcd_binary: None,
            adapter: None,
            nodes: 5,
            replication: None,
            layout: LayoutOptions::default(),
            levels: Vec::new(),
            cut: PartitionShape::Halves,
            leader: LeaderSide::Minority,
            before: Duration::from_secs(10),
            partition_time: Duration::from_secs(20),
            after: Duration::from_secs(15),
            rate_per_second: 300.0,
            timeout: Duration::from_secs(1),
            seed: 1,
            hosts: Some(HostsKind::Proxy),
            dir: PathBuf::from("run"),
            program: PathBuf::from("quorate"),
            keep_data: false,
            baselines: Vec::new(),
        }
    }

    async fn error_message(change: impl FnOnce(&mut CompareOptions)) -> String {
        let mut options = options();
        change(&mut options);
        let error = ComparePlan::new(options).await.unwrap_err();
        format!("{error}; {}", error.hint())
    }

    #[tokio::test]
    async fn invalid_options_are_rejected_up_front() {
        assert!(ComparePlan::new(options()).await.is_ok());
        let message = error_message(|options| options.nodes = 2).await;
        assert!(message.contains("--nodes 2"), "{message}");
        let message = error_message(|options| options.partition_time = Duration::ZERO).await;
        assert!(message.contains("--cut-time 0"), "{message}");
        let message = error_message(|options| options.rate_per_second = f64::NAN).await;
        assert!(message.contains("--rate"), "{message}");
        let message = error_message(|options| options.replication = Some(6)).await;
        assert!(message.contains("--replication 6"), "{message}");
        let message =
            error_message(|options| options.baselines = vec![PathBuf::from("Cargo.toml")]).await;
        assert!(message.contains("Cargo.toml is not a comparison results file"), "{message}");
        let message = error_message(|options| options.target = TargetKind::Etcd).await;
        assert!(message.contains("netns"), "{message}");
    }

    #[test]
    fn missing_etcd_error_has_install_hint() {
        let missing = find_etcd(Some(Path::new("no/such/etcd"))).unwrap_err();
        assert!(missing.hint().contains("--etcd-binary"), "{missing}");
    }

    #[test]
    fn names_round_trip() {
        for kind in [TargetKind::Quorate, TargetKind::Etcd] {
            assert_eq!(kind.name().parse(), Ok(kind));
        }
        assert!("thirds".parse::<PartitionShape>().is_err());
        assert_eq!("majority".parse(), Ok(LeaderSide::Majority));
    }
}
