//! Absorption: the leader of a `mixed` range proposes its eventual writes to the Raft log, so that all
//! replicas commit them identically. Overlay rows are trimmed once the log has them.
//!
//! Absorption has the lowest priority of all writes: one entry at a time, with a pause after each round. Not
//! here: how the log applies an entry, and the overlay rows (`replica`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_types::causal::Dots;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, Task, probe};
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use crate::dependencies::Proposal;
use crate::error::EventualError;
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::mixed::absorb_parts::Items;
use crate::registry::Replicas;
use crate::replica::{ABSORB_GRACE, Replica, TrimAction};
use crate::timing::{BACKGROUND_COMMIT_TIMEOUT, SIGNAL_TIMEOUT};

/// Pause between absorption rounds, unless a request waits for one.
const ABSORB_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a round in which a range absorbed at least [`BUSY_KEYS_MIN`] keys. Its next round should fit
/// in one entry: without the round's base, the log must store a context for each key.
const BUSY_ABSORB_INTERVAL: Duration = Duration::from_millis(25);
const BUSY_KEYS_MIN: usize = 256;
/// Most consecutive entries of one range before it yields to others.
const ENTRIES_PER_ROUND: usize = 64;
/// Ranges absorbed concurrently, so that a range that cannot commit delays few others.
const CONCURRENT_RANGES_MAX: usize = 16;

/// Trimming needs a flush, which costs the same for one range as for many. So all ranges trim together, after
/// a pause of this length per range that has rows, or after the longest one while the CPU is saturated.
const TRIM_PAUSE_PER_RANGE: Duration = Duration::from_millis(50);
const TRIM_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Starts the background absorption task, which sleeps while the logs have everything.
pub(crate) fn start(absorber: &Arc<Absorber>) -> AbortHandle {
    let (weak, signals) = (Arc::downgrade(absorber), absorber.host.signals.clone());
    let task = tokio::spawn(async move {
        let (mut reported, mut trimmed) = (BTreeSet::new(), Instant::now());
        let mut pause = ABSORB_INTERVAL;
        loop {
            tokio::time::sleep(BUSY_ABSORB_INTERVAL).await;
            let _ = timeout(pause - BUSY_ABSORB_INTERVAL, signals.awaited.notified()).await;
            let Some(absorber) = weak.upgrade() else { return };
            let mut replicas = absorber.replicas.active();
            replicas.retain(|replica| replica.has_log());
            update_gauges(&replicas, &mut reported);
            let with_rows = u32::try_from(reported.len()).unwrap_or(u32::MAX);
            let with_rows = if signals.saturation.is_recent() { u32::MAX } else { with_rows };
            let may_start_pass =
                trimmed.elapsed() >= (TRIM_PAUSE_PER_RANGE * with_rows).min(TRIM_PAUSE_MAX);
            if may_start_pass {
                trimmed = Instant::now();
            }
            // The gauges are reset one round after the last row has gone.
            let is_idle = reported.is_empty()
                && !absorber.replicas.busy().iter().any(|it| it.needs_absorption());
            let (shared, keys_max) = (&*absorber, &AtomicUsize::new(0));
            stream::iter(replicas)
                .for_each_concurrent(CONCURRENT_RANGES_MAX, |replica| async move {
                    let absorbed = shared.absorb(&replica).await;
                    keys_max.fetch_max(*absorbed.as_ref().unwrap_or(&0), Ordering::Relaxed);
                    shared.host.record_task(Task::Absorption, replica.range, &absorbed);
                    shared.trim(&replica, may_start_pass).await;
                })
                .await;
            let is_busy = keys_max.load(Ordering::Relaxed) >= BUSY_KEYS_MIN;
            pause = if is_busy { BUSY_ABSORB_INTERVAL } else { ABSORB_INTERVAL };
            signals.set_absorption_backlog(absorber.has_met_backlog.swap(false, Ordering::Relaxed));
            drop(absorber);
            if is_idle {
                let _ = timeout(SIGNAL_TIMEOUT, signals.absorption.notified()).await;
            }
        }
    });
    task.abort_handle()
}

/// Updates the gauges for the size and age of each range's overlay. `reported`: the ranges whose last reported
/// overlay was not empty.
fn update_gauges(replicas: &[Arc<Replica>], reported: &mut BTreeSet<RangeId>) {
    let set = |range: RangeId, rows: usize, age: Duration| {
        let range = range.0.to_string();
        metrics::gauge!("quorate_overlay_rows", "range" => range.clone()).set(rows as f64);
        metrics::gauge!("quorate_overlay_age_seconds", "range" => range).set(age.as_secs_f64());
    };
    // Reset the gauges of ranges that have ended or moved away.
    let mut stale = reported.clone();
    for replica in replicas {
        let (range, rows) = (replica.range, replica.overlay_rows());
        stale.remove(&range);
        let should_report = match rows {
            0 => reported.remove(&range),
            _ => {
                reported.insert(range);
                true
            }
        };
        if should_report {
            set(range, rows, replica.overlay_age().unwrap_or_default());
        }
    }
    for range in stale {
        reported.remove(&range);
        set(range, 0, Duration::ZERO);
    }
}

/// Keys that wait for absorption, with their encoded states.
#[derive(Default)]
struct PendingKeys {
    items: Vec<(Bytes, Bytes)>,
    since: Vec<Instant>,
}

/// Absorbs the eventual writes of the ranges that this node leads.
pub(crate) struct Absorber {
    host: Arc<Host>,
    replicas: Arc<Replicas>,
    logs: Arc<RaftLogs>,
    /// Whether the current round has committed a key that had waited for long.
    has_met_backlog: AtomicBool,
}

impl Absorber {
    pub(crate) fn new(host: Arc<Host>, replicas: Arc<Replicas>, logs: Arc<RaftLogs>) -> Absorber {
        Absorber { host, replicas, logs, has_met_backlog: false.into() }
    }

    /// Absorbs what has changed in a range that this node leads, and returns the number of keys. Keys that
    /// failed are tried again by the next call.
    async fn absorb(&self, replica: &Replica) -> Result<usize, EventualError> {
        let mut reserved = PendingKeys::default();
        let absorbed = self.absorb_unreserved(replica, &mut reserved).await;
        if !reserved.items.is_empty() {
            replica.requeue_for_absorption(reserved.items, reserved.since);
        }
        absorbed
    }

    /// Absorbs the keys that are not reserved. A transaction can hold a reservation for as long as another
    /// range has no majority, and other keys must not wait for that.
    async fn absorb_unreserved(
        &self,
        replica: &Replica,
        reserved: &mut PendingKeys,
    ) -> Result<usize, EventualError> {
        let mut absorbed = 0;
        for _ in 0..ENTRIES_PER_ROUND {
            if self.host.committed_state.leader(replica.range) != Some(self.host.node) {
                break;
            }
            let Some(next) = replica.next_absorption(self.host.options.absorb_keys_max)? else {
                break;
            };
            if is_planted(Bug::TrimWhenProposed)
                && let Err(error) = replica.trim_prematurely(&next.items)
            {
                tracing::error!(range = %replica.range, %error, "failed to trim rows");
            }
            let (mut small, mut large) = (PendingKeys::default(), PendingKeys::default());
            for (item, since) in next.items.into_iter().zip(next.since) {
                let list = if self.host.committed_state.is_reserved(replica.range, &item.0) {
                    probe!("absorption: reserved key postponed");
                    &mut *reserved
                } else if self.logs.is_large(&item.1) {
                    &mut large
                } else {
                    &mut small
                };
                list.items.push(item);
                list.since.push(since);
            }
            // The base asserts that the log has all keys, so omit it if any were skipped.
            let base = next.base.filter(|_| reserved.items.is_empty());
            let base = base.map(|clock| self.dots_to_commit(replica.range, &clock).to_bytes());
            if let Err(error) = self.commit_keys(replica.range, &small, &large, base).await {
                probe!("absorption: failed and requeued");
                replica.requeue_for_absorption(small.items, small.since);
                // A large key goes to the back of the queue, so that it cannot block the others.
                let since = vec![Instant::now(); large.items.len()];
                replica.requeue_for_absorption(large.items, since);
                return Err(error);
            }
            let lag = metrics::histogram!("quorate_absorption_lag_seconds");
            let now = Instant::now();
            for since in small.since.iter().chain(&large.since) {
                lag.record(now.duration_since(*since).as_secs_f64());
            }
            if small.since.iter().chain(&large.since).any(|since| now - *since >= ABSORB_GRACE) {
                // A repair would queue the rows again, so the backlog would never end.
                self.has_met_backlog.store(true, Ordering::Relaxed);
                self.host.signals.set_absorption_backlog(true);
            }
            let keys = small.items.len() + large.items.len();
            metrics::counter!("quorate_absorbed_keys_total").increment(keys as u64);
            absorbed += keys;
            if next.is_last {
                break;
            }
        }
        Ok(absorbed)
    }

    /// The part of the leader's clock that ends a round: its base, and the dots above a gap that the log
    /// lacks. A gap can last as long as a node is down, and the log would not learn the dots of deletes and
    /// overwritten values meanwhile, for which sessions wait. A link's gaps are permanent.
    fn dots_to_commit(&self, range: RangeId, clock: &Dots) -> Dots {
        let mut dots = clock.gapless();
        if dots != *clock
            && let Some((committed, _)) = self.host.committed_state.taken_in(range)
        {
            let missing = clock.without(&committed);
            for (actor, counters) in missing.actors().filter(|(actor, _)| !actor.is_link()) {
                dots.insert_all(actor, counters);
            }
        }
        dots
    }

    /// Commits the small keys in one entry, then the large ones. The last entry carries the base.
    async fn commit_keys(
        &self,
        range: RangeId,
        small: &PendingKeys,
        large: &PendingKeys,
        mut base: Option<Bytes>,
    ) -> Result<(), EventualError> {
        let mut entries: Vec<Items> = Vec::new();
        if !small.items.is_empty() || large.items.is_empty() && base.is_some() {
            entries.push(small.items.clone());
        }
        entries.extend(self.logs.split_into_entries(range, large.items.clone())?);
        let mut entries = entries.into_iter().peekable();
        while let Some(items) = entries.next() {
            let base = base.take_if(|_| entries.peek().is_none());
            let proposal = Proposal::Absorb { items, base };
            let deadline = Instant::now() + BACKGROUND_COMMIT_TIMEOUT;
            self.host.committed_state.decide(range, proposal, deadline).await?;
            metrics::counter!("quorate_absorptions_total").increment(1);
        }
        Ok(())
    }

    async fn trim(&self, replica: &Replica, may_start_pass: bool) {
        if replica.overlay_rows() > 0 {
            let placement = self.host.placement(replica.range);
            replica.set_ending(placement.is_ok_and(|placement| placement.is_ending()));
        }
        loop {
            match replica.trim(may_start_pass) {
                Ok(TrimAction::Done) => return,
                Ok(TrimAction::Continue) => tokio::task::yield_now().await,
                Ok(TrimAction::Flush) => {
                    return self.host.committed_state.flush(replica.range).await;
                }
                Err(error) => {
                    tracing::debug!(range = %replica.range, %error, "failed to trim rows");
                    return;
                }
            }
        }
    }
}
