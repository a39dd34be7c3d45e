//! Backup, restore, salvage and import from etcd.
//!
//! A backup is a sequence of passes over a cluster: one full pass, then incremental ones (`pass`,
//! driven by `create`). Passes are stored as checksummed, optionally encrypted objects (`envelope`,
//! `store`) in an [`Archive`]. [`restore`] replays them up to a point in time, [`salvage`] reads
//! the data directories of a lost cluster, and [`etcd`] reads from etcd. All three write through
//! `loader`. `verify` compares a backup with digests that the nodes computed.
//! `docs/internals/format-backup.md` describes the format.
//!
//! Not in this crate: how a replica reads and loads pages (`quorate-server`), and argument parsing
//! and output (the command line).

mod archive;
mod bucket;
mod cluster;
mod collisions;
mod contents;
mod create;
mod digest_scan;
mod envelope;
mod error;
pub mod etcd;
mod loader;
mod pass;
pub mod restore;
mod revision_lead;
pub mod salvage;
mod secret_keys;
mod store;
mod verify;

pub use archive::{Archive, Backup, BackupListing};
pub use create::{BackupResult, BackupWriter};
pub use envelope::Key;
pub use error::BackupError;

/// Receives progress reports from a long-running operation.
pub trait Observer: Sync {
    /// Reports the number of key versions and bytes processed since the last call.
    fn on_progress(&self, rows: u64, bytes: u64);
    /// Reports a message for the operator. The operation continues.
    fn on_message(&self, text: &str);
}
