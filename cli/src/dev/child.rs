//! Starts, monitors and stops the process of one node.
//!
//! A child runs as long as its standard input is open. It has its own process group, so Ctrl-C in the
//! terminal reaches only the parent, which then shuts down the children gracefully.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;

use super::error::DevError;
use super::topology::{NodePlan, Topology};

/// Interval at which a log is polled for new lines.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum bytes read from a log per poll.
const LOG_READ_MAX_BYTES: u64 = 1 << 20;
/// Bytes of the log's tail to show when a node exits unexpectedly.
const LOG_TAIL_BYTES: u64 = 4 << 10;
/// Maximum lines of that tail.
const LOG_TAIL_LINES: usize = 8;
const LOG_NAME: &str = "server.log";

/// The shutdown state of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    /// No shutdown was requested.
    No,
    /// Nodes transfer leadership and exit.
    Gracefully,
    /// Nodes are killed.
    Now,
}

/// A running node process.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) plan: NodePlan,
    pub(super) pid: u32,
    child: Child,
    stdin: ChildStdin,
}

/// A node process that has exited.
#[derive(Debug)]
pub(super) struct NodeExit {
    pub(super) id: u64,
    pub(super) status: io::Result<ExitStatus>,
    pub(super) stop_requested: bool,
}

impl Node {
    /// Starts a node's process.
    pub(super) fn start(topology: &Topology, plan: &NodePlan) -> Result<Self, DevError> {
        let log = rotate_log(&plan.dir)?;
        let failed = |source| DevError::Start { id: plan.id, source };
        let program = std::env::current_exe().map_err(failed)?;
        let stdout = log.try_clone().map_err(failed)?;
        let mut child = Command::new(program)
            .args(topology.arguments(plan))
            .arg("--stdin-watch")
            // These certificates belong to the caller's other clusters.
            .env_remove("QUORATE_CERTS_DIR")
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(failed)?;
        let stdin = child.stdin.take().expect("standard input is piped");
        let pid = child.id().expect("the child has not been waited for");
        Ok(Self { plan: plan.clone(), pid, child, stdin })
    }

    /// Waits until the process exits, on its own or as requested through `stop`.
    pub(super) async fn watch(self, mut stop: watch::Receiver<Stop>) -> NodeExit {
        let Self { plan, mut child, stdin, .. } = self;
        let mut stdin = Some(stdin);
        let mut stop_requested = false;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                changed = stop.changed() => {
                    // If the sender is gone, kill the child.
                    let stop = changed.map_or(Stop::Now, |()| *stop.borrow());
                    stop_requested |= stop != Stop::No;
                    if stop_requested {
                        drop(stdin.take());
                    }
                    if stop == Stop::Now {
                        // The child may already have exited, which `wait` reports.
                        let _ = child.start_kill();
                        break child.wait().await;
                    }
                }
            }
        };
        NodeExit { id: plan.id, status, stop_requested }
    }
}

/// Rotates the previous log and creates a new one.
fn rotate_log(dir: &Path) -> Result<File, DevError> {
    quorate_client::private_files::create_dir_all(dir)
        .map_err(|error| DevError::file("create", dir, error))?;
    let path = log_path(dir);
    match fs::rename(&path, path.with_extension("log.1")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(DevError::file("rename", path, error));
        }
        Ok(()) | Err(_) => {}
    }
    File::options()
        .append(true)
        .create(true)
        .open(&path)
        .map_err(|error| DevError::file("create", path, error))
}

/// The path of a node's log file.
pub(super) fn log_path(dir: &Path) -> PathBuf {
    dir.join(LOG_NAME)
}

/// The last lines of a node's log.
pub(super) fn log_tail(dir: &Path) -> Vec<String> {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log_path(dir))?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(LOG_TAIL_LINES);
    lines[from..].iter().map(|&line| line.to_owned()).collect()
}

/// Tails a node's log and reports its error lines, until dropped.
pub(super) async fn follow_log(node: u64, dir: PathBuf, on_error_line: impl Fn(u64, &str)) {
    let path = log_path(&dir);
    let mut position = 0;
    loop {
        tokio::time::sleep(LOG_POLL_INTERVAL).await;
        // The log may be readable at the next poll.
        let Ok(fresh) = read_lines_from(&path, position) else {
            continue;
        };
        position += fresh.len() as u64;
        let text = String::from_utf8_lossy(&fresh);
        for line in text.lines().filter(|line| is_error_line(line)) {
            on_error_line(node, line);
        }
    }
}

/// Reads complete lines from an offset. An unterminated line is left for the next poll.
fn read_lines_from(path: &Path, position: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(position))?;
    let mut bytes = Vec::new();
    file.take(LOG_READ_MAX_BYTES).read_to_end(&mut bytes)?;
    let complete_len = match bytes.iter().rposition(|byte| *byte == b'\n') {
        Some(last) => last + 1,
        // A line longer than the read limit is consumed in pieces.
        None if bytes.len() as u64 == LOG_READ_MAX_BYTES => bytes.len(),
        None => 0,
    };
    bytes.truncate(complete_len);
    Ok(bytes)
}

fn is_error_line(line: &str) -> bool {
    line.contains("ERROR") || line.starts_with("error:") || line.contains("panicked at")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_log_is_read_by_whole_lines() {
        let dir = tempfile::tempdir().unwrap();
        let path = log_path(dir.path());
        fs::write(&path, "one\ntwo\nhal").unwrap();
        assert_eq!(read_lines_from(&path, 0).unwrap(), b"one\ntwo\n");
        assert_eq!(read_lines_from(&path, 8).unwrap(), b"");
        fs::write(&path, "one\ntwo\nhalf\n").unwrap();
        assert_eq!(read_lines_from(&path, 8).unwrap(), b"half\n");
    }

    #[test]
    fn log_tail_returns_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let lines: Vec<String> = (0..100).map(|n| format!("line {n}")).collect();
        fs::write(log_path(dir.path()), lines.join("\n")).unwrap();
        let tail = log_tail(dir.path());
        assert_eq!(tail.len(), LOG_TAIL_LINES);
        assert_eq!(tail[LOG_TAIL_LINES - 1], "line 99");
    }

    #[test]
    fn restart_keeps_previous_log() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(log_path(dir.path()), "before").unwrap();
        drop(rotate_log(dir.path()).unwrap());
        assert_eq!(fs::read(log_path(dir.path())).unwrap(), b"");
        let before = fs::read(dir.path().join("server.log.1")).unwrap();
        assert_eq!(before, b"before");
    }
}
