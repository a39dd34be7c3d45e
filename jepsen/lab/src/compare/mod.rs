//! The availability lab: the same clients on both sides of one cut, at every level at once.
//!
//! [`compare`] is one run: whole for a while, cut in two, whole again. Each level has its own
//! stream of calls on each side ([`probe`]), and each call is a [`sample`]. What they come to is
//! plain code over these values: `staleness` (what was lost, how old a read was), `statistics`
//! (the numbers), `page` (the pictures). Stores are behind `target`; nothing else knows which one
//! it is. Correctness through arbitrary faults is not looked at here: that is `quorate jepsen run`.

mod etcd;
mod files;
mod http;
mod load;
mod options;
mod page;
mod probe;
mod quorate;
mod regions;
mod results;
mod run;
mod sample;
mod sides;
mod staleness;
mod statistics;
mod table;
mod target;

pub use files::write_report;
pub use options::{CompareOptions, ComparePlan, CutShape, LeaderSide, TargetKind};
pub use page::html;
pub use regions::figures::{ByRegion, REGION_HEADS, REGION_LEGEND};
pub use regions::{compare_regions, regions_load_time};
pub use results::Comparison;
pub use run::{Stage, compare};
pub use table::{HEADS, LEGEND};
