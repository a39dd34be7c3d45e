//! Which consistency levels are available. No I/O.
//!
//! [`range_state`] has the rules for one range. Readiness, advice and `explain` apply them to what a node sees now.
//! [`Layout`] applies them to all ranges of a keyspace in an outage that has not happened.

mod layout;
mod prediction;
pub mod range_state;

pub use layout::{Layout, LayoutNode, LayoutRange};
pub use prediction::{LevelPrediction, Outage, Share, SidePrediction};
