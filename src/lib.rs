//! The `quorate` binary as a library: command line, node assembly, local development cluster, import, export
//! and load generator.
//!
//! The rest is in other crates: `quorate-client` connects to a cluster, and `quorate-gateway`, `quorate-raft`
//! and `quorate-storage` make up a node.

pub mod address;
pub mod audit;
pub mod bench;
pub mod certificates;
pub mod cli;
pub mod config;
pub mod connection;
pub mod dev;
pub mod jwt_keys;
pub mod node_load;
pub mod notify;
pub mod planted;
pub mod server;
pub mod transfer;
