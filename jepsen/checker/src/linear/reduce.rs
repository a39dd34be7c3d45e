//! Reduces a register's nonlinearizable history to a few calls, by delta debugging.
//!
//! Removing arbitrary calls would create violations, such as a read without its write. The steps here
//! keep every linearizable history linearizable, so the remaining calls prove the original violation:
//! removing a read, ignoring the condition of a compare-and-set, and removing a write whose value no
//! remaining call observes.

use super::register::{Action, Register};
use super::{Call, SearchResult, State, search};
use crate::budget::Budget;
use crate::hash::FastSet;

/// Maximum search steps for one reduction. Preparing a search counts one step per call.
const STEPS_MAX: u64 = 200_000;
const MEMORY_MAX_BYTES: usize = 16 << 20;
/// A longer result explains no more than the calls around the violation do.
const PROOF_MAX_CALLS: usize = 10;

/// The indexes of a few calls among which call `stuck` still cannot be linearized, without `stuck`.
/// Returns `None` if no short proof is found within the limits.
pub(super) fn reduce(calls: &[Call<Action>], stuck: u32) -> Option<Vec<u32>> {
    let mut budget = Budget::new(&|| false, MEMORY_MAX_BYTES);
    budget.set_step_limit(STEPS_MAX);
    let mut kept: Vec<u32> = (0..calls.len() as u32).collect();
    let mut proof = kept.clone();
    let mut chunk = kept.len();
    while chunk > 1 {
        chunk = chunk.div_ceil(2);
        let mut start = 0;
        while start < kept.len() {
            calls.iter().try_for_each(|_| budget.step(0)).ok()?;
            let end = (start + chunk).min(kept.len());
            let candidate = [&kept[..start], &kept[end..]].concat();
            let (indexes, history) = subhistory(calls, &candidate, stuck);
            match search(&mut Register, &history, &mut budget) {
                SearchResult::Invalid(found) if indexes[found.call as usize] == stuck => {
                    (kept, proof) = (candidate, indexes);
                }
                SearchResult::Invalid(_) | SearchResult::Valid => start = end,
                SearchResult::Unknown(_) => return None,
            }
        }
    }
    proof.retain(|index| *index != stuck);
    (proof.len() < PROOF_MAX_CALLS).then_some(proof)
}

/// The calls `kept` and `stuck`, and all writes of the values that they observe, with their indexes.
fn subhistory(calls: &[Call<Action>], kept: &[u32], stuck: u32) -> (Vec<u32>, Vec<Call<Action>>) {
    let kept: FastSet<u32> = kept.iter().copied().chain([stuck]).collect();
    let observed: FastSet<State> = kept
        .iter()
        .filter_map(|index| match calls[*index as usize].action {
            Action::Read(seen) | Action::Cas(seen, _) => Some(seen),
            Action::Write(_) => None,
        })
        .collect();
    let selected = (0u32..).zip(calls).filter_map(|(index, call)| {
        let action = match call.action {
            action if kept.contains(&index) => action,
            Action::Write(value) | Action::Cas(_, value) if observed.contains(&value) => {
                Action::Write(value)
            }
            _ => return None,
        };
        Some((index, Call { action, ..*call }))
    });
    selected.unzip()
}
