//! `quorate dev`: a local cluster with one child process per node and all data in one directory.
//!
//! The parent only starts, monitors and stops the nodes, which are implemented in `quorate_server::server`. Children
//! exit when their standard input closes, so none outlives the parent, even if it crashes.

mod child;
mod cluster;
mod cluster_dir;
mod error;
mod processes;
mod ready;
mod secure;
mod topology;

pub use cluster::{Console, DevOptions, run};
pub use cluster_dir::is_running;
pub use error::DevError;
pub use processes::{Action, PROCESSES_FILE, ProcessFault, Processes};
pub use secure::{DEV_USER, certificates, tls_options};
pub use topology::{DEV_NODES_MAX, NodePlan, Topology};
