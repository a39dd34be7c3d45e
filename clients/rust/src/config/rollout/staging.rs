//! Starts, aborts and commits rollouts. Each is one transaction that compares the rollout's record, so a
//! rollout ends exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::config_keys::escape;
use quorate_types::limits::{MESSAGE_MAX_BYTES, TXN_OPERATIONS_MAX};
use quorate_types::{FieldError, Revision, boxed_future};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::record::{ABORTED, REASON_MAX_BYTES};
use super::{Rollout, RolloutOptions, RolloutState};
use crate::config::commit::StepLabel;
use crate::config::draft::CHUNK_BYTES;
use crate::config::layout::{STAGED_DELETE, STAGED_PUT, content_hash, unescape};
use crate::config::plan::ExtraKeys;
use crate::config::store::linearizable;
use crate::config::{Config, ConfigError, ConfigState, Plan};
use crate::operation::{Expect, Operation, Txn};

/// The subdirectory of a rollout's staged keys that holds the chunks of its [`StagedPlan`].
const STAGED_PLAN: &str = "plan/";

/// Starts the JSON of a [`StagedPlan`], followed by the [`digest`] and `",`. Earlier releases omit this field.
const DIGEST_FIELD: &str = r#"{"digest":""#;
const FINGERPRINT_DIGITS: usize = 16;

/// The number of most recent rollouts whose failures are kept.
const FAILURES_KEPT: u64 = 100;

/// What the final step needs in addition to the staged changes.
#[derive(Serialize, Deserialize)]
struct StagedPlan {
    author: String,
    keep_steps: u64,
    /// The number of staged changes.
    changes: usize,
    /// The [`fingerprint`] of each key of the bundle before the rollout, in key order. `None` from earlier releases.
    before: Option<Vec<String>>,
    /// The bundle's other keys, escaped.
    unchanged: Vec<String>,
    document: String,
}

/// The transaction that starts a rollout.
struct Start {
    rollout: Rollout,
    txn: Txn,
    /// The revision of the previous rollout's record.
    revision: Option<Revision>,
}

/// New values by name. `None` removes the key.
pub(super) type StagedValues = BTreeMap<Bytes, Option<Bytes>>;

/// The staged keys of a rollout.
pub(super) struct Staged {
    pub values: StagedValues,
    /// Identifies the values and the plan. Unlike their revisions, it stays the same when they are encrypted again.
    pub digest: String,
    /// The revision at which the plan was written.
    revision: Revision,
    /// The user whom the cluster recorded as their writer.
    pub user: Option<String>,
    plan: StagedPlan,
}

impl Staged {
    pub(super) fn keep_steps(&self) -> u64 {
        self.plan.keep_steps
    }

    pub(super) fn author(&self) -> &str {
        self.user.as_ref().unwrap_or(&self.plan.author)
    }
}

/// The SHA-256 of staged values, and of the JSON of their plan after the digest's own field.
fn digest(values: &StagedValues, plan: &str) -> String {
    let mut hasher = Sha256::new();
    hasher.update(Sha256::digest(plan));
    for (name, value) in values {
        hasher.update(Sha256::digest(name));
        hasher.update(value.as_ref().map(Sha256::digest).unwrap_or_default());
    }
    quorate_types::hex::encode(&hasher.finalize())
}

/// A short hash of a key's value. Empty if the key does not exist.
fn fingerprint(state: &ConfigState, name: &Bytes) -> String {
    let stored = state.entries.get(name);
    stored.map_or_else(String::new, |it| content_hash(&it.value)[..FINGERPRINT_DIGITS].to_owned())
}

pub(super) fn conflict(what: String) -> ConfigError {
    ConfigError::Moved { moved: vec![what] }
}

impl Config {
    /// Starts a staged rollout of a plan. The cluster then advances it without this client;
    /// [`rollout`](Self::rollout) shows its progress.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Invalid`] for invalid options or if no instance reports, [`ConfigError::Moved`] if a
    /// rollout is running, and otherwise as [`apply`](Self::apply).
    pub async fn start_rollout(
        &self,
        plan: &Plan,
        options: &RolloutOptions,
        author: &str,
        message: &str,
    ) -> Result<Rollout, ConfigError> {
        let Start { rollout, txn, revision } =
            self.start_of(plan, options, author, message).await?;
        self.validate_changes(plan).await?;
        if self.try_commit(txn).await? {
            Ok(rollout)
        } else if self.stored_rollout().await?.unzip().1 != revision {
            Err(conflict("another rollout was started".to_owned()))
        } else {
            Err(self.conflict_error(plan).await)
        }
    }

    /// Runs every check of [`start_rollout`](Self::start_rollout) and of the final step, and changes nothing.
    ///
    /// # Errors
    ///
    /// The error that either would have now.
    pub async fn check_rollout(
        &self,
        plan: &Plan,
        options: &RolloutOptions,
        author: &str,
        message: &str,
    ) -> Result<(), ConfigError> {
        let start = self.start_of(plan, options, author, message).await?;
        self.check(plan, author, message).await?;
        Ok(self.rehearse_txn(start.txn).await?)
    }

    async fn start_of(
        &self,
        plan: &Plan,
        options: &RolloutOptions,
        author: &str,
        message: &str,
    ) -> Result<Start, ConfigError> {
        options.validate()?;
        self.check_layout().await?;
        let (previous, revision) = self.current_rollout().await?;
        let (id, round) = match previous {
            Some(last) if last.is_running() => {
                return Err(conflict(format!("rollout {} is running", last.id)));
            }
            Some(last) => (last.id.wrapping_add(1), last.round.wrapping_add(1)),
            None => (1, 1),
        };
        if !self.may_have_audience(plan).await? {
            let prefix = self.prefix.as_str();
            let problem = format!(
                "no instance follows {prefix:?}; start one with `quorate exec --restart`, or apply without stages"
            );
            return Err(FieldError::new("stages", problem).into());
        }
        if let Some(error) = plan.base.unreadable.values().next() {
            // No instance can read the prefix until a plain step has replaced the secret.
            return Err(error.clone().into());
        }
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let rollout = Rollout {
            id,
            round,
            stages: options.stages.clone(),
            bake_ms: millis(options.bake),
            stage_timeout_ms: millis(options.stage_timeout),
            step: plan.base.last_step().map_or(0, |step| step.number) + 1,
            message: message.to_owned(),
            author: author.to_owned(),
            time_ms: crate::environment::wall_clock().0 / 1000,
            ..Rollout::default()
        };
        let mut txn = self.replace_record(revision, &rollout);
        txn.compare.extend(self.plan_transaction(plan).compare);
        txn.then.extend(self.staged_keys(id, plan, author));
        txn.then.push(self.reservation(&rollout));
        Ok(Start { rollout, txn, revision })
    }

    /// Rolls the running rollout back, and returns it. Returns `None` if none is running.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Client`].
    pub async fn abort_rollout(&self) -> Result<Option<Rollout>, ConfigError> {
        self.abort_rollout_if(None).await
    }

    /// Like [`abort_rollout`](Self::abort_rollout). With `id`, it leaves any other rollout running.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Client`].
    pub async fn abort_rollout_if(&self, id: Option<u64>) -> Result<Option<Rollout>, ConfigError> {
        while let (Some(rollout), Some(revision)) = self.current_rollout().await?
            && rollout.is_running()
            && id.is_none_or(|id| id == rollout.id)
        {
            let aborted = rollout.rolled_back(ABORTED.to_owned());
            if self.try_commit(self.replace_record(Some(revision), &aborted)).await? {
                return Ok(Some(aborted));
            }
        }
        Ok(None)
    }

    /// Checks permissions, sizes and schemas, which do not apply to staged keys, before any instance gets the
    /// values. The driver checks quotas, and records their rejection in the history.
    pub(super) async fn validate_changes(&self, plan: &Plan) -> Result<(), ConfigError> {
        match self.rehearse(plan, self.plan_transaction(plan)).await {
            Err(error) if error.is_over_quota() => Ok(()),
            result => result,
        }
    }

    fn staged_keys(&self, id: u64, plan: &Plan, author: &str) -> Vec<Operation> {
        let values: StagedValues = plan
            .changes
            .iter()
            .map(|(key, change)| (key.clone(), change.after().cloned()))
            .collect();
        let changes = values.iter().map(|(key, value)| self.stage(id, key, value.as_ref()));
        let names: BTreeSet<&Bytes> = values.keys().chain(&plan.unchanged).collect();
        let staged = StagedPlan {
            author: author.to_owned(),
            keep_steps: self.keep_steps,
            changes: plan.changes.len(),
            before: Some(names.into_iter().map(|name| fingerprint(&plan.base, name)).collect()),
            unchanged: plan.unchanged.iter().map(|key| escape(key)).collect(),
            document: String::from_utf8_lossy(&plan.document).into_owned(),
        };
        let staged = serde_json::json!(staged).to_string();
        let fields = &staged[1..];
        let staged = format!("{DIGEST_FIELD}{}\",{fields}", digest(&values, fields));
        let chunks = staged.as_bytes().chunks(CHUNK_BYTES).enumerate();
        let chunks =
            chunks.map(|(index, chunk)| Operation::put(self.plan_key(id, index), chunk.to_vec()));
        changes.chain(chunks).collect()
    }

    pub(super) fn plan_key(&self, id: u64, chunk: usize) -> String {
        format!("{}{STAGED_PLAN}{chunk:04}", self.prefix.staged_prefix(id))
    }

    /// The write that stages a new value or a removal.
    pub(super) fn stage(&self, id: u64, name: &[u8], value: Option<&Bytes>) -> Operation {
        let kind = value.map_or(STAGED_DELETE, |_| STAGED_PUT);
        Operation::put(
            [self.prefix.staged_prefix(id).as_bytes(), kind, name].concat(),
            value.cloned().unwrap_or_default(),
        )
    }

    /// Occupies the space that a rollback needs, so that a full quota cannot prevent one. It is blank, because
    /// readers append it to the plan's JSON.
    pub(super) fn reservation(&self, rollout: &Rollout) -> Operation {
        Operation::put(
            self.reservation_key(rollout.id),
            " ".repeat(2 * (rollout.encode().len() + REASON_MAX_BYTES)),
        )
    }

    fn reservation_key(&self, id: u64) -> String {
        format!("{}{STAGED_PLAN}reserved", self.prefix.staged_prefix(id))
    }

    /// Reads the staged keys, and checks that they are exactly what one user wrote: the author of the plan's first
    /// chunk, which has the digest of all the rest.
    #[boxed_future]
    pub(super) async fn read_staged(&self, id: u64) -> Result<Staged, ConfigError> {
        let changed = || conflict("the staged values".to_owned());
        let found =
            self.client.history_with_authors(self.plan_key(id, 0), 1, linearizable()).await?;
        let first = &found.history.entries.first().ok_or_else(changed)?.entry;
        let (revision, mut is_one_write) = (first.revision, true);
        let dir = self.prefix.staged_prefix(id).into();
        let (mut values, mut plan) = (StagedValues::new(), Vec::new());
        for entry in
            self.read_dir(dir, "staged keys", TXN_OPERATIONS_MAX, MESSAGE_MAX_BYTES).await?
        {
            is_one_write &= entry.revision == revision;
            if let Some(key) = entry.key.strip_prefix(STAGED_PUT) {
                values.insert(Bytes::copy_from_slice(key), Some(entry.value));
            } else if let Some(key) = entry.key.strip_prefix(STAGED_DELETE) {
                values.insert(Bytes::copy_from_slice(key), None);
            } else {
                plan.extend_from_slice(&entry.value);
            }
        }
        let plan = std::str::from_utf8(&plan).map_err(|_| changed())?.trim_end();
        let stated = plan.strip_prefix(DIGEST_FIELD).and_then(|rest| rest.split_once("\","));
        let digest = digest(&values, stated.map_or(plan, |(_, fields)| fields));
        let header = format!("{DIGEST_FIELD}{digest}\",");
        if !(is_one_write
            || plan.starts_with(&header) && first.value.starts_with(header.as_bytes()))
        {
            return Err(changed());
        }
        let plan = serde_json::from_str::<StagedPlan>(plan).ok();
        let plan = plan.filter(|plan| plan.changes == values.len()).ok_or_else(changed)?;
        Ok(Staged {
            values,
            digest,
            revision,
            user: found.authors.into_iter().next().flatten(),
            plan,
        })
    }

    /// The plan that a running rollout of this prefix would apply, and its author as the cluster recorded it.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Moved`] if it has ended or can no longer complete; see [`ConfigError`].
    pub async fn staged_plan(&self, rollout: &Rollout) -> Result<(Plan, String), ConfigError> {
        let staged = self.read_staged(rollout.id).await?;
        let plan = self.plan_of(&staged, rollout.step).await?;
        Ok((plan.with_secrets(self.client.secrets().await?), staged.author().to_owned()))
    }

    /// Plans the final step, unless a key of the bundle has changed since it was staged.
    #[boxed_future]
    pub(super) async fn plan_of(&self, staged: &Staged, step: u64) -> Result<Plan, ConfigError> {
        let state = self.read().await?;
        if state.last_step().map_or(0, |step| step.number) + 1 != step {
            return Err(conflict("the last step".to_owned()));
        }
        let (mut bundle, mut removed) = (BTreeMap::new(), BTreeSet::new());
        for (key, value) in staged.values.clone() {
            match value {
                Some(value) => drop(bundle.insert(key, value)),
                None => drop(removed.insert(key)),
            }
        }
        for key in &staged.plan.unchanged {
            let key = unescape(key).ok_or_else(|| self.corrupt(step))?;
            let stored = state.entries.get(&key).ok_or_else(|| self.key_conflict(&key))?;
            bundle.insert(key, stored.value.clone());
        }
        let names: BTreeSet<&Bytes> = bundle.keys().chain(&removed).collect();
        for (index, name) in names.into_iter().enumerate() {
            let is_unchanged = match &staged.plan.before {
                Some(before) => before.get(index) == Some(&fingerprint(&state, name)),
                None => state.revision_of(name) <= Some(staged.revision),
            };
            if !is_unchanged {
                return Err(self.key_conflict(name));
            }
        }
        Ok(Plan::new(state, bundle, &ExtraKeys::Remove(&removed))?
            .with_document(staged.plan.document.clone().into()))
    }

    fn key_conflict(&self, name: &[u8]) -> ConfigError {
        conflict(String::from_utf8_lossy(&self.prefix.key(name)).into_owned())
    }

    /// Applies the staged changes as a step, together with the completed record.
    #[boxed_future]
    pub(super) async fn commit_rollout(
        &self,
        completed: &Rollout,
        revision: Revision,
        staged: &Staged,
        plan: &Plan,
    ) -> Result<(), ConfigError> {
        let config = self.clone().keep_history(staged.plan.keep_steps);
        let record = self.replace_record(Some(revision), completed);
        let label = StepLabel::apply(&staged.plan.author, &completed.message);
        config.step(plan, label, record).await.map(drop)
    }

    /// A transaction that writes the record if it still has `revision`, and adds a failure to the history.
    pub(super) fn replace_record(&self, revision: Option<Revision>, rollout: &Rollout) -> Txn {
        let key = self.prefix.rollout_key();
        let mut txn = Txn::default()
            .compare(key.clone(), revision.map_or(Expect::Absent, Expect::Revision))
            .then(Operation::put(key, rollout.encode()));
        if !rollout.is_running() {
            txn = txn.then(Operation::delete(self.reservation_key(rollout.id)));
        }
        if rollout.state == RolloutState::RolledBack && rollout.source.is_none() {
            let key = format!("{}{}", self.prefix.failed_prefix(), rollout.id % FAILURES_KEPT);
            txn = txn.then(Operation::put(key, rollout.encode()));
        }
        txn
    }
}
