//! The state that all watches of a node share: their limits, and the cache of history reads.

pub(crate) mod catch_up;
mod earliest;
pub mod limits;
