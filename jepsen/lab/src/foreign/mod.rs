//! Support for third-party stores: starting their nodes and calling them.
//!
//! Both use shell commands, configured through environment variables. The node command runs on the
//! node's host. The client command is a program that exchanges JSON lines (see `program`).

mod program;

use tokio::process::Command;

use crate::error::LabError;

pub(crate) use program::{Program, Response};

/// The shell commands that run a third-party store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForeignStore {
    /// Starts a node, which serves until it is killed.
    pub node: String,
    /// Starts a client, which makes one call at a time.
    pub client: String,
}

/// The configuration passed to a node's command.
pub(crate) struct NodeConfig {
    pub(crate) node: usize,
    pub(crate) nodes: usize,
    /// The address to listen on for clients.
    pub(crate) listen: String,
    /// The address to listen on for peers.
    pub(crate) peer_listen: String,
    /// The address at which this node reaches each peer.
    pub(crate) peers: Vec<String>,
    /// The node's data directory.
    pub(crate) dir: String,
}

impl NodeConfig {
    /// The environment of the node's command.
    pub(crate) fn environment(self) -> [(&'static str, String); 6] {
        [
            ("QUORATE_LAB_NODE", self.node.to_string()),
            ("QUORATE_LAB_NODES", self.nodes.to_string()),
            ("QUORATE_LAB_LISTEN", self.listen),
            ("QUORATE_LAB_PEER_LISTEN", self.peer_listen),
            ("QUORATE_LAB_PEERS", self.peers.join(" ")),
            ("QUORATE_LAB_DIR", self.dir),
        ]
    }
}

/// The arguments for `sh` that `exec` a command, so that signals reach the command and not a wrapping shell.
pub(crate) fn shell(command: &str) -> [String; 2] {
    ["-c".to_owned(), format!("exec {command}")]
}

impl ForeignStore {
    /// Starts a client that calls the node at `home` and is given all endpoints.
    pub(crate) fn start_client(
        &self,
        home: &str,
        endpoints: &[String],
    ) -> Result<Program, LabError> {
        let mut command = Command::new("sh");
        command
            .args(shell(&self.client))
            .env("QUORATE_LAB_HOME", home)
            .env("QUORATE_LAB_ENDPOINTS", endpoints.join(" "));
        Program::start(command, &self.client)
    }
}
