//! An instance's state: which values it should run, and what it reports. No I/O.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ConfigValues;
use super::versions::{Version, Versions};
use crate::cached::Snapshot;

/// Maximum length of the reason for a failure.
const DETAIL_MAX_CHARACTERS: usize = 200;
/// The reason that an instance reports while its keyspace is replaced. New instances look for it.
pub(super) const AWAITS_RESTORE: &str = "waiting for a restore or a new version";

/// The version and health that an instance reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InstanceReport {
    /// The last step that the instance has received, or 0.
    pub step: u64,
    /// The rollout whose staged values it has received, or 0.
    pub rollout: u64,
    /// The last round of a rollout that it has seen, or 0.
    pub round: u64,
    /// Whether the program works with these values.
    pub healthy: bool,
    /// The reason for a failure.
    pub detail: String,
    /// Prefixes of the names that the program uses. Empty if it may use any.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uses: Vec<String>,
    /// The layers that the program merges, lowest precedence first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<String>,
    /// Whether the instance restarts its program for each version, taking turns with others.
    pub restarts: bool,
    /// Whether the instance has shut down in an orderly way during a rollout.
    pub stopped: bool,
}

impl InstanceReport {
    /// Whether a change of this name, relative to the instance's prefix, can affect the program.
    pub fn uses_name(&self, name: &[u8]) -> bool {
        self.uses.is_empty() || self.uses.iter().any(|used| name.starts_with(used.as_bytes()))
    }
}

/// The version that the cluster assigns to an instance. The numbers are those of [`InstanceReport`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    pub step: u64,
    pub rollout: u64,
    pub round: u64,
    /// Whether a rollout is running, with or without this instance.
    pub is_rolling_out: bool,
}

/// The program's rejection of the applied values.
struct Rejection {
    reason: String,
    /// Whether they get another attempt once the fallback works.
    is_provisional: bool,
}

#[derive(Default)]
pub(super) struct InstanceState {
    /// `None` until it has been read.
    assignment: Option<Assignment>,
    versions: Versions,
    rejection: Option<Rejection>,
    staged: Option<ConfigValues>,
    /// Why the staged values failed. Kept until the rollout ends, so that its driver cannot miss it.
    staged_failure: Option<String>,
    /// The values of the program's last report, and the reason if they failed.
    reported: Option<(ConfigValues, Option<String>)>,
    /// Whether the program reports on every version, and decides itself when to fall back.
    is_supervisor: bool,
    /// Whether the program seems not to report at all.
    is_silent: bool,
    /// Whether the values are from a keyspace that has since been replaced.
    pub awaits_restore: bool,
    /// See [`InstanceReport::uses`].
    pub uses: Vec<String>,
    /// See [`InstanceReport::layers`].
    pub layers: Vec<String>,
    /// See [`InstanceReport::restarts`].
    pub restarts: bool,
}

fn truncate(reason: &str) -> String {
    reason.chars().take(DETAIL_MAX_CHARACTERS).collect()
}

impl InstanceState {
    pub(super) fn new(versions: Versions, is_supervisor: bool) -> Self {
        Self { versions, is_supervisor, ..Self::default() }
    }

    pub(super) fn assignment(&self) -> Option<Assignment> {
        self.assignment
    }

    pub(super) fn versions(&self) -> &Versions {
        &self.versions
    }

    /// The staged values, unless they have failed.
    pub(super) fn staged(&self) -> Option<&ConfigValues> {
        self.staged.as_ref().filter(|_| self.staged_failure.is_none())
    }

    pub(super) fn current(&self) -> &ConfigValues {
        let fallback = self.rejection.as_ref().and(self.versions.fallback());
        self.staged().or(fallback).unwrap_or(&self.versions.applied.values)
    }

    pub(super) fn update(
        &mut self,
        assignment: Option<Assignment>,
        applied: Version,
        staged: Option<ConfigValues>,
    ) {
        if assignment.map(|it| it.rollout) != self.assignment.map(|it| it.rollout) {
            self.staged_failure = None;
        }
        if applied.values != self.versions.applied.values {
            self.rejection = None;
        }
        (self.assignment, self.staged, self.awaits_restore) = (assignment, staged, false);
        self.versions.set_applied(applied);
        // Staged values that work may have been applied.
        if let Some((values, None)) = &self.reported {
            self.versions.accept(values);
        }
    }

    /// Records that the applied values still match the cluster, if `latest` has the same.
    pub(super) fn confirm(&mut self, latest: Version) {
        if latest.values == self.versions.applied.values {
            self.versions.set_applied(latest);
        }
    }

    pub(super) fn record_health(&mut self, values: &ConfigValues, health: Result<(), &str>) {
        let is_applied = *values == self.versions.applied.values;
        let failure = health.err().map(truncate);
        if self.staged() == Some(values) {
            self.staged_failure.clone_from(&failure);
        }
        match (&failure, &mut self.rejection) {
            (None, rejection) => {
                rejection.take_if(|rejection| is_applied || rejection.is_provisional);
                self.versions.accept(values);
            }
            // If the fallback fails too, the applied values may not be the cause.
            (Some(_), Some(rejection)) => {
                rejection.is_provisional |= !is_applied && self.versions.fallback() == Some(values);
            }
            // A program that fails at startup has no earlier values to keep.
            (Some(reason), rejection)
                if is_applied && self.reported.is_none() && !self.is_supervisor =>
            {
                *rejection = Some(Rejection { reason: reason.clone(), is_provisional: true });
            }
            (Some(_), None) => {}
        }
        (self.reported, self.is_silent) = (Some((Arc::clone(values), failure)), false);
    }

    /// Records a failure, and returns to the last version that worked until another one is applied.
    pub(super) fn reject(&mut self, values: &ConfigValues, reason: &str) {
        self.record_health(values, Err(reason));
        if *values == self.versions.applied.values {
            self.versions.reject_applied();
            self.rejection = Some(Rejection { reason: truncate(reason), is_provisional: false });
        }
    }

    pub(super) fn stop_awaiting_report(&mut self) {
        self.is_silent = self.reported.is_none() && !self.is_supervisor;
    }

    pub(super) fn snapshot_to_save(&self) -> Option<Arc<Snapshot>> {
        let assumed = self.is_silent.then_some(&self.versions.applied);
        assumed.or(self.versions.good.as_ref())?.snapshot.clone()
    }

    /// The report to store. `None` while the program has not reported on the current values.
    pub(super) fn report(&self) -> Option<InstanceReport> {
        let (values, failure) = self.reported.as_ref()?;
        let rejection = self.rejection.as_ref().filter(|_| self.staged.is_none());
        let lasting_failure = self.staged_failure.as_ref().or(rejection.map(|it| &it.reason));
        let (assignment, failure) = if self.awaits_restore {
            (Assignment::default(), Some(AWAITS_RESTORE))
        } else if lasting_failure.is_some() || values == self.current() {
            (self.assignment?, lasting_failure.or(failure.as_ref()).map(String::as_str))
        } else {
            return None;
        };
        Some(InstanceReport {
            step: assignment.step,
            rollout: assignment.rollout,
            round: assignment.round,
            healthy: failure.is_none(),
            detail: failure.unwrap_or_default().to_owned(),
            uses: self.uses.clone(),
            layers: self.layers.clone(),
            restarts: self.restarts,
            stopped: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn old_and_new() -> [ConfigValues; 2] {
        ["old", "new"].map(|value| ConfigValues::new([("k".into(), value.into())].into()))
    }

    fn version(values: &ConfigValues) -> Version {
        Version { values: values.clone(), snapshot: None }
    }

    fn assigned(rollout: u64) -> Option<Assignment> {
        Some(Assignment { rollout, ..Assignment::default() })
    }

    fn summary(state: &InstanceState) -> (&ConfigValues, Option<(u64, bool)>) {
        (state.current(), state.report().map(|it| (it.rollout, it.healthy)))
    }

    #[test]
    fn staged_failure_reverts_locally_and_is_reported_until_the_rollout_ends() {
        let [old, new] = old_and_new();
        let mut state = InstanceState::new(Versions::new(version(&old), None), false);
        state.record_health(&old, Ok(()));
        state.update(assigned(7), version(&old), Some(new.clone()));
        assert_eq!(summary(&state), (&new, None));
        state.record_health(&new, Ok(()));
        assert_eq!(summary(&state), (&new, Some((7, true))));
        assert_eq!(state.versions.fallback(), Some(&old));
        state.record_health(&new, Err("crashed"));
        state.record_health(&old, Ok(()));
        state.update(assigned(7), version(&old), Some(new));
        assert_eq!(summary(&state), (&old, Some((7, false))));
        state.update(assigned(0), version(&old), None);
        assert_eq!(summary(&state), (&old, Some((0, true))));
    }

    #[test]
    fn rejected_version_is_retried_only_if_the_fallback_has_failed_too() {
        let [old, new] = old_and_new();
        let mut state = InstanceState::new(Versions::new(version(&new), Some(version(&old))), true);
        state.record_health(&new, Ok(()));
        state.reject(&new, "crashed");
        state.record_health(&old, Ok(()));
        state.update(assigned(0), version(&new), None);
        assert_eq!(summary(&state), (&old, Some((0, false))));
        state.reject(&old, "the database is down");
        state.record_health(&old, Ok(()));
        assert_eq!(summary(&state), (&new, None));
    }
}
