//! Requests to kill, restart, pause and resume the nodes of a running local cluster.
//!
//! Only `quorate dev` can restart a node as its child. So another command writes its request to a file, and waits until
//! `quorate dev` has carried it out and cleared it. The same file lists the nodes that are killed or paused.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_client::atomic_file;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// The name of the file in a cluster's directory.
pub const PROCESSES_FILE: &str = "dev-processes.json";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// What to do with a node's process.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub enum Action {
    /// Sends SIGKILL.
    Kill,
    /// Kills it if it runs, and starts it again.
    Restart,
    /// Sends SIGSTOP.
    Pause,
    /// Sends SIGCONT.
    Resume,
    /// Starts it if it was killed, and resumes it if it was paused.
    Heal,
}

/// The state of a node that was stopped on request.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ProcessFault {
    /// Its process has exited.
    Killed,
    /// Its process is frozen.
    Paused,
}

/// The contents of [`PROCESSES_FILE`].
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Processes {
    /// The nodes that are stopped, by ID.
    pub faults: BTreeMap<u64, ProcessFault>,
    /// An action that has not been carried out, and its nodes.
    pub(super) request: Option<(Action, Vec<u64>)>,
    /// The nodes that the last action skipped, because their processes are not children of `quorate dev`.
    #[serde(default)]
    pub(super) started_by_hand: Vec<u64>,
}

impl Processes {
    /// Reads the file. A cluster that has none has no faults.
    ///
    /// # Errors
    ///
    /// The file cannot be read, or is invalid.
    pub fn read(dir: &Path) -> io::Result<Self> {
        match fs::read(dir.join(PROCESSES_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            bytes => Ok(serde_json::from_slice(&bytes?)?),
        }
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        atomic_file::replace(&dir.join(PROCESSES_FILE), &serde_json::to_vec(self)?, None)
    }

    /// Has the `quorate dev` in `dir` apply an action to some nodes.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::TimedOut`] if it stops or does not respond. [`io::ErrorKind::InvalidInput`] if a node was started
    /// manually, unless the action is [`Action::Heal`]. Other errors are those of the file.
    pub async fn request(dir: &Path, action: Action, nodes: Vec<u64>) -> io::Result<()> {
        let lock = File::open(dir)?;
        lock.lock()?;
        Self { request: Some((action, nodes)), ..Self::read(dir)? }.write(dir)?;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        while Self::read(dir)?.request.is_some() {
            if Instant::now() >= deadline || !super::is_running(dir) {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "`quorate dev` did not respond",
                ));
            }
            sleep(POLL_INTERVAL / 5).await;
        }
        match Self::read(dir)?.started_by_hand.first() {
            Some(node) if action != Action::Heal => Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "node {node} was not started by `quorate dev`; stop its process, then run `quorate dev restart {node}`"
                ),
            )),
            _ => Ok(()),
        }
    }
}
