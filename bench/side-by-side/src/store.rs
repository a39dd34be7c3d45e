//! The interface of a compared store: a running cluster that can be put under load.
//!
//! Shared code is here. Each store has its own module (`etcd`, `cassandra`, `cluster`).

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate_bench::{BenchError, LoadOptions, Report, Target};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::cell::Cell;
use crate::error::CompareError;

/// Nodes per cluster.
pub const NODES: usize = 3;
/// Maximum time for a cluster to stop before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Polling interval.
pub const LOOK_PAUSE: Duration = Duration::from_millis(20);

/// A running cluster.
pub trait Store {
    /// Its name in the table.
    const NAME: &'static str;

    /// The processes of its nodes.
    fn pids(&self) -> &[u32];

    /// Writes keys 0 to `options.keys`, for single-range workloads to read.
    async fn fill(&self, options: &LoadOptions) -> Result<(), BenchError>;

    /// Runs the workload of `cell` and counts successes in `counter`, including the warm-up.
    async fn load(
        &self,
        cell: Cell,
        options: LoadOptions,
        counter: Counter,
    ) -> Result<Report, BenchError>;

    /// Its etcd API endpoints, as `http://HOST:PORT` or `HOST:PORT`. Empty if it has none.
    fn etcd_endpoints(&self) -> &[String] {
        &[]
    }

    /// Stops the cluster and waits for it to exit.
    async fn stop(self) -> Result<(), CompareError>;
}

pub use crate::counted::Counter;

/// Runs `options` against `target` and counts successes.
pub async fn run_counted<T: Target>(
    target: T,
    options: &LoadOptions,
    counter: Counter,
) -> Result<Report, BenchError> {
    quorate_bench::run(&crate::counted::Counted::new(target, counter), options).await
}

/// Reserves free loopback addresses.
pub fn free_addresses(count: usize) -> Result<Vec<SocketAddr>, CompareError> {
    quorate_lab::ports::free_addresses(count).map_err(CompareError::io("find free ports"))
}

/// Starts a program with its output in `log`. It is killed when its handle is dropped.
pub fn spawn(program: &Path, args: &[String], log: &Path) -> Result<Child, CompareError> {
    let out = File::create(log).map_err(CompareError::io("create a log file"))?;
    let err = out
        .try_clone()
        .map_err(CompareError::io("create a log file"))?;
    Command::new(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(out)
        .stderr(err)
        .kill_on_drop(true)
        .spawn()
        .map_err(|source| CompareError::Start {
            program: program.to_owned(),
            source,
        })
}

/// Signals child processes to stop, and kills those that do not exit in time.
pub async fn stop(mut children: Vec<Child>) -> Result<(), CompareError> {
    for child in &children {
        if let Some(pid) = child.id() {
            // The process may have exited already.
            let _ = kill(Pid::from_raw(pid as i32), Signal::SIGTERM);
        }
    }
    let deadline = Instant::now() + STOP_MAX;
    for child in &mut children {
        let left = deadline.saturating_duration_since(Instant::now());
        if timeout(left, child.wait()).await.is_err() {
            child
                .kill()
                .await
                .map_err(CompareError::io("kill an unresponsive node"))?;
        }
    }
    Ok(())
}

/// Waits for `pids` to exit, and kills those that do not.
pub async fn wait_for_end(pids: &[u32]) {
    let deadline = Instant::now() + STOP_MAX;
    for pid in pids {
        let path = format!("/proc/{pid}");
        while Path::new(&path).exists() {
            if Instant::now() > deadline {
                // The process may exit in the meantime.
                let _ = kill(Pid::from_raw(*pid as i32), Signal::SIGKILL);
            }
            sleep(LOOK_PAUSE).await;
        }
    }
}
