//! Strong and eventual calls on the same keys. The strong calls must be linearizable on a single copy
//! that absorbs eventual writes, regardless of concurrent eventual calls.

use async_trait::async_trait;
use quorate_client::ReadOptions;
use quorate_jepsen::{Model, Options};
use quorate_types::{Ack, Copies, Ladder, Level};

use super::keys::Keys;
use super::siblings::{read, write};
use super::{Workload, for_reads};
use crate::caller::Caller;

/// The `mixed` workload.
pub(super) struct Mixed {
    keys: Keys,
}

impl Default for Mixed {
    fn default() -> Self {
        Self {
            keys: Keys::new(4, 80),
        }
    }
}

/// The percentage of eventual writes that try the log first.
const LADDERS_PERCENT: usize = 25;
/// The ladder for those writes. On either rung, the result is one eventual write with one dot.
const LADDER: &str = "linearizable@300ms > eventual:one";

/// The levels of eventual writes: the number of copies, and whether the quorum is strict.
const WRITES: [(Copies, bool); 5] = [
    (Copies::One, false),
    (Copies::One, true),
    (Copies::Quorum, false),
    (Copies::Quorum, true),
    (Copies::All, false),
];

fn random_eventual_level(caller: &mut Caller) -> Level {
    let (copies, strict) = *caller.random.pick(&WRITES);
    Level::Eventual {
        copies,
        strict,
        ack: Ack::Disk,
    }
}

fn read_options(ladder: Ladder) -> ReadOptions {
    ReadOptions {
        ladder: Some(ladder),
        ..ReadOptions::default()
    }
}

#[async_trait]
impl Workload for Mixed {
    /// No retries: a duplicate eventual write could resurrect a replaced value.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        let level = random_eventual_level(caller);
        let strong = Ladder::from(Level::Linearizable);
        match caller.random.below(100) {
            0..25 => {
                let options = ReadOptions {
                    fence: caller.random.percent(20),
                    ..read_options(strong)
                };
                read(caller, "read", key, options).await;
            }
            25..45 => {
                let value = Some(self.keys.value());
                write(caller, "write", key, value, strong).await;
            }
            45..65 => read(caller, "eventual-read", key, read_options(for_reads(level))).await,
            65..93 => {
                let value = Some(self.keys.value());
                let ladder = if caller.random.percent(LADDERS_PERCENT) {
                    LADDER.parse().expect("the built-in ladder is valid")
                } else {
                    Ladder::from(level)
                };
                write(caller, "eventual-write", key, value, ladder).await;
            }
            _ => {
                write(caller, "eventual-delete", key, None, level.into()).await;
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Mixed, Options::default())
    }
}
