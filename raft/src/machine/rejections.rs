//! The reasons for a range's latest rejected writes, so that a retry gets the error of the first attempt.
//!
//! The deduplication window records only that a request ID is closed. The reasons are kept in memory by every
//! replica, so a new leader knows them too. A restart, a snapshot, a split or a merge loses them.

use std::collections::VecDeque;

use quorate_types::{Revision, probe};

use crate::machine::dedup::DedupRecord;
use crate::machine::{Applied, ApplyOutcome, ApplyRefusal};

/// Maximum number of reasons per range. Beyond it, the oldest is dropped.
const REJECTIONS_MAX: usize = 256;

/// Rejections by the revision of their log entry, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct RecentRejections(VecDeque<(Revision, ApplyRefusal)>);

/// They are not replicated state: equal state machines can remember different ones.
impl PartialEq for RecentRejections {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl RecentRejections {
    /// Remembers the reason if the result is a rejection.
    pub(super) fn record(&mut self, applied: &Applied) {
        if let ApplyOutcome::Refused(refusal) = &applied.outcome {
            if self.0.len() == REJECTIONS_MAX {
                self.0.pop_front();
            }
            self.0.push_back((applied.revision, refusal.clone()));
        }
    }

    /// The result for a retry of the write that has this record.
    pub(super) fn replay(&self, record: DedupRecord) -> Applied {
        let mut applied = Applied::replayed(record);
        if record.closed
            && let Some((_, refusal)) = self.0.iter().rfind(|(at, _)| *at == record.revision)
        {
            probe!("retry: rejection repeated");
            applied.outcome = ApplyOutcome::Refused(refusal.clone());
        }
        applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forgotten_rejection_is_replayed_as_a_closed_request_id() {
        let rejected = |at| Applied::refused(Revision(at), ApplyRefusal::LeaseFull);
        let mut rejections = RecentRejections::default();
        for at in 0..=REJECTIONS_MAX as u64 {
            rejections.record(&rejected(at));
        }
        let replay = |at| rejections.replay(rejected(at).to_dedup_record(0));
        assert_eq!(replay(1), Applied { replayed: true, ..rejected(1) });
        assert!(matches!(replay(0).outcome, ApplyOutcome::Deduplicated { closed: true, .. }));
    }
}
