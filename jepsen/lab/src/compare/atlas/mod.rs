//! The availability atlas: every level of every store, at every node, under each of a fixed list of faults.
//!
//! A *cell* is one fault (`cells`). `run` distributes the cells over clusters, and `measure` injects one
//! fault and records the calls. The rest is pure: `statistics` reduces calls to `results`, `verdict` compares
//! them with each node's obligations and with the other stores, and `report` and `heat_map` render them.

mod cells;
mod fault;
mod heat_map;
mod load;
mod measure;
mod overview;
mod plan;
mod report;
mod results;
mod run;
mod sketch;
mod statistics;
#[cfg(test)]
mod tests;
mod verdict;

pub use plan::{AtlasOptions, AtlasPlan};
pub use results::Atlas;
pub use run::run_atlas;
