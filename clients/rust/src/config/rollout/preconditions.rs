//! What a running rollout's final step depends on. The driver checks it throughout, so that a rollout that
//! cannot commit does not spread first.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::Revision;
use quorate_types::config_keys::PlannedWrite;

use super::Rollout;
use super::staging::Staged;
use crate::config::draft::StepDraft;
use crate::config::{Config, ConfigError};

/// The inputs and writes of a rollout's step, without their values.
pub(super) struct Preconditions {
    /// As in [`Staged`].
    pub user: Option<String>,
    pub digest: String,
    /// The full keys that the step changes.
    pub changed: Vec<Bytes>,
    /// The changes, and the contents that the step adds to the history.
    pub writes: Vec<PlannedWrite>,
    /// The revision of each key of the bundle.
    revisions: BTreeMap<Bytes, Option<Revision>>,
}

impl Preconditions {
    /// Plans the step, and has the cluster validate it. `config` must have the author's permissions.
    pub(super) async fn validate(
        config: &Config,
        rollout: &Rollout,
        staged: &Staged,
    ) -> Result<Self, ConfigError> {
        let plan = config.plan_of(staged, rollout.step).await?;
        config.validate_changes(&plan).await?;
        let mut writes = Vec::new();
        for (name, change) in &plan.changes {
            writes.push(PlannedWrite {
                key: config.prefix.key(name),
                before_bytes: change.before().map(Bytes::len),
                after_bytes: change.after().map(Bytes::len),
            });
        }
        // A step that drops older ones may free the space for its contents.
        if rollout.step <= staged.keep_steps() {
            for (name, content) in StepDraft::from_plan(&plan, rollout.step, false).contents {
                writes.push(PlannedWrite {
                    key: config.prefix.content_key(&name),
                    before_bytes: None,
                    after_bytes: Some(content.len()),
                });
            }
        }
        Ok(Preconditions {
            user: staged.user.clone(),
            digest: staged.digest.clone(),
            changed: plan.changes.keys().map(|name| config.prefix.key(name)).collect(),
            writes,
            revisions: plan
                .observed_revisions()
                .map(|(name, revision)| (name.clone(), revision))
                .collect(),
        })
    }

    /// Whether a key of the bundle has been written, if only to encrypt the same value again.
    pub(super) async fn is_outdated(&self, config: &Config) -> Result<bool, ConfigError> {
        let entries = config.read_entries(true).await?;
        Ok(self
            .revisions
            .iter()
            .any(|(name, revision)| entries.get(name).map(|stored| stored.revision) != *revision))
    }
}
