//! Explains a linearizability violation: the call that cannot be linearized, the calls concurrent with
//! it, and the object's possible states.

use super::{Call, Counterexample, NEVER_RETURNED, SearchResult, State, UniqueResult};
use crate::picture::{Bar, Picture};
use crate::report::{Finding, Location, Report};

/// Maximum concurrent calls listed in an explanation.
const CALLS_SHOWN_MAX: usize = 24;
/// The name of the finding.
const ANOMALY: &str = "nonlinearizable";

/// An object's calls, with the data and formatters needed to describe them.
pub(super) struct Explainer<'a, A> {
    pub(super) calls: &'a [Call<A>],
    pub(super) locations: &'a [Location],
    pub(super) describe: &'a dyn Fn(A) -> String,
    pub(super) state: &'a dyn Fn(State) -> String,
}

impl<A: Copy> Explainer<'_, A> {
    /// Writes a search's result into a report.
    pub(super) fn conclude(&self, result: SearchResult, report: &mut Report) {
        match result {
            SearchResult::Valid => {}
            SearchResult::Unknown(spent) => report.unknown(spent),
            SearchResult::Invalid(stuck) => report.invalid(self.stuck(&stuck)),
        }
    }

    fn call(&self, number: u32) -> String {
        let call = &self.calls[number as usize];
        let location = self.locations[call.source as usize];
        format!("{} ({location})", (self.describe)(call.action))
    }

    fn stuck(&self, stuck: &Counterexample) -> Finding {
        let states: Vec<String> = stuck.states.iter().map(|id| (self.state)(*id)).collect();
        let summary = format!(
            "{} cannot be linearized; possible states after the operations that returned before \
             it: {}",
            self.call(stuck.call),
            states.join(", ")
        );
        let before = self.before(stuck);
        let concurrent = stuck
            .open
            .iter()
            .copied()
            .filter(|open| *open != stuck.call);
        let concurrent: Vec<u32> = concurrent.take(CALLS_SHOWN_MAX).collect();
        let format_step = |label: &str, number: &u32| format!("{label}: {}", self.call(*number));
        let mut steps: Vec<String> = before
            .iter()
            .map(|number| format_step("earlier", number))
            .collect();
        steps.extend(
            concurrent
                .iter()
                .map(|number| format_step("concurrent", number)),
        );
        steps.push(format_step("cannot be linearized", &stuck.call));
        let drawn = before.iter().chain(&concurrent).chain([&stuck.call]);
        let bars = drawn
            .map(|number| self.bar(*number, *number == stuck.call))
            .collect();
        Finding::new(ANOMALY, summary)
            .steps(steps)
            .picture(Picture::Timeline(bars))
    }

    fn bar(&self, number: u32, is_violation: bool) -> Bar {
        let call = &self.calls[number as usize];
        Bar {
            row: self.locations[call.source as usize].row(),
            begin: call.invoked,
            end: (call.returned != NEVER_RETURNED).then_some(call.returned),
            label: (self.describe)(call.action),
            is_violation,
        }
    }

    /// The last calls that returned before the stuck call was invoked.
    fn before(&self, stuck: &Counterexample) -> Vec<u32> {
        const BEFORE_SHOWN_MAX: usize = 6;
        let begin = self.calls[stuck.call as usize].invoked;
        let earlier = (0..self.calls.len() as u32)
            .filter(|number| self.calls[*number as usize].returned < begin);
        let mut earlier: Vec<u32> = earlier.collect();
        earlier.sort_unstable_by_key(|number| self.calls[*number as usize].returned);
        earlier.split_off(earlier.len().saturating_sub(BEFORE_SHOWN_MAX))
    }

    /// Explains a violation in a register with unique values.
    pub(super) fn explain_conflict(&self, conflict: &UniqueResult) -> Finding {
        match conflict {
            UniqueResult::NotApplicable | UniqueResult::Valid => {
                unreachable!("a valid or undecided result has no conflict")
            }
            UniqueResult::Unwritten(read) => Finding::new(
                ANOMALY,
                format!(
                    "{} returned a value that was never written",
                    self.call(*read)
                ),
            ),
            UniqueResult::FutureRead(read, write) => Finding::new(
                ANOMALY,
                format!("{} returned before its write was invoked", self.call(*read)),
            )
            .steps(vec![self.call(*read), self.call(*write)]),
            UniqueResult::ZoneConflict([one, other]) => self.explain_reappearance(*one, *other),
        }
    }

    fn explain_reappearance(&self, one: (u32, u32), other: (u32, u32)) -> Finding {
        let summary = "a value was overwritten and then reappeared, although each value is \
                       written once";
        let mut steps = Vec::new();
        let ends = [
            (one.0, "first value present when this returned"),
            (other.0, "second value present when this returned"),
            (other.1, "second value still present after this was invoked"),
            (one.1, "first value also present after this was invoked"),
        ];
        let mut bars = Vec::new();
        for (number, label) in ends {
            match self.calls.get(number as usize) {
                Some(_) => {
                    steps.push(format!("{label}: {}", self.call(number)));
                    bars.push(self.bar(number, number == one.1));
                }
                None => steps.push(format!("{label}: the initial value")),
            }
        }
        bars.dedup();
        Finding::new(ANOMALY, summary)
            .steps(steps)
            .picture(Picture::Timeline(bars))
    }
}
