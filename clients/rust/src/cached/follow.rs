//! Keeps a copy current. When a watch reports a change, the prefix is read again as one snapshot.
//! Without changes, only revisions are compared, periodically.
//!
//! Events are not applied to the copy: those of one transaction may arrive in several batches, and
//! a copy must never hold half a transaction. A silent watch does not prove that nothing changed,
//! because the serving node may be partitioned.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::Inner;
use crate::environment;
use crate::watch::{Watch, WatchOptions};

/// Delay between an event and the next read, so that one read covers a burst of changes.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// Maximum delay before a retry after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval at which the copy is compared with the servers while no event arrives.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(4);

/// Follows the prefix forever. Failures are not reported; they show in the copy's age.
pub(super) async fn run(inner: Arc<Inner>) {
    loop {
        // Start the watch before the read, so that no change is missed.
        match inner.client.watch_per_range(WatchOptions::prefix(inner.prefix.clone())).await {
            Ok(mut watch) => while step(&inner, &mut watch).await.is_some() {},
            // For example in a keyspace of mode `eventual`, or while no server responds.
            Err(_) => {
                let _ = inner.fetch(None, None).await;
            }
        }
        tokio::time::sleep(environment::jittered(RETRY_DELAY)).await;
    }
}

/// Reads the prefix, then waits until another read is needed. `None` if the watch or a read failed.
async fn step(inner: &Inner, watch: &mut Watch) -> Option<()> {
    inner.fetch(None, None).await.ok()?;
    let mut validated_at = Instant::now();
    loop {
        match tokio::time::timeout_at(validated_at + REVALIDATE_INTERVAL, watch.next_batch()).await
        {
            Ok(batch) if batch.as_ref().ok()?.events.is_empty() => {}
            Ok(_) => {
                debounce(watch).await?;
                return Some(());
            }
            Err(_) => {
                if !inner.revalidate().await.ok()? {
                    return Some(());
                }
                validated_at = Instant::now();
            }
        }
    }
}

/// Discards the events that arrive shortly after the first one.
async fn debounce(watch: &mut Watch) -> Option<()> {
    let deadline = Instant::now() + DEBOUNCE_DELAY;
    while let Ok(batch) = tokio::time::timeout_at(deadline, watch.next_batch()).await {
        batch.ok()?;
    }
    Some(())
}
