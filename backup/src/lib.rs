//! Backup, restore, salvage and import from etcd.
//!
//! A backup is a sequence of passes over a cluster: one full pass, then incremental ones (`pass`,
//! driven by `create`). Passes are stored as checksummed, optionally encrypted objects (`seal`,
//! `store`) in an [`Archive`]. [`restore`] replays them up to a point in time, [`salvage`] reads
//! the data directories of a lost cluster, and [`etcd`] reads from etcd. All three write through
//! `filling`. `docs/internals/format-backup.md` describes the format.
//!
//! Not in this crate: how a replica reads and loads pages (`quorate-server`), and argument parsing
//! and output (the command line).

mod archive;
mod cluster;
mod create;
mod error;
pub mod etcd;
mod filling;
mod pass;
pub mod restore;
pub mod salvage;
mod seal;
mod store;

pub use archive::{Archive, Backup, Listed};
pub use create::{Saved, Saver};
pub use error::BackupError;
pub use seal::Key;

/// Receives progress reports from a long-running operation.
pub trait Observer: Sync {
    /// Reports the number of key versions and bytes processed since the last call.
    fn advanced(&self, rows: u64, bytes: u64);
    /// Reports a message for the operator. The operation continues.
    fn remark(&self, text: &str);
}
