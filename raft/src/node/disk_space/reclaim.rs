//! Returns the space that the engine and the WAL do not need.
//!
//! A busy node keeps some for reuse, and keeps log entries for lagging followers. A node that is quiet or short of
//! space does neither.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_storage::engine::{EngineError, Reclaim};
use tokio::time::Instant;

use crate::node::{Inner, RaftNode};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// With enough space, the engine returns the blocks that have stayed free for this long.
const IDLE_BLOCK_AGE: Duration = Duration::from_secs(20);
/// A node is quiet once its WAL has taken this long to write this much.
const QUIET_PERIOD: Duration = Duration::from_secs(60);
const QUIET_BYTES_MAX: u64 = 8 << 20;
/// How long a defragmentation waits for flushes, which may be waiting for the space that it frees.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);

impl Inner {
    /// Whether the headroom is small compared with the reserve, or with the space that the WAL could return.
    fn is_short_of_space(&self) -> bool {
        let wanted = self.disk_space.space().reserve_bytes.max(self.log.size_bytes());
        self.throttle.space.headroom_bytes(self.node) < wanted
    }

    /// Runs until the node stops.
    pub(crate) async fn reclaim_space(self: Arc<Self>) {
        let mut reclaimed_at = Instant::now();
        let (mut quiet_at, mut written_before) = (Instant::now() + QUIET_PERIOD, 0);
        loop {
            quorate_timers::next_round(CHECK_INTERVAL).await;
            let (now, written) = (Instant::now(), self.log.stats().bytes_written);
            if self.disk_space.has_defragmented.swap(false, Ordering::Relaxed) {
                (quiet_at, written_before) = (now, written);
            } else if written - written_before > QUIET_BYTES_MAX {
                (quiet_at, written_before) = (now + QUIET_PERIOD, written);
            }
            let is_short = self.is_short_of_space();
            self.log.keep_compact(is_short || now >= quiet_at);
            if is_short || reclaimed_at.elapsed() >= IDLE_BLOCK_AGE {
                let scope = if is_short { Reclaim::Free } else { Reclaim::Idle };
                if let Err(error) = self.engine.reclaim_space(scope).await {
                    tracing::warn!(%error, "failed to reclaim disk space");
                }
                reclaimed_at = Instant::now();
            }
            self.env.disk.refill_ballast();
        }
    }

    /// Flushes what the Raft groups have applied, so that their deletes and floors are in the files.
    async fn flush_groups(&self) {
        let flushes = self.groups.all().into_iter().map(|group| async move {
            let table = group.table();
            if let Some(applied) = table.applied().filter(|it| Some(*it) != table.durable()) {
                group.flush().await;
                // A dropped range needs no flush, and the caller notices a failed engine.
                let _ = table.flushed(applied).await;
            }
        });
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, futures::future::join_all(flushes)).await;
    }
}

impl RaftNode {
    /// Returns all unused space of this node's engine now, and that of its WAL within seconds. The node keeps serving.
    /// Once the work has begun, it continues even if the caller stops waiting.
    ///
    /// # Errors
    /// The engine is closed or has failed.
    pub async fn defragment(&self) -> Result<(), EngineError> {
        let inner = self.inner.clone();
        let guard = inner.disk_space.defragmenting.clone().lock_owned().await;
        let work = tokio::spawn(async move {
            let _guard = guard;
            inner.engine.request_flushes();
            inner.flush_groups().await;
            inner.disk_space.has_defragmented.store(true, Ordering::Relaxed);
            let reclaimed = inner.engine.reclaim_space(Reclaim::Everything).await;
            // The caller may write next, so the leaders must learn of the space first.
            inner.measure_space();
            tokio::time::sleep(3 * HEARTBEAT_INTERVAL).await;
            reclaimed
        });
        work.await.unwrap_or(Err(EngineError::Panicked))
    }
}
