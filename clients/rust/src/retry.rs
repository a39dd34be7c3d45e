//! The retry policy: pure decisions, without clock or network.
//!
//! A write with a request ID may be sent any number of times, because the range deduplicates it,
//! and reads have no effect. `attempts` handles the exception, increments. So this module decides
//! only whether a retry can help, and tracks the combined effect of all attempts.

use std::time::Duration;

use quorate_types::sealed::MISSING_KEY_METADATA;
use quorate_types::{Effect, Reason};
use tonic::Code;

use crate::error::ServerError;
use crate::error_priority::is_node_local_error;
use crate::failure::Failure;
use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX, RENAMES_MAX, RETRY_AFTER_MAX};
use crate::stalled::is_overdue_failure;

/// What to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Retry after a pause.
    Retry {
        /// The pause, before jitter is applied.
        pause: Duration,
        /// The endpoint or its connection caused the failure, so avoid it for a while.
        avoid_endpoint: bool,
    },
    /// The write was certainly not applied, and its request ID is too old or taken: resend with a
    /// new ID.
    ReassignId,
    /// Return the error to the caller.
    GiveUp,
}

/// The retry state of one request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryState {
    /// Attempts that failed.
    pub(crate) failures: u32,
    /// An attempt may have been applied, and no later response has ruled that out.
    pub(crate) maybe_applied: bool,
    /// How often the write got a new request ID.
    pub(crate) id_reassignments: u32,
}

impl RetryState {
    /// Records a failed attempt and decides the next step. `untried` is whether an untried endpoint
    /// remains. `is_generated_id` is whether this client generated the request ID and may replace it (an
    /// ID from the caller may have been used before).
    pub(crate) fn on_failure(
        &mut self,
        failure: &Failure,
        untried: bool,
        is_generated_id: bool,
    ) -> RetryDecision {
        let next = self.decide(failure, untried, is_generated_id);
        self.failures += 1;
        match next {
            RetryDecision::ReassignId => self.id_reassignments += 1,
            RetryDecision::GiveUp if is_final_rejection(failure) => self.maybe_applied = false,
            RetryDecision::GiveUp | RetryDecision::Retry { .. } => {
                self.maybe_applied |= failure.effect() != Effect::None;
            }
        }
        next
    }

    fn decide(&self, failure: &Failure, untried: bool, is_generated_id: bool) -> RetryDecision {
        match failure {
            Failure::NotSent { .. } | Failure::Lost { .. } => RetryDecision::Retry {
                pause: if untried { Duration::ZERO } else { backoff(self.failures) },
                avoid_endpoint: !is_overdue_failure(failure),
            },
            Failure::Refused(error) if self.is_expired_id(error, is_generated_id) => {
                RetryDecision::ReassignId
            }
            // No attempt was applied: this one was rejected, and so was any earlier one.
            Failure::Refused(_)
                if is_reused_id(failure) && self.may_reassign_id(is_generated_id) =>
            {
                RetryDecision::ReassignId
            }
            // Waiting does not give a node the key, and a lost key must not cost a timeout for each value.
            Failure::Refused(error)
                if !untried && error.metadata.contains_key(MISSING_KEY_METADATA) =>
            {
                RetryDecision::GiveUp
            }
            Failure::Refused(error) if is_transient(error) => RetryDecision::Retry {
                pause: self.pause_after(error, untried),
                avoid_endpoint: is_node_specific(error),
            },
            // The keyspace may just have been created through another node.
            Failure::Refused(error) if untried && is_node_local_error(error) => {
                RetryDecision::Retry { pause: Duration::ZERO, avoid_endpoint: false }
            }
            Failure::Refused(_) => RetryDecision::GiveUp,
        }
    }

    /// A write may get a new request ID only if no attempt can have been applied. The server cannot
    /// know that, since the ID may have been used before. This client can: it generated the ID,
    /// sent it once, and keeps its writes within the window (see `request_ids`). An effect of
    /// `none` is different: an outcome query closed the ID, and its caller was told that the write
    /// was not applied.
    fn is_expired_id(&self, error: &ServerError, is_generated_id: bool) -> bool {
        error.reason == Some(Reason::BelowWindow)
            && error.fate.effect != Effect::None
            && self.may_reassign_id(is_generated_id)
    }

    fn may_reassign_id(&self, is_generated_id: bool) -> bool {
        is_generated_id && !self.maybe_applied && self.id_reassignments < RENAMES_MAX
    }

    fn pause_after(&self, error: &ServerError, untried: bool) -> Duration {
        if is_node_specific(error) && untried {
            return Duration::ZERO;
        }
        let suggested = error.retry_after.unwrap_or_default();
        let longest = match error.reason {
            // The suggestion protects the server: follow it.
            Some(Reason::Overloaded) => RETRY_AFTER_MAX,
            // A leader may be elected at any moment, and rejections are cheap, so retry often.
            _ => BACKOFF_MAX,
        };
        suggested.min(longest).max(backoff(self.failures))
    }
}

/// Doubles with each earlier failure, from [`BACKOFF_FIRST`] to [`BACKOFF_MAX`].
pub(crate) fn backoff(failures: u32) -> Duration {
    BACKOFF_FIRST.saturating_mul(1 << failures.min(16)).min(BACKOFF_MAX)
}

/// Whether the server rejected the attempt because its request ID belongs to a different write.
pub(crate) fn is_reused_id(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused(error)
        if error.reason == Some(Reason::RequestIdReused) && error.fate.effect == Effect::None)
}

/// Whether a server error is transient.
pub(crate) fn is_transient(error: &ServerError) -> bool {
    match error.reason {
        Some(
            Reason::NoLeader
            | Reason::NoMajority
            | Reason::NotCaughtUp
            | Reason::NotConverged
            | Reason::StalenessExceeded
            | Reason::TimedOut
            | Reason::Overloaded
            | Reason::ClockOffset
            | Reason::ClockSkew
            | Reason::NodeStopping
            | Reason::HoldersMissing
            | Reason::IndexBuilding
            | Reason::RangeMoved,
        ) => true,
        Some(
            Reason::KeyEmpty
            | Reason::KeyTooLong
            | Reason::ValueTooLong
            | Reason::FieldInvalid
            | Reason::KeyspaceNotFound
            | Reason::IndexNotFound
            | Reason::KeyspaceExists
            | Reason::LevelNotServed
            | Reason::CompareFailed
            | Reason::AlreadyExists
            | Reason::RangesSpanned
            | Reason::RevisionCollected
            | Reason::RevisionFuture
            | Reason::PageTokenMismatch
            | Reason::QuotaExceeded
            | Reason::DiskFull
            | Reason::SchemaViolated
            | Reason::BelowWindow
            | Reason::RequestIdReused
            | Reason::DataLoss
            | Reason::TokenInvalid
            | Reason::ContextInvalid
            | Reason::PolicyMismatch
            | Reason::TooManySiblings
            | Reason::CounterOverflow
            | Reason::KeyNotFound
            | Reason::LeaseNotFound
            | Reason::LeaseLimit
            | Reason::ResponseTooLarge
            | Reason::Unauthenticated
            | Reason::PermissionDenied
            | Reason::Internal
            | Reason::NotImplemented,
        ) => false,
        // The reason is missing or from a later version: decide by the status code.
        None => matches!(
            error.code,
            Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Aborted
        ),
    }
}

/// Whether the failure would be the same at any node and time.
pub(crate) fn is_conclusive(failure: &Failure) -> bool {
    matches!(failure, Failure::Refused(error)
        if !is_transient(error) && !is_node_local_error(error) && error.fate.effect != Effect::Unknown)
}

/// Whether the range has recorded a final rejection of the request ID. If so, no attempt was or
/// will be applied.
fn is_final_rejection(failure: &Failure) -> bool {
    match failure {
        Failure::Refused(error) => {
            let decided = matches!(
                error.reason,
                Some(Reason::CompareFailed | Reason::AlreadyExists | Reason::BelowWindow)
            );
            decided && error.fate.effect == Effect::None
        }
        Failure::NotSent { .. } | Failure::Lost { .. } => false,
    }
}

/// Whether to replace the connection after `failure`, because a new one may reach a node that succeeds.
/// `is_last_resort`: the request will be retried, and has tried all endpoints.
pub(crate) fn needs_new_connection(failure: &Failure, is_last_resort: bool) -> bool {
    let Failure::Refused(error) = failure else {
        return true;
    };
    match error.reason {
        Some(Reason::NoMajority) => true,
        // A node reports these while it is cut off, but so do healthy nodes.
        Some(
            Reason::NoLeader
            | Reason::TimedOut
            | Reason::HoldersMissing
            | Reason::NotCaughtUp
            | Reason::StalenessExceeded,
        ) => is_last_resort,
        _ => is_node_specific(error),
    }
}

/// Whether the error is specific to this node, so that another node may succeed.
fn is_node_specific(error: &ServerError) -> bool {
    matches!(error.reason, Some(Reason::NodeStopping | Reason::ClockOffset))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::error::Fate;

    fn refusal(reason: Reason, effect: Effect) -> Failure {
        Failure::Refused(Box::new(ServerError {
            code: Code::Unavailable,
            message: String::new(),
            reason: Some(reason),
            retry_after: None,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            fate: Fate { effect, ..Fate::UNTOUCHED },
        }))
    }

    fn lost() -> Failure {
        Failure::Lost { problem: "reset".to_owned(), timed_out: false }
    }

    #[test]
    fn lost_attempt_fails_over_immediately_then_backs_off() {
        let mut state = RetryState::default();
        let at_once = RetryDecision::Retry { pause: Duration::ZERO, avoid_endpoint: true };
        assert_eq!(state.on_failure(&lost(), true, true), at_once);
        assert!(state.maybe_applied);
        let mut pauses = Vec::new();
        for _ in 0..12 {
            match state.on_failure(&lost(), false, true) {
                RetryDecision::Retry { pause, .. } => pauses.push(pause),
                other => panic!("{other:?}"),
            }
        }
        assert!(pauses.is_sorted());
        assert_eq!(pauses[0], BACKOFF_FIRST * 2);
        assert_eq!(pauses.last(), Some(&BACKOFF_MAX));
    }

    #[test]
    fn unsent_attempt_has_no_effect() {
        let mut state = RetryState::default();
        let not_sent = Failure::NotSent { problem: "refused".to_owned(), is_tls_failure: false };
        state.on_failure(&not_sent, true, true);
        assert!(!state.maybe_applied);
    }

    #[test]
    fn only_an_unapplied_write_gets_a_new_id() {
        let below = refusal(Reason::BelowWindow, Effect::Unknown);
        let mut repeated = RetryState::default();
        for _ in 0..RENAMES_MAX {
            assert_eq!(repeated.on_failure(&below, true, true), RetryDecision::ReassignId);
            assert!(!repeated.maybe_applied);
        }
        assert_eq!(repeated.on_failure(&below, true, true), RetryDecision::GiveUp);

        let mut caller_id = RetryState::default();
        assert_eq!(caller_id.on_failure(&below, true, false), RetryDecision::GiveUp);
        assert!(caller_id.maybe_applied, "the caller may have used its request ID before");

        let mut after_loss = RetryState::default();
        after_loss.on_failure(&lost(), true, true);
        assert_eq!(after_loss.on_failure(&below, true, true), RetryDecision::GiveUp);
        assert!(after_loss.maybe_applied);
    }

    #[test]
    fn closed_request_id_is_not_retried() {
        let closed = refusal(Reason::BelowWindow, Effect::None);
        let mut state = RetryState::default();
        state.on_failure(&lost(), true, true);
        assert_eq!(state.on_failure(&closed, true, true), RetryDecision::GiveUp);
        assert!(!state.maybe_applied, "closed means never applied");
    }

    #[test]
    fn only_a_final_rejection_clears_an_unknown_effect() {
        for (reason, maybe_applied) in
            [(Reason::CompareFailed, false), (Reason::ValueTooLong, true)]
        {
            let mut state = RetryState::default();
            state.on_failure(&lost(), true, true);
            state.on_failure(&refusal(reason, Effect::None), true, true);
            assert_eq!(state.maybe_applied, maybe_applied, "{reason}");
        }
    }

    #[test]
    fn retry_after_is_followed_within_bounds() {
        let with_hint = |reason, hint| match refusal(reason, Effect::None) {
            Failure::Refused(mut error) => {
                error.retry_after = Some(hint);
                Failure::Refused(error)
            }
            other => other,
        };
        let pause = |failure: &Failure| match RetryState::default().on_failure(failure, true, true)
        {
            RetryDecision::Retry { pause, .. } => pause,
            other => panic!("{other:?}"),
        };
        let hint = Duration::from_millis(700);
        assert_eq!(pause(&with_hint(Reason::Overloaded, hint)), hint);
        assert_eq!(pause(&with_hint(Reason::Overloaded, Duration::from_secs(60))), RETRY_AFTER_MAX);
        assert_eq!(pause(&with_hint(Reason::NoLeader, hint)), BACKOFF_MAX);
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        for reason in [Reason::KeyTooLong, Reason::LevelNotServed, Reason::DataLoss] {
            let next = RetryState::default().on_failure(&refusal(reason, Effect::None), true, true);
            assert_eq!(next, RetryDecision::GiveUp, "{reason}");
        }
    }

    #[test]
    fn unknown_keyspace_is_retried_on_other_nodes() {
        let missing = refusal(Reason::KeyspaceNotFound, Effect::None);
        let elsewhere = RetryDecision::Retry { pause: Duration::ZERO, avoid_endpoint: false };
        let mut state = RetryState::default();
        assert_eq!(state.on_failure(&missing, true, true), elsewhere);
        assert_eq!(state.on_failure(&missing, false, true), RetryDecision::GiveUp);
        assert!(!state.maybe_applied);
    }

    #[test]
    fn stopping_node_causes_immediate_failover() {
        let next = RetryState::default().on_failure(
            &refusal(Reason::NodeStopping, Effect::None),
            true,
            true,
        );
        let expected = RetryDecision::Retry { pause: Duration::ZERO, avoid_endpoint: true };
        assert_eq!(next, expected);
    }
}
