//! An eventual write to a quorum of primaries, followed by fenced reads at other nodes, which must all
//! see it. Each key is written once, so with fences it is a linearizable register. The negative control
//! writes at `eventual:one` and omits the fences, so reads miss the write until the log absorbs it.

use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Ack, Copies, Ladder, Level};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::name;
use crate::caller::{Caller, Invocation, Response, number};

/// How many times the writer reads a key after writing it.
const READS: usize = 2;
/// How many of the newest keys other callers read.
const RECENT_KEYS: i64 = 6;
const WRITE: Level = Level::Eventual {
    copies: Copies::Quorum,
    strict: true,
    ack: Ack::Disk,
};

/// The `fence` workload.
pub(super) struct Fence {
    fenced: bool,
    newest: AtomicI64,
}

impl Fence {
    pub(super) fn new(fenced: bool) -> Self {
        Self {
            fenced,
            newest: AtomicI64::new(0),
        }
    }

    async fn write(&self, caller: &mut Caller, key: i64) -> bool {
        let client = caller.client(50);
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(key),
        };
        let options = WriteOptions {
            ladder: Some(Ladder::from(if self.fenced {
                WRITE
            } else {
                Level::eventual(Copies::One)
            })),
            ..WriteOptions::default()
        };
        let write = caller.call(invocation, async {
            client.put_with(name(key), key.to_string(), options).await?;
            Ok(Response::Done(json!(key), ()))
        });
        write.await.is_some()
    }

    async fn read(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(100);
        let invocation = Invocation {
            f: "read",
            key: Some(key),
            value: Json::Null,
        };
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            fence: self.fenced,
            ..ReadOptions::default()
        };
        caller
            .call(invocation, async {
                let response = client.get_with(name(key), options).await?;
                let value = response.entry.map(|entry| number(&entry.value));
                Ok(Response::Done(json!(value), ()))
            })
            .await;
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
            let newest = self.newest.load(Ordering::Relaxed);
            let offset = caller.random.below(RECENT_KEYS as usize) as i64;
            return self.read(caller, (newest - offset).max(0)).await;
        }
        let key = self.newest.fetch_add(1, Ordering::Relaxed) + 1;
        if self.write(caller, key).await {
            for _ in 0..READS {
                self.read(caller, key).await;
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options {
            independent: true,
            ..Options::default()
        };
        (Model::CasRegister, options)
    }
}
