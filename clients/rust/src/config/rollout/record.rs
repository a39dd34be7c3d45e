//! The stored record of a rollout, and its options. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_types::FieldError;
use serde::{Deserialize, Serialize};

/// Maximum number of stages of a rollout.
const STAGES_MAX: usize = 32;
/// Longer reasons for a rollback are truncated, to fit the space that a rollout reserves.
pub(super) const REASON_MAX_BYTES: usize = 500;
pub(super) const ABORTED: &str = "aborted by an operator";

/// How many instances run the new version in a stage, including those of earlier stages. Text form: `3`
/// or `10%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// A number of instances, at least 1.
    Count(usize),
    /// A percentage from 1 to 100, rounded up to whole instances.
    Percent(u8),
}

impl Stage {
    /// The stage's size among `total` instances.
    pub(super) fn size(self, total: usize) -> usize {
        total.min(match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (total * usize::from(percent)).div_ceil(100),
        })
    }

    fn is_valid(self) -> bool {
        matches!(self, Self::Count(1..) | Self::Percent(1..=100))
    }

    fn may_precede(self, later: Self) -> bool {
        match (self, later) {
            (Self::Count(one), Self::Count(later)) => one < later,
            (Self::Percent(one), Self::Percent(later)) => one < later,
            _ => self != Self::Percent(100),
        }
    }
}

impl FromStr for Stage {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let stage = match text.trim().strip_suffix('%') {
            Some(percent) => percent.parse().map(Self::Percent),
            None => text.trim().parse().map(Self::Count),
        };
        stage.ok().filter(|stage| stage.is_valid()).ok_or_else(|| {
            FieldError::new(
                "stages",
                "expected a positive number of instances, or a whole percentage from 1% to 100%",
            )
        })
    }
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// The schedule of a rollout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RolloutOptions {
    /// 1 to 32 increasing stages. After the last one, all other readers get the new version.
    pub stages: Vec<Stage>,
    /// How long a stage's instances must stay healthy.
    pub bake: Duration,
    /// Maximum time for a selected instance to respond.
    pub stage_timeout: Duration,
}

impl RolloutOptions {
    /// Checks the options.
    ///
    /// # Errors
    ///
    /// The stages are missing, too many, out of range or not increasing, or the timeout is zero.
    pub fn validate(&self) -> Result<(), FieldError> {
        let is_valid = |(index, stage): (usize, &Stage)| {
            stage.is_valid()
                && self.stages[..index].iter().all(|earlier| earlier.may_precede(*stage))
        };
        if !(1..=STAGES_MAX).contains(&self.stages.len())
            || !self.stages.iter().enumerate().all(is_valid)
        {
            let problem =
                format!("expected 1 to {STAGES_MAX} increasing stages, such as 1,10%,100%");
            return Err(FieldError::new("stages", problem));
        }
        if self.stage_timeout.is_zero() {
            return Err(FieldError::new("stage_timeout", "must be positive"));
        }
        Ok(())
    }
}

/// The state of a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutState {
    /// Waiting for instances to confirm that they are alive, before and after each stage.
    #[default]
    Checking,
    /// Waiting for the selected instances to run the new version.
    Updating,
    /// Waiting for the bake time to pass.
    Baking,
    /// The new version was applied as a step.
    Completed,
    /// The new version was withdrawn, and no key was changed.
    RolledBack,
}

/// Identifies the rollout of a nested or enclosing prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutSource {
    /// The prefix of its bundle.
    pub prefix: String,
    /// Its [`Rollout::id`].
    pub id: u64,
}

/// The latest rollout of a prefix. It contains no configuration values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rollout {
    /// The rollouts of a prefix are numbered consecutively from 1.
    pub id: u64,
    /// What the rollout is waiting for, or how it ended.
    pub state: RolloutState,
    /// Increases with each check, also across rollouts. Instances echo it.
    pub round: u64,
    /// All stages.
    pub stages: Vec<Stage>,
    /// The current stage, from 1. It is 0 before the first.
    pub stage: usize,
    /// The instances that should run the new version. Empty once the rollout has ended.
    pub selected: Vec<String>,
    /// See [`RolloutOptions::bake`].
    pub bake_ms: u64,
    /// See [`RolloutOptions::stage_timeout`].
    pub stage_timeout_ms: u64,
    /// The number of the step that the rollout becomes if it completes.
    pub step: u64,
    /// The description of that step.
    pub message: String,
    /// Why it was rolled back.
    pub reason: String,
    /// The user who started it, or the stated author if there was none.
    #[serde(default)]
    pub author: String,
    /// When it was started, in milliseconds since the Unix epoch by the author's clock; 0 if unknown.
    #[serde(default)]
    pub time_ms: u64,
    /// Set if this record only mirrors another rollout for the instances of this prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<RolloutSource>,
    /// The selected instances that were unhealthy before. They cannot cause a rollback.
    #[serde(default)]
    pub(super) exempt: BTreeSet<String>,
    /// The cohorts of which an instance has run the new version.
    #[serde(default)]
    pub(super) tested: BTreeSet<u32>,
    /// For other cohorts, an instance that was selected from it. The new version may move it to another cohort.
    #[serde(default)]
    pub(super) canaries: BTreeMap<u32, String>,
    /// When the driver last saw progress, by its clock, so that its successor continues the stage timeout.
    #[serde(default)]
    pub(super) progress_ms: u64,
}

impl Rollout {
    /// Whether the rollout has neither completed nor been rolled back.
    pub fn is_running(&self) -> bool {
        !matches!(self.state, RolloutState::Completed | RolloutState::RolledBack)
    }

    /// Whether an operator rolled it back.
    pub fn is_aborted(&self) -> bool {
        self.reason == ABORTED
    }

    pub(super) fn completed(&self) -> Self {
        Self {
            state: RolloutState::Completed,
            selected: Vec::new(),
            exempt: BTreeSet::new(),
            tested: BTreeSet::new(),
            canaries: BTreeMap::new(),
            ..self.clone()
        }
    }

    pub(super) fn rolled_back(&self, reason: String) -> Self {
        let mut bytes = 0;
        let fits = |next: &char| {
            bytes += serde_json::json!(next).to_string().len() - 2;
            bytes <= REASON_MAX_BYTES
        };
        Self {
            state: RolloutState::RolledBack,
            reason: reason.chars().take_while(fits).collect(),
            ..self.completed()
        }
    }

    pub(super) fn encode(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// A one-line summary of the progress.
impl fmt::Display for Rollout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stage = format!("stage {} of {}", self.stage, self.stages.len());
        let count = self.selected.len();
        if let Some(RolloutSource { prefix, id }) = &self.source {
            write!(f, "part of rollout {id} of {prefix:?}, ")?;
        }
        match self.state {
            RolloutState::Checking if self.stage == 0 => {
                write!(f, "checking which instances are alive")
            }
            RolloutState::Checking => write!(f, "{stage}, checking {count} instance(s)"),
            RolloutState::Updating => write!(f, "{stage}, updating to {count} instance(s)"),
            RolloutState::Baking => write!(f, "{stage}, baking on {count} instance(s)"),
            RolloutState::Completed => write!(f, "completed as step {}", self.step),
            RolloutState::RolledBack => write!(f, "rolled back in {stage}: {}", self.reason),
        }
    }
}
