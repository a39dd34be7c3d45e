//! How a node's background tasks wake each other, and when periodic repair yields to hints and absorption, which
//! deliver the same writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_types::NodeId;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::timing::SILENCE_TIMEOUT;

/// Repair resumes after this long even if a peer's hints keep arriving.
const HINTS_PAUSE_MAX: Duration = Duration::from_secs(300);

/// A node counts as saturated for this long afterwards, because the backlog of its clients arrives in waves.
const SATURATED_FOR: Duration = Duration::from_secs(5);

/// When requests have last saturated a node's CPU. Work that they do not wait for then yields to them.
#[derive(Debug, Default)]
pub struct Saturation(Mutex<Option<Instant>>);

impl Saturation {
    /// Records that the CPU is saturated now.
    pub fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Whether the CPU has been saturated within the last five seconds.
    pub fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < SATURATED_FOR)
    }
}

/// Each task sleeps on the `Notify` of its name.
#[derive(Default)]
pub(crate) struct Signals {
    /// A replica of a `mixed` range has changed.
    pub(crate) absorption: Notify,
    /// A request waits for the absorption task, which then shortens its pause.
    pub(crate) awaited: Notify,
    /// A replica has hints.
    pub(crate) handoff: Notify,
    /// A backlog has ended.
    pub(crate) repair: Notify,
    /// A request needs a new primary that is not filled yet.
    pub(crate) takeover: Notify,
    /// A replica may have pages for a successor.
    pub(crate) copying: Notify,
    /// A replica is ending or may have moved away, and maintenance has released it.
    pub(crate) succession: Notify,
    /// When the first and the latest batch of each peer's backlog of hints arrived.
    hint_backlogs: Mutex<BTreeMap<NodeId, (Instant, Instant)>>,
    has_absorption_backlog: AtomicBool,
    pub(crate) saturation: Arc<Saturation>,
}

impl Signals {
    /// Records a peer's batch of hints, and whether the peer has announced more.
    pub(crate) fn record_hints(&self, from: NodeId, has_more: bool) {
        let (mut backlogs, now) = (self.hint_backlogs.lock(), Instant::now());
        let earlier = backlogs.remove(&from).filter(|(_, latest)| now - *latest < SILENCE_TIMEOUT);
        if has_more {
            backlogs.insert(from, (earlier.map_or(now, |(first, _)| first), now));
        } else if earlier.is_some() {
            self.repair.notify_one();
        }
    }

    /// Whether a peer that `is_reachable` has announced more hints.
    pub(crate) fn awaits_hints(&self, is_reachable: impl Fn(NodeId) -> bool) -> bool {
        let backlogs = self.hint_backlogs.lock().clone();
        backlogs.into_iter().any(|(node, (first, latest))| {
            latest.elapsed() < SILENCE_TIMEOUT
                && first.elapsed() < HINTS_PAUSE_MAX
                && is_reachable(node)
        })
    }

    /// Records whether absorption is working off a backlog.
    pub(crate) fn set_absorption_backlog(&self, has_backlog: bool) {
        if self.has_absorption_backlog.swap(has_backlog, Ordering::Relaxed) && !has_backlog {
            self.repair.notify_one();
        }
    }

    /// See [`Signals::set_absorption_backlog`].
    pub(crate) fn has_absorption_backlog(&self) -> bool {
        self.has_absorption_backlog.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repair_waits_for_the_last_batch_of_each_reachable_peer() {
        let (signals, slow, fast) = (Signals::default(), NodeId(2), NodeId(3));
        signals.record_hints(slow, true);
        signals.record_hints(fast, true);
        signals.record_hints(fast, false);
        tokio::time::advance(SILENCE_TIMEOUT / 2).await;
        assert!(signals.awaits_hints(|_| true) && !signals.awaits_hints(|node| node != slow));
        signals.record_hints(slow, false);
        assert!(!signals.awaits_hints(|_| true));
        assert!(signals.repair.notified().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn repair_resumes_if_the_last_batch_never_arrives() {
        let signals = Signals::default();
        signals.record_hints(NodeId(2), true);
        tokio::time::advance(SILENCE_TIMEOUT).await;
        assert!(!signals.awaits_hints(|_| true));

        let started = Instant::now();
        while started.elapsed() < HINTS_PAUSE_MAX {
            signals.record_hints(NodeId(2), true);
            assert!(signals.awaits_hints(|_| true));
            tokio::time::advance(SILENCE_TIMEOUT / 2).await;
        }
        assert!(!signals.awaits_hints(|_| true));
    }
}
