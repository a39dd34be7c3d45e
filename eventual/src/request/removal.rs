//! What an eventual delete removed, as far as its coordinator can tell.

use quorate_types::causal::{Dot, Dots, KeyState, Reading, evaluate};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ConflictPolicy, ExpiryClock};

/// The effect of a delete on the coordinator's view of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// The view had values, and the delete removed all of them.
    All,
    /// The view still has a value that the delete had not seen.
    ValueRemains,
    /// The view had no value. Holds the dots that the view knew before the delete.
    NoValue(Dots),
}

impl Removal {
    /// The effect of removing some dots from `view`. Values that have expired by `now` do not count.
    pub(crate) fn classify(
        policy: ConflictPolicy,
        view: &KeyState,
        is_removed: impl Fn(Dot) -> bool,
        now: ExpiryClock,
    ) -> Removal {
        let is_absent =
            |state: &KeyState| matches!(evaluate(policy, state, now), Ok(Reading::Absent));
        if is_absent(view) {
            return Removal::NoValue(view.context().clone());
        }
        let remaining = view.live().filter(|(dot, _)| !is_removed(*dot));
        if is_absent(&KeyState::new(remaining.cloned(), Dots::new())) {
            Removal::All
        } else {
            Removal::ValueRemains
        }
    }

    /// Whether the key existed and is gone. `seen_dot` is the dot of a value that the delete's context
    /// covers: the delete removes that value even if it has not reached the coordinator yet.
    pub fn has_deleted_key(&self, seen_dot: Option<Dot>) -> bool {
        match self {
            _ if is_planted(Bug::DeleteAlwaysCounts) => true,
            Removal::All => true,
            Removal::ValueRemains => false,
            Removal::NoValue(known) => seen_dot.is_some_and(|dot| !known.contains(dot)),
        }
    }
}
