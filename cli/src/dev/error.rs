//! Errors of a local cluster.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use thiserror::Error;

use super::topology::DEV_NODES_MAX;

/// An error that ends `quorate dev`. No node is left running.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum DevError {
    /// Too few or too many nodes.
    #[error("invalid node count {nodes}: a local cluster has 1 to {DEV_NODES_MAX} nodes")]
    NodeCount {
        /// The requested number of nodes.
        nodes: u16,
    },
    /// The nodes' ports would exceed 65535.
    #[error("{nodes} nodes starting at port {port} need ports above 65535")]
    PortsOutOfRange {
        /// The first port.
        port: u16,
        /// The number of nodes.
        nodes: u16,
    },
    /// Another process is listening on the address.
    #[error("cannot listen on {address}")]
    PortInUse {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Another `quorate dev` is using the directory.
    #[error("{} is in use by another `quorate dev`", dir.display())]
    DirInUse { dir: PathBuf },
    /// A node from an earlier run is still running, for example after a manual restart.
    #[error("node {id} is still running: {} is in use", dir.display())]
    NodeStillRunning {
        id: u64,
        /// The node's data directory.
        dir: PathBuf,
    },
    /// The directory belongs to a cluster of a different size.
    #[error("{} holds a cluster of {existing} node(s), not {requested}", dir.display())]
    NodeCountMismatch {
        dir: PathBuf,
        /// The number of nodes in the existing cluster.
        existing: u16,
        /// The requested number of nodes.
        requested: u16,
    },
    /// The directory's `dev.json` is invalid.
    #[error("{} is not a valid `quorate dev` file: {problem}", path.display())]
    BadDescription {
        /// The path of the description file.
        path: PathBuf,
        /// The reason why it is invalid.
        problem: String,
    },
    /// An operation on a local file or directory failed.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that the operation failed on.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// The CA or a certificate could not be read or created.
    #[error("failed to set up the cluster's certificates: {0}")]
    Certificates(String),
    /// A node's process could not be started.
    #[error("cannot start node {id}")]
    Start {
        id: u64,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// Before the cluster was ready, too few nodes remained to bootstrap it or to form a majority.
    #[error("node(s) {} stopped before the cluster was ready", list(nodes))]
    NotReady {
        /// Nodes that stopped.
        nodes: Vec<u64>,
    },
    /// Every node exited unexpectedly.
    #[error("all nodes have stopped")]
    AllStopped,
}

fn list(nodes: &[u64]) -> String {
    let names: Vec<String> = nodes.iter().map(u64::to_string).collect();
    names.join(", ")
}

impl DevError {
    pub(super) fn file(action: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::File { action, path: path.into(), source }
    }

    /// Advice on how to fix the error.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::PortInUse { .. } | Self::PortsOutOfRange { .. } => {
                "use `--port N` to start at another port, or `--port 0` for any free ports"
                    .to_owned()
            }
            Self::DirInUse { .. } => {
                "stop the other cluster, or choose another directory with --dir".to_owned()
            }
            Self::NodeStillRunning { dir, .. } => {
                format!("stop the `quorate server --dir={}` first", dir.display())
            }
            Self::NodeCountMismatch { existing, .. } => {
                format!(
                    "use `--nodes {existing}` to start the existing cluster, or `--dir` to create another"
                )
            }
            Self::NotReady { .. } | Self::AllStopped => {
                "see server.log in each node's directory for the cause".to_owned()
            }
            Self::BadDescription { .. } => "choose another directory with `--dir`".to_owned(),
            Self::Certificates(_) => {
                "delete the `certs` directory in --dir, and `quorate dev --secure` creates new ones"
                    .to_owned()
            }
            Self::NodeCount { .. } | Self::File { .. } | Self::Start { .. } => return None,
        })
    }
}
