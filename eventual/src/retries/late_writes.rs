//! Protects newer values from a write that may have taken effect before: a retry whose first attempt is unknown
//! here, or a forwarded write that arrives after its gateway has retried elsewhere.

use quorate_types::Timestamp;
use quorate_types::causal::{Actor, Dot, Dots, KeyState, Update};

use crate::request::AttemptKind;
use crate::request::WriteRequest;
use quorate_types::causal::Value;

/// The values in `view` that the write must keep, because they were written after `cutoff`.
pub(crate) fn later_values(
    request: &WriteRequest,
    cutoff: Option<Timestamp>,
    view: &KeyState,
    committed: &KeyState,
) -> Dots {
    let replaces_view = request.seen.is_none() && !matches!(request.update, Update::Increment(_));
    let Some(cutoff) = cutoff.filter(|_| replaces_view) else {
        return Dots::new();
    };
    // An equal value without a tag is most likely the first attempt itself.
    let is_equal = |value: &Value| {
        value.attempt.is_none()
            && matches!(&request.update, Update::Put(put) if *put == value.payload)
    };
    let equal = view.live().filter(|(dot, value)| dot.actor != Actor::LOG && is_equal(value));
    written_since(cutoff, &request.session.dots, view, committed)
        .without(&equal.map(|(dot, _)| *dot).collect())
}

/// Those of a retry's `later` values that may also precede its first attempt, as far as clocks can tell.
pub(crate) fn unordered_values(request: &WriteRequest, view: &KeyState, later: &Dots) -> Dots {
    let AttemptKind::Retry(times) = request.attempt else { return Dots::new() };
    // A tombstone does what a delete asks for.
    let others =
        view.live().filter(|(_, it)| !(it.is_tombstone() && request.update == Update::Delete));
    let unordered =
        others.filter(|(dot, it)| later.contains(*dot) && it.stored_at() <= times.latest);
    unordered.map(|(dot, _)| *dot).collect()
}

/// The dots of the values in `view` that were written after `sent_at`. A value that the `session` has seen is
/// earlier, even if a fast clock gave it a later timestamp.
///
/// A long session names committed values only by a revision. The log caps a value's timestamp at the revision
/// of its entry, so the `committed` state shows which values that covers.
fn written_since(
    sent_at: Timestamp,
    session: &Dots,
    view: &KeyState,
    committed: &KeyState,
) -> Dots {
    let revision = Timestamp(session.counters(Actor::LOG).map_or(0, |it| it.top()));
    let covered = committed.live().filter(|(_, it)| it.timestamp <= revision);
    let covered: Dots = covered.map(|(dot, _)| *dot).collect();
    let is_seen = |dot: Dot| session.contains(dot) || covered.contains(dot);
    let later = view
        .live()
        .filter(|(dot, value)| value.stored_at() > sent_at.max(revision) && !is_seen(*dot));
    later.map(|(dot, _)| *dot).collect()
}

#[cfg(test)]
mod tests {
    use quorate_types::Author;

    use super::*;

    #[test]
    fn a_value_from_a_fast_clock_is_not_later_than_the_revision_that_committed_it() {
        let dot = |counter| Dot::new(Actor { disk: 1, start: 1 }, counter);
        let state = |timestamps: [u64; 2]| {
            let value = |timestamp| Value {
                payload: "value".into(),
                timestamp: Timestamp(timestamp),
                expiry: None,
                author: Author::NONE,
                attempt: None,
                amendments: Default::default(),
            };
            let values = [dot(1), dot(2)].into_iter().zip(timestamps.map(value));
            KeyState::new(values, Dots::new())
        };
        let session = [Dot::new(Actor::LOG, 100)].into_iter().collect();
        let later = written_since(Timestamp(150), &session, &state([400, 410]), &state([100, 160]));
        assert_eq!(later, [dot(2)].into_iter().collect());
    }
}
