//! The one binary of Quorate as a library: its command line and the local development cluster.
//!
//! What the commands talk to lives in other crates: `quorate-client` speaks to a cluster,
//! and `quorate-server` runs a node.

pub mod cli;
pub mod dev;

use quorate_client::value_json;
