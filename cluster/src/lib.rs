//! Cluster membership, metadata and communication, shared by consensus and the eventual store.
//!
//! [`catalog`] lists keyspaces, ranges and nodes, [`access`] defines permissions, [`transport`]
//! carries messages, and [`failure_detector`] tracks which peers are reachable. [`environment`]
//! provides time and randomness, which simulations replace.
//!
//! `quorate-raft` writes the catalog, in the meta range. Disk access is in `quorate-storage`.

pub mod catalog;
pub mod clock_offsets;
pub mod distances;
pub mod environment;
pub mod etcd_alarms;
pub mod etcd_settings;
pub mod failure_detector;
pub mod node_clock;
pub mod quorum;
pub mod transport;

pub use catalog::{
    access, colocation, dead_nodes, eviction, history_retention, history_start, indexes,
    keyspace_rules, link_retention, links, merges, meta_voters, moves, placement, recovery,
    regions, replacement, replica_ids, replication, restores, split_policy, splits, version,
};
