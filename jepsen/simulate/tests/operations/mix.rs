//! The distribution of a run's steps. Each seed omits some kinds and favours others (swarm testing), so
//! that sequences of rare steps occur.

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

pub struct Mix {
    /// Each kind, repeated by its weight.
    pub steps: Vec<Step>,
    /// The keys that the run writes. With few keys, writes build on each other.
    pub keys: Vec<&'static str>,
    /// How often the connection between the clusters breaks shortly after a write.
    pub interruption_percent: u64,
}

impl Mix {
    pub fn draw(rng: &mut SeededRng) -> Mix {
        let mut below = |bound: usize| rng.below(bound as u64) as usize;
        let mut steps = vec![Step::Write; WRITE_WEIGHT];
        for (step, weight) in WEIGHTS {
            steps.extend(vec![step; weight * FACTORS[below(FACTORS.len())]]);
        }
        let mut keys = KEYS.to_vec();
        for _ in 0..below(KEYS.len() - 1) {
            keys.remove(below(keys.len()));
        }
        Mix {
            steps,
            keys,
            interruption_percent: [0, 10, 50][below(3)],
        }
    }
}
