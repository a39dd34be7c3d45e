//! Planted bugs in client responses that need more than one line. The others are inline, next to the correct
//! code.

use std::borrow::Cow;

use quorate_eventual::EventualError;
use quorate_proto::internal::command;
use quorate_proto::v1::{Expect, expect::State};
use quorate_raft::Group;
use quorate_types::causal::{Dots, Intervals, KeyState, Reading, evaluate, winner};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ConflictPolicy, RangeId, Timestamp};

use crate::request::errors::GatewayError;

/// Evaluates a write's conditions before it is proposed, instead of when it is applied.
pub(crate) fn compare_before_log(
    group: &Group,
    mut operation: command::Operation,
) -> command::Operation {
    let holds = |key: &[u8], expect: Option<&Expect>| {
        let found = group.table().get(key).ok().flatten();
        match expect.and_then(|expect| expect.state.as_ref()) {
            None => true,
            Some(State::Revision(revision)) => found.is_some_and(|v| v.revision == *revision),
            Some(State::Value(value)) => found.is_some_and(|v| v.value == *value),
            Some(State::Absent(_)) => found.is_none(),
            Some(State::Present(_)) => found.is_some(),
        }
    };
    match &mut operation {
        command::Operation::Conditional(conditional) if is_planted(Bug::CasBeforeLog) => {
            let key = conditional.write.as_ref().map_or(&[][..], |write| &write.key);
            if holds(key, conditional.expect.as_ref()) {
                conditional.expect = None;
            }
        }
        command::Operation::Transaction(txn) if is_planted(Bug::TxnBeforeLog) => {
            let mut compares = txn.compare.iter();
            if compares.all(|compare| holds(&compare.key, compare.expect.as_ref())) {
                txn.compare.clear();
            }
        }
        _ => {}
    }
    operation
}

/// Reports a write whose outcome is unknown as failed.
pub(crate) fn report_unknown_as_refused(range: RangeId) -> GatewayError {
    GatewayError::from(EventualError::Unreachable {
        range,
        required: 1,
        reachable: 0,
        missing: Vec::new(),
    })
}

/// The causal context that is returned to the reader of a key.
pub(crate) fn context(state: &KeyState) -> Cow<'_, Dots> {
    if is_planted(Bug::ContextOfLive) {
        return Cow::Owned(state.live().map(|(dot, _)| *dot).collect());
    }
    if !is_planted(Bug::ContextOfMaxima) {
        return Cow::Borrowed(state.context());
    }
    let mut maxima = Dots::new();
    for (actor, counters) in state.context().actors() {
        maxima.insert_all(actor, &Intervals::up_to(counters.top()));
    }
    Cow::Owned(maxima)
}

/// The state of a key that is returned to a reader.
pub(crate) fn returned_state(policy: ConflictPolicy, state: &KeyState) -> Cow<'_, KeyState> {
    let one = |dot| {
        let live = state.live().filter(|(live, _)| *live == dot);
        Cow::Owned(KeyState::new(live.cloned(), Dots::new()))
    };
    let chosen = match policy {
        ConflictPolicy::Siblings if is_planted(Bug::LatestSibling) => {
            winner(state.live()).map(|(dot, _)| *dot)
        }
        ConflictPolicy::Counter if is_planted(Bug::CounterByMaximum) => {
            let amount = |dot| match evaluate(policy, &one(dot), Timestamp(0)) {
                Ok(Reading::Counter(amount)) => amount,
                Ok(_) | Err(_) => 0,
            };
            let dots = state.live().map(|(dot, _)| *dot);
            dots.max_by_key(|dot| amount(*dot))
        }
        _ => None,
    };
    chosen.map_or(Cow::Borrowed(state), one)
}
