//! Commits a plan as a step, or rehearses it for a dry run. Both send the same transaction.
//!
//! The transaction includes the step's contents, so a rejected step leaves nothing behind. Contents that do not fit
//! are stored first, under names of their own, and are deleted again if the step is rejected.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::config_keys::VIOLATING_KEY_METADATA;
use quorate_types::{Effect, Ladder, Level, Reason, Revision, boxed_future};
use tonic::Code;

use super::draft::StepDraft;
use super::error::ConfigError;
use super::history_gc::STEPS_DROPPED_MAX;
use super::plan::Plan;
use super::step::{StepInfo, StepKind};
use super::store::{Config, Stepped};
use super::{CONFIG_KEYS_MAX, CONFIG_STEP_MAX_BYTES};
use crate::environment;
use crate::error::ClientError;
use crate::operation::{Expect, Operation, Txn};
use crate::options::WriteOptions;
use crate::response::OutcomeState;

/// Limits of one batch of contents: operations and bytes.
const CONTENTS_BATCH_MAX: usize = 1000;
const CONTENTS_BATCH_BYTES: usize = 4 << 20;
/// Maximum number of old step and content keys deleted in a step's transaction. They do not count
/// toward the step's byte limit.
const GC_DELETES_PER_STEP_MAX: usize = 4000;
/// Maximum number of writes in a step's transaction. The rest is for the versions of document schemas.
const WRITES_MAX: usize = CONFIG_KEYS_MAX + 8;

/// What a step's record states about it.
#[derive(Clone, Copy)]
pub(super) struct StepLabel<'a> {
    pub kind: StepKind,
    pub restored: Option<u64>,
    pub author: &'a str,
    pub message: &'a str,
}

impl<'a> StepLabel<'a> {
    pub(super) fn apply(author: &'a str, message: &'a str) -> Self {
        StepLabel { kind: StepKind::Apply, restored: None, author, message }
    }
}

/// A step that is ready to be sent.
struct PreparedStep {
    step: StepInfo,
    txn: Txn,
    /// The contents that do not fit into the transaction, by key.
    early: BTreeMap<Bytes, Bytes>,
    /// The old contents whose deletes do not fit into it.
    later: Vec<Bytes>,
    /// Whether deleting the expired steps in advance may make more space than the transaction does.
    can_free_space: bool,
}

impl Config {
    /// Runs every check of [`apply`](Self::apply) or [`roll_back`](Self::roll_back), and changes nothing: permissions,
    /// sizes, schemas and quotas.
    ///
    /// # Errors
    ///
    /// The error that the step would have now; see [`ConfigError`].
    pub async fn check(&self, plan: &Plan, author: &str, message: &str) -> Result<(), ConfigError> {
        let prepared =
            self.prepare(plan, StepLabel::apply(author, message), Txn::default()).await?;
        let (mut contents, mut bytes) = (Txn::default(), 0);
        for (key, content) in prepared.early.into_iter().take(WRITES_MAX) {
            bytes += key.len() + content.len();
            contents
                .then
                .extend((bytes <= CONFIG_STEP_MAX_BYTES).then(|| Operation::put(key, content)));
        }
        let mut result = self.rehearse(plan, prepared.txn).await;
        if result.is_ok() && !contents.then.is_empty() {
            result = self.rehearse_txn(contents).await.map_err(ConfigError::from);
        }
        match result {
            Err(error) if prepared.can_free_space && error.is_over_quota() => {
                self.rehearse(plan, self.plan_transaction(plan)).await
            }
            result => result,
        }
    }

    /// Commits a plan as a step. The conditions and writes of `also` join its transaction.
    pub(super) async fn step(
        &self,
        plan: &Plan,
        label: StepLabel<'_>,
        also: Txn,
    ) -> Result<Stepped, ConfigError> {
        let prepared = self.prepare(plan, label, also.clone()).await?;
        let (number, can_free_space) = (prepared.step.number, prepared.can_free_space);
        match self.commit(plan, prepared).await {
            Err(error) if can_free_space && error.is_over_quota() => {
                // No history is given up for a step that would be rejected anyway.
                self.rehearse(plan, self.plan_transaction(plan)).await?;
                self.drop_expired_steps(number).await?;
                self.commit(plan, self.prepare(plan, label, also).await?).await
            }
            result => result,
        }
    }

    /// Sends a transaction that starts with a plan's writes, under a condition that cannot hold.
    pub(super) async fn rehearse(&self, plan: &Plan, txn: Txn) -> Result<(), ConfigError> {
        self.rehearse_txn(txn).await.map_err(|error| self.step_error(plan, error))
    }

    /// Sends a transaction under a condition that cannot hold. The nodes check it as if it would.
    #[boxed_future]
    pub(super) async fn rehearse_txn(&self, txn: Txn) -> Result<(), ClientError> {
        let key = self.prefix.head_key();
        let txn = txn.compare(key.clone(), Expect::Absent).compare(key, Expect::Present);
        match self.unobserved().client.txn(txn, write_options()).await.map_err(without_effect) {
            Err(error) if !is_document_conflict(&error) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Runs a transaction, and returns whether its conditions held.
    #[boxed_future]
    pub(super) async fn try_commit(&self, txn: Txn) -> Result<bool, ClientError> {
        match self.client.txn(txn, write_options()).await {
            Err(error) if is_document_conflict(&error) => Ok(false),
            done => Ok(done?.succeeded),
        }
    }

    /// Builds a transaction that compares every key that the plan saw, and writes the changes.
    pub(super) fn plan_transaction(&self, plan: &Plan) -> Txn {
        let expect = |revision: Option<Revision>| revision.map_or(Expect::Absent, Expect::Revision);
        let head = plan.base.head.as_ref().map(|head| head.revision);
        let mut txn = Txn::default().compare(self.prefix.head_key(), expect(head));
        if plan.is_written {
            return txn;
        }
        for (key, revision) in plan.observed_revisions() {
            txn = txn.compare(self.prefix.key(key), expect(revision));
        }
        for (key, change) in &plan.changes {
            let key = self.prefix.key(key);
            txn = txn.then(match change.after() {
                Some(value) => Operation::put(key, value.clone()),
                None => Operation::delete(key),
            });
        }
        txn
    }

    async fn prepare(
        &self,
        plan: &Plan,
        label: StepLabel<'_>,
        also: Txn,
    ) -> Result<PreparedStep, ConfigError> {
        if plan.base.head.is_none() && !self.prefix.is_single_key() {
            self.check_layout().await?;
        }
        let number = plan.base.last_step().map_or(0, |step| step.number) + 1;
        let has_secrets = self.client.secrets().await?.overlaps(self.prefix.as_str());
        let mut txn = self.plan_transaction(plan);
        txn.compare.extend(also.compare);
        txn.then.extend(also.then);
        txn.then.push(Operation::put(self.prefix.head_key(), number.to_string()));

        let mut draft = StepDraft::from_plan(plan, number, has_secrets);
        let mut contents = self.content_keys(&draft);
        let bytes = txn.then.iter().map(operation_bytes).sum::<usize>()
            + contents.iter().map(|(key, content)| key.len() + content.len()).sum::<usize>();
        if txn.then.len() + contents.len() < WRITES_MAX && bytes <= CONFIG_STEP_MAX_BYTES {
            let contents = std::mem::take(&mut contents).into_iter();
            txn.then.extend(contents.map(|(key, content)| Operation::put(key, content)));
        } else if !has_secrets {
            // A concurrent step must not share contents that a rejection deletes.
            draft = StepDraft::from_plan(plan, number, true);
            contents = self.content_keys(&draft);
        }
        let step = record(plan, number, label, draft);
        let encoded = serde_json::to_vec(&step).map_err(|error| ConfigError::Damaged {
            what: format!("step {number}"),
            problem: error.to_string(),
        })?;
        txn.then.push(Operation::put(self.prefix.step_key(number), encoded));

        let mut garbage = self.keys_to_collect(number).await?;
        let steps = self.prefix.steps_prefix();
        let dropped = garbage.iter().filter(|key| key.starts_with(steps.as_bytes())).count();
        let capacity = WRITES_MAX.saturating_sub(txn.then.len()).min(GC_DELETES_PER_STEP_MAX);
        let later = garbage.split_off(capacity.min(garbage.len()));
        txn.then.extend(garbage.into_iter().map(Operation::delete));
        let is_split = !contents.is_empty() || !later.is_empty();
        let can_free_space = dropped == STEPS_DROPPED_MAX || dropped > 0 && is_split;
        Ok(PreparedStep { step, txn, early: contents, later, can_free_space })
    }

    fn content_keys(&self, draft: &StepDraft) -> BTreeMap<Bytes, Bytes> {
        let contents = draft.contents.iter();
        contents.map(|(name, content)| (self.prefix.content_key(name), content.clone())).collect()
    }

    #[boxed_future]
    async fn commit(&self, plan: &Plan, prepared: PreparedStep) -> Result<Stepped, ConfigError> {
        let PreparedStep { step, txn, early, later, .. } = prepared;
        let unobserved = self.unobserved();
        if let Err(error) = unobserved.store_contents(&early).await {
            unobserved.delete_contents(early.into_keys().collect()).await;
            // If a value is at fault, this names its key.
            if error.reason() == Some(Reason::ValueTooLong) {
                self.rehearse(plan, self.plan_transaction(plan)).await?;
            }
            return Err(error.into());
        }
        let result = match unobserved.client.txn(txn, write_options()).await {
            Err(error) => Err(unobserved.with_known_effect(error).await),
            done => done,
        };
        if result
            .as_ref()
            .map_or_else(|error| error.effect() != Effect::None, |done| done.succeeded)
        {
            self.client.notify_change();
        }
        let rejection = match result {
            Ok(done) if done.succeeded => {
                self.delete_contents(later).await;
                return Ok(Stepped { step, revision: done.revision, receipt: done.receipt });
            }
            Err(error) if error.effect() != Effect::None => return Err(error.into()),
            Err(error) if !is_document_conflict(&error) => self.step_error(plan, error),
            Err(_) => ConfigError::Moved {
                moved: vec!["a setting that the same document schema covers".to_owned()],
            },
            Ok(_) => self.conflict_error(plan).await,
        };
        unobserved.delete_contents(early.into_keys().collect()).await;
        Err(rejection)
    }

    /// A rejection has an unknown effect if an earlier attempt timed out. Asks whether that attempt was applied.
    async fn with_known_effect(&self, error: ClientError) -> ClientError {
        let is_rejection = error.reason() == Some(Reason::QuotaExceeded)
            || matches!(error.code(), Code::InvalidArgument | Code::FailedPrecondition);
        let Some(handle) =
            error.handle().filter(|_| is_rejection && error.effect() == Effect::Unknown)
        else {
            return error;
        };
        match self.client.outcome(handle).await.map(|outcome| outcome.state) {
            Ok(OutcomeState::NotApplied | OutcomeState::Applied { succeeded: false, .. }) => {
                without_effect(error)
            }
            Ok(OutcomeState::Applied { .. } | OutcomeState::TooOld) | Err(_) => error,
        }
    }

    /// This configuration, for requests that the observer must not take for changes.
    fn unobserved(&self) -> Config {
        let mut config = self.clone();
        config.client.observer = None;
        config
    }

    /// Wraps the error of a transaction that starts with a plan's writes, naming the rejected key if there is one.
    fn step_error(&self, plan: &Plan, source: ClientError) -> ConfigError {
        let violating = source.metadata(VIOLATING_KEY_METADATA).map(str::to_owned);
        let violating = violating.filter(|_| source.reason() == Some(Reason::SchemaViolated));
        let written = rejected_index(&source).and_then(|index| plan.changes.keys().nth(index));
        let written =
            written.map(|name| String::from_utf8_lossy(&self.prefix.key(name)).into_owned());
        match violating.or(written).filter(|key| !key.is_empty()) {
            Some(key) => ConfigError::Key { key, source },
            None => ConfigError::Client(source),
        }
    }

    /// Stores contents in batches. A crash leaves only unreferenced ones.
    async fn store_contents(&self, contents: &BTreeMap<Bytes, Bytes>) -> Result<(), ClientError> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (index, (key, content)) in contents.iter().enumerate() {
            bytes += content.len();
            batch.push(Operation::put(key.clone(), content.clone()));
            let is_full = batch.len() == CONTENTS_BATCH_MAX || bytes > CONTENTS_BATCH_BYTES;
            if is_full || index + 1 == contents.len() {
                let done =
                    self.client.batch_with(std::mem::take(&mut batch), write_options()).await?;
                done.results.into_iter().try_for_each(|result| result.map(drop))?;
                bytes = 0;
            }
        }
        Ok(())
    }
}

fn record(plan: &Plan, number: u64, label: StepLabel<'_>, draft: StepDraft) -> StepInfo {
    let (added, changed, removed) = plan.counts();
    StepInfo {
        number,
        kind: label.kind,
        restored: label.restored,
        author: label.author.to_owned(),
        stated_author: None,
        message: label.message.to_owned(),
        time_ms: environment::wall_clock().0 / 1000,
        added,
        changed,
        removed,
        revision: None,
        manifest: draft.manifest,
        changes: draft.changes,
        document: draft.document,
    }
}

fn write_options() -> WriteOptions {
    WriteOptions {
        ladder: Some(Ladder::from(Level::Linearizable)),
        // A step overwrites the keys that it changes.
        replace_siblings: true,
        ..WriteOptions::default()
    }
}

fn without_effect(mut error: ClientError) -> ClientError {
    match &mut error {
        ClientError::Server(error) => error.fate.effect = Effect::None,
        ClientError::Lost(error) => error.fate.effect = Effect::None,
        ClientError::Invalid(_) => {}
    }
    error
}

fn operation_bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Put { key, value, .. } => key.len() + value.len(),
        Operation::Delete { key } | Operation::Get { key } => key.len(),
    }
}

/// Whether a transaction was rejected because a document changed while a node checked it against its schema.
fn is_document_conflict(error: &ClientError) -> bool {
    error.reason() == Some(Reason::CompareFailed) && error.effect() == Effect::None
}

/// The index in a rejected field's path, such as 3 in `then[3].put.value`.
fn rejected_index(error: &ClientError) -> Option<usize> {
    let ClientError::Server(error) = error else {
        return None;
    };
    let index = error.violations.first()?.field.strip_prefix("then[")?;
    index.split_once(']')?.0.parse().ok()
}
