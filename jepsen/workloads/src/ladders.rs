//! Writes new keys and reads them with ladders, which use the strong rung if it responds in time and a
//! weaker one otherwise. Each acknowledged write must be present exactly once at the end, even if its
//! strong attempt was abandoned. Each receipt must name a rung that was really met.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_client::ReadOptions;
use quorate_jepsen::{Model, Options};
use quorate_types::{Ladder, Level, Revision};
use serde_json::{Value as Json, json};

use crate::requests::{ONE, numbers, read_at, write_at};
use crate::{Caller, Response, Workload, name};

const WRITE: &str = "linearizable@200ms > eventual:quorum@150ms > eventual:one";
const READ: &str = "linearizable@200ms > eventual:one";
/// How many of the newest keys are read.
const RECENT_KEYS: usize = 30;

/// The `ladders` workload.
#[derive(Default)]
pub struct Ladders {
    newest: AtomicI64,
    /// Keys whose write was acknowledged as linearizable.
    strong: Mutex<BTreeSet<i64>>,
}

impl Ladders {
    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let key = self.newest.fetch_add(1, Ordering::Relaxed) + 1;
        let options = write_at(ladder(WRITE));
        let write = caller.call("add", None, json!(key), async {
            let written = client.put_with(name(key), key.to_string(), options).await?;
            Ok(Response::Done(json!(key), written))
        });
        let Some(written) = write.await else {
            return;
        };
        let is_strong = written.receipt.level == Some(Level::Linearizable);
        // A write has a revision if and only if it went through the log.
        if is_strong != (written.revision != Revision::default()) {
            let (level, revision) = (written.receipt.level, written.revision);
            caller.harness.report_violation(format!(
                "the write of {key} at {level:?} has unexpected revision {revision}"
            ));
        }
        if is_strong {
            self.strong.lock().insert(key);
        }
    }

    /// Reads one key and checks the result here, because the history has only reads of the whole set.
    async fn read(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let newest = self.newest.load(Ordering::Relaxed);
        let offset = caller.random.below(RECENT_KEYS);
        let key = newest - i64::try_from(offset).expect("the offset is below RECENT_KEYS");
        let was_strong = self.strong.lock().contains(&key);
        let options = ReadOptions { ladder: Some(ladder(READ)), ..ReadOptions::default() };
        let Ok(response) = client.get_with(name(key), options).await else {
            return;
        };
        let values = numbers(&response);
        let must_exist = was_strong && response.receipt.level == Some(Level::Linearizable);
        if (must_exist && values.is_empty()) || values.iter().any(|value| *value != key) {
            let level = response.receipt.level;
            caller
                .harness
                .report_violation(format!("a read of {key} at {level:?} returned {values:?}"));
        }
    }
}

fn ladder(text: &str) -> Ladder {
    text.parse().expect("the built-in ladders are valid")
}

#[async_trait]
impl Workload for Ladders {
    /// No retries: a retry could become a second write.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(50) {
            self.write(caller).await;
        } else {
            self.read(caller).await;
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        let client = caller.client(0);
        let newest = self.newest.load(Ordering::Relaxed);
        let read = caller.call("read", None, Json::Null, async {
            let mut values = Vec::new();
            for key in 1..=newest {
                let response = client.get_with(name(key), read_at(ONE)).await?;
                values.extend(numbers(&response));
            }
            Ok(Response::Done(json!(values), ()))
        });
        read.await;
    }

    fn model(&self) -> (Model, Options) {
        (Model::SetFull, Options::default())
    }
}
