//! Writes new keys and reads them with ladders, which use the strong rung if it responds in time and a
//! weaker one otherwise. Each acknowledged write must be present exactly once at the end, even if its
//! strong attempt was abandoned. Each receipt must name a rung that was really met.

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Copies, Ladder, Level, Revision};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::name;
use crate::caller::{Caller, Invocation, Response, numbers};

const WRITE: &str = "linearizable@200ms > eventual:quorum@150ms > eventual:one";
const READ: &str = "linearizable@200ms > eventual:one";
/// How many of the newest keys are read.
const RECENT_KEYS: usize = 30;
/// Maximum violations to record; more would be redundant.
const VIOLATIONS_MAX: usize = 20;

/// The `ladders` workload.
#[derive(Default)]
pub(super) struct Ladders {
    newest: AtomicI64,
    /// Keys whose write was acknowledged as linearizable.
    strong: Mutex<HashSet<i64>>,
    violations: Mutex<Vec<String>>,
}

impl Ladders {
    fn report_violation(&self, message: String) {
        let breaches = self.violations.lock();
        let mut breaches = breaches.expect("lock is not poisoned");
        if breaches.len() < VIOLATIONS_MAX {
            breaches.push(message);
        }
    }

    fn is_strong(&self, key: i64) -> bool {
        let strong = self.strong.lock();
        strong.expect("lock is not poisoned").contains(&key)
    }

    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let key = self.newest.fetch_add(1, Ordering::Relaxed) + 1;
        let invocation = Invocation {
            f: "add",
            key: None,
            value: json!(key),
        };
        let options = WriteOptions {
            ladder: Some(ladder(WRITE)),
            ..WriteOptions::default()
        };
        let write = caller.call(invocation, async {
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
            self.report_violation(format!(
                "the write of {key} at {level:?} has unexpected revision {revision}"
            ));
        }
        if is_strong {
            let strong = self.strong.lock();
            strong.expect("lock is not poisoned").insert(key);
        }
    }

    /// Reads one key and checks the result here, because the history has only reads of the whole set.
    async fn read(&self, caller: &mut Caller) {
        let client = caller.client(50);
        let newest = self.newest.load(Ordering::Relaxed);
        let offset = caller.random.below(RECENT_KEYS);
        let key = newest - i64::try_from(offset).expect("the offset is below RECENT_KEYS");
        let was_strong = self.is_strong(key);
        let options = ReadOptions {
            ladder: Some(ladder(READ)),
            ..ReadOptions::default()
        };
        let Ok(response) = client.get_with(name(key), options).await else {
            return;
        };
        let values = numbers(&response);
        let must_exist = was_strong && response.receipt.level == Some(Level::Linearizable);
        if (must_exist && values.is_empty()) || values.iter().any(|value| *value != key) {
            let level = response.receipt.level;
            self.report_violation(format!("a read of {key} at {level:?} returned {values:?}"));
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
        let invocation = Invocation {
            f: "read",
            key: None,
            value: Json::Null,
        };
        let newest = self.newest.load(Ordering::Relaxed);
        let read = caller.call(invocation, async {
            let mut values = Vec::new();
            for key in 1..=newest {
                let options = ReadOptions {
                    ladder: Some(Level::eventual(Copies::One).into()),
                    ..ReadOptions::default()
                };
                let response = client.get_with(name(key), options).await?;
                values.extend(numbers(&response));
            }
            Ok(Response::Done(json!(values), ()))
        });
        read.await;
    }

    fn breaches(&self) -> Vec<String> {
        let breaches = self.violations.lock();
        breaches.expect("lock is not poisoned").clone()
    }

    fn model(&self) -> (Model, Options) {
        (Model::SetFull, Options::default())
    }
}
