//! Keeps an instance's report stored under a lease.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{CLOSE_TIMEOUT, InstanceReport, Shared, is_transient, retry_delay};
use crate::config::store::linearizable;
use crate::environment;
use crate::error::ClientError;
use crate::options::WriteOptions;

/// An instance disappears this long after its last contact with the cluster.
pub(super) const LEASE_TTL: Duration = Duration::from_secs(10);
/// The last report of an instance that stops during a rollout is kept for this long, so that a new driver sees it.
const STOPPED_TTL: Duration = Duration::from_secs(60);
const HOST_NAME_MAX_BYTES: usize = 64;

/// The host name with a random suffix, so that a restart cannot hide a crash.
pub(super) fn new_instance_name() -> String {
    let host = quorate_platform::platform()
        .host_name()
        .or_else(|| std::env::var("HOSTNAME").ok())
        .unwrap_or_else(|| "instance".to_owned());
    let host = host.chars().filter(|next| next.is_ascii_alphanumeric() || "._-".contains(*next));
    let host: String = host.take(HOST_NAME_MAX_BYTES).collect();
    format!("{host}-{:08x}", environment::random_client_id().0 >> 32)
}

/// Reports until the task is aborted.
pub(super) async fn run(shared: Arc<Shared>, key: Bytes) {
    let mut has_warned = false;
    loop {
        let Err(error) = report_under_new_lease(&shared, &key).await else {
            continue;
        };
        if !is_transient(&error) && !std::mem::replace(&mut has_warned, true) {
            let warning =
                format!("failed to report this instance, so staged rollouts skip it: {error}");
            shared.warn(warning);
        }
        tokio::time::sleep(environment::jittered(retry_delay(&error))).await;
    }
}

/// Returns when the lease is lost. It is not revoked, so the report stays until the next lease takes it over.
async fn report_under_new_lease(shared: &Shared, key: &Bytes) -> Result<(), ClientError> {
    let mut states = shared.state.subscribe();
    while latest_report(shared).is_none() {
        // Waiting cannot fail, because `shared` owns the sender.
        let _ = states.changed().await;
    }
    let lease = shared.client.grant_lease(LEASE_TTL, None).await?;
    *shared.lease.lock() = Some(lease.id);
    let mut keeper = shared.client.keep_lease(&lease);
    let mut stored = None;
    loop {
        let report = latest_report(shared);
        if report != stored {
            let options = WriteOptions {
                ladder: linearizable().ladder,
                lease: Some(lease.id),
                ..WriteOptions::default()
            };
            let value = serde_json::json!(report).to_string();
            let in_flight = shared.report_lock.lock().await;
            let result = shared.client.put_with(key.clone(), value, options).await;
            drop(in_flight);
            match result {
                Ok(_) => stored = report,
                // The lease must stay alive: it holds the stored report, and this write may still be applied.
                Err(error) if error.is_retryable() => {
                    stored = None;
                    tokio::time::sleep(environment::jittered(retry_delay(&error))).await;
                    states.mark_changed();
                }
                Err(error) => return Err(error),
            }
        }
        tokio::select! {
            biased;
            _ = keeper.lost() => return Ok(()),
            _ = states.changed() => {}
        }
    }
}

/// The current report, or the previous one while the program is loading a version.
fn latest_report(shared: &Shared) -> Option<InstanceReport> {
    let current = shared.state.borrow().report();
    let mut latest = shared.latest_report.lock();
    *latest = current.or(latest.take());
    latest.clone()
}

/// Removes the report. During a rollout, where that would look like a crash, marks it as stopped instead.
pub(super) async fn withdraw(shared: &Shared) {
    let lease = shared.lease.lock().take();
    let (Some(lease), Some(bundle)) = (lease, &shared.bundle) else {
        return;
    };
    let assignment = shared.state.borrow().assignment();
    if assignment.is_some_and(|it| it.is_rolling_out)
        && let Some(mut report) = latest_report(shared)
    {
        report.stopped = true;
        let options = WriteOptions {
            ladder: linearizable().ladder,
            ttl: Some(STOPPED_TTL),
            ..WriteOptions::default()
        };
        let (key, value) =
            (bundle.instance_key(&shared.name), serde_json::json!(report).to_string());
        let _ = shared.client.put_with(key, value, options).await;
    }
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, shared.client.revoke_lease(lease)).await;
}
