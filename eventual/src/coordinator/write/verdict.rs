//! What the log has done with an attempt, and what its coordinator does next. Pure code.

use quorate_proto::internal::LadderOutcome;

use crate::coordinator::write::rungs::LogResult;

/// The log's decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The entry may still be committed.
    NoResponse,
    /// The leader has not proposed a blind attempt.
    Declined,
    /// The entry had no effect, for example because of a quota.
    Rejected,
    /// The request ID belongs to a different write.
    Reused,
    /// The log has an earlier attempt, with other dots.
    Duplicate {
        /// Replicas may show this attempt's deltas all the same.
        may_be_shown: bool,
    },
    Committed,
}

/// What the coordinator does after the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The log has met the level.
    Acknowledge,
    /// The write has had no effect, and starts again with a read.
    ReadFirst,
    /// This attempt has had no effect. The write reports the one that the log has.
    FindOriginal,
    /// The write fails, because its request ID is reused.
    Refuse,
    /// The same deltas take the Dynamo path.
    FallBack(LogResult),
}

/// An attempt once its coordinator has acted on the verdict.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Decided {
    pub(super) is_ladder: bool,
    /// Whether its deltas were emptied.
    pub(super) is_discarded: bool,
    /// Whether the log has the write, and no delta of it is left to publish.
    pub(super) is_committed: bool,
    /// Whether that meets a rung.
    pub(super) is_met: bool,
}

impl Verdict {
    /// Decodes a response. The default outcome stands for none.
    pub(super) fn of(outcome: &LadderOutcome) -> Verdict {
        match *outcome {
            LadderOutcome { is_declined: true, .. } => Verdict::Declined,
            LadderOutcome { is_reused: true, .. } => Verdict::Reused,
            LadderOutcome { revision: 0, ref replicas, .. } if replicas.is_empty() => {
                Verdict::NoResponse
            }
            LadderOutcome { revision: 0, .. } => Verdict::Rejected,
            LadderOutcome { has_other_dots: true, may_be_shown, .. } => {
                Verdict::Duplicate { may_be_shown }
            }
            LadderOutcome { .. } => Verdict::Committed,
        }
    }

    /// Whether the deltas must not take effect. `needs_marks`: the write is blind, and needs several copies.
    pub(super) const fn discards(self, needs_marks: bool) -> bool {
        match self {
            Verdict::Declined | Verdict::Reused => true,
            Verdict::Rejected => needs_marks,
            Verdict::Duplicate { may_be_shown } => !may_be_shown,
            Verdict::NoResponse | Verdict::Committed => false,
        }
    }

    /// The step after this verdict.
    pub(super) const fn next_step(self, attempt: Decided) -> Step {
        match (self, attempt) {
            (_, Decided { is_met: true, .. }) => Step::Acknowledge,
            (Verdict::Reused, Decided { is_discarded: true, .. }) => Step::Refuse,
            (Verdict::Duplicate { .. }, Decided { is_discarded: true, .. }) => Step::FindOriginal,
            (_, Decided { is_discarded: true, .. }) => Step::ReadFirst,
            (_, Decided { is_committed: true, .. }) => Step::FallBack(LogResult::Committed),
            // A ladder has given the log only the budgets of its rungs.
            (Verdict::NoResponse | Verdict::Duplicate { .. }, Decided { is_ladder: false, .. }) => {
                Step::FallBack(LogResult::Unavailable)
            }
            _ => Step::FallBack(LogResult::Unknown),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_response_has_one_verdict() {
        let responded = LadderOutcome { replicas: vec![1], ..LadderOutcome::default() };
        let applied = LadderOutcome { revision: 7, ..responded.clone() };
        let cases = [
            (LadderOutcome::default(), Verdict::NoResponse),
            (LadderOutcome { is_declined: true, ..responded.clone() }, Verdict::Declined),
            (LadderOutcome { is_reused: true, ..responded.clone() }, Verdict::Reused),
            (responded, Verdict::Rejected),
            (
                LadderOutcome { has_other_dots: true, ..applied.clone() },
                Verdict::Duplicate { may_be_shown: false },
            ),
            (applied, Verdict::Committed),
        ];
        for (outcome, verdict) in cases {
            assert_eq!(Verdict::of(&outcome), verdict);
        }
    }

    #[test]
    fn each_verdict_has_its_step() {
        let [unknown, unavailable, committed] =
            [LogResult::Unknown, LogResult::Unavailable, LogResult::Committed].map(Step::FallBack);
        // If no rung is met: for a blind quorum write, for one that has read, and for a ladder that ends in `one`.
        let cases = [
            (Verdict::NoResponse, [unavailable, unavailable, unknown]),
            (Verdict::Declined, [Step::ReadFirst; 3]),
            (Verdict::Rejected, [Step::ReadFirst, unknown, unknown]),
            (Verdict::Reused, [Step::Refuse; 3]),
            (Verdict::Duplicate { may_be_shown: false }, [Step::FindOriginal; 3]),
            (Verdict::Duplicate { may_be_shown: true }, [unavailable, unavailable, unknown]),
            (Verdict::Committed, [committed; 3]),
        ];
        for (verdict, steps) in cases {
            let step = |(needs_marks, is_ladder)| {
                let is_discarded = verdict.discards(needs_marks);
                let is_committed = verdict == Verdict::Committed;
                verdict.next_step(Decided { is_ladder, is_discarded, is_committed, is_met: false })
            };
            assert_eq!(
                [(true, false), (false, false), (false, true)].map(step),
                steps,
                "{verdict:?}"
            );
        }
        let met = Decided { is_committed: true, is_met: true, ..Decided::default() };
        assert_eq!(Verdict::Committed.next_step(met), Step::Acknowledge);
    }
}
