//! Transfers pages to successor ranges in the background, and delays the split of an `eventual` range until
//! its primaries have copied it.
//!
//! Ranges that have ended go first and at full speed, because their successors do not serve on this node
//! meanwhile. Copies of ranges that still serve leave most of the time to the range's requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal::{
    SplitStatus, SplitStatusRequest, eventual_request::Request, eventual_response::Response,
};
use quorate_types::RangeId;
use quorate_types::causal::Dots;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::node::{EventualNode, Inner};
use crate::replica::{PageOutcome, Replica, TransferTerms};

/// Most rows in a page. The range's writes wait while it is transferred.
const PAGE_ROWS_MAX: usize = 128;
/// While a range serves, the pause after a page is at least this multiple of the time that the page took. The
/// engine needs about as much CPU time again to flush it.
const PAUSE_FACTOR: u32 = 3;
/// Pause while the WAL or the engine is behind.
const BACKPRESSURE_PAUSE: Duration = Duration::from_millis(10);
/// A successor may use the engine's memory budget divided by this. The engine flushes it at the same size.
const MEMORY_DIVISOR: usize = 4;
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a leader whose own copy is complete waits for the other primaries.
const PEERS_WAIT_MAX: Duration = Duration::from_secs(60);

/// A leader's wait for the copies of the other primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PeersWait {
    Since(Instant),
    Over,
}

/// A node's in-memory state about transfers and splits.
#[derive(Default)]
pub(crate) struct Copying {
    /// The ranges that may have pages left.
    scheduled: Mutex<BTreeSet<RangeId>>,
    wake: Arc<Notify>,
    waits: Mutex<BTreeMap<RangeId, PeersWait>>,
    /// The ranges whose foreign dots this incarnation has closed.
    pub(crate) without_gaps: Mutex<BTreeSet<RangeId>>,
    /// See [`EventualNode::inherited_dots`].
    pub(crate) inherited_dots: Mutex<BTreeMap<RangeId, Dots>>,
}

impl Copying {
    pub(crate) fn schedule(&self, range: RangeId) {
        self.scheduled.lock().insert(range);
        self.wake.notify_one();
    }

    pub(crate) fn forget(&self, range: RangeId) {
        self.waits.lock().remove(&range);
        self.without_gaps.lock().remove(&range);
        self.inherited_dots.lock().remove(&range);
    }
}

/// Starts the background task.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let (weak, wake) = (Arc::downgrade(inner), inner.copying.wake.clone());
    let task = tokio::spawn(async move {
        loop {
            let Some(inner) = weak.upgrade() else { return };
            let pause = inner.transfer_next_page();
            drop(inner);
            match pause {
                None => wake.notified().await,
                Some(Duration::ZERO) => tokio::task::yield_now().await,
                Some(pause) => tokio::time::sleep(pause).await,
            }
        }
    });
    task.abort_handle()
}

impl Inner {
    /// Rows per page. Tests lower it together with the size of an absorption entry.
    pub(crate) fn page_rows(&self) -> usize {
        self.options.absorb_keys_max.clamp(1, PAGE_ROWS_MAX)
    }

    /// Transfers one page. Returns the pause before the next one, or `None` if nothing is scheduled.
    fn transfer_next_page(&self) -> Option<Duration> {
        let mut scheduled = Vec::from_iter(self.copying.scheduled.lock().clone());
        if scheduled.is_empty() {
            return None;
        }
        if !self.log.is_ready() {
            return Some(BACKPRESSURE_PAUSE);
        }
        scheduled.sort_by_cached_key(|range| self.placements.place(*range).is_some());
        let unflushed_bytes_max = self.engine.memory_bytes_max() / MEMORY_DIVISOR;
        for range in scheduled {
            // Removed first, so that a transfer that begins meanwhile schedules it again.
            self.copying.scheduled.lock().remove(&range);
            let Some(replica) = self.replicas.read().get(&range).cloned() else {
                continue;
            };
            let started = Instant::now();
            let outcome = if self.peers.has_disk_space(replica.has_ended()) {
                replica.transfer_page(self.page_rows(), unflushed_bytes_max)
            } else {
                Ok(PageOutcome::Blocked)
            };
            if outcome.as_ref().is_ok_and(|it| *it != PageOutcome::Idle) {
                self.copying.scheduled.lock().insert(range);
            }
            match outcome {
                Ok(PageOutcome::Transferred { bytes, completes }) => {
                    if !replica.has_ended() {
                        let budget = self.options.background_bytes_per_second.max(1) as f64;
                        let pause = Duration::from_secs_f64(bytes as f64 / budget);
                        return Some(pause.max(started.elapsed() * PAUSE_FACTOR));
                    }
                    if completes {
                        self.complete_inheritances();
                    }
                    return Some(Duration::ZERO);
                }
                Ok(PageOutcome::Blocked | PageOutcome::Idle) => {}
                // The registry's next round schedules it again.
                Err(error @ (EventualError::Filling(_) | EventualError::NoRange(_))) => {
                    tracing::debug!(%range, %error, "successor range is not ready for rows");
                }
                Err(error) => {
                    tracing::error!(%range, %error, "failed to transfer rows to a successor range");
                }
            }
        }
        Some(BACKPRESSURE_PAUSE)
    }

    /// Begins to copy a range that is about to split, if necessary. Returns whether the copies are complete.
    fn copy_for_split(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
    ) -> Result<bool, EventualError> {
        if replica.is_blank() {
            return Ok(true);
        }
        for range in &placement.successors {
            let _guard = self.opening.lock();
            let Some(planned) = self.placements.former(*range) else {
                continue;
            };
            if replica.has_ended() || replica.transfer_terms(*range).is_some() {
                continue;
            }
            let successor = self.get_or_open(*range)?;
            // It has state of its own if this node has restarted with an older catalog.
            if successor.is_blank() && !successor.has_inherited() {
                let terms = TransferTerms {
                    copies: true,
                    passes_clock: true,
                    continues: true,
                    hands_off: false,
                };
                tracing::debug!(range = %replica.range, successor = %range, "copying for a split");
                replica.begin_transfer(successor, planned.keys.clone(), terms)?;
            }
        }
        let has_pages = replica.has_pages();
        if has_pages {
            self.copying.schedule(replica.range);
        }
        Ok(!has_pages)
    }

    /// This node's response to a leader that waits for its copy.
    pub(crate) fn split_status(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
    ) -> Result<SplitStatus, EventualError> {
        let is_copied = placement.is_ending() && self.copy_for_split(replica, placement)?;
        Ok(SplitStatus { is_copied })
    }

    /// Advances the preparation of an `eventual` range's split, if one has begun.
    pub(crate) async fn prepare_split(&self, replica: &Replica) {
        let range = replica.range;
        let placement = self.placements.place(range);
        let Some(placement) = placement.filter(|it| it.is_ending() && !it.has_log) else {
            return;
        };
        if !replica.has_inherited() {
            return;
        }
        match self.copy_for_split(replica, &placement) {
            Ok(true) if self.committed_state.leader(range) == Some(self.node) => {
                self.poll_primaries(range, &placement).await;
            }
            Ok(_) => {}
            Err(error) => tracing::error!(%range, %error, "failed to prepare the split"),
        }
    }

    /// Ends the leader's wait if no other reachable primary is still copying.
    async fn poll_primaries(&self, range: RangeId, placement: &RangePlacement) {
        let begun = PeersWait::Since(Instant::now());
        let wait = *self.copying.waits.lock().entry(range).or_insert(begun);
        let PeersWait::Since(since) = wait else {
            return;
        };
        let primaries = placement.holders.primaries.iter().copied();
        for node in primaries.filter(|node| *node != self.node) {
            if !self.peers.reachable(node) || since.elapsed() >= PEERS_WAIT_MAX {
                continue;
            }
            let request = Request::SplitStatus(SplitStatusRequest {});
            let response = self.request(node, range, request, STATUS_TIMEOUT).await;
            // A node that does not respond serves no requests either.
            if matches!(response, Ok(Response::SplitStatus(status)) if !status.is_copied) {
                return;
            }
        }
        self.copying.waits.lock().insert(range, PeersWait::Over);
    }

    /// Whether the leader of an `eventual` range may end it.
    pub(crate) fn is_copied_everywhere(&self, range: RangeId) -> bool {
        // Opens an unused replica, so that the registry prepares its split.
        self.replica(range).is_ok()
            && self.copying.waits.lock().get(&range) == Some(&PeersWait::Over)
    }
}

impl EventualNode {
    /// Whether this node is still copying an `eventual` range from its ancestor, and cannot serve it yet.
    pub fn is_copying(&self, range: RangeId) -> bool {
        let replica = self.inner.replicas.read().get(&range).cloned();
        replica.is_some_and(|it| !it.has_inherited() && !it.has_log())
            && matches!(self.inner.replica(range), Err(EventualError::Filling(_)))
    }
}
