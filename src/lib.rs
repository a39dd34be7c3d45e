//! The one binary of Quorate as a library: its command line, the local development cluster,
//! import, export, and the load generator.
//!
//! What the commands talk to lives in other crates: `quorate-client` speaks to a cluster,
//! and `quorate-server` runs a node.

pub mod bench;
pub mod cli;
pub mod config;
pub mod connection;
pub mod dev;
pub mod planted;
pub mod transfer;

use quorate_client::value_json;
