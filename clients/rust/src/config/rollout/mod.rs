//! Staged rollouts: a plan is given to a growing share of a prefix's instances, and becomes a step only if
//! they stay healthy. `docs/internals/config-protocol.md` describes the stored layout.
//!
//! `record` has the stored types, and `machine` the pure state machine. `staging` stores a plan and later
//! commits it, `status` reads the state, and `driver` is the loop body that a node runs. It reaches the
//! instances of overlapping prefixes through `audience`, and checks in `preconditions` that the step can commit.

mod audience;
mod driver;
mod machine;
mod preconditions;
mod record;
mod staging;
mod status;

pub use driver::{DriverHost, DriverState, RolloutDriver};
pub use record::{Rollout, RolloutOptions, RolloutSource, RolloutState, Stage};
pub use status::{ConfigStatus, Drift, Instances};
