//! Unique index enforcement in one range's state machine, which does not know index terms. The leader checks
//! a write against all ranges before proposing it, and the entry carries the result. The state machine
//! rejects puts whose check is missing or has expired.
//!
//! Duplicates are also rejected through the log, so that a retry of an already applied write gets its
//! original result.

use quorate_proto::internal::UniqueCheck;
use quorate_storage::engine::EngineError;

use super::footprint::{Access, Footprint, Role};
use super::{ApplyRefusal, Machine, Store};

/// Whether a command needs a check. A cross-range transaction has one for all its ranges, in its decision.
fn needs_check(footprint: &Footprint<'_>) -> bool {
    let has_put = || footprint.accesses().any(|(_, access)| matches!(access, Access::Put(_)));
    footprint.role == Role::Decide || footprint.role == Role::Request && has_put()
}

impl Machine {
    /// See [`UniqueCheck::guard`]. 0 means that puts need no check.
    pub fn guard(&self) -> u64 {
        self.guard
    }

    /// Why the puts of the entry being applied must be rejected, if they must.
    pub(super) fn check_unique(
        &self,
        footprint: &Footprint<'_>,
        checked: Option<&UniqueCheck>,
        store: &mut dyn Store,
    ) -> Result<Option<ApplyRefusal>, EngineError> {
        if let Some(check) = checked.and_then(|checked| checked.quota.as_ref())
            && !self.is_reserved(footprint)
            && let Some(refusal) = self.shared_quota_refusal(footprint, check, store)?
        {
            return Ok(Some(refusal));
        }
        if self.guard == 0 || !needs_check(footprint) || self.is_reserved(footprint) {
            return Ok(None);
        }
        // The check is valid only while its leader's claims are visible to other writers.
        let is_valid = |checked: &UniqueCheck| {
            checked.term == 0
                || (checked.term == store.term() && self.last_revision.0 <= checked.until)
        };
        let Some(checked) = checked.filter(|it| it.guard == self.guard && is_valid(it)) else {
            return Ok(Some(ApplyRefusal::Unchecked));
        };
        if checked.then.is_empty() && checked.otherwise.is_empty() {
            return Ok(None);
        }
        let conflict =
            if self.all_hold(footprint, store)? { &checked.then } else { &checked.otherwise };
        Ok((!conflict.is_empty()).then(|| ApplyRefusal::Duplicate(conflict.clone())))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_proto::internal::{Command, Write, command::Operation};

    use super::*;
    use crate::machine::ApplyOutcome;
    use crate::machine::plain_store::PlainStore;

    #[test]
    fn put_requires_a_valid_unique_check() {
        let (mut machine, mut store) = (Machine::default(), PlainStore::default());
        let mut apply = |operation, sequence, checked: Option<UniqueCheck>| {
            let command = Command {
                client: 1,
                sequence,
                operation: Some(operation),
                checked: checked.map(Box::new),
                ..Command::default()
            };
            let outcome = machine.apply(command, &mut store).unwrap().outcome;
            // Simulate a restart.
            let stored = machine.clone().take_meta().into_iter();
            let stored = stored.filter_map(|(name, value)| Some((name, value?)));
            assert_eq!(Machine::restore(stored).unwrap().guard, machine.guard);
            outcome
        };
        apply(Operation::Guard(5), 1, None);
        apply(Operation::Guard(4), 2, None);
        let put = || Operation::Put(Write::default());
        let check = |guard, term, until, then: &str| UniqueCheck {
            guard,
            term,
            until,
            then: then.to_owned(),
            ..UniqueCheck::default()
        };
        let stale = [check(4, 1, 99, ""), check(5, 2, 99, ""), check(5, 1, 1, "")];
        for checked in stale.map(Some).into_iter().chain([None]) {
            let unchecked = ApplyOutcome::Refused(ApplyRefusal::Unchecked);
            assert_eq!(apply(put(), 3, checked), unchecked);
        }
        let done = apply(put(), 3, Some(check(5, 1, 99, "")));
        assert!(matches!(done, ApplyOutcome::Written { .. }));
        let again = apply(put(), 3, Some(check(5, 1, 99, "taken since")));
        assert!(matches!(again, ApplyOutcome::Deduplicated { closed: false, .. }));
        let duplicate = ApplyOutcome::Refused(ApplyRefusal::Duplicate("taken".to_owned()));
        assert_eq!(apply(put(), 4, Some(check(5, 1, 99, "taken"))), duplicate);
    }
}
