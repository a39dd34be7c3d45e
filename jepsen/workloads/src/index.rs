//! Writes keys and reads them through an index on their values.
//!
//! At each level with snapshots the index must match a scan of the same snapshot, and so it must at every node
//! after recovery. Where keys have siblings, a quorum query must not find a value that a quorum write has replaced.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::TryStreamExt;
use quorate_client::{Client, ClientError, Entry, IndexOptions, QueryOptions};
use quorate_jepsen::{Model, Options};
use quorate_proto::v1::index::State;
use quorate_types::query::Term;
use quorate_types::{Level, Revision};
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use crate::mixed::Mixed;
use crate::register::Register;
use crate::requests::{ONE, QUORUM, number, read_at};
use crate::siblings::{self, RANDOM_NODE_PERCENT, Siblings};
use crate::{Caller, Harness, Keys, Response, Workload, name};

const INDEX: &str = "by-value";
/// Rows per page. It is small so that queries span many pages.
const PAGE_ROWS: u32 = 5;
const SNAPSHOT_LEVELS: [Level; 3] =
    [Level::Linearizable, Level::Bounded(Duration::from_secs(1)), Level::Stale];
/// Maximum time for a healthy cluster to build the index and serve a query.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A run with fewer completed comparisons proves too little.
const COMPARISONS_MIN: u64 = 3;

/// The workload that writes the indexed keys.
pub enum Indexed {
    /// Registers, which are read only through the index.
    Registers(Register),
    /// The negative control: callers maintain their own index entries, and write each after its value.
    Manual(Register),
    /// Registers whose values compete for the terms of a unique index.
    Unique(Register),
    /// Keys in both stores.
    Mixed(Mixed),
    /// Keys in the eventual store. Their final reads also use the index.
    Siblings(Siblings),
}

/// The `index` workload.
pub struct Index {
    indexed: Indexed,
    rebuilds: bool,
    /// Completed comparisons of the index with a scan or with a replaced value.
    comparisons: AtomicU64,
}

fn manual_entry_key(key: i64) -> String {
    format!("entry-{key}")
}

fn whole_index(level: Level) -> QueryOptions {
    let mut options = QueryOptions::new(INDEX, Vec::new());
    (options.scan.read, options.scan.limit) = (read_at(level), PAGE_ROWS);
    options
}

/// Returns the rows of all pages, and their snapshot's revision.
async fn query(
    harness: &dyn Harness,
    client: &Client,
    mut options: QueryOptions,
) -> Result<(Vec<Entry>, Revision), ClientError> {
    let (mut rows, mut page_tokens, mut snapshot) = (Vec::new(), BTreeSet::new(), None);
    loop {
        let page = client.query(options.clone()).await?;
        rows.extend(page.rows.into_iter().map(|(_, row)| row));
        // If the first page has no snapshot, that of a later page does not cover its rows.
        let at = *snapshot.get_or_insert(page.at);
        options.scan.page_token = page.next_page_token;
        let is_repeated = !page_tokens.insert(options.scan.page_token.clone());
        if is_repeated {
            harness.report_violation("a query returned to an earlier page".to_owned());
        }
        if is_repeated || options.scan.page_token.is_empty() {
            return Ok((rows, at));
        }
    }
}

impl Index {
    /// If it `rebuilds`, callers create the index concurrently with other calls, and occasionally drop it.
    pub fn new(mut indexed: Indexed, rebuilds: bool) -> Self {
        if let Indexed::Unique(register) = &mut indexed {
            register.has_terms = true;
        }
        Self { indexed, rebuilds, comparisons: AtomicU64::new(0) }
    }

    fn base(&self) -> (&dyn Workload, &Keys) {
        match &self.indexed {
            Indexed::Registers(it) | Indexed::Manual(it) | Indexed::Unique(it) => (it, &it.keys),
            Indexed::Mixed(it) => (it, &it.keys),
            Indexed::Siblings(it) => (it, &it.keys),
        }
    }

    fn has_siblings(&self) -> bool {
        matches!(self.indexed, Indexed::Mixed(_) | Indexed::Siblings(_))
    }

    /// Whether the index is ready. Starts building it if it does not exist.
    async fn is_ready(&self, client: &Client) -> Result<bool, ClientError> {
        let unique = matches!(self.indexed, Indexed::Unique(_));
        let mut options = IndexOptions::on(if unique { "substr(value, 1, 5)" } else { "value" });
        options.unique = unique;
        let admin = client.admin();
        let index = admin.create_index(client.keyspace_name(), INDEX, options);
        Ok(index.await?.state() == State::Ready)
    }

    /// Reads one key through the index.
    async fn read(&self, caller: &mut Caller, f: &str, key: i64, level: Level) {
        let (client, harness) = (caller.client(RANDOM_NODE_PERCENT), caller.harness.clone());
        let read = caller.call(f, Some(key), Json::Null, async {
            let rows = if let Indexed::Manual(_) = self.indexed {
                let response = client.get_with(manual_entry_key(key), read_at(level));
                Vec::from_iter(response.await?.entry)
            } else {
                let mut options = whole_index(level);
                options.scan.start = name(key).into();
                options.scan.end = format!("{}\0", name(key)).into();
                query(&*harness, &client, options).await?.0
            };
            let mut values: Vec<i64> = rows.iter().map(|row| number(&row.value)).collect();
            values.sort_unstable();
            if self.has_siblings() {
                return Ok(Response::Done(json!(values), ()));
            }
            if values.len() > 1 {
                harness.report_violation(format!(
                    "the index has key {key} under several values: {values:?}"
                ));
            }
            Ok(Response::Done(json!(values.first()), ()))
        });
        read.await;
    }

    /// Compares the whole index with a scan of the same snapshot, or of a quiescent cluster. Returns `None`
    /// if the comparison could not be made, for example because a request failed.
    async fn compare(&self, caller: &mut Caller, level: Level, is_quiescent: bool) -> Option<()> {
        let (client, harness) = (caller.pinned_client(100), &*caller.harness);
        let mut options = whole_index(level);
        options.first_values = true;
        let (mut indexed, at) = query(harness, &client, options.clone()).await.ok()?;
        if at.is_none() && !is_quiescent {
            return None;
        }
        (options.scan.read.at, options.scan.limit) = (Some(at), 0);
        let mut scanned: Vec<Entry> = client.scan_all(options.scan).try_collect().await.ok()?;
        for rows in [&mut indexed, &mut scanned] {
            rows.sort_by(|one, other| one.key.cmp(&other.key));
        }
        if indexed != scanned {
            let lacking = |all: &[Entry], other: &[Entry]| {
                Vec::from_iter(all.iter().filter(|row| !other.contains(row)).cloned())
            };
            let (missed, extra) = (lacking(&scanned, &indexed), lacking(&indexed, &scanned));
            let node = caller.selected.unwrap_or_default();
            harness.report_violation(format!(
                "at node {node}, {level}, revision {at}, the index lacks {missed:?} and has extra entries {extra:?}"
            ));
        }
        let (mut values, mut terms) = (scanned.iter().map(|it| number(&it.value)), BTreeSet::new());
        if let Indexed::Unique(_) = self.indexed
            && let Some(value) = values.find(|value| !terms.insert(value / 10))
        {
            harness.report_violation(format!("two keys have the term of {value}"));
        }
        Some(())
    }

    /// Replaces a key's last seen values, and checks that the index no longer has them.
    async fn replace(&self, caller: &mut Caller, f: &str, key: i64) {
        let seen = caller.last_reads.get(&key).cloned().unwrap_or_default();
        let value = Some(self.base().1.value());
        if !siblings::write(caller, f, key, value, QUORUM.into()).await {
            return;
        }
        for replaced in seen.values {
            let mut options = QueryOptions::equal(INDEX, Term::text(replaced.to_string()));
            options.scan = whole_index(QUORUM).scan;
            let (client, harness) = (caller.client(100), &*caller.harness);
            let Ok((rows, _)) = query(harness, &client, options).await else {
                continue;
            };
            self.comparisons.fetch_add(1, Ordering::Relaxed);
            // The second key of a transaction may still have that value.
            if rows.iter().any(|row| row.key == name(key)) {
                harness
                    .report_violation(format!("the index returned {replaced}, which was replaced"));
            }
        }
    }
}

#[async_trait]
impl Workload for Index {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        // `finish` reports an index that never becomes ready.
        while !self.rebuilds && !self.is_ready(client).await? && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn retries(&self) -> bool {
        self.base().0.retries()
    }

    async fn step(&self, caller: &mut Caller) {
        use Indexed::{Manual, Mixed, Registers, Siblings, Unique};
        let (base, keys) = self.base();
        let key = keys.key(&mut caller.random);
        match (&self.indexed, caller.random.below(100)) {
            (Registers(_) | Manual(_) | Unique(_) | Mixed(_), 0..10) => {
                let level = *caller.random.pick(&SNAPSHOT_LEVELS);
                // Faults may make a comparison fail. `evidence_gap` requires that enough of them complete.
                if self.compare(caller, level, false).await.is_some() {
                    self.comparisons.fetch_add(1, Ordering::Relaxed);
                }
            }
            (_, 10..13) if self.rebuilds => {
                let client = caller.client(100);
                if matches!(self.is_ready(&client).await, Ok(true)) && caller.random.percent(4) {
                    _ = client.admin().drop_index(client.keyspace_name(), INDEX).await;
                }
            }
            (Registers(register) | Manual(register), 55..) => {
                if let Some(value) = register.write(caller, key).await
                    && let Manual(_) = self.indexed
                {
                    // If this fails, the entry stays stale, which is typical of such an index.
                    let client = caller.client(0);
                    _ = client.put(manual_entry_key(key), value.to_string()).await;
                }
            }
            (Registers(_) | Manual(_), _) | (Mixed(_), 13..33) => {
                self.read(caller, "read", key, Level::Linearizable).await;
            }
            (Mixed(_), 33..47) => self.replace(caller, "eventual-write", key).await,
            (Siblings(_), 27..47) => self.replace(caller, "write", key).await,
            (Unique(_) | Mixed(_) | Siblings(_), _) => base.step(caller).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        let level = if self.has_siblings() { ONE } else { Level::Linearizable };
        let client = caller.client(0);
        let deadline = Instant::now() + caller.harness.scaled(READY_TIMEOUT);
        while !matches!(self.is_ready(&client).await, Ok(true))
            || self.compare(caller, level, true).await.is_none()
        {
            if Instant::now() >= deadline {
                let violation =
                    format!("node {} served no query", caller.selected.unwrap_or_default());
                return caller.harness.report_stall(violation);
            }
            sleep(POLL_INTERVAL).await;
        }
        if let Indexed::Siblings(siblings) = &self.indexed {
            siblings.finish(caller).await;
            for key in siblings.keys.used() {
                self.read(caller, "final-read", key, ONE).await;
            }
        }
    }

    fn evidence_gap(&self) -> Option<String> {
        let count = self.comparisons.load(Ordering::Relaxed);
        (count < COMPARISONS_MIN).then(|| {
            format!("{count} index comparisons completed; the minimum is {COMPARISONS_MIN}")
        })
    }

    fn model(&self) -> (Model, Options) {
        self.base().0.model()
    }
}
