//! The key-value operations that a range's Raft log serves, one per file, and the conditions that reads wait
//! for. Requests at eventual levels also start here, and are passed on to `eventual`.

pub(crate) mod batch;
pub(crate) mod delete_prefix;
pub(crate) mod lease;
mod lease_keys;
pub(crate) mod linearizable_snapshot;
pub(crate) mod merge;
pub(crate) mod operations;
pub(crate) mod outcome;
pub(crate) mod page_level;
mod private_position;
pub(crate) mod range_page;
pub(crate) mod read;
pub(crate) mod read_point;
pub(crate) mod scan;
pub(crate) mod session;
mod shared_quota;
pub(crate) mod surplus;
pub(crate) mod txn;
pub(crate) mod unique;
mod update;
pub(crate) mod write;
