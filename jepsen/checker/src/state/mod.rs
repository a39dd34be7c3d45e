//! Checkers of single invariants: added elements are present, counters add up, money is conserved.
//!
//! They prove less than linearizability, but need no search.

mod bank;
mod counter;
mod long_fork;
mod set;
mod set_full;
mod watch;

pub use bank::Bank;
pub use counter::Counter;
pub use long_fork::{GROUP_SIZE_DEFAULT_KEYS, LongFork};
pub use set::Set;
pub use set_full::SetFull;
pub use watch::Watch;
