//! Writes values with a TTL and immediately overwrites them with values that have none. The new values
//! must persist, and replicas must agree on which values expired.
//!
//! Each caller writes increasing numbers to its own keys. It reads a key only while the last value has
//! no TTL, so a lower result means that the value was lost. Clients never observe expiry; the recovery
//! check verifies that all replicas removed the same values.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_client::WriteOptions;
use quorate_jepsen::{Model, Options};
use quorate_types::Level;
use serde_json::Value as Json;

use crate::keys::Versions;
use crate::requests::{read_at, write_at};
use crate::sessions::{read_version, write_version};
use crate::{Caller, Workload};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 30;
/// The number of keys of each process.
const KEYS: usize = 4;
/// The range of TTLs.
const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_millis(900);

/// The `expiring` workload.
#[derive(Default)]
pub struct Expiring {
    versions: Versions,
    /// The keys whose value is known to have no TTL.
    persistent: Mutex<BTreeSet<i64>>,
}

impl Expiring {
    /// Writes a key's next version. Returns whether it succeeded.
    async fn write(&self, caller: &mut Caller, key: i64, ttl: Option<Duration>) -> bool {
        self.persistent.lock().remove(&key);
        let (client, version) = (caller.client(RANDOM_NODE_PERCENT), self.versions.next(key));
        let options = WriteOptions { ttl, ..write_at(Level::Linearizable) };
        let written = write_version(caller, client, key, version, None, options).await;
        if written.is_some() && ttl.is_none() {
            self.persistent.lock().insert(key);
        }
        written.is_some()
    }
}

#[async_trait]
impl Workload for Expiring {
    async fn step(&self, caller: &mut Caller) {
        let key = caller.process * KEYS as i64 + caller.random.below(KEYS) as i64;
        let ttl = caller.random.between(TTL_MIN, TTL_MAX);
        let is_persistent = self.persistent.lock().contains(&key);
        match caller.random.below(100) {
            // Let this value expire.
            0..15 => _ = self.write(caller, key, Some(ttl)).await,
            15..55 => {
                if self.write(caller, key, Some(ttl)).await {
                    self.write(caller, key, None).await;
                }
            }
            _ if is_persistent => {
                let client = caller.client(RANDOM_NODE_PERCENT);
                let options = read_at(Level::Linearizable);
                read_version(caller, client, key, Json::Null, options).await;
            }
            _ => _ = self.write(caller, key, None).await,
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Sessions, Options::default())
    }
}
