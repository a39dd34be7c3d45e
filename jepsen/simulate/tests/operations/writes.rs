//! Steps that write keys. Writes are sequential, and eventual ones go to all replicas, so that the model
//! needs no concurrency.

use std::time::Duration;

use quorate_client::{Client, ClientError, Operation, ReadOptions, Txn, WriteOptions};
use quorate_types::{Effect, Reason, Revision, Timestamp};
use tokio::time::sleep;

use crate::model::{Cell, Contents, Expiry, TIME_TOLERANCE};
use crate::run::{OrViolation, Run, Target, Verdict};

pub const KEYS: [&str; 6] = ["a/1", "a/2", "b/1", "c/1", "c/2", "d/1"];
pub const LEASE_TTL: Duration = Duration::from_secs(10);
pub const SHORT_TTL: Duration = Duration::from_secs(6);
/// Keys outside a lease's range are deleted within this time after a revocation.
const REVOCATION_DELAY: Duration = Duration::from_secs(2);
pub const LONG_TTL: Duration = Duration::from_secs(3_600);

/// Options for a read that sees every write of this test to an eventual store.
pub fn all_replicas() -> ReadOptions {
    ReadOptions { ladder: "eventual:all".parse().ok(), ..ReadOptions::default() }
}

/// One write of one key.
struct Write {
    target: Target,
    client: Client,
    key: &'static str,
    options: WriteOptions,
    started: Timestamp,
}

impl Run {
    /// Writes a few keys.
    pub async fn write(&mut self, mut target: Target) -> Verdict {
        if self.is_copy(target) {
            let refused = self.client(target).put(KEYS[0], "{}").await.is_err();
            if !refused {
                return Err(format!("the copy {target} accepted a write"));
            }
            target = target.peer();
        }
        for _ in 0..=self.below(3) {
            let key = self.pick(&self.mix.keys.clone());
            if self.claim_key(target, key) {
                self.write_key(target, key).await?;
                self.maybe_interrupt(target).await?;
            }
        }
        Ok(())
    }

    /// Writes some of the keys that can be written without a conflict, and causes no faults.
    pub async fn write_some_keys(&mut self, target: Target) -> Verdict {
        let target = if self.is_copy(target) { target.peer() } else { target };
        for key in self.mix.keys.clone() {
            if !self.one_in(3) && self.claim_key(target, key) {
                self.write_key(target, key).await?;
            }
        }
        Ok(())
    }

    async fn touch(&mut self, target: Target, key: &'static str) -> Verdict {
        let ttl = self.pick(&[SHORT_TTL, LONG_TTL, LONG_TTL]);
        let fence = !self.model[&target].is_strong();
        let options = WriteOptions { ttl: Some(ttl), fence, ..WriteOptions::default() };
        let write =
            Write { target, client: self.client(target), key, options, started: self.now() };
        let touched = write.client.touch_with(key, write.options.clone()).await;
        let Some(touched) = self.unless_restricted(&write, touched)? else { return Ok(()) };
        if !touched.found {
            return Err(format!("{target} has lost {key} before its touch"));
        }
        let expiry = self.expiry(&write);
        self.record("touch", format!("{target} {key} ttl {ttl:?}"));
        self.apply(target, |contents| {
            contents.entry((key.to_owned(), String::new())).and_modify(|it| it.expiry = expiry);
        });
        Ok(())
    }

    async fn write_key(&mut self, target: Target, key: &'static str) -> Verdict {
        if self.mix.has_lifetimes
            && self.model[&target].is_touchable(key, self.now())
            && self.one_in(2)
        {
            return self.touch(target, key).await;
        }
        let keyspace = self.model[&target].clone();
        let cell = keyspace.contents.get(&(key.to_owned(), String::new()));
        // An increment's result depends on whether the counter has expired, so wait until that is certain.
        if let Some(Expiry::Between(from, to)) = cell.map(|cell| cell.expiry)
            && keyspace.is_typed()
            && from < self.now().saturating_add(3 * TIME_TOLERANCE)
        {
            let until = to.saturating_add(TIME_TOLERANCE);
            sleep(Duration::from_micros(until.0.saturating_sub(self.now().0))).await;
            self.remove_key(target, key);
        }
        let client = self.client(target);
        let is_mixed = keyspace.option("mode") == "mixed";
        let mut options = WriteOptions::default();
        if is_mixed && !keyspace.is_typed() && self.one_in(2) {
            options.fence = true;
        } else if !keyspace.is_strong() {
            self.await_applied(target).await?;
            let read = client.get_with(key, all_replicas()).await;
            options.context = Some(read.or_violation("read before a write")?.receipt.context);
            options.ladder = all_replicas().ladder;
        }
        let write = Write { target, client, key, options, started: self.now() };
        match (keyspace.option("conflict"), cell.map(|cell| cell.expiry)) {
            (_, Some(Expiry::Lease { owner: Some((cluster, id)), .. }))
                if cluster == target.cluster && self.one_in(2) =>
            {
                match write.client.revoke_lease(id).await {
                    Err(error) if error.reason() == Some(Reason::LeaseNotFound) => return Ok(()),
                    revoked => revoked.or_violation("revoke a lease")?,
                };
                sleep(REVOCATION_DELAY).await;
                self.record("revoke", format!("{target} {key}"));
                self.remove_key(target, key);
                Ok(())
            }
            _ if self.one_in(5) => self.delete(write).await,
            ("counter", _) => self.increment(write).await,
            ("set" | "map", _) => self.update_part(write).await,
            _ => self.put(write).await,
        }
    }

    async fn delete(&mut self, write: Write) -> Verdict {
        let Write { target, key, .. } = write;
        let deleted = write.client.delete_with(key, write.options).await;
        let deleted = deleted.or_violation(&format!("delete {target} {key}"))?;
        self.record("delete", format!("{target} {key}"));
        self.remove_key(target, key);
        if deleted.deleted > 0 {
            self.expect_in_feed(target, key, deleted.revision);
        }
        Ok(())
    }

    /// Puts a value, possibly with a TTL, with a lease, or in a transaction that deletes another key.
    async fn put(&mut self, mut write: Write) -> Verdict {
        let Write { target, key, .. } = write;
        let term = self.below(6);
        let mut value = format!(r#"{{"term":{term},"id":{}}}"#, self.below(1_000_000));
        let address = (key.to_owned(), String::new());
        // Clients rewrite a value to change only its expiry.
        if let Some(cell) = self.model[&target].contents.get(&address).cloned()
            && self.one_in(3)
        {
            value = cell.value;
        }
        let (mut effect, mut lease, mut deletes) = ("put", None, None);
        match self.below(if self.mix.has_lifetimes { 6 } else { 10 }) {
            0 | 1 => write.options.ttl = Some(SHORT_TTL),
            2 => write.options.ttl = Some(LONG_TTL),
            3 | 4 if write.options.ladder.is_none() => {
                let granted = write.client.grant_lease(LEASE_TTL, None).await;
                let id = granted.or_violation("grant a lease")?.id;
                (effect, write.options.lease) = ("lease", Some(id));
                lease = Some(Expiry::Lease {
                    until: write.started.saturating_add(LEASE_TTL),
                    owner: Some((target.cluster, id)),
                });
            }
            5 | 6 if self.model[&target].is_strong() => {
                (effect, deletes) = ("txn", Some(self.pick(&KEYS)).filter(|other| *other != key));
            }
            _ => {}
        }
        let options = write.options.clone();
        let result: Result<Revision, ClientError> = match deletes {
            Some(other) => {
                let txn = Txn::default().then(Operation::delete(other));
                let txn = txn.then(Operation::put(key, value.clone()));
                write.client.txn(txn, options).await.map(|done| done.revision)
            }
            None => {
                let written = write.client.put_with(key, value.clone(), options).await;
                written.map(|written| written.revision)
            }
        };
        let keyspace = &self.model[&target];
        let is_unique = keyspace.indexes.values().any(|unique| *unique);
        let mut duplicates = keyspace.contents.iter().filter(|((other, _), cell)| {
            let has_term = cell.value.split(',').next() == value.split(',').next();
            is_unique && has_term && other != key && Some(other.as_str()) != deletes
        });
        match &result {
            Err(error) if error.reason() == Some(Reason::AlreadyExists) => {
                return match duplicates.next() {
                    Some(_) => Ok(()),
                    None => Err(format!("{target} rejected {key}={value}: {error}")),
                };
            }
            Ok(_) if duplicates.any(|(_, cell)| cell.is_live(self.now())) => {
                return Err(format!("the unique index of {target} accepted {key}={value}"));
            }
            _ => {}
        }
        let Some(revision) = self.unless_restricted(&write, result)? else {
            return Ok(());
        };
        let expiry = lease.unwrap_or_else(|| self.expiry(&write));
        let level = if write.options.ladder.is_some() { "eventual" } else { "linearizable" };
        let ttl = write.options.ttl;
        self.record(
            effect,
            format!("{target} {key}={value} {level}, ttl {ttl:?}, deletes {deletes:?}"),
        );
        self.apply(target, |contents| {
            contents.retain(|(other, _), _| Some(other.as_str()) != deletes);
            let value = value.clone();
            contents.insert(address.clone(), Cell { value, expiry });
        });
        self.expect_in_feed(target, key, revision);
        Ok(())
    }

    async fn increment(&mut self, write: Write) -> Verdict {
        let Write { target, key, .. } = write;
        let amount = 1 + self.below(1_000) as i64;
        let options = WriteOptions { context: None, ..write.options.clone() };
        let result = write.client.increment(key, amount, options).await;
        if self.unless_restricted(&write, result)?.is_some() {
            let expiry = self.expiry(&write);
            self.record("increment", format!("{target} {key} by {amount}"));
            self.apply(target, |contents| {
                let value = "0".to_owned();
                let cell = contents.entry((key.to_owned(), String::new()));
                let cell = cell.or_insert(Cell { value, expiry });
                cell.value = (cell.value.parse::<i64>().unwrap() + amount).to_string();
            });
        }
        Ok(())
    }

    /// Adds or removes an element of a set or a field of a map.
    async fn update_part(&mut self, write: Write) -> Verdict {
        let Write { target, key, .. } = write;
        let (client, options) = (&write.client, write.options.clone());
        let is_set = self.model[&target].option("conflict") == "set";
        let part = self.pick(&["x", "y", "z"]);
        let value = if is_set { String::new() } else { self.below(1_000).to_string() };
        let value = (!self.one_in(4)).then_some(value);
        let result = match (is_set, value.clone()) {
            (true, Some(_)) => client.set_add(key, [part], options).await,
            (true, None) => client.set_remove(key, [part], options).await,
            (false, Some(value)) => client.map_put(key, part, value, options).await,
            (false, None) => client.map_remove(key, [part], options).await,
        };
        if self.unless_restricted(&write, result)?.is_some() {
            let expiry = self.expiry(&write);
            let effect = if is_set { "set" } else { "map" };
            self.record(effect, format!("{target} {key} {part}={value:?}"));
            self.apply(target, |contents| {
                let address = (key.to_owned(), part.to_owned());
                match value.clone() {
                    Some(value) => contents.insert(address, Cell { value, expiry }),
                    None => contents.remove(&address),
                };
            });
        }
        Ok(())
    }

    /// Returns `None` if a limit, quota or schema of the keyspace rejected the write.
    fn unless_restricted<T>(
        &self,
        write: &Write,
        result: Result<T, ClientError>,
    ) -> Verdict<Option<T>> {
        let reasons = [Reason::ValueTooLong, Reason::QuotaExceeded, Reason::SchemaViolated];
        match result {
            Err(error)
                if self.model[&write.target].is_restricted()
                    && error.effect() == Effect::None
                    && error.reason().is_some_and(|reason| reasons.contains(&reason)) =>
            {
                Ok(None)
            }
            result => {
                result.or_violation(&format!("write {} {}", write.target, write.key)).map(Some)
            }
        }
    }

    /// The expiry of a write without a lease that has just completed.
    fn expiry(&self, write: &Write) -> Expiry {
        match write.options.ttl.or(self.model[&write.target].default_ttl()) {
            Some(ttl) => {
                Expiry::Between(write.started.saturating_add(ttl), self.now().saturating_add(ttl))
            }
            None => Expiry::Never,
        }
    }

    pub fn remove_key(&mut self, target: Target, key: &str) {
        self.apply(target, |contents| contents.retain(|(other, _), _| other != key));
    }

    /// Changes the model of a keyspace, and of the keyspace that it is linked to.
    fn apply(&mut self, target: Target, change: impl Fn(&mut Contents)) {
        change(&mut self.keyspace_mut(target).contents);
        if self.links.contains_key(target.name) {
            change(&mut self.keyspace_mut(target.peer()).contents);
        }
    }
}
