//! Removes the copy of a retried write whose other copy was replaced or deleted. The removal spreads like an expiry:
//! the dot is dead here, and on every replica that joins this record.

use bytes::Bytes;
use quorate_storage::log::LogEntry;
use quorate_types::causal::{Dots, KeyState};

use super::log_entry::Step;
use super::{Replica, State};

impl Replica {
    /// Removes the outdated copies of a key that has just changed. Returns the WAL entries, which the caller must
    /// append after those of the change. [`Replica::check_suspect`] makes up for a failure.
    pub(super) fn stage_duplicate_removal(&self, state: &mut State, key: &Bytes) -> Vec<LogEntry> {
        if !state.filled || state.is_copy || !self.attempts.is_suspect(key) {
            return Vec::new();
        }
        let Ok(read) = self.read_key(state, key, &Dots::new()) else { return Vec::new() };
        let outdated = self.attempts.outdated(&read.state);
        if outdated.is_empty() {
            return Vec::new();
        }
        tracing::debug!(range = %self.range, %outdated, "removing the copy of a retried write");
        // With the rest of the view, so that the removal never travels without the write that caused it.
        let live = read.state.live().filter(|(dot, _)| !outdated.contains(*dot)).cloned();
        let rest = KeyState::new(live, read.state.context().clone());
        let step = Step::Join { key: key.clone(), state: rest.encode() };
        self.stage_step(state, &step).unwrap_or_default()
    }

    /// Removes the outdated copies of a key that the log or a merged clock may have changed.
    pub(crate) fn check_suspect(&self, key: &Bytes) {
        let mut state = self.state.lock();
        let entries = self.stage_duplicate_removal(&mut state, key);
        if !entries.is_empty() {
            self.appends.append(entries, Box::new(|_| {}));
        }
        if let Ok(read) = self.read_key(&state, key, &Dots::new()) {
            self.attempts.clear_suspect(key, &read.state);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::{Actor, Attempt, Delta, Dot, WriteTag};

    use super::*;
    use crate::attempts::KnownAttempt;
    use crate::replica::transfer::tests::replicas;

    /// The only node that knew the first attempt had missed a split, and ignored the retry while it was being filled.
    #[tokio::test]
    async fn a_retry_that_arrives_during_a_fill_is_removed_afterwards() {
        let ((_, replica), key, tag) = (replicas(false), Bytes::from("k"), WriteTag::new(7));
        let [first, retry] = [2, 3].map(|disk| Dot::new(Actor { disk, start: 1 }, 1));
        replica.attempts.record(&key, tag, KnownAttempt::of_value(first, false));
        let (attempt, context) = (
            Some(Attempt { tag, delay_ms: 1, read_at: quorate_types::Revision::ZERO }),
            Dots::from_iter([first]),
        );
        let delta = Delta { value: Some("v".into()), attempt, context, ..Delta::no_op(retry) };
        replica.receive(&[Step::Join { key: key.clone(), state: delta.state().encode() }]).unwrap();
        let is_live = || {
            let read = replica.read_key(&replica.state.lock(), &key, &Dots::new());
            read.unwrap().state.is_live(retry)
        };
        assert!(!replica.is_filled() && is_live());
        replica.state.lock().filled = true;
        replica.check_suspect(&key);
        assert!(!is_live());
    }
}
