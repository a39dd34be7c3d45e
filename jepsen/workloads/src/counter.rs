//! A counter. At the linearizable level, every read must be within its bounds. At eventual levels only
//! the final reads after recovery are checked: each acknowledged increment must count once.

use async_trait::async_trait;
use quorate_client::TypedValue;
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::{Value as Json, json};

use crate::requests::{ONE, read_at, write_at};
use crate::{Caller, Response, Workload};

const RANDOM_NODE_PERCENT: usize = 15;
const KEY: &str = "counter";
/// The largest increment.
pub const AMOUNT_MAX: usize = 9;

/// The `counter` workload, at a linearizable or eventual level.
pub struct Counter(pub Level);

async fn read(caller: &mut Caller, level: Level) {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let read = caller.call("read", None, Json::Null, async {
        let sum = match client.get_with(KEY, read_at(level)).await?.typed {
            Some(TypedValue::Counter(sum)) => sum,
            Some(TypedValue::Set(_) | TypedValue::Map(_)) => i64::MIN,
            None => 0,
        };
        Ok(Response::Done(json!(sum), ()))
    });
    read.await;
}

#[async_trait]
impl Workload for Counter {
    async fn step(&self, caller: &mut Caller) {
        if self.0 == Level::Linearizable && caller.random.percent(40) {
            return read(caller, self.0).await;
        }
        let client = caller.client(RANDOM_NODE_PERCENT);
        let amount = 1 + caller.random.below(AMOUNT_MAX) as i64;
        let add = caller.call("add", None, json!(amount), async {
            client.increment(KEY, amount, write_at(self.0)).await?;
            Ok(Response::Done(json!(amount), ()))
        });
        add.await;
    }

    async fn finish(&self, caller: &mut Caller) {
        read(caller, if self.0.is_eventual() { ONE } else { self.0 }).await;
    }

    fn model(&self) -> (Model, Options) {
        (Model::Counter, Options::default())
    }
}
