//! Staged rollouts: a plan is given to a growing share of a prefix's instances, and becomes a step only if
//! they stay healthy. `docs/internals/config-protocol.md` describes the stored layout.
//!
//! `record` has the stored types, and `machine` the pure state machine. `staging` stores a plan and later
//! commits it, `status` reads the state, and `driver` is the loop body that a node runs.

mod driver;
mod machine;
mod record;
mod staging;
mod status;

pub use driver::RolloutDriver;
pub use record::{Rollout, RolloutOptions, RolloutState, Stage};
pub use status::{ConfigStatus, Drift, Instances};
