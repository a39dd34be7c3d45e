//! Support for third-party stores: starting their nodes and calling them.
//!
//! Both use shell commands, configured through environment variables. The node command runs on the
//! node's host. The client command is a program that exchanges JSON lines (see `program`).

mod monitor;
mod pool;
mod program;

use tokio::process::Command;

use crate::error::LabError;
use crate::plan::shell_quote;
use crate::workload::WorkloadKind;

pub(crate) use monitor::{Monitor, UNWRITTEN_KEY};
pub(crate) use pool::ClientPool;
use program::Program;
pub(crate) use program::Response;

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

/// The command and environment of a client process.
pub(crate) struct ClientConfig {
    command: String,
    environment: [(&'static str, String); 3],
}

impl ClientConfig {
    fn start(&self) -> Result<Program, LabError> {
        let mut command = Command::new("sh");
        command
            .args(shell(&self.command))
            .envs(self.environment.clone());
        Program::start(command, &self.command)
    }
}

impl ForeignStore {
    /// Configures a client that calls the node at `home` and is given all endpoints.
    pub(crate) fn client_config(
        &self,
        workload: WorkloadKind,
        home: &str,
        endpoints: &[String],
    ) -> ClientConfig {
        ClientConfig {
            command: self.client.clone(),
            environment: [
                ("QUORATE_LAB_WORKLOAD", workload.name().to_owned()),
                ("QUORATE_LAB_HOME", home.to_owned()),
                ("QUORATE_LAB_ENDPOINTS", endpoints.join(" ")),
            ],
        }
    }

    /// The flags that select this store, each preceded by a space.
    pub(crate) fn flags(&self) -> String {
        format!(
            " --node {} --client {}",
            shell_quote(&self.node),
            shell_quote(&self.client)
        )
    }
}
