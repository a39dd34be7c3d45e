//! `quorate lock` and `quorate elect`: mutual exclusion with fencing tokens, and the `--lock` flag for fenced
//! writes.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::{
    Client, ClientError, Fence, Fenced, HeldLock, LeaseLost, ReadOptions, Written,
};
use quorate_transfer::display_key;
use quorate_types::{Level, Revision, parse_duration};
use rustix::process::Signal;
use serde_json::{Map, json};
use tokio::time::{Instant, MissedTickBehavior};

use super::lease;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::job::{Job, JobOptions, KILL_AFTER, Leftovers};
use crate::cli::output::Output;
use crate::cli::signal::{ForwardedSignals, exit_code};
use crate::value_json::put_bytes;

/// Default lease TTL: how long a crashed holder blocks others.
const TTL_DEFAULT: &str = "10s";
/// Number of heartbeats sent to the guard per lease TTL.
const HEARTBEATS_PER_TTL: u32 = 4;
/// How long a process that stalled waits to learn whether its lease was lost.
const LEASE_LOSS_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two attempts to reach a cluster that has never responded.
const REACH_PAUSE: Duration = Duration::from_millis(200);
/// Default wait for a lock; effectively unlimited.
const WAIT_DEFAULT: Duration = Duration::from_secs(365 * 86_400);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create jobs --mode strong; export QUORATE_KEYSPACE=jobs
  quorate lock backup -- ./backup.sh
  quorate lock backup --wait 0s -- ./backup.sh
  quorate lock job -- sh -c 'quorate put job/state done --lock \"$QUORATE_LOCK\"'

The lock is the key NAME, attached to a lease that is renewed while COMMAND runs and revoked when
it exits. Exits with COMMAND's exit code (128 plus the signal number if a signal ended it), or with
4 if the lock could not be acquired or was lost. The lock is lost if its lease expires or NAME is
deleted; COMMAND is then killed.

Processes started by COMMAND are terminated before the lock is released. Only a daemon in its own
session (`setsid`) survives, and only if COMMAND exited on its own. Signals are forwarded.

A lock alone cannot guarantee mutual exclusion. A holder that stalls past its lease, because of a
slow disk or a paused machine, can resume and overwrite the next holder's writes. Only the system
being written to can prevent this. $QUORATE_LOCK is NAME=TOKEN, where the fencing token increases
with each holder. `quorate put --lock \"$QUORATE_LOCK\"` succeeds only while that token is current.
Other systems must do the same: record the highest token seen and reject lower ones.")]
pub(in crate::cli) struct LockArgs {
    /// Key of the lock
    name: OsString,
    /// Lease TTL: how long others must wait if this holder fails
    #[arg(long, value_name = "DURATION", default_value = TTL_DEFAULT, value_parser = parse_duration)]
    ttl: Duration,
    /// Maximum time to wait for the cluster and the lock [default: unlimited, once a node has responded]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Grace period for COMMAND to exit after SIGTERM before it is killed
    #[arg(long, value_name = "DURATION", default_value = KILL_AFTER, value_parser = parse_duration)]
    kill_after: Duration,
    /// Command to run while holding the lock
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create jobs --mode strong; export QUORATE_KEYSPACE=jobs
  quorate elect scheduler host-7
  quorate get scheduler            # show the current leader

Waits until elected, prints NAME=TOKEN, and stays leader until it is stopped (Ctrl-C resigns
immediately) or loses leadership (exit code 4). As with `quorate lock`, a leader should fence its
writes with the token: `quorate put KEY VALUE --lock NAME=TOKEN`.")]
pub(in crate::cli) struct ElectArgs {
    /// Key of the election
    name: OsString,
    /// Value that identifies this candidate
    value: OsString,
    /// Lease TTL: how long others must wait if this leader fails
    #[arg(long, value_name = "DURATION", default_value = TTL_DEFAULT, value_parser = parse_duration)]
    ttl: Duration,
    /// Maximum time to wait for the cluster and the election [default: unlimited, once a node has responded]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
}

/// The lock that a write is conditional on.
#[derive(Args, Debug)]
pub(in crate::cli) struct FenceArgs {
    /// Write only if this fencing token, from `quorate lock` or `quorate elect`, is still current
    #[arg(long = "lock", value_name = "NAME=TOKEN", value_parser = parse_fence)]
    demanded: Option<Fence>,
}

impl FenceArgs {
    pub(in crate::cli) fn fence(&self) -> Option<&Fence> {
        self.demanded.as_ref()
    }
}

fn parse_fence(text: &str) -> Result<Fence, String> {
    const EXPECTED: &str = "expected NAME=TOKEN, as set by `quorate lock` in $QUORATE_LOCK";
    let (name, token) = text.rsplit_once('=').ok_or(EXPECTED)?;
    let token: u64 = token.parse().map_err(|_| EXPECTED)?;
    if name.is_empty() || token == 0 {
        return Err(EXPECTED.to_owned());
    }
    Ok(Fence { name: Bytes::copy_from_slice(name.as_bytes()), token: Revision(token) })
}

/// Returns the result of a fenced write, or an error if its token was stale.
pub(in crate::cli) fn check_fenced(fence: &Fence, fenced: Fenced) -> Result<Written, CliError> {
    let token = match fenced {
        Fenced::Done { revision, receipt } => {
            return Ok(Written { revision, dot: String::new(), receipt });
        }
        Fenced::MovedOn { token, .. } => token,
    };
    let now = match token {
        Some(token) => format!("its token is {token} now"),
        None => "it is not held".to_owned(),
    };
    Err(CliError::refused(
        Exit::Condition,
        format!("lock {:?} no longer has token {}: {now}", display_key(&fence.name), fence.token),
        "stop: another holder may be active",
    ))
}

fn format_fence(fence: &Fence) -> OsString {
    let text = [&fence.name[..], b"=", fence.token.to_string().as_bytes()].concat();
    std::os::unix::ffi::OsStringExt::from_vec(text)
}

/// Makes one full attempt to reach a node, and further ones until `wait` has passed.
async fn reach_cluster(
    client: &Client,
    output: &Output,
    name: &Bytes,
    wait: Duration,
) -> Result<(), ClientError> {
    let started = Instant::now();
    let attempt = async || {
        let stale = ReadOptions { ladder: Some(Level::Stale.into()), ..ReadOptions::default() };
        let error = client.get_with(name.clone(), stale).await.err();
        error.filter(|error| matches!(error, ClientError::Lost(_)))
    };
    let Some(mut error) = attempt().await else {
        return Ok(());
    };
    let Some(remaining) = wait.checked_sub(started.elapsed()) else {
        return Err(error);
    };
    output.notice(&format!("waiting for the cluster: {error}"));
    let retries = async {
        while let Some(latest) = attempt().await {
            error = latest;
            tokio::time::sleep(REACH_PAUSE).await;
        }
    };
    let reached = tokio::time::timeout(remaining, retries).await;
    reached.map_err(|_| error)
}

/// Acquires the lock, or fails if the wait times out.
async fn acquire(
    client: &Client,
    output: &Output,
    (name, value): (Bytes, Bytes),
    ttl: Duration,
    wait: Option<Duration>,
) -> Result<HeldLock, CliError> {
    let started = Instant::now();
    // A waiter outlasts outages, but must not wait indefinitely at a wrong address.
    reach_cluster(client, output, &name, wait.unwrap_or_default()).await?;
    let wait = wait.unwrap_or(WAIT_DEFAULT).saturating_sub(started.elapsed());
    let acquired = client.lock(name.clone(), value, ttl, wait).await?;
    acquired.ok_or_else(|| {
        CliError::refused(
            Exit::Condition,
            format!("lock {:?} is held by another client", display_key(&name)),
            "`quorate get NAME` shows the holder; `--wait 1m` waits longer",
        )
    })
}

pub(in crate::cli) async fn lock(args: LockArgs, session: Session) -> Result<(), CliError> {
    let Session { client, output } = session;
    let mut signals = ForwardedSignals::for_command()?;
    let name = input::argument(&args.name);
    let value = Bytes::from(format!("process {}", std::process::id()));
    let acquiring = acquire(&client, &output, (name, value), args.ttl, args.wait);
    let mut guard = tokio::select! {
        guard = acquiring => guard?,
        // If the lock was just acquired, it is released when its lease expires.
        signal = signals.next() => return Err(CliError::Reported(exit_code(signal))),
    };
    let fence = format_fence(&guard.fence);
    let options = JobOptions {
        leftovers: Leftovers::Terminate,
        grace: args.kill_after,
        // A stalled process does not renew the lease.
        heartbeat_timeout: Some(guard.lease.ttl),
    };
    let job = Job::start(&args.command, options, |command| {
        command.env("QUORATE_LOCK", fence);
    });
    let ended = match job {
        Ok(job) => supervise(job, &mut guard, &mut signals).await,
        Err(error) => JobOutcome::Exited(Err(error)),
    };
    let ended = match ended {
        JobOutcome::Exited(ended) => ended,
        JobOutcome::LockLost(cause) => return Err(lock_lost_error(&output, &guard, cause)),
    };
    if let Err(error) = guard.unlock().await {
        output.notice(&format!("the lock will be released when its lease expires: {error}"));
    }
    match ended? {
        Exit::Command(0) => Ok(()),
        exit => Err(CliError::Reported(exit)),
    }
}

/// How a command that ran under a lock ended.
enum JobOutcome {
    Exited(Result<Exit, CliError>),
    LockLost(LeaseLost),
}

async fn supervise(
    mut job: Job,
    guard: &mut HeldLock,
    signals: &mut ForwardedSignals,
) -> JobOutcome {
    let mut heartbeat = tokio::time::interval(guard.lease.ttl / HEARTBEATS_PER_TTL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut last_heartbeat = Instant::now();
    let mut stalled = false;
    loop {
        tokio::select! {
            ended = job.wait() => {
                // If this process stalled, the guard killed the job. Check whether the lease was lost.
                stalled |= last_heartbeat.elapsed() >= guard.lease.ttl;
                if stalled
                    && let Ok(cause) = tokio::time::timeout(LEASE_LOSS_TIMEOUT, guard.lost()).await
                {
                    return JobOutcome::LockLost(cause);
                }
                return JobOutcome::Exited(ended);
            }
            _ = heartbeat.tick() => {
                job.send_heartbeat();
                stalled |= last_heartbeat.elapsed() >= guard.lease.ttl;
                last_heartbeat = Instant::now();
            }
            cause = guard.lost() => {
                // The job may be running concurrently with the next holder, so there is no grace period.
                job.kill().await;
                return JobOutcome::LockLost(cause);
            }
            signal = signals.next() => {
                job.forward_signal(signal);
                // Other signals need not mean exit: in `psql`, Ctrl-C cancels a query.
                if signal == Signal::TERM {
                    job.kill_after_grace();
                }
            }
        }
    }
}

fn lock_lost_error(output: &Output, guard: &HeldLock, cause: LeaseLost) -> CliError {
    let name = display_key(&guard.fence.name);
    let reason = if guard.has_moved_on() {
        "its key was deleted or overwritten by another client".to_owned()
    } else {
        lease::lease_lost_error(guard.lease.id, cause).to_string()
    };
    output.notice(&reason);
    CliError::refused(
        Exit::Condition,
        format!("lock {name:?} is lost: another client may hold it"),
        "writes made with `--lock` are safe; check any made without it",
    )
}

pub(in crate::cli) async fn elect(args: ElectArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let mut signals = ForwardedSignals::for_command()?;
    let (name, value) = (input::argument(&args.name), input::argument(&args.value));
    let acquiring = acquire(&client, &output, (name, value), args.ttl, args.wait);
    let mut guard = tokio::select! {
        guard = acquiring => guard?,
        signal = signals.next() => return Err(CliError::Reported(exit_code(signal))),
    };
    print_elected(&mut output, &guard.fence)?;
    tokio::select! {
        cause = guard.lost() => return Err(lock_lost_error(&output, &guard, cause)),
        _ = signals.next() => {}
    }
    guard.unlock().await?;
    Ok(())
}

fn print_elected(output: &mut Output, fence: &Fence) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "name", &fence.name);
        object.insert("token".to_owned(), json!(fence.token.0));
        output.json(&object.into())?;
    } else {
        output.line(format_fence(fence).display())?;
    }
    output.flush()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_fence_is_a_name_and_a_token() {
        let fence = parse_fence("a=b=7").unwrap();
        assert_eq!((&fence.name[..], fence.token), (&b"a=b"[..], Revision(7)));
        for text in ["", "a", "a=", "=7", "a=0", "a=x", "a=-1"] {
            assert!(parse_fence(text).is_err(), "{text}");
        }
    }
}
