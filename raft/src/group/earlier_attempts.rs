//! Serves a client's retry from its earlier attempt, without a second log entry.
//!
//! Under overload, attempts time out while their entries are in the log. Proposing each retry would add load, and make it
//! wait for a commit of its own. Safety does not depend on this: the state machine returns the same result for a duplicate.

use quorate_proto::internal::Command;
use quorate_types::probe;
use tokio::time::Instant;

use crate::consensus::types::log_id;
use crate::group::{CommittedProposal, Group, ProposeError, ReadError};

impl Group {
    /// Waits until this leader has applied the entries that are in its log now, and returns the result of `command` if
    /// an earlier attempt has committed it. `None`: the caller must propose it.
    ///
    /// # Errors
    ///
    /// [`ProposeError::Unknown`] if the deadline passes first.
    pub async fn await_earlier_attempt(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Option<CommittedProposal>, ProposeError> {
        let started = Instant::now();
        let (term, last_index) = {
            let metrics = self.metrics();
            (metrics.current_term, metrics.last_log_index.unwrap_or(0))
        };
        while self.can_commit() {
            let at = self.applied();
            let recorded = self.shared.machine.lock().recorded_result(command);
            // Reads must see the write, and the leader knows which followers have an entry only for its own term.
            if let Some(applied) =
                recorded.filter(|it| it.revision <= at.revision && at.term == term)
            {
                probe!("retry: leader found the earlier attempt");
                return Ok(Some(CommittedProposal {
                    applied,
                    index: at.index,
                    followers: self.replication.followers_with(&log_id(at.term, at.index)),
                    consensus: started.elapsed(),
                }));
            }
            if at.index >= last_index {
                break;
            }
            let progress = tokio::select! {
                biased;
                progress = self.wait_applied_until(|now| now.index > at.index, deadline) => progress,
                _ = self.until(|| !self.can_commit()) => break,
            };
            match progress {
                Ok(_) => {}
                Err(ReadError::Stopped) => break,
                Err(_) => return Err(ProposeError::Unknown),
            }
        }
        Ok(None)
    }
}
