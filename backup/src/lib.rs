//! All ways in which a whole store leaves a cluster, or comes into one.
//!
//! A backup is a row of passes over a cluster: the first has everything, each further one what has
//! changed (`pass`, driven by `create`). They are sealed objects (`seal`, `store`) in an [`Archive`].
//! [`restore`] replays them up to a moment, [`salvage`] reads the folders of lost nodes, [`etcd`] reads
//! etcd; all three write through `filling`. Byte by byte: `docs/FORMAT-BACKUP.md`.
//!
//! Not here: how a replica reads and loads pages (`quorate-gateway`), arguments and tables (the command
//! line).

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

/// Who is told how long work goes.
pub trait Observer: Sync {
    /// So many versions of keys, and bytes, were dealt with since the last call.
    fn advanced(&self, rows: u64, bytes: u64);
    /// Something that the operator should know; the work goes on.
    fn remark(&self, text: &str);
}
