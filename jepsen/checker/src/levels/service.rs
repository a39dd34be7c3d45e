//! Checks that a call failed only if it was allowed to, and that its receipt is within its bound.

use super::call::{Call, Health, Level};
use super::guarantee::{Guarantee, Violation};

/// Checks one call of the history `calls`.
pub(super) fn check<'a>(call: &'a Call, calls: &[Call]) -> Option<Violation<'a>> {
    if let Some(Level::Bounded { bound_ms, staleness_ms }) = call.level
        && staleness_ms > bound_ms
    {
        return Some(Violation::new(Guarantee::Bounded, "a receipt exceeds its bound", &[call]));
    }
    let failure = call.failure.as_ref()?;
    // A replica that was partitioned for longer than the history has a snapshot that no other can continue.
    let may_lag = matches!(call.period.health, Health::Faulty | Health::Isolated(_));
    // An eventual write whose first attempt went unanswered may be unable to find out what became of it.
    let has_failed_over = call.retried && call.period.health != Health::Healthy;
    let is_unresolved =
        (call.held || call.lost_ns.is_some() || has_failed_over) && !call.applies_once();
    if failure.is_snapshot_expired && may_lag
        || failure.may_apply && is_unresolved
        || failure.is_transient && !must_be_served(call, calls)
    {
        return None;
    }
    let guarantee = match call.session {
        Some(_) => Guarantee::Session,
        None if call.ladder.ends_with("stale") => Guarantee::WeakRead,
        None => Guarantee::Availability,
    };
    Some(Violation::new(guarantee, "a request failed that had to be served", &[call]))
}

fn must_be_served(call: &Call, calls: &[Call]) -> bool {
    // A session may depend on a write that an earlier fault has delayed.
    let mut session = calls.iter().filter(|it| it.shares_session(call) && it.precedes(call));
    if session.any(|it| it.period != call.period) {
        return false;
    }
    // The client does not repeat an increment that may have arrived.
    let is_repeatable = call.operation != "increment";
    let fails_over = is_repeatable && call.pinned_to.is_none();
    match call.period.health {
        Health::Faulty => false,
        Health::Healthy | Health::Converged => {
            is_repeatable || call.lost_ns.is_none() && !call.held
        }
        Health::NodeDown => fails_over && !call.ladder.contains("eventual:all"),
        Health::Isolated(_) => {
            fails_over
                && call.session.is_none()
                && ["stale", "eventual:one"].contains(&call.ladder.as_str())
        }
    }
}
