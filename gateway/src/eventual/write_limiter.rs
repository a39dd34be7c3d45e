//! An adaptive limit on the eventual writes and ladders that a node executes at a time.
//!
//! These writes take a timeout for a failure, and continue on a path that costs several times as much CPU time. If the
//! CPU caused the timeout, that makes more writes time out, until none succeeds. Excess writes therefore wait here, in
//! order of arrival, before they have had any effect.
//!
//! The limit follows the runtime's scheduling delay and not the writes' latency, so it grows while they wait for a
//! partition, a slow disk or a distant region. Linearizable writes and those at `one` are not limited: they have no such
//! timeout, and are cheaper in large batches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use quorate_types::Effect;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::request::errors::GatewayError;

/// The limit never falls below this. It is adjusted only while at least this many writes are executing.
const LIMIT_MIN: usize = 32;
/// The limit at the start of a burst.
const LIMIT_INITIAL: usize = 256;
const ADJUST_INTERVAL: Duration = Duration::from_millis(10);
/// The limit falls while a task that is due waits longer than this. A write passes about ten such queues.
const SCHEDULING_DELAY_MAX: Duration = Duration::from_millis(15);

/// The limiter of one node.
#[derive(Debug)]
pub(super) struct WriteLimiter {
    permits: Semaphore,
    limit: AtomicUsize,
    /// The number of executing writes whose permits must not be reused, because the limit has fallen.
    excess: AtomicUsize,
    is_adjusting: AtomicBool,
}

/// Counts a write as executing until it is dropped.
pub(super) struct WritePermit<'a> {
    limiter: &'a WriteLimiter,
    permit: Option<SemaphorePermit<'a>>,
    /// How long the write has waited.
    pub(super) waited: Duration,
}

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        if let Some(permit) = self.permit.take_if(|_| self.limiter.take_excess(1) == 1) {
            permit.forget();
        }
    }
}

impl WriteLimiter {
    pub(super) fn new() -> Arc<WriteLimiter> {
        Arc::new(WriteLimiter {
            permits: Semaphore::new(LIMIT_INITIAL),
            limit: AtomicUsize::new(LIMIT_INITIAL),
            excess: AtomicUsize::new(0),
            is_adjusting: AtomicBool::new(false),
        })
    }

    /// Admits a write. It waits for at most half of the time until `deadline`.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`, without effect.
    pub(super) async fn admit(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<WritePermit<'_>, GatewayError> {
        let permit = self.permits.try_acquire();
        if !self.is_adjusting.load(Ordering::Relaxed)
            && self.executing() >= LIMIT_MIN
            && !self.is_adjusting.swap(true, Ordering::AcqRel)
        {
            tokio::spawn(self.clone().adjust_while_busy());
        }
        if let Ok(permit) = permit {
            return Ok(WritePermit { limiter: self, permit: Some(permit), waited: Duration::ZERO });
        }
        let started = Instant::now();
        let until = started + deadline.saturating_duration_since(started) / 2;
        // Boxed: this is rare, and would enlarge the future of every write.
        match Box::pin(timeout_at(until, self.permits.acquire())).await {
            Ok(Ok(permit)) => {
                Ok(WritePermit { limiter: self, permit: Some(permit), waited: started.elapsed() })
            }
            Ok(Err(_)) | Err(_) => Err(GatewayError::Overloaded {
                what: "the number of eventual writes that this node has CPU time for",
                limit: format!("{} at a time", self.limit.load(Ordering::Relaxed)).into(),
                effect: Effect::None,
            }),
        }
    }

    fn executing(&self) -> usize {
        let issued = self.limit.load(Ordering::Relaxed) + self.excess.load(Ordering::Relaxed);
        issued.saturating_sub(self.permits.available_permits())
    }

    /// Subtracts up to `count` from the excess, and returns how much that was.
    fn take_excess(&self, count: usize) -> usize {
        let subtract = |excess: usize| (excess > 0).then(|| excess.saturating_sub(count));
        let before = self.excess.fetch_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        before.map_or(0, |excess| excess.min(count))
    }

    async fn adjust_while_busy(self: Arc<Self>) {
        while self.executing() >= LIMIT_MIN {
            let due = Instant::now() + ADJUST_INTERVAL;
            sleep_until(due).await;
            self.adjust(due.elapsed());
        }
        self.set_limit(LIMIT_INITIAL);
        self.is_adjusting.store(false, Ordering::Release);
    }

    fn adjust(&self, scheduling_delay: Duration) {
        let limit = self.limit.load(Ordering::Relaxed);
        if scheduling_delay > SCHEDULING_DELAY_MAX {
            self.set_limit((limit - limit / 4).max(LIMIT_MIN));
        } else if self.executing() * 2 > limit {
            self.set_limit(limit + limit / 16);
        }
    }

    /// Only the one adjusting task may call this.
    fn set_limit(&self, limit: usize) {
        let before = self.limit.swap(limit, Ordering::Relaxed);
        if limit >= before {
            let added = limit - before;
            self.permits.add_permits(added - self.take_excess(added));
        } else {
            let removed = before - limit;
            self.excess
                .fetch_add(removed - self.permits.forget_permits(removed), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::future::join_all;
    use quorate_types::Reason;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(4);

    async fn admit_many(limiter: &Arc<WriteLimiter>, count: usize) -> Vec<WritePermit<'_>> {
        let admitted = join_all((0..count).map(|_| limiter.admit(Instant::now() + TIMEOUT))).await;
        admitted.into_iter().map(Result::unwrap).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_wait_for_other_nodes_are_not_limited() {
        let (limiter, started) = (WriteLimiter::new(), Instant::now());
        let permits = admit_many(&limiter, 8 * LIMIT_INITIAL).await;
        assert!(started.elapsed() < Duration::from_millis(500), "{:?}", started.elapsed());
        drop(permits);
        tokio::time::sleep(2 * ADJUST_INTERVAL).await;
        assert_eq!(limiter.permits.available_permits(), LIMIT_INITIAL);
        assert!(!limiter.is_adjusting.load(Ordering::Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_cpu_lowers_the_limit_and_excess_writes_are_refused() {
        let limiter = WriteLimiter::new();
        let mut permits = admit_many(&limiter, LIMIT_INITIAL).await;
        // Every task then runs late.
        let busy = tokio::spawn(async {
            loop {
                tokio::time::advance(ADJUST_INTERVAL + 2 * SCHEDULING_DELAY_MAX).await;
            }
        });
        tokio::time::sleep(TIMEOUT).await;
        permits.truncate(LIMIT_MIN);
        let refused = limiter.admit(Instant::now() + TIMEOUT).await.err().unwrap();
        assert_eq!((refused.reason(), refused.effect()), (Some(Reason::Overloaded), Effect::None));

        let (next, ()) = tokio::join!(admit_many(&limiter, 1), async { drop(permits.pop()) });
        assert_eq!(permits.len() + next.len(), limiter.executing());
        busy.abort();
    }
}
