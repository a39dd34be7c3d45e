//! Writers that record every write with its outcome, and a check of the cluster's contents against that
//! record.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::TryStreamExt;
use quorate_client::{Client, ScanOptions};
use quorate_types::Effect;
use tokio::task::JoinHandle;

use crate::harness::wait_until;

/// Number of keys that each writer overwrites in turn, in addition to the keys it writes once.
const KEYS_REWRITTEN: u64 = 10;
/// Pause after a failed write, to avoid flooding a cluster that is down.
const ERROR_BACKOFF: Duration = Duration::from_millis(5);

/// The outcome of a write as reported to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    Acknowledged,
    Unknown,
    Refused,
}

/// One write to a key. Each key has a single writer, so its writes are ordered.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub value: String,
    pub outcome: WriteOutcome,
}

/// All writes, by key.
pub type Ledger = HashMap<String, Vec<Attempt>>;

/// Clients that write until they are stopped.
pub struct Load {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Ledger>>,
}

impl Load {
    /// Starts one writer for each client; all their keys begin with `prefix`.
    pub fn start(clients: Vec<Client>, prefix: &str) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(AtomicU64::new(0));
        let writers = clients.into_iter().enumerate().map(|(number, client)| {
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            tokio::spawn(write(client, format!("{prefix}{number}/"), stop, acknowledged))
        });
        Load { writers: writers.collect(), stop, acknowledged }
    }

    /// Writes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::Acquire)
    }

    /// Waits until `count` more writes have been acknowledged.
    pub async fn wait_for_writes(&self, description: &str, count: u64, timeout: Duration) {
        let goal = self.acknowledged() + count;
        wait_until(description, timeout, async || self.acknowledged() >= goal).await;
    }

    /// Stops the writers and returns all of their writes.
    pub async fn finish(self) -> Ledger {
        self.stop.store(true, Ordering::Release);
        let mut all = Ledger::new();
        for writer in self.writers {
            all.extend(writer.await.unwrap());
        }
        all
    }
}

async fn write(
    client: Client,
    prefix: String,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> Ledger {
    let mut ledger = Ledger::new();
    for number in 0_u64.. {
        if stop.load(Ordering::Acquire) {
            break;
        }
        let key = match number % 2 {
            0 => format!("{prefix}once-{number}"),
            _ => format!("{prefix}again-{}", number / 2 % KEYS_REWRITTEN),
        };
        let value = format!("{prefix}value-{number}");
        let outcome = match client.put(key.clone(), value.clone()).await {
            Ok(_) => {
                acknowledged.fetch_add(1, Ordering::AcqRel);
                WriteOutcome::Acknowledged
            }
            Err(error) => {
                tokio::time::sleep(ERROR_BACKOFF).await;
                match error.effect() {
                    Effect::None => WriteOutcome::Refused,
                    Effect::Unknown | Effect::Applied => WriteOutcome::Unknown,
                }
            }
        };
        ledger.entry(key).or_default().push(Attempt { value, outcome });
    }
    ledger
}

/// Reads all keys under the prefix linearizably and checks them against the ledger. Returns the number of
/// acknowledged writes.
pub async fn check(client: &Client, prefix: &str, ledger: &Ledger) -> usize {
    let mismatches = differences(client, prefix, ledger).await;
    assert!(mismatches.is_empty(), "{} wrong: {:#?}", mismatches.len(), mismatches);
    let acknowledged = ledger.values().flatten();
    acknowledged.filter(|attempt| attempt.outcome == WriteOutcome::Acknowledged).count()
}

/// Describes each key whose linearizably read value is inconsistent with the ledger.
pub async fn differences(client: &Client, prefix: &str, ledger: &Ledger) -> Vec<String> {
    let mut stored = scan(client, prefix).await;
    let mut mismatches = Vec::new();
    for (key, attempts) in ledger {
        let found = stored.remove(key);
        if !is_valid_value(found.as_deref(), attempts) {
            let tail = &attempts[attempts.len().saturating_sub(4)..];
            mismatches.push(format!("{key}: found {found:?} after {tail:?}"));
        }
    }
    mismatches.extend(stored.iter().map(|(k, v)| format!("{k}={v:?} never written")));
    mismatches
}

/// Whether the value is from the last acknowledged write, or from a write with an unknown outcome, which may
/// have been applied later.
fn is_valid_value(found: Option<&str>, attempts: &[Attempt]) -> bool {
    let last = attempts.iter().rfind(|attempt| attempt.outcome == WriteOutcome::Acknowledged);
    let Some(found) = found else {
        return last.is_none();
    };
    let unknown = attempts.iter().filter(|attempt| attempt.outcome == WriteOutcome::Unknown);
    last.into_iter().chain(unknown).any(|attempt| attempt.value == found)
}

async fn scan(client: &Client, prefix: &str) -> HashMap<String, String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    client
        .scan_all(ScanOptions::prefix(prefix.to_owned()))
        .map_ok(|entry| (text(&entry.key), text(&entry.value)))
        .try_collect()
        .await
        .unwrap()
}
