//! An eventual write to a quorum of primaries, followed by fenced reads at other nodes, which must all
//! see it. Each key is written once, so with fences it is a linearizable register. The negative control
//! writes at `eventual:one` and omits the fences, so reads miss the write until the log absorbs it.

use async_trait::async_trait;
use quorate_client::ReadOptions;
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::json;

use crate::requests::{ONE, QUORUM, put, read_at, write_at};
use crate::{Caller, Keys, Response, Workload, register};

/// How many times the writer reads a key after writing it.
const READS: usize = 2;
/// How many of the newest keys other callers read.
const RECENT_KEYS: usize = 6;

/// The `fence` workload.
pub struct Fence {
    /// Each of its values is also a key.
    pub keys: Keys,
    /// False in the negative control.
    pub fenced: bool,
}

impl Fence {
    async fn read(&self, caller: &mut Caller, key: i64) {
        let options = ReadOptions { fence: self.fenced, ..read_at(Level::Linearizable) };
        register::read(caller, key, options, 100).await;
    }
}

#[async_trait]
impl Workload for Fence {
    /// No retries: a retry could become a second write.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(40) {
            let key = self.keys.newest() - caller.random.below(RECENT_KEYS) as i64;
            return self.read(caller, key.max(0)).await;
        }
        let (client, key) = (caller.client(50), self.keys.value());
        let options = write_at(if self.fenced { QUORUM } else { ONE });
        let write = caller.call("write", Some(key), json!(key), async {
            put(&client, key, key, None, options).await?;
            Ok(Response::Done(json!(key), ()))
        });
        if write.await.is_some() {
            for _ in 0..READS {
                self.read(caller, key).await;
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        register::model()
    }
}
