//! Derives a plan from a seed: the cluster, its options, the clients, and the fault schedule.
//!
//! Each seed enables a random subset of the faults and workloads (swarm testing: Groce et al., ISSTA 2012),
//! because a feature that is always on can hide bugs that appear only in its absence.

use std::time::Duration;

use quorate_eventual::EventualOptions;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::planted::Bugs;

use crate::draws::{Dimensions, stream};
use crate::faults::{Fault, Kind, ScheduledFault};
use crate::schedule::Schedule;
use crate::settings::{HUGE_VALUE_BYTES, LEASE_BOUND_MS, Setting, Settings};
use crate::workload::Workload;

/// The percentage of seeds that check invariants throughout the run without being asked to.
const THOROUGH_PERCENT: u64 = 10;
/// Maximum number of workloads in a run. With more, each has too few clients to cause contention.
const WORKLOADS_MAX: usize = 4;
/// An entry that absorbs many small keys can be nearly this large.
const MESSAGE_LIMIT_MIN_BYTES: usize = 1_100 << 10;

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

    /// Whether the scenario has its own workload, faults and duration.
    pub const fn is_scripted(self) -> bool {
        matches!(self, Family::Levels | Family::Accidents)
    }

    /// The scenario of a seed in a sweep that mixes those of `among`, each with its weight.
    pub fn of_seed(seed: u64, among: &[Family]) -> Family {
        let weight = |family| match family {
            Family::All => 24,
            Family::Topology | Family::Levels => 6,
            Family::Regions => 4,
            Family::Calm => 1,
            _ => 2,
        };
        let lots = among.iter().flat_map(|it| std::iter::repeat_n(*it, weight(*it)));
        one_of(&mut stream(seed, "scenario"), &Vec::from_iter(lots))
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

impl FaultSelection {
    fn apply(&self, generated: &[ScheduledFault]) -> Option<ScheduledFault> {
        let fault = generated.get(self.number)?;
        let (at, duration) = (self.at.unwrap_or(fault.at), self.duration.unwrap_or(fault.duration));
        Some(ScheduledFault { at, duration, ..*fault })
    }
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

pub(crate) fn one_of<T: Copy>(rng: &mut SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

impl Plan {
    /// Derives a plan from a seed, subject to the options. Overriding one choice leaves the others unchanged, except
    /// that the faults spread over the time.
    ///
    /// Seed 0 of [`Family::Calm`] has fixed, ordinary settings, so that tests with their own faults can start from it.
    pub fn from_seed(seed: u64, options: &Options) -> Plan {
        let family = options.family;
        let dimensions = Dimensions::of_seed(seed, family.is_scripted());
        let nodes = options.nodes.unwrap_or(dimensions.nodes);
        let time = options.time.unwrap_or(dimensions.time);
        let mut settings = Settings::of_seed(seed, family, dimensions);
        settings.replication = settings.replication.min(nodes as u32);
        let mut workloads: Vec<Workload> = if family.is_scripted() {
            Vec::new()
        } else if options.workloads.is_empty() {
            // A workload without a client proves nothing.
            workloads(seed).into_iter().take(dimensions.clients).collect()
        } else {
            options.workloads.clone()
        };
        // No cache holds such a row, so other workloads would read it with every lookup of an adjacent key.
        if settings.value_max_bytes == HUGE_VALUE_BYTES
            && options.workloads.is_empty()
            && workloads.contains(&Workload::LargeValues)
        {
            workloads = vec![Workload::LargeValues];
        }
        let changes = options.settings.iter();
        let settings = changes.fold(settings, |all, (setting, value)| all.with(setting, *value));
        let mut schedule = Schedule { seed, family, dimensions, time, faults: Vec::new() };
        if !family.is_scripted() {
            schedule.fill(&workloads);
        }
        let mut plan = Plan {
            seed,
            execution_seed: options.execution_seed.unwrap_or(seed),
            nodes,
            clients: options.clients.unwrap_or(dimensions.clients),
            time,
            workloads,
            script: family.is_scripted().then_some(family),
            faults: match &options.only {
                Some(only) => only.iter().filter_map(|it| it.apply(&schedule.faults)).collect(),
                None => schedule.faults,
            },
            settings,
            thorough: options.thorough
                || seed > 0 && stream(seed, "thorough").percent(THOROUGH_PERCENT),
            planted: options.planted,
            accepts_known_failures: options.accepts_known_failures,
        };
        plan.normalize();
        plan
    }

    /// Drops the faults that the time, nodes or settings rule out, and orders the others.
    pub fn normalize(&mut self) {
        let has_spare_node = self.nodes > self.settings.replication.max(3) as usize;
        self.faults.retain(|planned| match planned.fault {
            _ if planned.at >= self.time => false,
            Fault::Join => has_spare_node,
            Fault::FlapLeader(..) => self.settings.flaps,
            _ => true,
        });
        self.faults.sort_by_key(|fault| (fault.at, fault.number));
    }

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
            || self.workloads.iter().any(|it| it.splits_ranges(self.seed))
            || faults.any(|planned| changes(planned.fault))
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

/// Chooses the model workload and, in half of the seeds, others. A separate RNG ensures that adding a workload changes no seed's faults.
pub(crate) fn workloads(seed: u64) -> Vec<Workload> {
    let mut rng = SeededRng::new(seed ^ 0x303b);
    let (mixed, strong, eventual) =
        (Workload::Model, Workload::StrongModel, Workload::EventualModel);
    let mut chosen = vec![one_of(&mut rng, &[mixed, mixed, mixed, mixed, strong, eventual])];
    while chosen.len() < WORKLOADS_MAX && rng.percent(50) {
        let other = one_of(&mut rng, &Workload::ALL);
        chosen.extend((!chosen.contains(&other)).then_some(other));
    }
    chosen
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
        assert_eq!(less.faults, [*whole.faults.iter().find(|it| it.number == 0).unwrap()]);
        assert_eq!(less.settings, whole.settings);
    }

    #[test]
    fn faults_spread_over_any_time() {
        let (time, family) = (Duration::from_secs(600), Family::Network);
        let mut tenths = [0; 10];
        for seed in 0..100 {
            let [own, long] = [None, Some(time)].map(|time| {
                let mut plan =
                    Plan::from_seed(seed, &Options { family, time, ..Options::default() });
                plan.faults.sort_by_key(|it| it.number);
                plan.faults
            });
            assert!(own.iter().map(|it| it.fault).eq(long.iter().map(|it| it.fault)));
            long.iter().for_each(|it| tenths[it.at.as_secs() as usize / 60] += 1);
        }
        assert!(tenths.iter().all(|count| *count > 30), "{tenths:?}");
    }

    #[test]
    fn a_mixed_sweep_has_mostly_small_worlds_and_some_long_ones() {
        let plans = Vec::from_iter((0..4_000).map(|seed| {
            let family = Family::of_seed(seed, &Family::ALL);
            Plan::from_seed(seed, &Options { family, ..Options::default() })
        }));
        let percent = |has: fn(&&Plan) -> bool| plans.iter().filter(has).count() / 40;
        assert!(percent(|it| it.nodes <= 4 && it.clients <= 6 && it.time.as_secs() <= 8) >= 70);
        assert!((5..8).contains(&percent(|it| it.time.as_secs() == 900 && !it.faults.is_empty())));
        assert!((8..12).contains(&percent(|it| it.thorough)));
    }

    #[test]
    fn the_setting_decides_whether_leaders_flap() {
        for (seed, value) in (0..20).flat_map(|seed| [(seed, 0), (seed, 1)]) {
            let settings = vec![Setting::parse(&format!("flapping={value}")).unwrap()];
            let plan = Plan::from_seed(seed, &Options { settings, ..Options::default() });
            let flaps = plan.faults.iter().any(|it| matches!(it.fault, Fault::FlapLeader(..)));
            assert_eq!(flaps, value == 1, "seed {seed}");
        }
    }

    #[test]
    fn a_calm_seed_has_no_faults() {
        let calm = Options { family: Family::Calm, ..Options::default() };
        assert!((0..50).all(|seed| Plan::from_seed(seed, &calm).faults.is_empty()));
    }
}
