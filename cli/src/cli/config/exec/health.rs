//! The health of one run of `exec`'s command.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::Stream;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpgid};
use tokio::time::{Instant, sleep, timeout};

use super::{ExecArgs, Variables};

/// The delay before each check. Without `--health-check`, a command is healthy once it has run for this long.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A check that takes longer has failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// A healthy command becomes unhealthy after this many consecutive failed checks.
const FAILURES_MAX: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    /// The command has not been checked yet.
    Unknown,
    /// All checks have failed, but `--health-timeout` has not passed.
    Starting,
    Healthy,
    Unhealthy,
}

/// The changes in the health of a command that has just started.
pub(super) fn changes(args: &ExecArgs, variables: Variables) -> impl Stream<Item = Health> {
    let started_at = Instant::now();
    futures::stream::unfold((Health::Unknown, variables), move |(last, variables)| async move {
        let mut failures = 0_u32;
        loop {
            sleep(CHECK_INTERVAL).await;
            failures =
                if passes_check(args, &variables).await { 0 } else { failures.saturating_add(1) };
            let health = match last {
                _ if failures == 0 => Health::Healthy,
                Health::Healthy if failures < FAILURES_MAX => Health::Healthy,
                Health::Unknown | Health::Starting
                    if started_at.elapsed() < args.health_timeout =>
                {
                    Health::Starting
                }
                _ => Health::Unhealthy,
            };
            if health != last {
                return Some((health, (health, variables)));
            }
        }
    })
}

async fn passes_check(args: &ExecArgs, variables: &Variables) -> bool {
    let Some(check) = &args.health_check else {
        return true;
    };
    // Not a `Job`: waiting for one reaps all children, including the guard of the command.
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(check).process_group(0);
    shell.stdin(Stdio::null()).stdout(Stdio::null());
    args.set_environment(&mut shell, variables);
    let Ok(mut child) = tokio::process::Command::from(shell).spawn() else {
        return false;
    };
    let _group = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).map(ProcessGroup);
    let limit = args.health_timeout.clamp(CHECK_INTERVAL, CHECK_TIMEOUT);
    matches!(timeout(limit, child.wait()).await, Ok(Ok(status)) if status.success())
}

/// The processes of a check. Dropping it kills those that remain.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let group = self.0;
        if kill_process_group(group, Signal::KILL).is_ok() {
            // This process adopts orphans, so it must reap them.
            tokio::task::spawn_blocking(
                move || while waitpgid(group, WaitOptions::empty()).is_ok() {},
            );
        }
    }
}
