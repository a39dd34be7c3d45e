//! Planted bugs of a replica that need more than one condition. They are negative controls for tests, and are
//! never reached unless enabled.

use quorate_types::causal::{Clock, Delta, Dots, JoinOutcome, Record, accept_all, settle};

use super::Replica;

impl Replica {
    /// Applies a write while ignoring the clock, so that dead dots can come back.
    pub(super) fn accept_ignoring_clock(
        &self,
        clock: &mut Clock,
        record: &Record,
        deltas: &[Delta],
    ) -> JoinOutcome {
        let outcome = accept_all(&mut Clock::default(), record, deltas);
        let clock_grew = accept_all(clock, record, deltas).clock_grew;
        let record = outcome.record.map(|record| match settle(clock, &record) {
            Some(settled) => settled,
            None => record,
        });
        JoinOutcome { record, clock_grew }
    }

    /// Removes the dots of replaced values from the clock.
    pub(super) fn forget_replaced(&self, clock: &mut Clock, before: &Record, after: &Record) {
        let is_live = |dot| after.live().any(|(live, _)| *live == dot);
        let replaced = before.live().map(|(dot, _)| *dot);
        let replaced: Dots = replaced.filter(|dot| !is_live(*dot)).collect();
        *clock = Clock::from_dots(clock.dots().without(&replaced));
    }
}
