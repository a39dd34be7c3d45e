//! Transfers pages to successor ranges in the background.
//!
//! Ranges that have ended go first and at full speed, because their successors do not serve on this node
//! meanwhile. Copies of ranges that still serve leave most of the time to the range's requests.

use std::sync::Arc;
use std::time::Duration;

use quorate_types::RangeId;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::registry::Replicas;
use crate::replica::{PageOutcome, Replica, TransferTerms};
use crate::timing::RECHECK_INTERVAL;

/// Most rows in a page. The range's writes wait while it is transferred.
const PAGE_ROWS_MAX: usize = 128;
/// While a range serves, the pause after a page is at least this multiple of the time that the page took. The
/// engine needs about as much CPU time again to flush it.
const PAUSE_FACTOR: u32 = 3;
/// A successor may use the engine's memory budget divided by this. The engine flushes it at the same size.
const MEMORY_DIVISOR: usize = 4;

/// Starts the background task.
pub(crate) fn start(replicas: &Arc<Replicas>) -> AbortHandle {
    let (weak, signals) = (Arc::downgrade(replicas), replicas.host.signals.clone());
    let task = tokio::spawn(async move {
        loop {
            let Some(replicas) = weak.upgrade() else { return };
            let pause = replicas.transfer_next_page();
            drop(replicas);
            match pause {
                None => signals.copying.notified().await,
                Some(Duration::ZERO) => tokio::task::yield_now().await,
                Some(pause) => tokio::time::sleep(pause).await,
            }
        }
    });
    task.abort_handle()
}

impl Replicas {
    pub(super) fn schedule_copying(&self, range: RangeId) {
        self.copying.lock().insert(range);
        self.host.signals.copying.notify_one();
    }

    /// Rows per page. Tests lower it together with the size of an absorption entry.
    pub(super) fn page_rows(&self) -> usize {
        self.host.options.absorb_keys_max.clamp(1, PAGE_ROWS_MAX)
    }

    /// Transfers one page. Returns the pause before the next one, or `None` if nothing is scheduled.
    fn transfer_next_page(&self) -> Option<Duration> {
        let mut scheduled = Vec::from_iter(self.copying.lock().clone());
        if scheduled.is_empty() {
            return None;
        }
        if !self.host.log.is_ready() {
            return Some(RECHECK_INTERVAL);
        }
        scheduled.sort_by_cached_key(|range| self.host.placements.place(*range).is_some());
        let unflushed_bytes_max = self.host.engine.memory_bytes_max() / MEMORY_DIVISOR;
        for range in scheduled {
            // Removed first, so that a transfer that begins meanwhile schedules it again.
            self.copying.lock().remove(&range);
            let Some(replica) = self.get_if_open(range) else {
                continue;
            };
            let started = Instant::now();
            let outcome = if self.host.peers.has_disk_space(replica.has_ended()) {
                replica.transfer_page(self.page_rows(), unflushed_bytes_max)
            } else {
                Ok(PageOutcome::Blocked)
            };
            if outcome.as_ref().is_ok_and(|it| *it != PageOutcome::Idle) {
                self.copying.lock().insert(range);
            }
            match outcome {
                Ok(PageOutcome::Transferred { bytes, completes }) => {
                    if !replica.has_ended() {
                        let budget = self.host.options.background_bytes_per_second.max(1) as f64;
                        let pause = Duration::from_secs_f64(bytes as f64 / budget);
                        return Some(pause.max(started.elapsed() * PAUSE_FACTOR));
                    }
                    if completes {
                        self.complete_inheritances();
                    }
                    return Some(Duration::ZERO);
                }
                Ok(PageOutcome::Blocked | PageOutcome::Idle) => {}
                // The next round of `succession` schedules it again.
                Err(error @ (EventualError::Filling(_) | EventualError::NoRange(_))) => {
                    tracing::debug!(%range, %error, "successor range is not ready for rows");
                }
                Err(error) => {
                    tracing::error!(%range, %error, "failed to transfer rows to a successor range");
                }
            }
        }
        Some(RECHECK_INTERVAL)
    }

    /// Begins to copy a range that is about to split, if necessary. Returns whether the copies are complete.
    pub(crate) fn copy_for_split(
        &self,
        replica: &Replica,
        placement: &RangePlacement,
    ) -> Result<bool, EventualError> {
        if replica.is_blank() {
            return Ok(true);
        }
        for range in &placement.successors {
            let _guard = self.opening.lock();
            let Some(planned) = self.host.placements.former(*range) else {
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
            self.schedule_copying(replica.range);
        }
        Ok(!has_pages)
    }
}
