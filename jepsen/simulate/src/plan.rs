//! What a seed decides: the cluster, its options, the clients, and the faults with their times.
//!
//! Each seed switches a random part of the faults and of the work on (swarm testing: Groce et al.,
//! ISSTA 2012): what is always there hides what only its absence shows.

use std::time::Duration;

use quorate_storage::disk::sim::Dice;
use quorate_types::planted::Bugs;

use crate::faults::{Fault, KINDS, Planned};
use crate::settings::{Setting, Settings};
use crate::work::Work;

/// Bounds of what a seed may choose.
const NODES: (u64, u64) = (3, 7);
const CLIENTS: (u64, u64) = (2, 20);
const FAULTS: (u64, u64) = (2, 24);
const TOPOLOGY: (u64, u64) = (1, 12);
const SPLITS: (u64, u64) = (1, 6);
const MERGES: (u64, u64) = (2, 16);
const REGIONS: (u64, u64) = (1, 4);
/// How far leases trust clocks, where nothing else is said.
const LEASE_BOUND_MS: u64 = 200;
/// Kinds of work at one time: with more, each has too few clients to meet.
const WORK_MAX: usize = 4;
/// Simulated time that clients work.
const TIME_DEFAULT: Duration = Duration::from_secs(8);

/// What happens to nodes: a part of all faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// All kinds, of which each seed chooses some.
    All,
    /// None.
    Calm,
    /// Cuts, bad links, pauses.
    Network,
    /// Processes that are killed, power that fails.
    Crashes,
    /// Disks that fail, are full, or slow.
    Disks,
    /// Clocks that go wrong.
    Clocks,
    /// Replicas that move, nodes that are drained, ranges that split or are joined, beside cuts
    /// and crashes.
    Topology,
    /// Three regions with oceans between them, one of which is cut off at times, beside all that
    /// `Topology` has. In every other seed leaders hold leases, and clocks are wrong within their bound.
    Regions,
}

impl Family {
    /// All of them.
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

    /// The family of a name.
    ///
    /// # Errors
    ///
    /// What is known instead.
    pub fn named(name: &str) -> Result<Family, String> {
        let names = Family::ALL.map(Family::name).join(", ");
        let found = Family::ALL.into_iter().find(|family| family.name() == name);
        found.ok_or_else(|| format!("known are {names}"))
    }

    /// Its name on the command line.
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

/// What whoever asks for a run may choose; the seed chooses the rest.
#[derive(Clone, Debug)]
pub struct Options {
    /// Which faults there may be.
    pub family: Family,
    /// How many nodes, 3 to 7.
    pub nodes: Option<usize>,
    /// How many clients.
    pub clients: Option<usize>,
    /// How long clients work, of simulated time.
    pub time: Option<Duration>,
    /// Only this work; empty: the seed's.
    pub work: Vec<Work>,
    /// Only these faults of the plan.
    pub only: Option<Vec<Chosen>>,
    /// Another course than the seed's.
    pub course: Option<u64>,
    /// Settings that are not the seed's.
    pub settings: Vec<(&'static Setting, u64)>,
    /// Replicas are compared at every step of the log that they share, not only at the end.
    pub thorough: bool,
    /// Bugs that the nodes make.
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

/// One of a seed's faults, and how it differs from what the seed says of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// Its number.
    pub number: usize,
    /// When it begins.
    pub at: Option<Duration>,
    /// How long it lasts.
    pub lasts: Option<Duration>,
}

/// All that a run is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// What the rest of the choices follow from.
    pub seed: u64,
    /// What everything follows from that happens by chance as it is played: the seed, unless
    /// another one is asked for. A plan that was made smaller takes another course anyhow; it can
    /// be tried with several.
    pub course: u64,
    /// How many.
    pub nodes: usize,
    /// How many, over all work.
    pub clients: usize,
    /// How long clients work.
    pub time: Duration,
    /// What they do.
    pub work: Vec<Work>,
    /// What befalls nodes, by the time at which it begins.
    pub faults: Vec<Planned>,
    /// How nodes and clients are set up.
    pub settings: Settings,
    /// Replicas are compared as it runs.
    pub thorough: bool,
    /// What is broken on purpose.
    pub planted: Bugs,
}

/// A number from `least` to `most`.
fn between(dice: &mut Dice, (least, most): (u64, u64)) -> u64 {
    least + dice.below(most - least + 1)
}

fn one_of<T: Copy>(dice: &mut Dice, choices: &[T]) -> T {
    choices[dice.below(choices.len() as u64) as usize]
}

/// A random part of all, at least one.
fn some_of<T: Copy>(dice: &mut Dice, all: &[T]) -> Vec<T> {
    let sure = dice.below(all.len() as u64) as usize;
    let chosen = all.iter().enumerate();
    let chosen = chosen.filter(|(at, _)| *at == sure || dice.percent(50));
    chosen.map(|(_, one)| *one).collect()
}

impl Plan {
    /// What a seed decides within the options.
    pub fn of(seed: u64, options: &Options) -> Plan {
        let mut dice = Dice::new(seed ^ 0x71a1);
        // All is drawn in the same order whatever the options say, so that a run that was made
        // smaller keeps the rest.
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
    /// How many nodes are there from the beginning.
    pub(crate) fn founders(&self) -> usize {
        let joins = self
            .faults
            .iter()
            .any(|planned| planned.fault == Fault::Join);
        self.nodes - usize::from(joins)
    }

    /// Whether ranges are cut in two, or joined.
    pub(crate) fn splits_ranges(&self) -> bool {
        let mut faults = self.faults.iter();
        let changes = |fault| matches!(fault, Fault::SplitRange { .. } | Fault::MergeRange { .. });
        faults.any(|planned| changes(planned.fault))
    }

    /// Whether a copy of what is stored is taken away for good.
    pub(crate) fn damages(&self) -> bool {
        self.faults.iter().any(|planned| planned.fault.damages())
    }
}

/// Some kinds of work, by dice of their own: a new kind changes no seed's faults.
fn work(seed: u64) -> Vec<Work> {
    let mut dice = Dice::new(seed ^ 0x303b);
    let mut left = Work::ALL.to_vec();
    while left.len() > WORK_MAX || (left.len() > 1 && dice.percent(25)) {
        left.remove(dice.below(left.len() as u64) as usize);
    }
    left
}

/// How soon engines flush, by dice of its own likewise; a server's is the last of them.
fn flush_interval(seed: u64) -> Duration {
    let mut dice = Dice::new(seed ^ 0xf1a5);
    Duration::from_millis(one_of(&mut dice, &[300, 1_000, 5_000]))
}

/// How many ranges transactions are over, by dice of its own likewise.
fn ranges(seed: u64) -> u64 {
    let mut dice = Dice::new(seed ^ 0x7a45);
    one_of(&mut dice, &[1, 3, 8])
}

/// Moves and drains, by dice of their own likewise: numbered from `first` on.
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

/// Regions that are cut off, and leaders that are overtaken, by dice of their own likewise.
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

/// A node that joins early enough to get ranges, in every other seed.
fn join(seed: u64, family: Family, number: usize) -> Option<Planned> {
    let micros = Dice::new(seed ^ 0x1015).below(TIME_DEFAULT.as_micros() as u64 / 2);
    (family == Family::Topology && seed.is_multiple_of(2)).then_some(Planned {
        number,
        at: Duration::from_micros(micros),
        lasts: Duration::ZERO,
        fault: Fault::Join,
    })
}

/// Ranges that are cut in two, by dice of their own likewise: numbered from `first` on.
fn splits(seed: u64, family: Family, first: usize) -> Vec<Planned> {
    changes_of_ranges(seed ^ 0x5b17, family, SPLITS, first, |dice| {
        Fault::SplitRange {
            keyspace: dice.any(),
            key: dice.any(),
        }
    })
}

/// Ranges that are joined, likewise.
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

/// Those of the faults that were chosen, by their times.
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
            // Nodes are cut off and killed while replicas move.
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
