//! Cluster membership, metadata and communication, shared by consensus and the eventual store.
//!
//! [`catalog`] lists keyspaces, ranges and nodes, [`access`] defines permissions, [`transport`]
//! carries messages, and [`failure_detector`] tracks which peers are reachable. [`environment`]
//! provides time and randomness, which simulations replace.
//!
//! `quorate-raft` writes the catalog, in the meta range. Disk access is in `quorate-storage`.

pub mod access;
pub mod catalog;
pub mod clock_offsets;
pub mod distances;
pub mod environment;
pub mod eviction;
pub mod failure_detector;
pub mod indexes;
pub mod kept_history;
pub mod links;
pub mod merges;
pub mod moves;
pub mod node_clock;
pub mod placement;
pub mod regions;
pub mod replica_ids;
pub mod restores;
pub mod splits;
pub mod together;
pub mod transport;
pub mod version;
