//! Writes keys and reads them through an index on their values.
//!
//! At `linearizable` the keys are registers, and at each level with snapshots the index must match a
//! scan of the same snapshot. At an eventual level the keys have siblings: the final reads use the
//! index, and a quorum query must not find a value that a quorum write has replaced.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::{
    Client, ClientError, Entry, IndexOptions, QueryOptions, ReadOptions, ScanOptions, WriteOptions,
};
use quorate_jepsen::{Model, Options};
use quorate_types::query::Term;
use quorate_types::{Ack, Copies, Ladder, Level};
use serde_json::{Value as Json, json};

use super::keys::{Keys, name};
use super::{KEYSPACE, Workload, for_reads, siblings};
use crate::caller::{Caller, Invocation, Response, number};

const INDEX: &str = "by-value";
const RANDOM_NODE_PERCENT: usize = 30;
const SNAPSHOT_LEVELS: [&str; 3] = ["linearizable", "bounded:1s", "stale"];
/// A strict quorum, so that any two quorums intersect.
const QUORUM: Level = Level::Eventual {
    copies: Copies::Quorum,
    strict: true,
    ack: Ack::Disk,
};
const VIOLATIONS_MAX: usize = 10;
/// A run with fewer completed comparisons is inconclusive.
const COMPARISONS_MIN: u64 = 3;

/// The `index` workload.
pub(super) struct Index {
    keys: Keys,
    level: Level,
    /// The negative control: callers maintain their own index entries, and write each after its value.
    is_manual: bool,
    violations: Mutex<Vec<String>>,
    /// Completed comparisons of the index with a scan or with a replaced value.
    comparisons: AtomicU64,
}

fn read_options(ladder: Ladder) -> ReadOptions {
    ReadOptions {
        ladder: Some(ladder),
        ..ReadOptions::default()
    }
}

fn manual_entry_key(key: i64) -> String {
    format!("entry-{key}")
}

/// The values under which the index lists a key.
async fn indexed_values(client: &Client, key: i64, level: Level) -> Result<Vec<i64>, ClientError> {
    let mut options = QueryOptions::new(INDEX, Vec::new());
    options.scan.start = name(key).into();
    options.scan.end = [&options.scan.start[..], b"\0"].concat().into();
    options.scan.read = read_options(for_reads(level));
    let rows: Vec<Entry> = client.query_all(options).try_collect().await?;
    let mut values: Vec<i64> = rows.iter().map(|row| number(&row.value)).collect();
    values.sort_unstable();
    Ok(values)
}

impl Index {
    pub(super) fn new(level: Option<Level>, is_manual: bool) -> Self {
        Self {
            keys: Keys::new(4, 100),
            level: level.unwrap_or(Level::Linearizable),
            is_manual,
            violations: Mutex::default(),
            comparisons: AtomicU64::new(0),
        }
    }

    fn report_violation(&self, violation: String) {
        let mut violations = self.violations.lock().expect("lock is not poisoned");
        if violations.len() < VIOLATIONS_MAX {
            violations.push(violation);
        }
    }

    async fn write_register(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let value = self.keys.value();
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(value),
        };
        let put = async |key: Bytes| {
            let options = WriteOptions {
                ladder: Some(Level::Linearizable.into()),
                ..WriteOptions::default()
            };
            client.put_with(key, value.to_string(), options).await
        };
        let written = caller.call(invocation, async {
            put(name(key).into()).await?;
            Ok(Response::Done(json!(value), ()))
        });
        if written.await.is_some() && self.is_manual {
            // If this fails, the entry stays stale, which is typical of such an index.
            let _ = put(manual_entry_key(key).into()).await;
        }
    }

    async fn read(&self, caller: &mut Caller, f: &str, key: i64, level: Level) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let invocation = Invocation {
            f,
            key: Some(key),
            value: Json::Null,
        };
        let read = caller.call(invocation, async {
            let values = if self.is_manual {
                let response = client.get_with(manual_entry_key(key), read_options(level.into()));
                Vec::from_iter(response.await?.entry.map(|entry| number(&entry.value)))
            } else {
                indexed_values(&client, key, level).await?
            };
            if level.is_eventual() {
                return Ok(Response::Done(json!(values), ()));
            }
            if values.len() > 1 {
                self.report_violation(format!(
                    "the index has key {key} under several values: {values:?}"
                ));
            }
            Ok(Response::Done(json!(values.first()), ()))
        });
        read.await;
    }

    /// Compares the whole index with a scan of the same snapshot.
    async fn compare(&self, client: &Client, level: &str) -> Result<(), ClientError> {
        let mut read = read_options(level.parse().expect("the built-in levels are valid"));
        let mut options = QueryOptions::new(INDEX, Vec::new());
        options.scan.read = read.clone();
        let first = client.query(options.clone()).await?;
        let mut indexed: Vec<Entry> = first.rows.into_iter().map(|(_, row)| row).collect();
        options.scan.page_token = first.next_page_token;
        if !options.scan.page_token.is_empty() {
            indexed.extend(client.query_all(options).try_collect::<Vec<_>>().await?);
        }
        indexed.sort_by(|one, other| one.key.cmp(&other.key));
        if first.at.is_none() {
            return Ok(());
        }
        read.at = Some(first.at);
        let scan = ScanOptions {
            read,
            ..ScanOptions::default()
        };
        let mut scanned: Vec<Entry> = client.scan_all(scan).try_collect().await?;
        scanned.sort_by(|one, other| one.key.cmp(&other.key));
        self.comparisons.fetch_add(1, Ordering::Relaxed);
        if indexed != scanned {
            let lacking = |all: &[Entry], other: &[Entry]| {
                Vec::from_iter(all.iter().filter(|row| !other.contains(row)).cloned())
            };
            let (missed, extra) = (lacking(&scanned, &indexed), lacking(&indexed, &scanned));
            let at = first.at;
            self.report_violation(format!(
                "at {level}, revision {at}, the index lacks {missed:?} and has extra entries {extra:?}"
            ));
        }
        Ok(())
    }

    /// Replaces a key's last seen values, and checks that the index no longer has them.
    async fn replace(&self, caller: &mut Caller, key: i64) -> Result<(), ClientError> {
        let seen = caller.last_reads.get(&key).cloned().unwrap_or_default();
        let value = Some(self.keys.value());
        if !siblings::write(caller, "write", key, value, QUORUM.into()).await {
            return Ok(());
        }
        let client = caller.client(100);
        for replaced in seen.values {
            let mut options = QueryOptions::equal(INDEX, Term::text(replaced.to_string()));
            options.scan.read = read_options(for_reads(QUORUM));
            if !client.query(options).await?.rows.is_empty() {
                self.report_violation(format!(
                    "the index still lists the replaced value {replaced}"
                ));
            }
            self.comparisons.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}

#[async_trait]
impl Workload for Index {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        let admin = client.admin();
        let created = admin.create_index(KEYSPACE, INDEX, IndexOptions::on("value"));
        admin.await_index(KEYSPACE, &created.await?, |_| {}).await?;
        Ok(())
    }

    /// No retries at eventual levels: a duplicate write could resurrect a replaced value.
    fn retries(&self) -> bool {
        !self.level.is_eventual()
    }

    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        // Faults may make a comparison fail. `evidence_gap` requires that enough of them complete.
        match (self.level.is_eventual(), caller.random.below(100)) {
            (false, 0..45) => self.write_register(caller, key).await,
            (false, 45..95) => self.read(caller, "read", key, self.level).await,
            (false, _) => {
                let level = *caller.random.pick(&SNAPSHOT_LEVELS);
                let _ = self.compare(&caller.client(100), level).await;
            }
            (true, 0..40) => {
                siblings::read(caller, "read", key, read_options(for_reads(self.level))).await;
            }
            (true, 40..80) => {
                let value = caller.random.percent(85).then(|| self.keys.value());
                let f = if value.is_some() { "write" } else { "delete" };
                siblings::write(caller, f, key, value, self.level.into()).await;
            }
            (true, _) => drop(self.replace(caller, key).await),
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        if self.level.is_eventual() {
            for key in self.keys.used() {
                let level = Level::eventual(Copies::One);
                self.read(caller, "final-read", key, level).await;
            }
        }
    }

    fn breaches(&self) -> Vec<String> {
        let breaches = self.violations.lock().expect("lock is not poisoned");
        breaches.clone()
    }

    fn evidence_gap(&self) -> Option<String> {
        let count = self.comparisons.load(Ordering::Relaxed);
        (count < COMPARISONS_MIN).then(|| {
            format!("{count} index comparisons completed; the minimum is {COMPARISONS_MIN}")
        })
    }

    fn model(&self) -> (Model, Options) {
        if self.level.is_eventual() {
            return (Model::Causal, Options::default());
        }
        let options = Options {
            independent: true,
            ..Options::default()
        };
        (Model::CasRegister, options)
    }
}
