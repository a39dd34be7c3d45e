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
const GATHER: Duration = Duration::from_millis(50);
/// Maximum delay before a retry after a failure.
const AGAIN: Duration = Duration::from_secs(1);
/// Interval at which the copy is compared with the servers while no event arrives.
const COMPARE: Duration = Duration::from_secs(4);

/// Follows the prefix forever. Failures are not reported; they show in the copy's age.
pub(super) async fn run(inner: Arc<Inner>) {
    loop {
        // Start the watch before the read, so that no change is missed.
        match inner
            .client
            .watch(WatchOptions::prefix(inner.prefix.clone()))
            .await
        {
            Ok(mut watch) => while step(&inner, &mut watch).await.is_some() {},
            // For example in a keyspace of mode `eventual`, or while no server responds.
            Err(_) => {
                let _ = inner.ask(None, None).await;
            }
        }
        tokio::time::sleep(environment::jittered(AGAIN)).await;
    }
}

/// Reads the prefix, then waits until another read is needed. `None` if the watch or a read failed.
async fn step(inner: &Inner, watch: &mut Watch) -> Option<()> {
    inner.ask(None, None).await.ok()?;
    let mut compared = Instant::now();
    loop {
        match tokio::time::timeout_at(compared + COMPARE, watch.next_batch()).await {
            Ok(batch) if batch.as_ref().ok()?.events.is_empty() => {}
            Ok(_) => {
                gather(watch).await?;
                return Some(());
            }
            Err(_) => {
                if !inner.is_still_true().await.ok()? {
                    return Some(());
                }
                compared = Instant::now();
            }
        }
    }
}

/// Discards the events that arrive shortly after the first one.
async fn gather(watch: &mut Watch) -> Option<()> {
    let until = Instant::now() + GATHER;
    while let Ok(batch) = tokio::time::timeout_at(until, watch.next_batch()).await {
        batch.ok()?;
    }
    Some(())
}
