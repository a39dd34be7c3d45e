//! Histories of concurrent operations, and checkers that verify a store's consistency guarantees.
//!
//! [`history`] reads recorded histories. Each [`Model`] has a [`Checker`] that consumes their
//! operations one at a time and produces a [`Report`]. The crate uses no async code, clock or
//! randomness. The caller supplies the deadline as a [`Budget`] closure, and files as readers.
//!
//! `docs/reference/checkers.md` describes what each checker does and does not prove.

pub mod budget;
pub mod causal;
pub mod checker;
pub mod evidence;
pub mod hash;
pub mod history;
pub mod independent;
pub mod intern;
pub mod levels;
pub mod linear;
pub mod liveness;
pub mod model;
mod number;
pub mod picture;
pub mod report;
pub mod state;
pub mod txn;
pub mod value;

pub use budget::{Budget, LimitExceeded};
pub use checker::{Checker, ModelMismatch};
pub use evidence::Evidence;
pub use model::{CheckError, Model, Options, check};
pub use report::{Finding, Report, Verdict};
