//! Starts, aborts and commits rollouts. Each is one transaction that compares the rollout's record, so a
//! rollout ends exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::config_keys::escape;
use quorate_types::limits::{MESSAGE_MAX_BYTES, TXN_OPERATIONS_MAX};
use quorate_types::{FieldError, Revision, boxed_future};
use serde::{Deserialize, Serialize};

use super::{Rollout, RolloutOptions};
use crate::config::draft::CHUNK_BYTES;
use crate::config::layout::{STAGED_DELETE, STAGED_PUT, unescape};
use crate::config::plan::ExtraKeys;
use crate::config::store::{linearizable, rejected_index};
use crate::config::{Config, ConfigError, Plan, StepKind};
use crate::error::ClientError;
use crate::operation::{Expect, Operation, Txn};
use crate::options::WriteOptions;

/// The subdirectory of a rollout's staged keys that holds the chunks of its [`StagedPlan`].
const STAGED_PLAN: &str = "plan/";

/// What the final step needs in addition to the staged changes.
#[derive(Serialize, Deserialize)]
struct StagedPlan {
    author: String,
    keep_steps: u64,
    /// The number of staged changes.
    changes: usize,
    /// The bundle's other keys, escaped.
    unchanged: Vec<String>,
    document: String,
}

fn conflict(what: String) -> ConfigError {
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
        options.validate()?;
        self.check_layout().await?;
        let (previous, revision) = self.stored_rollout().await?.unzip();
        let (id, round) = match previous.flatten() {
            Some(last) if last.is_running() => {
                return Err(conflict(format!("rollout {} is running", last.id)));
            }
            Some(last) => (last.id.wrapping_add(1), last.round.wrapping_add(1)),
            None => (1, 1),
        };
        if self.instances().await?.is_empty() {
            let prefix = self.prefix.as_str();
            let problem = format!(
                "no instance follows {prefix:?}; start one with `quorate exec --restart`, or apply without stages"
            );
            return Err(FieldError::new("stages", problem).into());
        }
        self.validate_changes(plan).await?;
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let rollout = Rollout {
            id,
            round,
            stages: options.stages.clone(),
            bake_ms: millis(options.bake),
            stage_timeout_ms: millis(options.stage_timeout),
            step: plan.base.last_step().map_or(0, |step| step.number) + 1,
            message: message.to_owned(),
            ..Rollout::default()
        };
        let mut txn = self.replace_record(revision, &rollout);
        txn.compare.extend(self.plan_transaction(plan).compare);
        txn.then.extend(self.staged_keys(id, plan, author));
        if self.try_commit(txn).await? {
            Ok(rollout)
        } else if self.stored_rollout().await?.unzip().1 != revision {
            Err(conflict("another rollout was started".to_owned()))
        } else {
            Err(self.conflict_error(plan).await)
        }
    }

    /// Rolls the running rollout back, and returns it. Returns `None` if none is running.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Client`].
    pub async fn abort_rollout(&self) -> Result<Option<Rollout>, ConfigError> {
        while let Some((Some(rollout), revision)) = self.stored_rollout().await?
            && rollout.is_running()
        {
            let aborted = rollout.rolled_back("aborted by an operator".to_owned());
            if self
                .try_commit(self.replace_record(Some(revision), &aborted))
                .await?
            {
                return Ok(Some(aborted));
            }
        }
        Ok(None)
    }

    /// Checks permissions, sizes and schemas, which do not apply to staged keys, before any instance gets the
    /// values. It sends the real writes under a condition that cannot hold.
    async fn validate_changes(&self, plan: &Plan) -> Result<(), ConfigError> {
        let txn = self
            .plan_transaction(plan)
            .compare(self.prefix.rollout_key(), Expect::Absent)
            .compare(self.prefix.rollout_key(), Expect::Revision(Revision(1)));
        self.try_commit(txn).await.map(drop).map_err(|error| {
            let key =
                rejected_index(&error, "then").and_then(|index| plan.changes.keys().nth(index));
            self.key_error(error, key)
        })
    }

    fn staged_keys(&self, id: u64, plan: &Plan, author: &str) -> Vec<Operation> {
        let dir = self.prefix.staged_prefix(id);
        let changes = plan.changes.iter().map(|(key, change)| {
            let kind = if change.after().is_some() {
                STAGED_PUT
            } else {
                STAGED_DELETE
            };
            Operation::put(
                [dir.as_bytes(), kind, key].concat(),
                change.after().cloned().unwrap_or_default(),
            )
        });
        let staged = StagedPlan {
            author: author.to_owned(),
            keep_steps: self.keep_steps,
            changes: plan.changes.len(),
            unchanged: plan.unchanged.iter().map(|key| escape(key)).collect(),
            document: String::from_utf8_lossy(&plan.document).into_owned(),
        };
        let staged = serde_json::json!(staged).to_string();
        let chunks = staged.as_bytes().chunks(CHUNK_BYTES).enumerate();
        let chunks =
            chunks.map(|(index, chunk)| Operation::put(self.plan_key(id, index), chunk.to_vec()));
        changes.chain(chunks).collect()
    }

    pub(super) fn plan_key(&self, id: u64, chunk: usize) -> String {
        format!("{}{STAGED_PLAN}{chunk:04}", self.prefix.staged_prefix(id))
    }

    /// Applies the changes that were staged at `staged_at` as a step, together with the completed record.
    #[boxed_future]
    pub(super) async fn commit_rollout(
        &self,
        completed: &Rollout,
        revision: Revision,
        staged_at: Revision,
    ) -> Result<(), ConfigError> {
        let corrupt = || self.corrupt(completed.step);
        let dir = self.prefix.staged_prefix(completed.id).into();
        let (mut bundle, mut removed, mut staged) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for entry in self
            .read_dir(dir, "staged keys", TXN_OPERATIONS_MAX, MESSAGE_MAX_BYTES)
            .await?
        {
            // Commit only what the rollout's author wrote.
            if entry.revision != staged_at {
                return Err(conflict("the staged values".to_owned()));
            } else if let Some(key) = entry.key.strip_prefix(STAGED_PUT) {
                bundle.insert(Bytes::copy_from_slice(key), entry.value);
            } else if let Some(key) = entry.key.strip_prefix(STAGED_DELETE) {
                removed.insert(Bytes::copy_from_slice(key));
            } else {
                staged.extend_from_slice(&entry.value);
            }
        }
        let staged: StagedPlan = serde_json::from_slice(&staged).map_err(|_| corrupt())?;
        if bundle.len() + removed.len() != staged.changes {
            return Err(conflict("the staged values".to_owned()));
        }
        let state = self.read().await?;
        if state.last_step().map_or(0, |step| step.number) + 1 != completed.step {
            return Err(conflict("the last step".to_owned()));
        }
        let key_conflict =
            |key: &Bytes| conflict(String::from_utf8_lossy(&self.prefix.key(key)).into_owned());
        for key in &staged.unchanged {
            let key = unescape(key).ok_or_else(corrupt)?;
            let stored = state.entries.get(&key).ok_or_else(|| key_conflict(&key))?;
            bundle.insert(key, stored.value.clone());
        }
        if let Some(key) = bundle
            .keys()
            .chain(&removed)
            .find(|key| state.revision_of(key) > Some(staged_at))
        {
            return Err(key_conflict(key));
        }
        let plan = Plan::new(state, bundle, &ExtraKeys::Remove(&removed))?
            .with_document(staged.document.into());
        let config = self.clone().keep_history(staged.keep_steps);
        let record = self.replace_record(Some(revision), completed);
        config
            .step(
                &plan,
                StepKind::Apply,
                None,
                &staged.author,
                &completed.message,
                record,
            )
            .await
            .map(drop)
    }

    /// A transaction that writes the record if it still has `revision`.
    pub(super) fn replace_record(&self, revision: Option<Revision>, rollout: &Rollout) -> Txn {
        let key = self.prefix.rollout_key();
        Txn::default()
            .compare(
                key.clone(),
                revision.map_or(Expect::Absent, Expect::Revision),
            )
            .then(Operation::put(key, rollout.encode()))
    }

    /// Runs a transaction, and returns whether its conditions held.
    #[boxed_future]
    pub(super) async fn try_commit(&self, txn: Txn) -> Result<bool, ClientError> {
        let options = WriteOptions {
            ladder: linearizable().ladder,
            ..WriteOptions::default()
        };
        Ok(self.client.txn(txn, options).await?.succeeded)
    }
}
