//! A run's fault schedule, which a later run can replay.
//!
//! A seed alone lets faults drift, because each waits for the previous one to heal. The schedule fixes
//! each fault's start time and its position in the nemesis's random stream, which determines its
//! targets and duration. Entries are therefore independent, and some can be deleted.

use serde::{Deserialize, Serialize};

use crate::error::LabError;
use crate::plan::PlanOptions;

/// Maximum position in a random stream; the longest run stays below it.
const DRAWS_MAX: u64 = 10_000_000;
const HINT: &str = "use the `replay` command in the results.json of `quorate jepsen run`";

/// The start of one fault.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ScheduledFault {
    /// The index of its nemesis in `--nemesis`.
    pub(crate) nemesis: usize,
    /// The time since the start of the history.
    pub(crate) at_ms: u64,
    /// How many random numbers the nemesis had drawn.
    pub(crate) draws: u64,
    /// Whether a partition nemesis isolated the leader, instead of random nodes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) isolates_leader: bool,
}

/// The faults of an earlier run, and the options that they depend on.
#[derive(Clone, Debug, Deserialize)]
pub struct Schedule {
    seed: u64,
    nodes: usize,
    nemeses: Vec<String>,
    #[serde(rename = "schedule")]
    pub(crate) faults: Vec<ScheduledFault>,
}

impl Schedule {
    /// Reads the schedule from the text of a `results.json`.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] if the text has no valid schedule.
    pub fn parse(text: &str) -> Result<Self, LabError> {
        let invalid =
            |problem: String| LabError::refused(format!("invalid fault schedule: {problem}"), HINT);
        let mut schedule: Self =
            serde_json::from_str(text).map_err(|error| invalid(error.to_string()))?;
        let is_invalid = |fault: &ScheduledFault| {
            fault.nemesis >= schedule.nemeses.len() || fault.draws > DRAWS_MAX
        };
        if let Some(index) = schedule.faults.iter().position(is_invalid) {
            return Err(invalid(format!(
                "`nemesis` or `draws` of entry {} is too large",
                index + 1
            )));
        }
        schedule.faults.sort_by_key(|fault| fault.at_ms);
        Ok(schedule)
    }

    /// Rejects options under which the schedule would produce other faults.
    pub(crate) fn check(&self, options: &PlanOptions) -> Result<(), LabError> {
        let nemeses = options.nemeses.iter().map(|nemesis| nemesis.name());
        if (self.seed, self.nodes) == (options.seed, options.nodes) && nemeses.eq(&self.nemeses) {
            return Ok(());
        }
        let message = format!(
            "the fault schedule needs --seed {} --nodes {} --nemesis {:?}",
            self.seed,
            self.nodes,
            self.nemeses.join(",")
        );
        Err(LabError::refused(message, HINT))
    }
}
