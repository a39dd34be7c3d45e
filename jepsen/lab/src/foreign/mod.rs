//! Support for third-party stores: starting their nodes and calling them.
//!
//! Both use shell commands, configured through environment variables. The node command runs on the
//! node's host. The client command is a program that exchanges JSON lines (see `program`).

mod manifest;
mod monitor;
mod pool;
mod program;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;

use crate::error::LabError;
use crate::logs::CLIENT_LOG;
use crate::plan::shell_quote;
use crate::workload::WorkloadKind;

pub use manifest::Manifest;
pub(crate) use manifest::{ReadPromise, WritePromise};
pub(crate) use monitor::{Monitor, UNWRITTEN_KEY};
pub(crate) use pool::ClientPool;
use program::Program;
pub(crate) use program::Response;

/// The pause after a call that was not served. Without it, quick refusals during an election would outnumber
/// all other calls.
pub(crate) const BACKOFF: Duration = Duration::from_millis(200);
/// Maximum attempts of a read after recovery. A store may hold another election when its old leader returns.
pub(crate) const FINAL_READ_ATTEMPTS: usize = 5;

/// How an adapter declares that its store has no compare-and-set.
pub(crate) const NO_CAS_HINT: &str =
    r#"an adapter for a store without it responds {"type":"fail","error":"unsupported"}"#;

/// A third-party store, and the levels at which its clients call it.
#[derive(Clone, Debug)]
pub struct ForeignStore {
    pub(crate) manifest: Manifest,
    /// The manifest's path; `None` if the commands were given as flags.
    pub(crate) file: Option<PathBuf>,
    /// Indexes into the manifest's levels.
    pub(crate) read_level: usize,
    pub(crate) write_level: usize,
}

/// The configuration passed to a node's command.
pub(crate) struct NodeConfig {
    pub(crate) node: usize,
    pub(crate) nodes: usize,
    /// The address to listen on for clients.
    pub(crate) listen: String,
    /// The addresses of each peer port.
    pub(crate) peer_ports: Vec<PeerAddresses>,
    /// The node's data directory.
    pub(crate) dir: String,
}

/// One peer port, as a node sees it.
pub(crate) struct PeerAddresses {
    /// The address to listen on.
    pub(crate) listen: String,
    /// The address at which this node reaches each peer.
    pub(crate) peers: Vec<String>,
}

impl NodeConfig {
    /// The environment of the node's command.
    pub(crate) fn environment(self) -> Vec<(String, String)> {
        let mut environment = vec![
            ("QUORATE_LAB_NODE".to_owned(), self.node.to_string()),
            ("QUORATE_LAB_NODES".to_owned(), self.nodes.to_string()),
            ("QUORATE_LAB_LISTEN".to_owned(), self.listen),
            ("QUORATE_LAB_DIR".to_owned(), self.dir),
        ];
        for (number, port) in (1..).zip(self.peer_ports) {
            let suffix = if number == 1 { String::new() } else { format!("_{number}") };
            environment.push((format!("QUORATE_LAB_PEER_LISTEN{suffix}"), port.listen));
            environment.push((format!("QUORATE_LAB_PEERS{suffix}"), port.peers.join(" ")));
        }
        environment
    }
}

/// The arguments for `sh` that `exec` a command, so that signals reach the command and not a wrapping shell.
pub(crate) fn shell(command: &str) -> [String; 2] {
    ["-c".to_owned(), format!("exec {command}")]
}

/// The command and environment of a client process.
pub(crate) struct ClientConfig {
    command: String,
    environment: [(&'static str, String); 5],
    log: PathBuf,
}

impl ClientConfig {
    fn start(&self) -> Result<Program, LabError> {
        let mut command = Command::new("sh");
        command.args(shell(&self.command)).envs(self.environment.clone());
        let log = File::options().append(true).create(true).open(&self.log);
        command.stderr(log.map_err(|error| LabError::file(&self.log, error))?);
        Program::start(command, &self.command)
    }
}

fn find_level<P>(levels: &[manifest::Level<P>], name: Option<&str>) -> Result<usize, LabError> {
    let Some(name) = name else { return Ok(0) };
    let names: Vec<&str> = levels.iter().map(|level| level.name.as_str()).collect();
    names.iter().position(|it| *it == name).ok_or_else(|| {
        LabError::refused(
            format!("unknown level `{name}`"),
            format!("the adapter declares: {}", names.join(", ")),
        )
    })
}

impl ForeignStore {
    /// A store with one level, which promises only that no acknowledged write is lost.
    pub fn from_commands(name: String, node: String, client: String) -> Self {
        Self {
            manifest: Manifest::new(name, node, client),
            file: None,
            read_level: 0,
            write_level: 0,
        }
    }

    /// The store that `file` declares. `{dir}` in its commands stands for the file's directory.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] if the declarations are inconsistent or exceed a limit.
    pub fn from_manifest(mut manifest: Manifest, file: &Path) -> Result<Self, LabError> {
        manifest.validate().map_err(|problem| {
            LabError::refused(format!("invalid adapter {}: {problem}", file.display()), "")
        })?;
        let mut dir = std::path::absolute(file).map_err(|error| LabError::file(file, error))?;
        dir.pop();
        for command in [&mut manifest.node, &mut manifest.client] {
            *command = command.replace("{dir}", &shell_quote(&dir.to_string_lossy()));
        }
        Ok(Self { manifest, file: Some(file.to_owned()), read_level: 0, write_level: 0 })
    }

    /// Selects levels by name. `None` selects the strongest.
    ///
    /// # Errors
    ///
    /// [`LabError::Refused`] if the adapter does not declare a level.
    pub fn with_levels(self, read: Option<&str>, write: Option<&str>) -> Result<Self, LabError> {
        Ok(self
            .at(find_level(&self.manifest.reads, read)?, find_level(&self.manifest.writes, write)?))
    }

    /// Selects levels by index.
    pub(crate) fn at(&self, read_level: usize, write_level: usize) -> Self {
        Self { read_level, write_level, ..self.clone() }
    }

    /// The names of the selected read level and write level.
    pub(crate) fn level_names(&self) -> [&str; 2] {
        [&self.manifest.reads[self.read_level].name, &self.manifest.writes[self.write_level].name]
    }

    /// Configures a client that calls the node at `home` and is given all endpoints. It logs to `dir`.
    pub(crate) fn client_config(
        &self,
        workload: WorkloadKind,
        home: &str,
        endpoints: &[String],
        dir: &Path,
    ) -> ClientConfig {
        let [read, write] = self.level_names();
        ClientConfig {
            command: self.manifest.client.clone(),
            log: dir.join(CLIENT_LOG),
            environment: [
                ("QUORATE_LAB_READ_LEVEL", read.to_owned()),
                ("QUORATE_LAB_WRITE_LEVEL", write.to_owned()),
                ("QUORATE_LAB_WORKLOAD", workload.name().to_owned()),
                ("QUORATE_LAB_HOME", home.to_owned()),
                ("QUORATE_LAB_ENDPOINTS", endpoints.join(" ")),
            ],
        }
    }

    /// The flags that select this store, each preceded by a space.
    pub(crate) fn flags(&self) -> String {
        let Some(file) = &self.file else {
            return format!(
                " --node {} --client {}",
                shell_quote(&self.manifest.node),
                shell_quote(&self.manifest.client)
            );
        };
        let mut flags = format!(" --adapter {}", shell_quote(&file.to_string_lossy()));
        if self.read_level > 0 || self.write_level > 0 {
            let [read, write] = self.level_names().map(shell_quote);
            flags += &format!(" --read-level {read} --write-level {write}");
        }
        flags
    }
}
