//! Paces restarts with a distributed semaphore: one lock for each instance that may be unavailable.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use tokio::time::{Instant, sleep, timeout};

use super::reporter::LEASE_TTL;
use super::{CLOSE_TIMEOUT, InstanceReport, Shared};
use crate::config::store::linearizable;
use crate::config::{ConfigPrefix, Stage};
use crate::environment;
use crate::error::ClientError;
use crate::locks::HeldLock;
use crate::options::ScanOptions;

/// All waiting instances together poll each lock at about this interval.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum delay between one instance's attempts.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// An instance restarts without a lock after requests have failed for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The permission to be unavailable. If it is dropped, it expires with its lease.
#[doc(hidden)]
#[derive(Default)]
pub struct RestartTurn(Option<HeldLock>);

impl RestartTurn {
    /// Lets another instance restart.
    pub async fn release(&mut self) {
        if let Some(lock) = self.0.take() {
            // A slow request continues, or the next instance would have to wait until the lease expires.
            let _ = timeout(CLOSE_TIMEOUT, tokio::spawn(lock.unlock())).await;
        }
    }
}

pub(super) async fn wait_for_turn(shared: Arc<Shared>, max_unavailable: Stage) -> RestartTurn {
    let Some(bundle) = &shared.bundle else {
        return RestartTurn(None);
    };
    let mut responded_at = Instant::now();
    loop {
        match acquire(&shared, bundle, max_unavailable, &mut responded_at).await {
            Ok(lock) => return RestartTurn(lock),
            Err(error) if error.is_retryable() && responded_at.elapsed() < UNREACHABLE_TIMEOUT => {
                sleep(RETRY_DELAY).await
            }
            Err(error) => {
                shared.warn(format!(
                    "failed to take turns with other instances; restarting now: {error}"
                ));
                return RestartTurn(None);
            }
        }
    }
}

/// Returns `None` if all instances may be unavailable at once.
async fn acquire(
    shared: &Shared,
    bundle: &ConfigPrefix,
    max_unavailable: Stage,
    responded_at: &mut Instant,
) -> Result<Option<HeldLock>, ClientError> {
    let instances = count_instances(shared, bundle).await?.max(1);
    let locks = match max_unavailable {
        Stage::Percent(100) => return Ok(None),
        Stage::Percent(percent) => instances.saturating_mul(percent.into()).div_ceil(100),
        Stage::Count(count) => u32::try_from(count).unwrap_or(u32::MAX),
    }
    .max(1);
    let interval = POLL_INTERVAL_MAX.min(LOCK_POLL_INTERVAL * instances.div_ceil(locks));
    let client = &shared.client;
    loop {
        let key = bundle
            .instance_key(&format!("restart/{}", environment::random_u64() % u64::from(locks)));
        if client.get_with(key.clone(), linearizable()).await?.entry.is_none()
            && let Some(lock) =
                client.lock(key, shared.name.clone(), LEASE_TTL, Duration::ZERO).await?
        {
            return Ok(Some(lock));
        }
        *responded_at = Instant::now();
        sleep(environment::jittered(interval)).await;
    }
}

/// Counts the running instances that restart their programs.
async fn count_instances(shared: &Shared, bundle: &ConfigPrefix) -> Result<u32, ClientError> {
    let scan = ScanOptions { read: linearizable(), ..ScanOptions::prefix(bundle.instance_key("")) };
    let (mut entries, mut count) = (Box::pin(shared.client.scan_all(scan)), 0);
    while let Some(entry) = entries.try_next().await? {
        let report: InstanceReport = serde_json::from_slice(&entry.value).unwrap_or_default();
        count += u32::from(report.restarts && !report.stopped);
    }
    Ok(count)
}
