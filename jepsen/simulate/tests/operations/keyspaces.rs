//! Steps that create, alter and drop keyspaces, and change their indexes and ranges.

use std::time::Duration;

use quorate_client::{IndexOptions, KeyspaceChange};
use quorate_proto::v1::{self, index::State};
use quorate_types::{KeyspaceOptions, PrefixQuota, Splitting};
use tokio::time::sleep;

use crate::model::{Keyspace, options_of};
use crate::run::{OrViolation, POLL_INTERVAL, Run, Target, Verdict};

pub const SHORT_HISTORY: Duration = Duration::from_secs(3);
const HISTORIES_MS: [u64; 3] = [SHORT_HISTORY.as_millis() as u64, 300_000, 86_400_000];
const SPLIT_KEYS: [&str; 3] = ["b/", "c/", "c/2"];
/// Rejects some of the values that `writes` draws.
const SCHEMA: &str = r#"{"properties":{"term":{"maximum":2}}}"#;

impl Run {
    pub async fn create(&mut self, target: Target) -> Verdict {
        if self.mix.has_lifetimes && !self.one_in(6) {
            let (mode, conflict) = self.pick(&[
                ("mixed", "siblings"),
                ("mixed", "siblings"),
                ("mixed", "last_write_wins"),
                ("strong", "siblings"),
            ]);
            let partitioning = self.pick(&["ordered", "hash(2)"]);
            return self.create_with(target, mode, conflict, partitioning).await;
        }
        let mode = self.pick(&["strong", "strong", "mixed", "eventual"]);
        let conflict = match mode {
            "strong" => "siblings",
            _ => self.pick(&["siblings", "last_write_wins", "counter", "set", "map"]),
        };
        let partitioning = self.pick(&["ordered", "ordered", "hash(2)"]);
        self.create_with(target, mode, conflict, partitioning).await
    }

    pub async fn create_with(
        &mut self,
        target: Target,
        mode: &str,
        conflict: &str,
        partitioning: &str,
    ) -> Verdict {
        let options = KeyspaceOptions {
            mode: mode.parse().unwrap(),
            conflict: conflict.parse().unwrap(),
            partitioning: partitioning.parse().unwrap(),
            replication: self.clusters[target.cluster].len() as u8,
            history: Duration::from_millis(self.pick(&HISTORIES_MS)),
            ..KeyspaceOptions::default()
        };
        let what = format!("{target} {mode} {conflict} {partitioning} {:?}", options.history);
        let created = self.admin(target).create_keyspace(target.name, &options).await;
        if let Some(created) = self.unless_refused(&format!("create {what}"), created)? {
            let mut options = options_of(&created);
            let requested =
                [("mode", mode), ("conflict", conflict), ("partitioning", partitioning)];
            options.extend(requested.map(|(name, value)| (name, value.to_owned())));
            let keyspace = Keyspace { options, ..Keyspace::default() };
            self.model.insert(target, keyspace);
            self.record("create", what);
        }
        Ok(())
    }

    pub async fn drop_keyspace(&mut self, target: Target) -> Verdict {
        if self.links.contains_key(target.name) {
            self.unlink(target.name).await?;
        }
        self.record("drop", target.to_string());
        self.destroy(target).await
    }

    /// Drops a keyspace, whether or not it is linked.
    pub async fn destroy(&mut self, target: Target) -> Verdict {
        self.model.remove(&target);
        self.feeds.remove(&target);
        let dropped = self.admin(target).drop_keyspace(target.name).await;
        dropped.or_violation("drop the keyspace")?;
        self.clusters[target.cluster].await_catalog().await
    }

    /// Gives a keyspace the shortest history.
    pub async fn shorten_history(&mut self, target: Target) -> Verdict {
        let change = KeyspaceChange { history: Some(SHORT_HISTORY), ..KeyspaceChange::default() };
        let altered = self.admin(target).alter_keyspace(target.name, change).await;
        if self.unless_refused(&format!("shorten the history of {target}"), altered)?.is_some() {
            self.keyspace_mut(target).options.insert("history_ms", HISTORIES_MS[0].to_string());
            self.note_history(target);
        }
        Ok(())
    }

    /// Changes one option.
    pub async fn alter(&mut self, target: Target) -> Verdict {
        let (admin, name) = (self.admin(target), target.name);
        let (mut change, mut geography) = (KeyspaceChange::default(), v1::Geography::default());
        // Limits, quotas and schemas are not modeled on a bidirectional link.
        let may_restrict = self.model[&target].is_strong() || !self.links.contains_key(name);
        let (option, value, result) = match self.below(if may_restrict { 14 } else { 11 }) {
            0 | 1 => {
                let splitting = self.pick(&[Splitting::Auto, Splitting::Auto, Splitting::ByHand]);
                let result = admin.set_splitting(name, splitting).await;
                ("split", splitting.to_string(), result)
            }
            2 => {
                let separator = self.pick(&["/", ""]);
                let result = admin.set_together(name, separator).await;
                ("together", separator.to_owned(), result)
            }
            3 => {
                let bytes = self.pick(&[1 << 30, 0]);
                let result = admin.set_eviction(name, bytes).await;
                ("evict_above_bytes", bytes.to_string(), result)
            }
            4 | 5 => {
                let (option, value) = self.pick(&[
                    ("survive", "region"),
                    ("leaders", "us"),
                    ("lease_reads_ms", "100"),
                ]);
                match option {
                    "survive" => geography.survive = Some(value.to_owned()),
                    "leaders" => geography.leaders = Some(value.to_owned()),
                    _ => geography.lease_reads_ms = value.parse().ok(),
                }
                (option, value.to_owned(), admin.set_geography(name, geography).await)
            }
            kind => {
                let (option, value) = self.draw_change(kind, &mut change);
                (option, value, admin.alter_keyspace(name, change).await)
            }
        };
        let what = format!("{target} {option}={value}");
        if self.unless_refused(&format!("alter {what}"), result)?.is_some() {
            self.keyspace_mut(target).options.insert(option, value);
            self.record("alter", what);
            self.note_history(target);
        }
        Ok(())
    }

    /// Fills in `change`, and returns the option and its new value in the model.
    fn draw_change(&mut self, kind: u64, change: &mut KeyspaceChange) -> (&'static str, String) {
        match kind {
            6 => {
                let millis = self.pick(&HISTORIES_MS);
                change.history = Some(Duration::from_millis(millis));
                ("history_ms", millis.to_string())
            }
            7 | 8 => {
                let millis = self.pick(&[0, 6_000, 3_600_000]);
                change.ttl = Some(Duration::from_millis(millis));
                ("ttl_ms", millis.to_string())
            }
            9 | 10 => {
                let bytes = self.pick(&[1 << 30, 1 << 30, 0]);
                change.quota_bytes = Some(bytes);
                ("quota_bytes", bytes.to_string())
            }
            11 => {
                let bytes = self.pick(&[8, 4_096]);
                change.value_max_bytes = Some(bytes);
                ("value_max_bytes", bytes.to_string())
            }
            12 => {
                let (max_keys, text) = self.pick(&[(1, "a/=1"), (0, "")]);
                let quota = PrefixQuota { max_keys, max_bytes: 0 };
                change.quotas.push(("a/".to_owned(), quota));
                ("quotas", text.to_owned())
            }
            _ => {
                let schema = self.pick(&[SCHEMA, ""]).to_owned();
                change.schemas.push(("b/".to_owned(), schema.clone()));
                ("schemas", schema)
            }
        }
    }

    /// Creates an index, or drops it if it exists.
    pub async fn index(&mut self, target: Target) -> Verdict {
        if self.model[&target].is_typed() {
            return Ok(());
        }
        let unique = self.model[&target].is_strong() && !self.one_in(4);
        let index = if unique { "unique_term" } else { "term" };
        let admin = self.admin(target);
        if self.keyspace_mut(target).indexes.remove(index).is_some() {
            self.log(format!("drop index {target} {index}"));
            let dropped = admin.drop_index(target.name, index).await;
            return dropped.or_violation("drop the index");
        }
        let mut options = IndexOptions::on("$.term");
        options.unique = unique;
        let created = admin.create_index(target.name, index, options).await;
        if self.unless_refused("create an index", created)?.is_some() {
            self.record("index", format!("{target} {index}"));
            self.adopt_indexes(target).await?;
        }
        Ok(())
    }

    /// Waits for the builds of a keyspace's indexes. Drops those that found duplicates, and puts the others
    /// in the model.
    pub async fn adopt_indexes(&mut self, target: Target) -> Verdict {
        self.clusters[target.cluster].await_catalog().await?;
        self.keyspace_mut(target).indexes.clear();
        let admin = self.admin(target);
        for index in admin.list_indexes(target.name).await.or_violation("list indexes")? {
            let built = admin.await_index(target.name, &index, |_| ()).await;
            if built.or_violation("build an index")?.is_some_and(|it| it.state() == State::Ready) {
                self.keyspace_mut(target).indexes.insert(index.name, index.unique);
            } else {
                self.log(format!("drop failed index {target} {}", index.name));
                let dropped = admin.drop_index(target.name, &index.name).await;
                dropped.or_violation("drop the index")?;
            }
        }
        Ok(())
    }

    /// Starts a split, or rarely splits the last range many times, as rising keys cause.
    pub async fn split(&mut self, target: Target) -> Verdict {
        let odds = if self.mix.is_narrow { 4 } else { 12 };
        let is_series = self.clusters[target.cluster].len() == 1 && self.one_in(odds);
        let keys = if is_series {
            (10..20 + self.below(40)).map(|day| format!("cc{day}/")).collect()
        } else {
            vec![self.pick(&SPLIT_KEYS).to_owned()]
        };
        let (admin, waits) = (self.admin(target), is_series || self.one_in(2));
        for key in &keys {
            loop {
                let progress = admin.split_range(target.name, key.clone()).await;
                match self.unless_refused(&format!("split {target} at {key}"), progress)? {
                    None => return Ok(()),
                    Some(progress) if progress.done || !waits => break,
                    Some(_) => sleep(POLL_INTERVAL).await,
                }
            }
            self.disrupt();
        }
        self.record("split", format!("{target} at {}, {} times", keys[0], keys.len()));
        Ok(())
    }

    /// Starts a merge, which continues during the next steps.
    pub async fn merge(&mut self, target: Target) -> Verdict {
        let admin = self.admin(target);
        for key in SPLIT_KEYS {
            let progress = admin.merge_range(target.name, key).await;
            let progress = self.unless_refused(&format!("merge {target} at {key}"), progress)?;
            if progress.is_some_and(|progress| !progress.done) {
                self.record("merge", format!("{target} at {key}"));
                self.disrupt();
                break;
            }
        }
        Ok(())
    }
}
