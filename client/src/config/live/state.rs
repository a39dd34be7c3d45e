//! An instance's state: which values it should run, and what it reports. No I/O.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ConfigValues;

/// Maximum length of the reason for a failure.
const DETAIL_MAX_CHARACTERS: usize = 200;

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
    /// Whether the instance restarts its program for each version, taking turns with others.
    pub restarts: bool,
    /// Whether the instance has shut down in an orderly way during a rollout.
    pub stopped: bool,
}

impl InstanceReport {
    /// Whether a change of this name, relative to the instance's prefix, can affect the program.
    pub fn uses_name(&self, name: &[u8]) -> bool {
        self.uses.is_empty()
            || self
                .uses
                .iter()
                .any(|used| name.starts_with(used.as_bytes()))
    }
}

/// The version that the cluster assigns to an instance. The fields are those of [`InstanceReport`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Assignment {
    pub step: u64,
    pub rollout: u64,
    pub round: u64,
}

pub(super) struct InstanceState {
    /// `None` until it has been read.
    assignment: Option<Assignment>,
    applied: ConfigValues,
    staged: Option<ConfigValues>,
    /// Why the staged values failed. Kept until the rollout ends, so that its driver cannot miss it.
    staged_failure: Option<String>,
    /// The values of the program's last report, and the reason if they failed.
    reported: Option<(ConfigValues, Option<String>)>,
}

impl InstanceState {
    pub(super) fn new(applied: ConfigValues) -> Self {
        Self {
            assignment: None,
            applied,
            staged: None,
            staged_failure: None,
            reported: None,
        }
    }

    pub(super) fn assignment(&self) -> Option<Assignment> {
        self.assignment
    }

    pub(super) fn current(&self) -> &ConfigValues {
        match (&self.staged, &self.staged_failure) {
            (Some(staged), None) => staged,
            _ => &self.applied,
        }
    }

    pub(super) fn update(
        &mut self,
        assignment: Option<Assignment>,
        applied: ConfigValues,
        staged: Option<ConfigValues>,
    ) {
        if assignment.map(|it| it.rollout) != self.assignment.map(|it| it.rollout) {
            self.staged_failure = None;
        }
        (self.assignment, self.applied, self.staged) = (assignment, applied, staged);
    }

    pub(super) fn record_health(&mut self, values: &ConfigValues, health: Result<(), &str>) {
        let failure: Option<String> = health
            .err()
            .map(|reason| reason.chars().take(DETAIL_MAX_CHARACTERS).collect());
        if self.staged.as_ref() == Some(values) && self.staged_failure.is_none() {
            self.staged_failure.clone_from(&failure);
        }
        self.reported = Some((Arc::clone(values), failure));
    }

    /// The report to store. `None` while the program has not reported on the current values.
    pub(super) fn report(&self) -> Option<InstanceReport> {
        let Assignment {
            step,
            rollout,
            round,
        } = self.assignment?;
        let (values, failure) = self.reported.as_ref()?;
        if self.staged_failure.is_none() && values != self.current() {
            return None;
        }
        let failure = self.staged_failure.as_ref().or(failure.as_ref());
        let detail = failure.cloned().unwrap_or_default();
        Some(InstanceReport {
            step,
            rollout,
            round,
            healthy: failure.is_none(),
            detail,
            ..InstanceReport::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_failure_reverts_locally_and_is_reported_until_the_rollout_ends() {
        let values = |value: &'static str| ConfigValues::new([("k".into(), value.into())].into());
        let assigned = |rollout| {
            Some(Assignment {
                rollout,
                ..Assignment::default()
            })
        };
        let summary = |state: &InstanceState| state.report().map(|it| (it.rollout, it.healthy));
        let (old, new) = (values("old"), values("new"));
        let mut state = InstanceState::new(old.clone());
        state.record_health(&old, Ok(()));
        state.update(assigned(7), old.clone(), Some(new.clone()));
        assert_eq!((state.current(), summary(&state)), (&new, None));
        state.record_health(&new, Ok(()));
        assert_eq!(summary(&state), Some((7, true)));
        state.record_health(&new, Err("crashed"));
        state.record_health(&old, Ok(()));
        state.update(assigned(7), old.clone(), Some(new));
        assert_eq!((state.current(), summary(&state)), (&old, Some((7, false))));
        state.update(assigned(0), old, None);
        assert_eq!(summary(&state), Some((0, true)));
    }
}
