//! Makes linearizable reads wait for the expiry of overdue values, such as those that have expired while a range
//! had no leader, or in a backup. The leader's next round of removal hides all of them.

use std::time::Duration;

use quorate_types::{Timestamp, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::{Group, ReadError};
use crate::consensus::state_machine::AppliedState;
use crate::machine::OVERDUE_AFTER;

/// How long reads wait for one overdue time. A reserved key or a wrong clock can postpone a removal for longer.
const WAIT_MAX: Duration = Duration::from_millis(600);

/// The overdue time for which reads have last waited, and the end of that wait.
#[derive(Default)]
pub(crate) struct OverdueWait(Mutex<Option<(Timestamp, Instant)>>);

impl Group {
    /// Waits until this replica has removed or hidden all values that expire by `time`, or its range has ended.
    ///
    /// # Errors
    /// [`ReadError`] at `deadline`, or if the replica stops.
    pub async fn await_expiry(&self, time: Timestamp, deadline: Instant) -> Result<(), ReadError> {
        let overdue = time.saturating_add(OVERDUE_AFTER);
        let is_done =
            |at: &AppliedState| at.has_ended || at.overdue_at.is_none_or(|it| it > overdue);
        self.wait_applied_until(is_done, deadline).await.map(drop)
    }

    /// Waits until no value is overdue since `since`, but not for long. Returns the state that the read may use.
    pub(super) async fn await_overdue_values(
        &self,
        at: AppliedState,
        since: Timestamp,
        deadline: Instant,
    ) -> Result<AppliedState, ReadError> {
        let now = Instant::now();
        let limit = {
            let mut wait = self.overdue_wait.0.lock();
            wait.take_if(|(earlier, _)| *earlier != since);
            wait.get_or_insert((since, now + WAIT_MAX)).1
        };
        if limit <= now {
            return Ok(at);
        }
        probe!("expiry: read waited for overdue values");
        let limit = limit.min(now + deadline.saturating_duration_since(now) / 2);
        let is_done = |at: &AppliedState| at.overdue_at != Some(since) || at.has_ended;
        match self.wait_applied_until(is_done, limit).await {
            Err(ReadError::TimedOut) => Ok(self.applied()),
            result => result,
        }
    }
}
