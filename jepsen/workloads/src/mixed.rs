//! Strong and eventual calls on the same keys. The strong calls must be linearizable on a single copy
//! that absorbs eventual writes, regardless of concurrent eventual calls.

use async_trait::async_trait;
use quorate_client::ReadOptions;
use quorate_jepsen::{Model, Options};
use quorate_types::{Ladder, Level};
use serde_json::json;

use crate::requests::{put, read_at, second_key, write_with_any_id};
use crate::siblings::{RANDOM_NODE_PERCENT, read, write};
use crate::{Caller, EventualLevels, Keys, Response, Workload};

/// The percentage of linearizable puts that carry the context of the last read.
const CONTEXTS_PERCENT: usize = 60;
/// The percentage of eventual writes that try the log first.
const LADDERS_PERCENT: usize = 25;
/// The ladder for those writes. On either rung, the result is one eventual write with one dot.
const LADDER: &str = "linearizable@300ms > eventual:one";

/// The `mixed` workload.
pub struct Mixed {
    /// The keys that all callers write.
    pub keys: Keys,
    /// The levels of the eventual calls.
    pub levels: EventualLevels,
}

async fn write_strongly(caller: &mut Caller, key: i64, value: i64) {
    let second = second_key(key, &mut caller.random);
    if second.is_none() && caller.random.percent(CONTEXTS_PERCENT) {
        write(caller, "causal-write", key, Some(value), Level::Linearizable.into()).await;
        return;
    }
    // Without a causal context, a put or transaction replaces all committed values, and no others.
    caller.last_reads.remove(&key);
    let invoked = json!({"value": value, "context": []});
    let client = caller.client(RANDOM_NODE_PERCENT);
    let options = write_with_any_id(caller, Level::Linearizable);
    let write = caller.call("write", Some(key), invoked.clone(), async {
        put(&client, key, value, second.map(|second| (second, value)), options).await?;
        Ok(Response::Done(invoked, ()))
    });
    write.await;
}

#[async_trait]
impl Workload for Mixed {
    /// No retries: a duplicate eventual write could resurrect a replaced value.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        let level = self.levels.pick(&mut caller.random);
        match caller.random.below(100) {
            0..25 => {
                let options = ReadOptions {
                    fence: caller.random.percent(20),
                    ..read_at(Level::Linearizable)
                };
                read(caller, "read", key, options).await;
            }
            25..45 => write_strongly(caller, key, self.keys.value()).await,
            45..65 => read(caller, "eventual-read", key, read_at(level)).await,
            65..93 => {
                let value = Some(self.keys.value());
                let allows_single_copy = self.levels != EventualLevels::Replicated;
                let ladder = if caller.random.percent(LADDERS_PERCENT) && allows_single_copy {
                    LADDER.parse().expect("the built-in ladder is valid")
                } else {
                    Ladder::from(level)
                };
                write(caller, "eventual-write", key, value, ladder).await;
            }
            _ => _ = write(caller, "eventual-delete", key, None, level.into()).await,
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Mixed, Options::default())
    }
}
