//! The distribution of a run's steps. Each seed omits some kinds and favours others (swarm testing), so
//! that sequences of rare steps occur. Odd seeds are short runs on one keyspace, with the steps of one area.

use quorate_storage::disk::sim::SeededRng;

use crate::writes::KEYS;

/// A kind of step on a keyspace that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Write,
    Follow,
    Alter,
    Index,
    Split,
    Merge,
    Link,
    Backup,
    Recover,
    Replace,
    Drop,
    Feed,
    Crash,
    Partition,
    Wait,
    Compare,
    Outage,
    SlowBackup,
}

const WRITE_WEIGHT: usize = 50;
const WEIGHTS: [(Step, usize); 15] = [
    (Step::Follow, 1),
    (Step::Alter, 9),
    (Step::Index, 4),
    (Step::Split, 5),
    (Step::Merge, 2),
    (Step::Link, 5),
    (Step::Backup, 4),
    (Step::Recover, 3),
    (Step::Replace, 2),
    (Step::Drop, 2),
    (Step::Feed, 5),
    (Step::Crash, 5),
    (Step::Partition, 3),
    (Step::Wait, 2),
    (Step::Compare, 4),
];
/// A run multiplies each weight by one of these.
const FACTORS: [usize; 5] = [0, 0, 1, 1, 4];

/// The steps of backups, of feeds across range changes, and of links.
const AREAS: [&[(Step, usize)]; 3] = [
    &[(Step::Write, 4), (Step::Alter, 12), (Step::Index, 1), (Step::Recover, 2), (Step::Drop, 1)],
    &[(Step::Write, 8), (Step::Feed, 4), (Step::Split, 2), (Step::Merge, 1), (Step::Crash, 1)],
    &[
        (Step::Write, 10),
        (Step::Link, 3),
        (Step::Compare, 5),
        (Step::Recover, 1),
        (Step::Alter, 1),
        (Step::Crash, 1),
    ],
];

/// The steps of runs about lifetimes. Each run has the first ones, and some of the others.
const LIFETIME_STEPS: [(Step, usize); 3] =
    [(Step::Write, 4), (Step::Outage, 4), (Step::SlowBackup, 1)];
const OPTIONAL_LIFETIME_STEPS: [(Step, usize); 5] = [
    (Step::Link, 3),
    (Step::SlowBackup, 2),
    (Step::Split, 1),
    (Step::Crash, 1),
    (Step::Recover, 1),
];

pub struct Mix {
    /// Whether most values have a TTL or a lease, and are touched.
    pub has_lifetimes: bool,
    /// Whether the run keeps to one area, one keyspace name and clusters of one node.
    pub is_narrow: bool,
    /// Each kind, repeated by its weight.
    pub steps: Vec<Step>,
    /// The keys that the run writes. With few keys, writes build on each other.
    pub keys: Vec<&'static str>,
    /// How often the connection between the clusters breaks shortly after a write.
    pub interruption_percent: u64,
}

impl Mix {
    /// The mix of a run in which values expire during outages and backups that are longer than the history.
    pub fn draw_lifetimes(rng: &mut SeededRng) -> Mix {
        let optional = OPTIONAL_LIFETIME_STEPS.into_iter().filter(|_| rng.percent(50));
        let steps = LIFETIME_STEPS.into_iter().chain(optional);
        Mix {
            has_lifetimes: true,
            is_narrow: true,
            steps: steps.flat_map(|(step, weight)| vec![step; weight]).collect(),
            keys: KEYS.to_vec(),
            interruption_percent: 10,
        }
    }

    pub fn draw(seed: u64, rng: &mut SeededRng) -> Mix {
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        let mut steps = vec![Step::Write; WRITE_WEIGHT];
        for (step, weight) in WEIGHTS {
            steps.extend(vec![step; weight * FACTORS[below(FACTORS.len())]]);
        }
        let mut keys = KEYS.to_vec();
        for _ in 0..below(KEYS.len() - 1) {
            keys.remove(below(keys.len()));
        }
        let is_narrow = seed % 2 == 1;
        if is_narrow {
            let area = AREAS[(seed / 2) as usize % AREAS.len()].iter();
            steps = area.flat_map(|(step, weight)| vec![*step; *weight]).collect();
        }
        Mix {
            has_lifetimes: false,
            is_narrow,
            steps,
            keys,
            interruption_percent: if is_narrow { 50 } else { [0, 10, 50][below(3)] },
        }
    }
}
