//! Derives a plan from a seed: the cluster, its options, the clients, and the fault schedule.
//!
//! Each seed enables a random subset of the faults and workloads (swarm testing: Groce et al., ISSTA 2012),
//! because a feature that is always on can hide bugs that appear only in its absence.

use std::time::Duration;

use quorate_eventual::EventualOptions;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::planted::Bugs;

use crate::faults::{Fault, KINDS, Kind, ScheduledFault};
use crate::settings::{Setting, Settings};
use crate::workload::Workload;
use crate::{concurrent_faults, disk_faults, lasting_faults, wrong_clocks};

/// Inclusive bounds of the counts that a seed chooses.
pub(crate) const NODES: (u64, u64) = (3, 7);
const CLIENTS: (u64, u64) = (2, 20);
const SCRIPTED_NODES_AND_CLIENTS: (u64, u64) = (3, 5);
const FAULTS: (u64, u64) = (2, 24);
const TOPOLOGY: (u64, u64) = (1, 12);
const SPLITS: (u64, u64) = (1, 6);
const MERGES: (u64, u64) = (2, 16);
const TRANSFERS: (u64, u64) = (2, 6);
const REGIONS: (u64, u64) = (1, 4);
/// Maximum number of short faults in a seed that also has lasting ones.
const FAULTS_WITH_LASTING_MAX: usize = 8;
/// Limits all clients together to 200 calls per second. Calls dominate the CPU time of a seed.
const PAUSE_PER_CLIENT_MS: u64 = 10;
/// The largest value that a keyspace can allow.
const HUGE_VALUE_BYTES: u64 = 8 << 20;
/// Default clock error bound for read leases.
const LEASE_BOUND_MS: u64 = 200;
/// Maximum number of workloads in a run. With more, each has too few clients to cause contention.
const WORKLOADS_MAX: usize = 4;
/// An entry that absorbs many small keys can be nearly this large.
const MESSAGE_LIMIT_MIN_BYTES: usize = 1_100 << 10;
/// Default duration of the workload, in simulated time.
pub(crate) const TIME_DEFAULT: Duration = Duration::from_secs(8);

/// A family of faults, to which a run can be restricted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// All kinds of faults, of which each seed chooses a subset.
    All,
    /// No faults.
    Calm,
    /// Partitions, bad links and pauses.
    Network,
    /// Killed processes and power failures.
    Crashes,
    /// Failing, full or slow disks.
    Disks,
    /// Clock skew and jumps.
    Clocks,
    /// Replica moves, node drains, and range splits and merges, combined with network faults and crashes.
    Topology,
    /// Three regions with WAN latency, one of which is partitioned at times, plus the faults of `Topology`.
    /// With even seeds, leaders hold read leases and clocks are skewed within the lease's bound.
    Regions,
    /// The black-box check of how levels combine, which has its own workload and faults.
    Levels,
    /// Copies of nodes, restored snapshots, removed nodes that return, and other clusters, with their own workload.
    Accidents,
}

impl Family {
    /// Every fault family.
    pub const ALL: [Family; 10] = [
        Family::All,
        Family::Calm,
        Family::Network,
        Family::Crashes,
        Family::Disks,
        Family::Clocks,
        Family::Topology,
        Family::Regions,
        Family::Levels,
        Family::Accidents,
    ];

    /// Looks up a family by name.
    ///
    /// # Errors
    ///
    /// The name is unknown. The message lists the valid names.
    pub fn from_name(name: &str) -> Result<Family, String> {
        let names = Family::ALL.map(Family::name).join(", ");
        let found = Family::ALL.into_iter().find(|family| family.name() == name);
        found.ok_or_else(|| format!("expected one of: {names}"))
    }

    /// Those of `kinds` that belong to the family.
    pub(crate) fn select(self, kinds: &[Kind]) -> Vec<Kind> {
        let is_member = |kind: &Kind| match self {
            Family::All => true,
            // Partition and kill nodes while replicas move.
            Family::Topology | Family::Regions => {
                matches!(kind.family, Family::Network | Family::Crashes)
            }
            _ => kind.family == self,
        };
        kinds.iter().copied().filter(is_member).collect()
    }

    /// The family's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Family::All => "all",
            Family::Calm => "calm",
            Family::Network => "network",
            Family::Crashes => "crashes",
            Family::Disks => "disks",
            Family::Clocks => "clocks",
            Family::Topology => "topology",
            Family::Regions => "regions",
            Family::Levels => "levels",
            Family::Accidents => "accidents",
        }
    }
}

/// The caller's choices for a run. The seed determines the rest.
#[derive(Clone, Debug)]
pub struct Options {
    /// The family of faults to inject.
    pub family: Family,
    /// Number of nodes, from 3 to 7.
    pub nodes: Option<usize>,
    /// Number of clients.
    pub clients: Option<usize>,
    /// Duration of the workload, in simulated time.
    pub time: Option<Duration>,
    /// The workloads to run. If empty, the seed chooses them.
    pub workloads: Vec<Workload>,
    /// If set, inject only these faults of the plan.
    pub only: Option<Vec<FaultSelection>>,
    /// Overrides the seed for randomness during execution. See [`Plan::execution_seed`].
    pub execution_seed: Option<u64>,
    /// Overrides for the settings that the seed chooses.
    pub settings: Vec<(&'static Setting, u64)>,
    /// Check invariants and compare replicas throughout the run, not only at the end.
    pub thorough: bool,
    /// Bugs deliberately planted in the nodes.
    pub planted: Bugs,
    /// Whether the violations of [known failures](crate::KNOWN_FAILURES) are only counted.
    pub accepts_known_failures: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            family: Family::All,
            nodes: None,
            clients: None,
            time: None,
            workloads: Vec::new(),
            only: None,
            execution_seed: None,
            settings: Vec::new(),
            thorough: false,
            planted: Bugs::default(),
            accepts_known_failures: true,
        }
    }
}

/// Selects one of a seed's faults, optionally overriding its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FaultSelection {
    /// The fault's index in the seed's plan.
    pub number: usize,
    /// Overrides the start time.
    pub at: Option<Duration>,
    /// Overrides the duration.
    pub duration: Option<Duration>,
}

/// A complete description of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed from which the plan was derived.
    pub seed: u64,
    /// The seed for all randomness during execution. Equals `seed` unless overridden. A shrunk plan executes
    /// differently anyway, so it can be tried with several values.
    pub execution_seed: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Total number of clients across all workloads.
    pub clients: usize,
    /// Duration of the workload, in simulated time.
    pub time: Duration,
    /// The workloads that clients run.
    pub workloads: Vec<Workload>,
    /// The scenario that runs instead of `workloads` and `faults`: [`Family::Levels`] or [`Family::Accidents`].
    pub script: Option<Family>,
    /// The faults to inject, ordered by start time.
    pub faults: Vec<ScheduledFault>,
    /// The configuration of nodes and clients.
    pub settings: Settings,
    /// Check invariants and compare replicas throughout the run.
    pub thorough: bool,
    /// Bugs deliberately planted in the nodes.
    pub planted: Bugs,
    /// Whether the violations of [known failures](crate::KNOWN_FAILURES) are only counted.
    pub accepts_known_failures: bool,
}

/// A random number from `min` to `max`, inclusive.
fn between(rng: &mut SeededRng, (min, max): (u64, u64)) -> u64 {
    min + rng.below(max - min + 1)
}

pub(crate) fn one_of<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

/// A random non-empty subset of `all`.
fn random_subset<T: Copy>(rng: &mut SeededRng, all: &[T]) -> Vec<T> {
    let required = rng.below(all.len() as u64) as usize;
    let chosen = all.iter().enumerate();
    let chosen = chosen.filter(|(at, _)| *at == required || rng.percent(50));
    chosen.map(|(_, one)| *one).collect()
}

impl Plan {
    /// Derives a plan from a seed, subject to the options.
    pub fn from_seed(seed: u64, options: &Options) -> Plan {
        let mut rng = SeededRng::new(seed ^ 0x71a1);
        // Draw everything in the same order regardless of the options, so that overriding one choice (as
        // shrinking does) leaves the others unchanged.
        let script =
            Some(options.family).filter(|it| matches!(it, Family::Levels | Family::Accidents));
        let bounds = |usual| {
            if script.is_some() { SCRIPTED_NODES_AND_CLIENTS } else { usual }
        };
        let nodes = between(&mut rng, bounds(NODES)) as usize;
        let clients = between(&mut rng, bounds(CLIENTS)) as usize;
        let pause_ms: u64 = one_of(&mut rng, &[20, 60, 150, 400]);
        let pause_max = Duration::from_millis(pause_ms.max(PAUSE_PER_CLIENT_MS * clients as u64));
        let mut workloads: Vec<Workload> = if script.is_some() {
            Vec::new()
        } else if options.workloads.is_empty() {
            // A workload without a client proves nothing.
            workloads(seed).into_iter().take(clients).collect()
        } else {
            options.workloads.clone()
        };
        let settings = Settings::random(&mut rng, pause_max, flush_interval(seed), ranges(seed));
        let nodes = options.nodes.unwrap_or(nodes);
        let has_regions = options.family == Family::Regions;
        let bound_ms = if has_regions && seed.is_multiple_of(2) { LEASE_BOUND_MS } else { 0 };
        let settings = Settings {
            replication: settings.replication.min(nodes as u32),
            // Any refusal fails that scenario, and the smallest budgets are meant to cause some.
            memory_bytes: if options.family == Family::Accidents {
                settings.memory_bytes.max(256 << 10)
            } else {
                settings.memory_bytes
            },
            has_regions,
            lease_bound_ms: bound_ms,
            clock_error_ms: bound_ms,
            ..with_features(seed, options.family, with_write_faults(seed, options.family, settings))
        };
        // No cache holds such a row, so other workloads would read it with every lookup of an adjacent key.
        if settings.value_max_bytes == HUGE_VALUE_BYTES
            && options.workloads.is_empty()
            && workloads.contains(&Workload::LargeValues)
        {
            workloads = vec![Workload::LargeValues];
        }
        let changes = options.settings.iter();
        let settings =
            changes.fold(settings, |settings, (setting, value)| settings.with(setting, *value));
        let time = options.time.unwrap_or(TIME_DEFAULT);
        let mut generated = faults(&mut rng, options.family, TIME_DEFAULT);
        if lasting_faults::are_enabled(seed) {
            // With many faults on top of the lasting ones, few requests would be served.
            let stride = generated.len().div_ceil(FAULTS_WITH_LASTING_MAX).max(1);
            let kept = generated.into_iter().step_by(stride).enumerate();
            generated = kept.map(|(number, fault)| ScheduledFault { number, ..fault }).collect();
        }
        generated.extend(lasting_faults::plan(seed, options.family, generated.len()));
        generated.extend(topology_changes(seed, options.family, generated.len()));
        generated.extend(splits(seed, options.family, generated.len()));
        generated.extend(merges(seed, options.family, generated.len()));
        generated.extend(region_faults(seed, options.family, generated.len()));
        generated.extend(transfers(seed, options.family, generated.len()));
        generated.extend(concurrent_faults::plan(seed, options.family, &generated));
        generated.extend(clock_offsets(seed, options.family, generated.len()));
        if nodes > settings.replication.max(3) as usize {
            generated.extend(join(seed, options.family, generated.len()));
        }
        generated.extend(wrong_clocks::plan(seed, options.family, &workloads, generated.len()));
        generated.extend(disk_faults::plan(seed, options.family, generated.len()));
        // After all destructive faults, because it keeps three replicas if one destroys a copy.
        generated.extend(crate::replication::plan(seed, options.family, &generated));
        if settings.flaps {
            generated.extend(crate::flapping::plan(seed, TIME_DEFAULT, generated.len()));
        }
        let faults = match &options.only {
            Some(only) => chosen(&generated, only),
            None => {
                generated.sort_by_key(|fault| (fault.at, fault.number));
                generated
            }
        };
        Plan {
            seed,
            execution_seed: options.execution_seed.unwrap_or(seed),
            nodes,
            clients: options.clients.unwrap_or(clients),
            time,
            workloads,
            script,
            faults: faults.into_iter().filter(|fault| fault.at < time).collect(),
            settings,
            thorough: options.thorough,
            planted: options.planted,
            accepts_known_failures: options.accepts_known_failures,
        }
    }
}

impl Plan {
    /// Number of initial members of the cluster.
    pub(crate) fn initial_members(&self) -> usize {
        let joins = self.faults.iter().any(|planned| planned.fault == Fault::Join);
        self.nodes - usize::from(joins)
    }

    /// Whether the plan splits or merges ranges.
    pub(crate) fn splits_ranges(&self) -> bool {
        let mut faults = self.faults.iter();
        let changes = |fault| matches!(fault, Fault::SplitRange { .. } | Fault::MergeRange { .. });
        self.settings.split_bytes > 0
            || self.workloads.contains(&Workload::Tokens)
            || faults.any(|planned| changes(planned.fault))
    }

    /// Whether ranges may split, merge or move.
    pub(crate) fn changes_topology(&self) -> bool {
        let moves = |fault| {
            matches!(
                fault,
                Fault::Move { .. } | Fault::Drain(_) | Fault::Join | Fault::SetReplication(..)
            )
        };
        self.splits_ranges()
            || self.rebuild_after().is_some()
            || self.faults.iter().any(|planned| moves(planned.fault))
    }

    /// The size of a WAL segment that holds the plan's largest log entry, or 0 if any segment does.
    pub(crate) fn segment_bytes_min(&self) -> u64 {
        let has_large_values = self.workloads.contains(&Workload::LargeValues);
        (8 * self.settings.value_max_bytes).clamp(1 << 20, 64 << 20) * u64::from(has_large_values)
    }

    /// The size limit of eventual messages and log entries. Where possible it is lowered to three large values,
    /// so that runs reach it with little data.
    pub(crate) fn message_max_bytes(&self) -> usize {
        let real = EventualOptions::default().message_max_bytes;
        (3 * self.settings.value_max_bytes as usize).clamp(MESSAGE_LIMIT_MIN_BYTES, real)
    }

    /// The clock error bound of the keyspaces that use lease reads.
    pub(crate) fn lease_bound_ms(&self) -> u64 {
        match self.settings.lease_bound_ms {
            0 => LEASE_BOUND_MS,
            bound => bound,
        }
    }

    /// Whether the plan permanently corrupts a copy of stored data.
    pub(crate) fn corrupts_data(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault.corrupts_data())
    }
}

/// Chooses the workloads. A separate RNG ensures that adding a workload changes no seed's faults.
fn workloads(seed: u64) -> Vec<Workload> {
    let mut rng = SeededRng::new(seed ^ 0x303b);
    let mut left = Workload::ALL.to_vec();
    while left.len() > WORKLOADS_MAX || (left.len() > 1 && rng.percent(25)) {
        left.remove(rng.below(left.len() as u64) as usize);
    }
    left
}

/// Chooses the optional features with a separate RNG.
fn with_features(seed: u64, family: Family, settings: Settings) -> Settings {
    let mut rng = SeededRng::new(seed ^ 0xfea7);
    let splits =
        rng.percent(30) && matches!(family, Family::All | Family::Topology | Family::Regions);
    Settings {
        split_bytes: one_of(&mut rng, &[1_000, 4_000]) * u64::from(splits),
        // Values that exceed the real message limit together are rare, because they take seconds of CPU time.
        value_max_bytes: if rng.percent(1) {
            HUGE_VALUE_BYTES
        } else {
            one_of(&mut rng, &[100, 4 << 10, 70 << 10, 384 << 10])
        },
        checks_liveness: rng.percent(40) || lasting_faults::are_enabled(seed),
        stays_busy: rng.percent(30),
        restarts_nodes: rng.percent(15) && family == Family::All,
        interrupts_idle_cluster: rng.percent(25) && family == Family::All,
        refuses_connections: rng.percent(70) && family != Family::Calm,
        redelivers_after_restart: rng.percent(30) && family == Family::All,
        ..settings
    }
}

/// Chooses, with a separate RNG, the faults that aim at retries and at the paths of a write.
fn with_write_faults(seed: u64, family: Family, settings: Settings) -> Settings {
    let mut rng = SeededRng::new(seed ^ 0x1a7e);
    // The scenario `levels` checks retries most thoroughly, and has few other faults.
    let weight = match family {
        Family::Levels => 2,
        Family::All => 1,
        _ => 0,
    };
    Settings {
        holds_attempts: rng.percent(25 * weight),
        loses_responses: rng.percent(25 * weight),
        has_wrong_client_clocks: rng.percent(20 * weight),
        upgrades: rng.percent(12 * weight),
        flaps: rng.percent(15 * weight),
        forces_fallback: rng.percent(10 * weight),
        ..settings
    }
}

/// Chooses the engine's flush interval with a separate RNG. The last choice is the server's default.
fn flush_interval(seed: u64) -> Duration {
    let mut rng = SeededRng::new(seed ^ 0xf1a5);
    Duration::from_millis(one_of(&mut rng, &[300, 1_000, 5_000]))
}

/// Chooses, with a separate RNG, the number of ranges that transactions span.
fn ranges(seed: u64) -> u64 {
    let mut rng = SeededRng::new(seed ^ 0x7a45);
    one_of(&mut rng, &[1, 1, 3, 3, 8])
}

/// Plans replica moves and drains with a separate RNG, numbered from `first`.
fn topology_changes(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0x70b0);
    let moves = match family {
        Family::Topology => true,
        Family::All | Family::Regions => rng.percent(40),
        _ => false,
    };
    let count = between(&mut rng, TOPOLOGY) as usize;
    let planned = (0..count).map(|number| {
        let micros = rng.below(TIME_DEFAULT.as_micros() as u64);
        let fault = if rng.percent(80) {
            let (range, from, to) = (rng.next_u64(), rng.next_u64(), rng.next_u64());
            Fault::Move { range, from, to }
        } else {
            Fault::Drain(rng.next_u64())
        };
        ScheduledFault {
            number: first + number,
            at: Duration::from_micros(micros),
            duration: Duration::from_millis(500 + rng.below(4_000)),
            fault,
        }
    });
    planned.filter(|_| moves).collect()
}

/// Plans region partitions and `ExpireLeaderLease` faults with a separate RNG.
fn region_faults(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0x0cea);
    let count = between(&mut rng, REGIONS) as usize;
    let planned = (0..count).map(|number| ScheduledFault {
        number: first + number,
        at: Duration::from_micros(rng.below(TIME_DEFAULT.as_micros() as u64)),
        duration: Duration::from_millis(1_000 + rng.below(2_000)),
        fault: if number % 2 == 0 {
            Fault::ExpireLeaderLease(rng.next_u64())
        } else {
            Fault::IsolateRegion(rng.next_u64())
        },
    });
    planned.filter(|_| family == Family::Regions).collect()
}

/// For even `Topology` seeds, plans a node join early enough for the node to receive ranges.
fn join(seed: u64, family: Family, number: usize) -> Option<ScheduledFault> {
    let micros = SeededRng::new(seed ^ 0x1015).below(TIME_DEFAULT.as_micros() as u64 / 2);
    (family == Family::Topology && seed.is_multiple_of(2)).then_some(ScheduledFault {
        number,
        at: Duration::from_micros(micros),
        duration: Duration::ZERO,
        fault: Fault::Join,
    })
}

/// Plans range splits with a separate RNG, numbered from `first`.
fn splits(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    range_changes(seed ^ 0x5b17, family, SPLITS, first, |rng| Fault::SplitRange {
        keyspace: rng.next_u64(),
        key: rng.next_u64(),
    })
}

/// Plans range merges with a separate RNG, numbered from `first`.
fn merges(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    range_changes(seed ^ 0x3e46, family, MERGES, first, |rng| Fault::MergeRange {
        keyspace: rng.next_u64(),
        boundary: rng.next_u64(),
    })
}

/// Plans leadership transfers with a separate RNG, numbered from `first`.
fn transfers(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    range_changes(seed ^ 0x7a4f, family, TRANSFERS, first, |rng| {
        Fault::TransferLeadership(rng.next_u64())
    })
}

/// In some seeds, sets three clocks off from the start, by no more than the cluster tolerates.
fn clock_offsets(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0xc10c);
    let is_enabled = matches!(family, Family::All | Family::Clocks) && rng.percent(30);
    let planned = (first..first + 3).map(|number| ScheduledFault {
        number,
        at: Duration::ZERO,
        duration: Duration::ZERO,
        fault: Fault::ClockJump(number as u64, one_of(&mut rng, &[-200, -50, 50, 200])),
    });
    planned.filter(|_| is_enabled).collect()
}

fn range_changes(
    seed: u64,
    family: Family,
    count: (u64, u64),
    first: usize,
    fault: impl Fn(&mut SeededRng) -> Fault,
) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed);
    let is_enabled = match family {
        Family::Topology => rng.percent(80),
        Family::All | Family::Regions => rng.percent(30),
        _ => false,
    };
    let count = between(&mut rng, count) as usize;
    let planned = (0..count).map(|number| ScheduledFault {
        number: first + number,
        at: Duration::from_micros(rng.below(TIME_DEFAULT.as_micros() as u64)),
        duration: Duration::ZERO,
        fault: fault(&mut rng),
    });
    planned.filter(|_| is_enabled).collect()
}

/// The selected faults, ordered by start time.
fn chosen(generated: &[ScheduledFault], only: &[FaultSelection]) -> Vec<ScheduledFault> {
    let chosen = only.iter().filter_map(|chosen| {
        let fault = generated.get(chosen.number)?;
        Some(ScheduledFault {
            at: chosen.at.unwrap_or(fault.at),
            duration: chosen.duration.unwrap_or(fault.duration),
            ..*fault
        })
    });
    let mut chosen: Vec<ScheduledFault> = chosen.collect();
    chosen.sort_by_key(|fault| (fault.at, fault.number));
    chosen
}

fn faults(rng: &mut SeededRng, family: Family, time: Duration) -> Vec<ScheduledFault> {
    let of_family = family.select(KINDS);
    if of_family.is_empty() {
        return Vec::new();
    }
    let kinds = random_subset(rng, &of_family);
    let count = between(rng, FAULTS);
    let mut faults: Vec<ScheduledFault> = (0..count)
        .map(|number| {
            let kind = one_of(rng, &kinds);
            let micros = rng.below(time.as_micros() as u64);
            let millis = if rng.percent(70) { 50 + rng.below(900) } else { 500 + rng.below(4_000) };
            let fault: Fault = (kind.generate)(rng);
            ScheduledFault {
                number: number as usize,
                at: Duration::from_micros(micros),
                duration: Duration::from_millis(millis),
                fault,
            }
        })
        .collect();
    faults.sort_by_key(|fault| fault.at);
    for (number, fault) in faults.iter_mut().enumerate() {
        fault.number = number;
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_the_plan() {
        let plan = |seed| format!("{:?}", Plan::from_seed(seed, &Options::default()));
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn overrides_leave_the_rest_of_the_plan_unchanged() {
        let whole = Plan::from_seed(7, &Options::default());
        let less = Options {
            clients: Some(1),
            only: Some(vec![FaultSelection { number: 0, at: None, duration: None }]),
            ..Options::default()
        };
        let less = Plan::from_seed(7, &less);
        assert_eq!((less.nodes, less.clients), (whole.nodes, 1));
        assert_eq!(format!("{:?}", less.faults), format!("{:?}", &whole.faults[..1]));
    }

    #[test]
    fn a_calm_seed_has_no_faults() {
        let calm = Options { family: Family::Calm, ..Options::default() };
        assert!((0..50).all(|seed| Plan::from_seed(seed, &calm).faults.is_empty()));
    }
}
