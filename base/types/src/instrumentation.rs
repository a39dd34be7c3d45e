//! What the simulator observes inside a node: its invariants, and the rare branches that it takes.
//!
//! A simulation runs in one thread, so both are enabled per thread. Neither may change what a node does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// How often each probe was reached, by name.
pub type ProbeCounts = BTreeMap<&'static str, u64>;

thread_local! {
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    static PROBES: RefCell<ProbeCounts> = const { RefCell::new(BTreeMap::new()) };
}

/// Makes this thread check invariants and count probes, from zero.
pub fn enable_in_thread() {
    IS_SIMULATED.set(true);
    PROBES.take();
}

/// Takes the counts of the probes that this thread has reached since [`enable_in_thread`].
pub fn take_probes() -> ProbeCounts {
    PROBES.take()
}

/// Whether invariants are checked: always in a debug build, and in the simulations of every build.
#[inline]
pub fn checks_invariants() -> bool {
    cfg!(debug_assertions) || IS_SIMULATED.get()
}

/// Use [`probe!`](crate::probe) instead.
#[doc(hidden)]
#[cold]
pub fn record_probe(name: &'static str) {
    if IS_SIMULATED.get() {
        PROBES.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
    }
}

/// Like `debug_assert!`, but also checked in the simulations of an optimized build.
#[macro_export]
macro_rules! invariant {
    ($($arguments:tt)*) => {
        if $crate::instrumentation::checks_invariants() {
            assert!($($arguments)*);
        }
    };
}

/// Like `debug_assert_eq!`, but also checked in the simulations of an optimized build.
#[macro_export]
macro_rules! invariant_eq {
    ($($arguments:tt)*) => {
        if $crate::instrumentation::checks_invariants() {
            assert_eq!($($arguments)*);
        }
    };
}

/// Marks a rare branch, so that a sweep of simulations can report whether it took it.
#[macro_export]
macro_rules! probe {
    ($name:literal) => {
        $crate::instrumentation::record_probe($name)
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_simulated_thread_counts_probes() {
        let reach = || probe!("test: a branch");
        reach();
        assert!(take_probes().is_empty());
        enable_in_thread();
        reach();
        reach();
        assert_eq!(take_probes(), ProbeCounts::from([("test: a branch", 2)]));
    }
}
