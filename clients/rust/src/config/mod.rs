//! Configuration bundles: sets of keys under a prefix that change in one atomic step, with a
//! history of steps for rollback.
//!
//! The keys are ordinary keys, so readers need not know about steps. Metadata is stored under
//! [`RESERVED`] in the same keyspace: each prefix's steps, and the contents (blobs) that steps
//! reference by hash. A step is one transaction: it checks that the plan's inputs are unchanged, and
//! writes all changes and the step's record. A step is therefore atomic even if its client or a leader
//! crashes. The same transaction deletes steps beyond the history limit.
//!
//! Reading directories and files, and displaying plans, belong to the command line.

mod browse;
mod commit;
mod comparison;
mod draft;
mod error;
mod history_gc;
mod key_steps;
mod layer_reads;
mod layers;
mod layout;
mod live;
mod merge;
mod plan;
mod rollback;
mod rollout;
mod setting_history;
mod step;
mod store;

pub use comparison::{ComparedSide, Comparison};
pub use error::ConfigError;
pub use key_steps::{EarlierValue, KeyChanged, KeySteps, KeyVersion};
pub use layers::{
    Explained, LayeredValue, empty_layer_warning, empty_layers, explain_layers, merge_layers,
    split_layers,
};
pub use layout::{ConfigPrefix, RESERVED};
pub use live::{ConfigValues, InstanceReport, LiveConfig, LiveEvent, RestartTurn, Startup};
pub use merge::{Conflict, Merged, Tree, merge_values};
pub use plan::{Change, Plan};
pub use rollout::{
    ConfigStatus, Drift, DriverHost, DriverState, Instances, Rollout, RolloutDriver,
    RolloutOptions, RolloutSource, RolloutState, Stage,
};
pub use setting_history::SettingVersion;
pub use step::{StepInfo, StepKind};
pub use store::{Config, ConfigState, Stepped};

use quorate_types::limits::{MESSAGE_MAX_BYTES, TXN_OPERATIONS_MAX};

/// Maximum number of keys in one bundle, including unchanged and removed ones. One transaction must
/// compare them all and the head key, and also write the step.
pub const CONFIG_KEYS_MAX: usize = TXN_OPERATIONS_MAX - 16;

/// Default number of steps kept in the history.
pub const CONFIG_HISTORY_USUAL: u64 = 1000;

/// Minimum number of steps kept: the last one and its predecessor.
pub const CONFIG_HISTORY_MIN: u64 = 2;

/// Maximum bytes of keys and values that one step may write.
pub const CONFIG_STEP_MAX_BYTES: usize = MESSAGE_MAX_BYTES - (4 << 20);

/// Maximum bytes of keys and values under a prefix that a plan may read.
pub const CONFIG_READ_MAX_BYTES: usize = 256 << 20;
