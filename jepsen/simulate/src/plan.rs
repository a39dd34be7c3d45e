//! Derives a plan from a seed: the cluster, its options, the clients, and the fault schedule.
//!
//! Each seed enables a random subset of the faults and workloads (swarm testing: Groce et al., ISSTA 2012),
//! because a feature that is always on can hide bugs that appear only in its absence.

use std::time::Duration;

use quorate_storage::disk::sim::Dice;
use quorate_types::planted::Bugs;

use crate::faults::{Fault, KINDS, Planned};
use crate::settings::{Setting, Settings};
use crate::work::Work;

/// Inclusive bounds of the counts that a seed chooses.
const NODES: (u64, u64) = (3, 7);
const CLIENTS: (u64, u64) = (2, 20);
const FAULTS: (u64, u64) = (2, 24);
const TOPOLOGY: (u64, u64) = (1, 12);
const SPLITS: (u64, u64) = (1, 6);
const MERGES: (u64, u64) = (2, 16);
const REGIONS: (u64, u64) = (1, 4);
/// Default clock error bound for read leases.
const LEASE_BOUND_MS: u64 = 200;
/// Maximum number of workloads in a run. With more, each has too few clients to cause contention.
const WORK_MAX: usize = 4;
/// Default duration of the workload, in simulated time.
const TIME_DEFAULT: Duration = Duration::from_secs(8);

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
}

impl Family {
    /// Every fault family.
    pub const ALL: [Family; 8] = [
        Family::All,
        Family::Calm,
        Family::Network,
        Family::Crashes,
        Family::Disks,
        Family::Clocks,
        Family::Topology,
        Family::Regions,
    ];

    /// Looks up a family by name.
    ///
    /// # Errors
    ///
    /// The name is unknown. The message lists the valid names.
    pub fn named(name: &str) -> Result<Family, String> {
        let names = Family::ALL.map(Family::name).join(", ");
        let found = Family::ALL.into_iter().find(|family| family.name() == name);
        found.ok_or_else(|| format!("expected one of: {names}"))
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
    pub work: Vec<Work>,
    /// If set, inject only these faults of the plan.
    pub only: Option<Vec<Chosen>>,
    /// Overrides the seed for randomness during execution. See [`Plan::course`].
    pub course: Option<u64>,
    /// Overrides for the settings that the seed chooses.
    pub settings: Vec<(&'static Setting, u64)>,
    /// Check invariants and compare replicas throughout the run, not only at the end.
    pub thorough: bool,
    /// Bugs deliberately planted in the nodes.
    pub planted: Bugs,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            family: Family::All,
            nodes: None,
            clients: None,
            time: None,
            work: Vec::new(),
            only: None,
            course: None,
            settings: Vec::new(),
            thorough: false,
            planted: Bugs::default(),
        }
    }
}

/// Selects one of a seed's faults, optionally overriding its timing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// The fault's index in the seed's plan.
    pub number: usize,
    /// Overrides the start time.
    pub at: Option<Duration>,
    /// Overrides the duration.
    pub lasts: Option<Duration>,
}

/// A complete description of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed from which the plan was derived.
    pub seed: u64,
    /// The seed for all randomness during execution. Equals `seed` unless overridden. A shrunk plan executes
    /// differently anyway, so it can be tried with several values.
    pub course: u64,
    /// Number of nodes.
    pub nodes: usize,
    /// Total number of clients across all workloads.
    pub clients: usize,
    /// Duration of the workload, in simulated time.
    pub time: Duration,
    /// The workloads that clients run.
    pub work: Vec<Work>,
    /// The faults to inject, ordered by start time.
    pub faults: Vec<Planned>,
    /// The configuration of nodes and clients.
    pub settings: Settings,
    /// Check invariants and compare replicas throughout the run.
    pub thorough: bool,
    /// Bugs deliberately planted in the nodes.
    pub planted: Bugs,
}

/// A random number from `least` to `most`, inclusive.
fn between(dice: &mut Dice, (least, most): (u64, u64)) -> u64 {
    least + dice.below(most - least + 1)
}

fn one_of<T: Copy>(dice: &mut Dice, choices: &[T]) -> T {
    choices[dice.below(choices.len() as u64) as usize]
}

/// A random non-empty subset of `all`.
fn some_of<T: Copy>(dice: &mut Dice, all: &[T]) -> Vec<T> {
    let sure = dice.below(all.len() as u64) as usize;
    let chosen = all.iter().enumerate();
    let chosen = chosen.filter(|(at, _)| *at == sure || dice.percent(50));
    chosen.map(|(_, one)| *one).collect()
}

impl Plan {
    /// Derives a plan from a seed, subject to the options.
    pub fn of(seed: u64, options: &Options) -> Plan {
        let mut dice = Dice::new(seed ^ 0x71a1);
        // Draw everything in the same order regardless of the options, so that overriding one choice (as
        // shrinking does) leaves the others unchanged.
        let nodes = between(&mut dice, NODES) as usize;
        let clients = between(&mut dice, CLIENTS) as usize;
        let pause_max = Duration::from_millis(one_of(&mut dice, &[20, 60, 150, 400]));
        let work = work(seed);
        let settings = Settings::draw(&mut dice, pause_max, flush_interval(seed), ranges(seed));
        let nodes = options.nodes.unwrap_or(nodes);
        let has_regions = options.family == Family::Regions;
        let bound_ms = if has_regions && seed.is_multiple_of(2) {
            LEASE_BOUND_MS
        } else {
            0
        };
        let settings = Settings {
            replication: settings.replication.min(nodes as u32),
            has_regions,
            lease_bound_ms: bound_ms,
            clock_error_ms: bound_ms,
            ..settings
        };
        let changes = options.settings.iter();
        let settings = changes.fold(settings, |settings, (setting, value)| {
            settings.with(setting, *value)
        });
        let time = options.time.unwrap_or(TIME_DEFAULT);
        let mut drawn = faults(&mut dice, options.family, TIME_DEFAULT);
        drawn.extend(changes_of_topology(seed, options.family, drawn.len()));
        drawn.extend(splits(seed, options.family, drawn.len()));
        drawn.extend(merges(seed, options.family, drawn.len()));
        drawn.extend(of_regions(seed, options.family, drawn.len()));
        if nodes > settings.replication.max(3) as usize {
            drawn.extend(join(seed, options.family, drawn.len()));
        }
        let faults = match &options.only {
            Some(only) => chosen(&drawn, only),
            None => {
                drawn.sort_by_key(|fault| (fault.at, fault.number));
                drawn
            }
        };
        Plan {
            seed,
            course: options.course.unwrap_or(seed),
            nodes,
            clients: options.clients.unwrap_or(clients),
            time,
            work: if options.work.is_empty() {
                work
            } else {
                options.work.clone()
            },
            faults: faults.into_iter().filter(|fault| fault.at < time).collect(),
            settings,
            thorough: options.thorough,
            planted: options.planted,
        }
    }
}

impl Plan {
    /// Number of initial members of the cluster.
    pub(crate) fn founders(&self) -> usize {
        let joins = self
            .faults
            .iter()
            .any(|planned| planned.fault == Fault::Join);
        self.nodes - usize::from(joins)
    }

    /// Whether the plan splits or merges ranges.
    pub(crate) fn splits_ranges(&self) -> bool {
        let mut faults = self.faults.iter();
        let changes = |fault| matches!(fault, Fault::SplitRange { .. } | Fault::MergeRange { .. });
        faults.any(|planned| changes(planned.fault))
    }

    /// Whether the plan permanently corrupts a copy of stored data.
    pub(crate) fn damages(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault.damages())
    }
}

/// Chooses the workloads. A separate RNG ensures that adding a workload changes no seed's faults.
fn work(seed: u64) -> Vec<Work> {
    let mut dice = Dice::new(seed ^ 0x303b);
    let mut left = Work::ALL.to_vec();
    while left.len() > WORK_MAX || (left.len() > 1 && dice.percent(25)) {
        left.remove(dice.below(left.len() as u64) as usize);
    }
    left
}

/// Chooses the engine's flush interval with a separate RNG. The last choice is the server's default.
fn flush_interval(seed: u64) -> Duration {
    let mut dice = Dice::new(seed ^ 0xf1a5);
    Duration::from_millis(one_of(&mut dice, &[300, 1_000, 5_000]))
}

/// Chooses, with a separate RNG, the number of ranges that transactions span.
fn ranges(seed: u64) -> u64 {
    let mut dice = Dice::new(seed ^ 0x7a45);
    one_of(&mut dice, &[1, 3, 8])
}

/// Plans replica moves and drains with a separate RNG, numbered from `first`.
fn changes_of_topology(seed: u64, family: Family, first: usize) -> Vec<Planned> {
    let mut dice = Dice::new(seed ^ 0x70b0);
    let moves = match family {
        Family::Topology => true,
        Family::All | Family::Regions => dice.percent(40),
        _ => false,
    };
    let count = between(&mut dice, TOPOLOGY) as usize;
    let planned = (0..count).map(|number| {
        let micros = dice.below(TIME_DEFAULT.as_micros() as u64);
        let fault = if dice.percent(80) {
            let (range, from, to) = (dice.any(), dice.any(), dice.any());
            Fault::Move { range, from, to }
        } else {
            Fault::Drain(dice.any())
        };
        Planned {
            number: first + number,
            at: Duration::from_micros(micros),
            lasts: Duration::from_millis(500 + dice.below(4_000)),
            fault,
        }
    });
    planned.filter(|_| moves).collect()
}

/// Plans region partitions and `Overtake` faults with a separate RNG.
fn of_regions(seed: u64, family: Family, first: usize) -> Vec<Planned> {
    let mut dice = Dice::new(seed ^ 0x0cea);
    let count = between(&mut dice, REGIONS) as usize;
    let planned = (0..count).map(|number| Planned {
        number: first + number,
        at: Duration::from_micros(dice.below(TIME_DEFAULT.as_micros() as u64)),
        lasts: Duration::from_millis(1_000 + dice.below(2_000)),
        fault: if number % 2 == 0 {
            Fault::Overtake(dice.any())
        } else {
            Fault::CutRegion(dice.any())
        },
    });
    planned.filter(|_| family == Family::Regions).collect()
}

/// For even `Topology` seeds, plans a node join early enough for the node to receive ranges.
fn join(seed: u64, family: Family, number: usize) -> Option<Planned> {
    let micros = Dice::new(seed ^ 0x1015).below(TIME_DEFAULT.as_micros() as u64 / 2);
    (family == Family::Topology && seed.is_multiple_of(2)).then_some(Planned {
        number,
        at: Duration::from_micros(micros),
        lasts: Duration::ZERO,
        fault: Fault::Join,
    })
}

/// Plans range splits with a separate RNG, numbered from `first`.
fn splits(seed: u64, family: Family, first: usize) -> Vec<Planned> {
    changes_of_ranges(seed ^ 0x5b17, family, SPLITS, first, |dice| {
        Fault::SplitRange {
            keyspace: dice.any(),
            key: dice.any(),
        }
    })
}

/// Plans range merges with a separate RNG, numbered from `first`.
fn merges(seed: u64, family: Family, first: usize) -> Vec<Planned> {
    changes_of_ranges(seed ^ 0x3e46, family, MERGES, first, |dice| {
        Fault::MergeRange {
            keyspace: dice.any(),
            border: dice.any(),
        }
    })
}

fn changes_of_ranges(
    seed: u64,
    family: Family,
    count: (u64, u64),
    first: usize,
    fault: impl Fn(&mut Dice) -> Fault,
) -> Vec<Planned> {
    let mut dice = Dice::new(seed);
    let is_wanted = match family {
        Family::Topology => dice.percent(80),
        Family::All | Family::Regions => dice.percent(30),
        _ => false,
    };
    let count = between(&mut dice, count) as usize;
    let planned = (0..count).map(|number| Planned {
        number: first + number,
        at: Duration::from_micros(dice.below(TIME_DEFAULT.as_micros() as u64)),
        lasts: Duration::ZERO,
        fault: fault(&mut dice),
    });
    planned.filter(|_| is_wanted).collect()
}

/// The selected faults, ordered by start time.
fn chosen(drawn: &[Planned], only: &[Chosen]) -> Vec<Planned> {
    let chosen = only.iter().filter_map(|chosen| {
        let fault = drawn.get(chosen.number)?;
        Some(Planned {
            at: chosen.at.unwrap_or(fault.at),
            lasts: chosen.lasts.unwrap_or(fault.lasts),
            ..*fault
        })
    });
    let mut chosen: Vec<Planned> = chosen.collect();
    chosen.sort_by_key(|fault| (fault.at, fault.number));
    chosen
}

fn faults(dice: &mut Dice, family: Family, time: Duration) -> Vec<Planned> {
    let of_family: Vec<_> = KINDS
        .iter()
        .filter(|kind| match family {
            Family::All => true,
            // Partition and kill nodes while replicas move.
            Family::Topology | Family::Regions => {
                matches!(kind.family, Family::Network | Family::Crashes)
            }
            _ => kind.family == family,
        })
        .copied()
        .collect();
    if of_family.is_empty() {
        return Vec::new();
    }
    let kinds = some_of(dice, &of_family);
    let count = between(dice, FAULTS);
    let mut faults: Vec<Planned> = (0..count)
        .map(|number| {
            let kind = one_of(dice, &kinds);
            let micros = dice.below(time.as_micros() as u64);
            let millis = if dice.percent(70) {
                50 + dice.below(900)
            } else {
                500 + dice.below(4_000)
            };
            let fault: Fault = (kind.draw)(dice);
            Planned {
                number: number as usize,
                at: Duration::from_micros(micros),
                lasts: Duration::from_millis(millis),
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
    fn a_seed_decides_all_of_it() {
        let plan = |seed| format!("{:?}", Plan::of(seed, &Options::default()));
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7), plan(8));
    }

    #[test]
    fn choices_leave_the_rest_of_a_plan_as_it_was() {
        let whole = Plan::of(7, &Options::default());
        let less = Options {
            clients: Some(1),
            only: Some(vec![Chosen {
                number: 0,
                at: None,
                lasts: None,
            }]),
            ..Options::default()
        };
        let less = Plan::of(7, &less);
        assert_eq!((less.nodes, less.clients), (whole.nodes, 1));
        assert_eq!(
            format!("{:?}", less.faults),
            format!("{:?}", &whole.faults[..1])
        );
    }

    #[test]
    fn a_calm_seed_has_no_faults() {
        let calm = Options {
            family: Family::Calm,
            ..Options::default()
        };
        assert!((0..50).all(|seed| Plan::of(seed, &calm).faults.is_empty()));
    }
}
