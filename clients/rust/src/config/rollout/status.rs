//! Reads a prefix's rollout, its instances, and its drift from the last step.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use quorate_types::{Reason, Revision, boxed_future};
use serde_json::{Value, json};

use super::{Rollout, RolloutState};
use crate::config::layout::{content_hash, hash_from_name};
use crate::config::{Config, ConfigError, InstanceReport};
use crate::options::ScanOptions;
use crate::response::Entry;

/// Limits on a prefix's instances. The names of all of them fit into one value.
pub(super) const INSTANCES_MAX: usize = 5000;
const INSTANCE_NAME_MAX_BYTES: usize = 100;
const REPORT_MAX_BYTES: usize = 4 << 10;

/// The reports of a prefix's instances, by name.
pub type Instances = BTreeMap<String, InstanceReport>;

/// How a key differs from the state after the last step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drift {
    /// The key was created since.
    Added,
    /// The key has another value.
    Changed,
    /// The key was deleted since.
    Removed,
}

impl Drift {
    /// The name in lower case.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
        }
    }
}

/// The state of a prefix. It contains no configuration values.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConfigStatus {
    /// The number of the last step, or 0.
    pub step: u64,
    /// The keys that were changed outside a step, relative to the prefix.
    pub drift: BTreeMap<Bytes, Drift>,
    /// The latest rollout, running or not.
    pub rollout: Option<Rollout>,
    /// The instances that currently report.
    pub instances: Instances,
}

impl ConfigStatus {
    /// Describes the version that an instance runs, such as `step 3 (outdated)` or `rollout 2`.
    pub fn version_of(&self, report: &InstanceReport) -> String {
        match (report.rollout, report.step) {
            (0, step) if step < self.step => format!("step {step} (outdated)"),
            (0, step) => format!("step {step}"),
            (id, _) => format!("rollout {id}"),
        }
    }

    /// The host of an instance, which precedes the random suffix of its name.
    pub fn host_of(name: &str) -> &str {
        name.rsplit_once('-').map_or(name, |(host, _)| host)
    }

    /// The JSON form that the command line and the console use.
    pub fn to_json(&self) -> Value {
        let drift = self.drift.iter().map(
            |(key, drift)| json!({"key": String::from_utf8_lossy(key), "change": drift.as_str()}),
        );
        let instances = self.instances.iter().map(|(name, report)| {
            json!({
                "name": name, "version": self.version_of(report), "step": report.step,
                "rollout": report.rollout, "healthy": report.healthy, "detail": report.detail,
                "host": Self::host_of(name), "layers": report.layers,
            })
        });
        json!({
            "step": self.step,
            "drift": drift.collect::<Value>(),
            "rollout": self.rollout.as_ref().map(Rollout::to_json),
            "instances": instances.collect::<Value>(),
        })
    }
}

impl Rollout {
    /// The JSON form that the command line and the console use.
    pub fn to_json(&self) -> Value {
        let stages: Value = self.stages.iter().map(ToString::to_string).collect();
        json!({
            "id": self.id, "state": self.state, "running": self.is_running(), "summary": self.to_string(),
            "stages": stages, "stage": self.stage, "selected": self.selected, "bake_ms": self.bake_ms,
            "step": self.step, "message": self.message, "reason": self.reason,
            "author": self.author, "time_ms": self.time_ms, "source": self.source,
        })
    }
}

impl Config {
    /// Reads the prefix's status. Its parts are read one after another, not from one snapshot.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn status(&self) -> Result<ConfigStatus, ConfigError> {
        let rollout = self.rollout().await?;
        let state = self.read().await?;
        let mut drift = BTreeMap::new();
        if let Some(head) = state.head.as_ref().filter(|head| !head.is_lost) {
            let mut applied = head.manifest.0.clone();
            for (key, value) in state.values() {
                match applied.remove(key) {
                    Some(same) if hash_from_name(&same.name) == content_hash(value) => None,
                    Some(_) => drift.insert(key.clone(), Drift::Changed),
                    None => drift.insert(key.clone(), Drift::Added),
                };
            }
            drift.extend(applied.into_keys().map(|key| (key, Drift::Removed)));
        }
        let step = state.last_step().map_or(0, |step| step.number);
        let mut instances = self.instances().await?;
        instances.retain(|_, report| !report.stopped);
        Ok(ConfigStatus { step, drift, rollout, instances })
    }

    /// Reads the latest rollout, running or not.
    ///
    /// # Errors
    ///
    /// [`ConfigError::Client`].
    pub async fn rollout(&self) -> Result<Option<Rollout>, ConfigError> {
        Ok(self.current_rollout().await?.0)
    }

    /// Lists the retained rollouts that were rolled back, newest first.
    ///
    /// # Errors
    ///
    /// See [`ConfigError`].
    pub async fn failed_rollouts(&self) -> Result<Vec<Rollout>, ConfigError> {
        let dir = self.prefix.failed_prefix().into();
        let entries = self.read_dir(dir, "failed rollouts", usize::MAX, MESSAGE_MAX_BYTES).await?;
        let mut all: Vec<Rollout> =
            entries.iter().filter_map(|it| serde_json::from_slice(&it.value).ok()).collect();
        all.sort_by_key(|rollout| std::cmp::Reverse(rollout.id));
        Ok(all)
    }

    /// Reads the record and its revision. A mirror whose source has ended is returned as ended too.
    #[boxed_future]
    pub(super) async fn current_rollout(
        &self,
    ) -> Result<(Option<Rollout>, Option<Revision>), ConfigError> {
        let (rollout, revision) = self.stored_rollout().await?.unzip();
        let Some(rollout) = rollout.flatten() else {
            return Ok((None, revision));
        };
        let Some(source) = rollout.source.as_ref().filter(|_| rollout.is_running()) else {
            return Ok((Some(rollout), revision));
        };
        let stored = match self.client.config(&source.prefix)?.stored_rollout().await {
            Err(error) if is_denied(&error) => return Ok((Some(rollout), revision)),
            stored => stored?.and_then(|(stored, _)| stored),
        };
        let current = match stored {
            Some(it) if it.id == source.id && it.is_running() => rollout,
            Some(it) if it.state == RolloutState::Completed || it.step > rollout.step => {
                rollout.completed()
            }
            _ => rollout.rolled_back("see the history of that prefix".to_owned()),
        };
        Ok((Some(current), revision))
    }

    /// Reads the rollout's record, which is `None` if it cannot be decoded, and its revision.
    #[boxed_future]
    pub(super) async fn stored_rollout(
        &self,
    ) -> Result<Option<(Option<Rollout>, Revision)>, ConfigError> {
        let got = self.client.get_with(self.prefix.rollout_key(), self.read_options()).await?;
        Ok(got.entry.map(|entry| (serde_json::from_slice(&entry.value).ok(), entry.revision)))
    }

    /// Reads the instances' reports. One that is invalid counts as unhealthy.
    pub(crate) async fn instances(&self) -> Result<Instances, ConfigError> {
        let dir = self.prefix.instance_key("");
        let entries = self
            .read_dir(
                dir,
                "instances",
                // Stopped instances and restart locks have keys too.
                4 * INSTANCES_MAX,
                INSTANCES_MAX * REPORT_MAX_BYTES,
            )
            .await?;
        let entries = entries.into_iter().filter(|entry| {
            entry.key.len() <= INSTANCE_NAME_MAX_BYTES && !entry.key.contains(&b'/')
        });
        let instances = entries.map(|entry| {
            let value = Some(&entry.value).filter(|value| value.len() <= REPORT_MAX_BYTES);
            let report = value.and_then(|value| serde_json::from_slice(value).ok());
            (String::from_utf8_lossy(&entry.key).into_owned(), report.unwrap_or_default())
        });
        Ok(instances.collect())
    }

    /// Reads a directory of metadata. The keys of the result are relative to it.
    #[boxed_future]
    pub(super) async fn read_dir(
        &self,
        dir: Bytes,
        what: &'static str,
        keys_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, ConfigError> {
        let scan = ScanOptions { read: self.read_options(), ..ScanOptions::prefix(dir.clone()) };
        let mut scan = Box::pin(self.client.scan_all(scan));
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = scan.try_next().await? {
            bytes += entry.key.len() + entry.value.len();
            entries.push(Entry { key: entry.key.slice(dir.len()..), ..entry });
            for (found, limit) in [(entries.len(), keys_max), (bytes, bytes_max)] {
                if found > limit {
                    return Err(ConfigError::TooLarge { what, found, limit });
                }
            }
        }
        Ok(entries)
    }
}

pub(super) fn is_denied(error: &ConfigError) -> bool {
    matches!(error, ConfigError::Client(error) if error.reason() == Some(Reason::PermissionDenied))
}
