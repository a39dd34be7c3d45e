//! A node's local storage: the disk abstraction, the write-ahead log, and the storage engine.
//!
//! This crate knows nothing of Raft, keyspaces or the network.

pub mod disk;
pub mod engine;
pub mod log;
