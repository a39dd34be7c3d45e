//! Compares the options, contents and indexes of keyspaces with the model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::{Entry, QueryOptions, ReadOptions, ScanOptions, TypedValue};
use quorate_proto::v1::index::State;
use quorate_types::Timestamp;
use tokio::time::{Instant, sleep};

use crate::model::{Address, Expiry, Keyspace, TIME_TOLERANCE, options_of};
use crate::run::{OrViolation, POLL_INTERVAL, Run, TIMEOUT, Target, Verdict};
use crate::writes::{LEASE_TTL, all_replicas};

/// The time that an undisturbed cluster has to delete an expired key.
const DELETION_DELAY: Duration = Duration::from_secs(15);

/// What a cluster returned for an address.
#[derive(Debug)]
struct Observed {
    /// More than one if there are siblings.
    values: Vec<String>,
    /// `None` for parts of counters, sets and maps, whose expiry is not reported.
    expires_at: Option<Option<Timestamp>>,
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn scan_options(keyspace: &Keyspace) -> ScanOptions {
    ScanOptions {
        read: if keyspace.is_strong() { ReadOptions::default() } else { all_replicas() },
        ..ScanOptions::default()
    }
}

impl Run {
    pub async fn compare_all(&mut self) -> Verdict {
        for target in Vec::from_iter(self.model.keys().copied()) {
            self.compare(target).await?;
        }
        Ok(())
    }

    /// Waits until all leases and short TTLs must have ended.
    pub async fn await_expiries(&mut self) {
        let horizon = self.now().saturating_add(LEASE_TTL);
        let mut cells = self.model.values().flat_map(|keyspace| keyspace.contents.values());
        if cells.any(|cell| !cell.is_live(horizon)) {
            sleep(LEASE_TTL + DELETION_DELAY + TIME_TOLERANCE).await;
        }
    }

    /// Compares a keyspace. If it is linked, waits until it matches in both clusters.
    pub async fn compare(&mut self, target: Target) -> Verdict {
        self.log(format!("compare {target}"));
        if !self.links.contains_key(target.name) {
            return self.compare_one(target).await;
        }
        self.set_partitioned(false);
        let (deadline, mut pause) = (Instant::now() + TIMEOUT, POLL_INTERVAL);
        let cluster = self.links[target.name].cluster;
        let runner = Target { cluster, ..target };
        let since = self.now();
        loop {
            let progress = self.link_progress(runner).await?;
            let result = async {
                if progress.complete < since.0 || progress.is_comparing {
                    return Err(format!("the link of {runner} does not catch up"));
                }
                self.compare_one(runner.peer()).await?;
                self.compare_one(runner).await
            };
            match result.await {
                Ok(()) => break,
                Err(violation) if Instant::now() > deadline => {
                    return Err(format!("{violation}; link: {progress:?}"));
                }
                Err(_) => sleep(pause).await,
            }
            pause = pause.mul_f32(1.5);
        }
        self.links.get_mut(target.name).unwrap().writers.clear();
        Ok(())
    }

    /// Compares a keyspace in one cluster, without waiting for its link.
    pub async fn compare_one(&self, target: Target) -> Verdict {
        let keyspace = &self.model[&target];
        let described = self.admin(target).keyspace(target.name).await;
        let described = described.or_violation("describe a keyspace")?;
        let options = options_of(&described.ok_or(format!("{target} does not exist"))?);
        if let Some((name, value)) =
            options.iter().find(|(name, value)| keyspace.option(name) != *value)
        {
            let expected = keyspace.option(name);
            return Err(format!("{target} has {name}={value:?}, not {expected:?}"));
        }
        let started = self.now();
        self.await_applied(target).await?;
        let mut observed = self.read(target).await?;
        for (address, cell) in &keyspace.contents {
            let Some(mut found) = observed.remove(address) else {
                if cell.is_live(self.now()) {
                    return Err(format!("{target} has lost {address:?}: {cell:?}"));
                }
                continue;
            };
            if keyspace.may_have_equal_siblings {
                found.values.dedup();
            }
            if found.values != [cell.value.as_str()]
                || !self.is_expiry_valid(cell.expiry, &found, started)
            {
                return Err(format!("{target} has {address:?}: {found:?}, not {cell:?}"));
            }
        }
        if let Some((address, found)) = observed.first_key_value() {
            return Err(format!("{target} has {address:?}: {found:?}, which should not exist"));
        }
        self.compare_indexes(target).await
    }

    /// Whether a value that was found at `now` has the right expiry, and has not outlived it.
    fn is_expiry_valid(&self, expiry: Expiry, found: &Observed, now: Timestamp) -> bool {
        let may_remain =
            |end: Timestamp| now < end.max(self.disrupted_at).saturating_add(DELETION_DELAY);
        match expiry {
            Expiry::Never => found.expires_at.flatten().is_none(),
            Expiry::Between(from, to) => {
                let window = from.saturating_sub(TIME_TOLERANCE)..to.saturating_add(TIME_TOLERANCE);
                // A copy cannot store an expiry in the past.
                let is_reported = |at: Option<Timestamp>| {
                    at.is_some_and(|at| {
                        window.contains(&at) || to < at && at <= now.saturating_add(TIME_TOLERANCE)
                    })
                };
                may_remain(to) && found.expires_at.is_none_or(is_reported)
            }
            Expiry::Lease { until, .. } => {
                may_remain(until.max(self.disrupted_at.saturating_add(LEASE_TTL)))
            }
        }
    }

    /// Makes the next read of all replicas include the committed writes of a mixed keyspace. A view has only
    /// what its replica has applied, and after a power failure of all nodes that may require an election.
    pub async fn await_applied(&self, target: Target) -> Verdict {
        if self.model[&target].option("mode") == "mixed" {
            let client = self.client(target);
            let scan = client.scan_all(ScanOptions::default()).try_collect::<Vec<Entry>>();
            scan.await.or_violation("read the committed state")?;
        }
        Ok(())
    }

    async fn read(&self, target: Target) -> Verdict<BTreeMap<Address, Observed>> {
        let (client, keyspace) = (self.client(target), &self.model[&target]);
        let entries = client.scan_all(scan_options(keyspace)).try_collect::<Vec<Entry>>();
        let mut observed = BTreeMap::new();
        for entry in entries.await.or_violation(&format!("scan {target}"))? {
            let mut add = |part: &Bytes, values, expires_at| {
                observed.insert((text(&entry.key), text(part)), Observed { values, expires_at });
            };
            let whole = &Bytes::new();
            if keyspace.is_strong() {
                add(whole, vec![text(&entry.value)], Some(entry.expires_at));
                continue;
            }
            let got = client.get_with(entry.key.clone(), all_replicas()).await;
            let got = got.or_violation(&format!("read {target}"))?;
            match (got.typed, got.entry) {
                (Some(TypedValue::Counter(sum)), _) => add(whole, vec![sum.to_string()], None),
                (Some(TypedValue::Set(elements)), _) => {
                    elements.iter().for_each(|element| add(element, vec![String::new()], None));
                }
                (Some(TypedValue::Map(fields)), _) => {
                    for (name, field) in fields {
                        add(&name, field.values.iter().map(text).collect(), None);
                    }
                }
                (None, Some(first)) => {
                    let all = [&first].into_iter().chain(&got.siblings);
                    add(whole, all.map(|it| text(&it.value)).collect(), Some(first.expires_at));
                }
                (None, None) => {}
            }
        }
        Ok(observed)
    }

    /// Checks that each index exists, and returns exactly the keys of the model.
    async fn compare_indexes(&self, target: Target) -> Verdict {
        let (client, keyspace) = (self.client(target), &self.model[&target]);
        let admin = client.admin();
        let listed = admin.list_indexes(target.name).await.or_violation("list indexes")?;
        let names = BTreeMap::from_iter(listed.iter().map(|it| (it.name.clone(), it.unique)));
        if names != keyspace.indexes {
            return Err(format!("{target} has the indexes {names:?}, not {:?}", keyspace.indexes));
        }
        for index in listed {
            let built = admin.await_index(target.name, &index, |_| ()).await;
            let built = built.or_violation("build an index")?.unwrap_or_default();
            if built.state() != State::Ready {
                return Err(format!("an index of {target} has failed: {built:?}"));
            }
            let mut keys = BTreeSet::new();
            let mut query = QueryOptions::new(&index.name, Vec::new());
            query.scan = scan_options(keyspace);
            loop {
                let page = client.query(query.clone()).await.or_violation("query an index")?;
                keys.extend(page.rows.iter().map(|(_, entry)| text(&entry.key)));
                if page.next_page_token.is_empty() {
                    break;
                }
                query.scan.page_token = page.next_page_token;
            }
            for ((key, _), cell) in &keyspace.contents {
                if !keys.remove(key) && cell.is_live(self.now()) {
                    return Err(format!("the index {} of {target} lacks {key}", index.name));
                }
            }
            if !keys.is_empty() {
                return Err(format!("the index {} of {target} also has {keys:?}", index.name));
            }
        }
        Ok(())
    }
}
