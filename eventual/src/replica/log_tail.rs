//! Copies the majority writes in unapplied log entries into the overlay.
//!
//! The leader acknowledges such a write before its followers know that it is committed. If it then fails, a quorum read
//! finds the write only here. The entry may also never be committed: its write is then an eventual write whose
//! coordinator has fallen back, with the same dot.

use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;

use super::Replica;
use super::log_entry::Step;
use crate::error::EventualError;

impl Replica {
    /// Makes the majority writes in this node's unapplied entries visible.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL or a row cannot be read.
    pub(crate) async fn copy_log_tail(&self) -> Result<(), EventualError> {
        let Some(log) = self.committed_state.as_ref().filter(|_| !is_planted(Bug::LogTailIgnored))
        else {
            return Ok(());
        };
        // Entries that arrive meanwhile must not prolong the read forever.
        let end = log.last_index(self.range);
        loop {
            let copied = self.state.lock().copied_tail;
            let page = log.unapplied_writes(self.range, copied)?;
            let Some(last) = page.last else { return Ok(()) };
            if !page.writes.is_empty() {
                probe!("route: unapplied entries copied for a read");
            }
            for (key, deltas) in page.writes {
                // No sync is needed: after a crash, the entries are copied again.
                self.submit_step(&Step::accept(key, deltas))?;
            }
            self.state.lock().copied_tail = Some(last);
            if last.index >= end {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }
}
