//! Commands that read, write and watch keys, and the options that they share.

pub(super) mod cas;
mod consistency;
mod context;
pub(super) mod converge;
pub(super) mod copy;
pub(super) mod delete;
mod edit;
pub(super) mod feed;
pub(super) mod get;
pub(super) mod history;
pub(super) mod index;
mod initial;
pub(super) mod lease;
pub(super) mod lock;
pub(super) mod outcome;
pub(super) mod point_in_time;
pub(super) mod put;
pub(super) mod query;
pub(super) mod resolve;
pub(super) mod scan;
pub(super) mod sql;
pub(super) mod touch;
pub(super) mod transfer;
mod transfer_failures;
pub(super) mod txn;
pub(super) mod update;
pub(super) mod watch;
