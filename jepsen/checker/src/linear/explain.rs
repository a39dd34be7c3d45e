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
            SearchResult::Invalid(stuck) => report.invalid(self.stuck(&stuck, None)),
        }
    }

    fn call(&self, number: u32) -> String {
        let call = &self.calls[number as usize];
        let location = self.location(number);
        format!("{} ({location})", (self.describe)(call.action))
    }

    fn location(&self, number: u32) -> Location {
        self.locations[self.calls[number as usize].source as usize]
    }

    /// Explains a failed search with the other calls of its `proof`, or else with the nearest calls.
    pub(super) fn stuck(&self, stuck: &Counterexample, proof: Option<Vec<u32>>) -> Finding {
        let states: Vec<String> = stuck.states.iter().map(|id| (self.state)(*id)).collect();
        let summary = format!(
            "{} cannot be linearized; possible states after the operations that returned before \
             it: {}",
            self.call(stuck.call),
            states.join(", ")
        );
        let mut shown = proof.unwrap_or_else(|| {
            let concurrent = stuck.open.iter().filter(|open| **open != stuck.call);
            let mut nearest = self.before(stuck);
            nearest.extend(concurrent.take(CALLS_SHOWN_MAX));
            nearest
        });
        shown.push(stuck.call);
        let violation = &self.calls[stuck.call as usize];
        let steps = shown.iter().map(|number| {
            let label = match &self.calls[*number as usize] {
                _ if *number == stuck.call => "cannot be linearized",
                call if call.returned < violation.invoked => "earlier",
                call if call.invoked > violation.returned => "later",
                _ => "concurrent",
            };
            format!("{label}: {}", self.call(*number))
        });
        let bars = shown.iter().map(|number| self.bar(*number, *number == stuck.call));
        Finding::new(ANOMALY, summary)
            .citing(shown.iter().map(|number| self.location(*number)))
            .steps(steps.collect())
            .picture(Picture::Timeline(bars.collect()))
    }

    fn bar(&self, number: u32, is_violation: bool) -> Bar {
        let call = &self.calls[number as usize];
        Bar {
            row: self.location(number).row(),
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
                format!("{} returned a value that was never written", self.call(*read)),
            )
            .citing([self.location(*read)]),
            UniqueResult::FutureRead(read, write) => Finding::new(
                ANOMALY,
                format!("{} returned before its write was invoked", self.call(*read)),
            )
            .steps(vec![self.call(*read), self.call(*write)])
            .citing([self.location(*write), self.location(*read)]),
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
        let (mut bars, mut cited) = (Vec::new(), Vec::new());
        for (number, label) in ends {
            match self.calls.get(number as usize) {
                Some(_) => {
                    steps.push(format!("{label}: {}", self.call(number)));
                    cited.push(self.location(number));
                    bars.push(self.bar(number, number == one.1));
                }
                None => steps.push(format!("{label}: the initial value")),
            }
        }
        bars.dedup();
        Finding::new(ANOMALY, summary).citing(cited).steps(steps).picture(Picture::Timeline(bars))
    }
}
