//! Bounded-staleness reads at any node. Each caller writes increasing numbers to its own key and reads
//! all callers' keys. The value read is therefore the version, and each missed write has a known
//! acknowledgement time.

use std::time::Duration;

use async_trait::async_trait;
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::json;

use crate::keys::Versions;
use crate::requests::{read_at, write_at};
use crate::sessions::{read_version, write_version};
use crate::{Caller, Workload};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 60;
const DEFAULT_AGE: Duration = Duration::from_millis(1_200);

/// The `bounded` workload.
pub struct Bounded {
    age: Duration,
    /// The last version attempted for each key. Only one process writes a key.
    versions: Versions,
}

impl Bounded {
    /// Reads with the bound of `level`, if it has one.
    pub fn new(level: Option<Level>) -> Self {
        let age = match level {
            Some(Level::Bounded(age)) => age,
            Some(_) | None => DEFAULT_AGE,
        };
        Self { age, versions: Versions::default() }
    }
}

#[async_trait]
impl Workload for Bounded {
    async fn step(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        if caller.random.percent(40) {
            let (key, options) = (caller.process, write_at(Level::Linearizable));
            write_version(caller, client, key, self.versions.next(key), None, options).await;
        } else if let Some(key) = self.versions.random_key(&mut caller.random) {
            let bound = json!({"bound_ms": self.age.as_millis() as u64});
            let options = read_at(Level::Bounded(self.age));
            read_version(caller, client, key, bound, options).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Bounded, Options::default())
    }
}
