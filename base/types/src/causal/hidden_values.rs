//! The values that a read hides as expired, although they may be alive.
//!
//! A replica that has missed a touch hides a value at its old expiry. If the reader's context covered it, the next write
//! would replace a value that no client has seen. Left out of the context, it either expires or becomes a sibling.

use super::{Dot, Dots, KeyState, Value};
use crate::invariant;
use crate::options::ConflictPolicy;

/// Most hidden values that a context leaves out. An isolated node removes no expired value, so each write of a key with
/// a short TTL would add one.
pub const HIDDEN_VALUES_MAX: usize = 64;

impl KeyState {
    /// The values for which `is_hidden` holds, and which a reader's context must leave out. Of too many, these are the
    /// oldest: a touch reaches only values that the log has.
    ///
    /// Only siblings count. Parts cannot be touched, and a later write hides any earlier one under last-write-wins.
    pub fn hidden_values(
        &self,
        policy: ConflictPolicy,
        is_hidden: impl Fn(Dot, &Value) -> bool,
    ) -> Dots {
        if policy != ConflictPolicy::Siblings {
            return Dots::new();
        }
        let hidden = self.live().filter(|(dot, value)| is_hidden(*dot, value));
        let mut hidden = Vec::from_iter(hidden.map(|(dot, value)| (value.timestamp, *dot)));
        hidden.sort_unstable();
        hidden.into_iter().take(HIDDEN_VALUES_MAX).map(|(_, dot)| dot).collect()
    }

    /// The context without the live dots in `kept`.
    pub fn context_without(&self, kept: &Dots) -> Dots {
        // The difference drops the retired incarnation of a kept value, whose other values may still be live.
        let mut context = self.context().without_keeping_closed(kept);
        for (dot, _) in self.live().filter(|(dot, _)| !kept.contains(*dot)) {
            context.insert(*dot);
        }
        invariant!(
            context.intersection(kept).is_empty(),
            "a context must not cover the values that its write keeps"
        );
        context
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;
    use crate::causal::{Actor, Clock, Delta};

    fn value(counter: u64) -> (Dot, Value) {
        let dot = Dot::new(Actor { disk: 1, start: 1 }, counter);
        let delta =
            Delta { value: Some("v".into()), timestamp: Timestamp(counter), ..Delta::no_op(dot) };
        (dot, delta.live_value().unwrap())
    }

    #[test]
    fn a_context_leaves_out_the_oldest_hidden_siblings() {
        let state = KeyState::new((1..=100).map(value), Dots::new());
        let hidden = |policy| state.hidden_values(policy, |dot, _| dot.counter > 1);
        assert_eq!(hidden(ConflictPolicy::Siblings), (2..=65).map(|it| value(it).0).collect());
        assert!(hidden(ConflictPolicy::LastWriteWins).is_empty());
    }

    #[test]
    fn a_narrowed_context_covers_the_values_of_retired_incarnations() {
        let dots = [1, 2].map(|counter| value(counter).0);
        let mut clock = Clock::default();
        clock.close(1, 2);
        assert!(clock.dots().is_closed(dots[0].actor));
        let state = KeyState::new([1, 2].map(value), clock.dots().clone());
        let context = state.context_without(&[dots[1]].into_iter().collect());
        assert_eq!(dots.map(|dot| context.contains(dot)), [true, false]);

        // The view of a write at `one` may lack the values themselves.
        let state = KeyState::new([], clock.dots().clone());
        let newer = Dot::new(Actor { disk: 1, start: 2 }, 1);
        for kept in [Dots::new(), [newer].into_iter().collect()] {
            assert!(state.context_without(&kept).contains(dots[0]));
        }
    }
}
