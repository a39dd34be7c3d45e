//! Runs the user's command against the proxy, and stops it.

use std::time::Duration;

use quorate_types::format_duration;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::{Instant, timeout};

use super::proxy::{Listeners, Proxy};
use super::{COMMAND_LOG, Signals, TestOptions};
use crate::error::LabError;
use crate::process::Process;

/// The variables that could direct a client to another cluster, or give it credentials.
const CLEARED_VARIABLES: [&str; 10] = [
    "QUORATE_CONTEXT",
    "QUORATE_CERTS_DIR",
    "QUORATE_USER",
    "QUORATE_ACCESS_TOKEN",
    "ETCDCTL_DISCOVERY_SRV",
    "ETCDCTL_CACERT",
    "ETCDCTL_CERT",
    "ETCDCTL_KEY",
    "ETCDCTL_USER",
    "ETCDCTL_PASSWORD",
];
/// The time for a command's teardown after a signal. Then, or at a second signal, it is killed.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(20);
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);

/// How a run of the command has ended.
pub(super) enum Ending {
    Succeeded,
    /// With the reason.
    Failed(String),
    Interrupted,
}

fn start(options: &TestOptions, listeners: &Listeners) -> Result<Process, LabError> {
    let mut command = Command::new(&options.command[0]);
    command.args(&options.command[1..]);
    for name in CLEARED_VARIABLES {
        command.env_remove(name);
    }
    command.env("QUORATE_ENDPOINTS", listeners.grpc.address.to_string());
    command.env("QUORATE_HTTP", format!("http://{}", listeners.http.address));
    command.env("ETCDCTL_ENDPOINTS", listeners.etcd.address.to_string());
    let started = Process::start_group(&mut command, &options.dir.join(COMMAND_LOG));
    let mut process = started.map_err(|error| {
        let message = format!("failed to start `{}`: {error}", options.command[0].display());
        LabError::refused(
            message,
            "give a program and its arguments; for a shell command, use `sh -c '…'`",
        )
    })?;
    process.close_stdin();
    Ok(process)
}

/// Runs the command, and then kills what it has left running. Calls `on_progress` at intervals, with the time so far.
pub(super) async fn run(
    options: &TestOptions,
    listeners: &Listeners,
    proxy: &Proxy,
    signals: &mut Signals,
    mut on_progress: impl FnMut(Duration),
) -> Result<Ending, LabError> {
    let (mut process, begin) = (start(options, listeners)?, Instant::now());
    let mut reports = 1;
    let (signal, ending) = loop {
        let status = tokio::select! {
            Some(signal) = signals.recv() => break (signal, Ending::Interrupted),
            status = process.wait(TIMEOUT_CHECK_INTERVAL) => status,
        };
        if let Some(status) = status {
            return Ok(if status.success() {
                Ending::Succeeded
            } else {
                Ending::Failed(status.to_string())
            });
        }
        if begin.elapsed().saturating_sub(proxy.added_time()) > options.run_timeout {
            let reason = format!(
                "still running after {}; see --run-timeout",
                format_duration(options.run_timeout)
            );
            break (Signal::TERM, Ending::Failed(reason));
        }
        if begin.elapsed() > PROGRESS_INTERVAL * reports {
            reports += 1;
            on_progress(begin.elapsed());
        }
    };
    // This fails only if the command has just exited.
    let _ = process.signal(signal);
    let teardown = async { tokio::join!(proxy.end_faults(), process.wait_for_group()) };
    tokio::select! {
        _ = timeout(TEARDOWN_TIMEOUT, teardown) => Ok(ending),
        Some(_) = signals.recv() => Ok(Ending::Interrupted),
    }
}
