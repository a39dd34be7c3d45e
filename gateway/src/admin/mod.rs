//! Operator requests: keyspaces, cluster status, repair, and `explain`.

pub(crate) mod advice;
pub mod as_json;
pub(crate) mod availability;
pub(crate) mod capacity;
pub(crate) mod explain;
pub(crate) mod indexes;
pub mod keyspaces;
mod merge;
mod remedies;
pub(crate) mod repair;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod topology;
