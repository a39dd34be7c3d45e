//! Measures availability during a partition, with the same load on both sides at every level.
//!
//! [`compare`] performs one run in three phases: healthy, partitioned (the "cut"), and healed. Each
//! level has its own stream of calls on each side (`probe`), and each call yields a `sample`. The
//! analysis is pure code over the samples: `staleness` (lost writes and stale reads), `statistics`
//! (metrics) and `page` (charts). The `target` trait hides which store is under test. Correctness under
//! arbitrary faults is tested by `quorate jepsen run` instead. [`run_atlas`] measures many faults in one run.

mod adapter;
mod answer;
mod atlas;
mod blueprint;
mod etcd;
mod files;
mod http;
mod load;
mod options;
mod overview;
pub(crate) mod page;
mod placement;
mod probe;
mod quorate;
mod regions;
mod results;
mod run;
mod sample;
mod self_report;
mod sides;
mod staleness;
mod statistics;
pub(crate) mod table;
mod target;

pub use answer::{ANSWER_LEGEND, AnswerTable};
pub use atlas::{Atlas, AtlasOptions, AtlasPlan, run_atlas};
pub use blueprint::{LayoutOptions, Original};
pub use files::write_report;
pub use options::{CompareOptions, ComparePlan, LeaderSide, PartitionShape, TargetKind};
pub use page::html;
pub use regions::statistics::{REGION_HEADINGS, REGION_LEGEND, RegionResults};
pub use regions::{compare_regions, regions_load_time};
pub use results::Comparison;
pub use run::{Stage, compare};
pub use table::{HEADINGS, LEGEND, percent};
