//! Absorption: what the nodes of a `mixed` range took in on this path is taken to the range's log
//! by whoever leads it, so that all replicas decide it alike; and rows go that the log knows.
//!
//! The lowest priority of all writes: an entry at a time, with a pause after each round. Not
//! here: what a log does with it, and what a row is (`replica`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_types::RangeId;
use quorate_types::planted::{Bug, is_planted};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::node::Inner;
use crate::replica::{Replica, Trimming};
use crate::seam::Proposal;

/// How often a range is looked at.
const ABSORB_INTERVAL: Duration = Duration::from_millis(100);
/// An entry is given this long.
const ABSORB_TIMEOUT: Duration = Duration::from_secs(5);
/// Entries of one range in a row, before others have their turn.
const ENTRIES_PER_ROUND: usize = 64;
/// Ranges whose entries are under way at once: one that cannot decide holds up few others.
const RANGES_AT_ONCE: usize = 16;

/// Rows go after a flush, which costs the same for one range as for many. So ranges look for them at the same
/// time, after a pause of this for each that has rows, and well before a comparison would be due.
const TRIM_PAUSE_A_RANGE: Duration = Duration::from_millis(50);
const TRIM_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Starts the work in the background.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        let (mut shown, mut trimmed) = (BTreeSet::new(), Instant::now());
        loop {
            tokio::time::sleep(ABSORB_INTERVAL).await;
            let Some(inner) = weak.upgrade() else { return };
            let mut replicas = inner.all_replicas();
            replicas.retain(|replica| replica.has_log());
            observe(&replicas, &mut shown);
            let with_rows = u32::try_from(shown.len()).unwrap_or(u32::MAX);
            let may_begin =
                trimmed.elapsed() >= (TRIM_PAUSE_A_RANGE * with_rows).min(TRIM_PAUSE_MAX);
            if may_begin {
                trimmed = Instant::now();
            }
            let inner = &inner;
            stream::iter(replicas)
                .for_each_concurrent(RANGES_AT_ONCE, |replica| async move {
                    inner.absorb(&replica).await;
                    inner.trim(&replica, may_begin).await;
                })
                .await;
        }
    });
    task.abort_handle()
}

/// Says how much of each range is beside its log, and for how long. `shown`: ranges of which
/// anything was said to be.
fn observe(replicas: &[Arc<Replica>], shown: &mut BTreeSet<RangeId>) {
    let set = |range: RangeId, rows: usize, age: Duration| {
        let range = range.0.to_string();
        metrics::gauge!("quorate_overlay_rows", "range" => range.clone()).set(rows as f64);
        metrics::gauge!("quorate_overlay_age_seconds", "range" => range).set(age.as_secs_f64());
    };
    // A range that has ended, or moved away, has nothing here any more.
    let mut gone = shown.clone();
    for replica in replicas {
        let (range, rows) = (replica.range, replica.overlay_rows());
        gone.remove(&range);
        let is_shown = match rows {
            0 => shown.remove(&range),
            _ => {
                shown.insert(range);
                true
            }
        };
        if is_shown {
            set(range, rows, replica.overlay_age().unwrap_or_default());
        }
    }
    for range in gone {
        shown.remove(&range);
        set(range, 0, Duration::ZERO);
    }
}

/// Keys that wait for transactions, with what is known of them.
#[derive(Default)]
struct Waiting {
    items: Vec<(Bytes, Bytes)>,
    since: Vec<Instant>,
}

impl Inner {
    async fn absorb(&self, replica: &Replica) {
        let mut reserved = Waiting::default();
        self.absorb_free(replica, &mut reserved).await;
        if !reserved.items.is_empty() {
            replica.absorb_again(reserved.items, reserved.since);
        }
    }

    /// Takes to the log what it can take in now: a transaction may have reserved keys for as long as
    /// another range has no majority, and others do not wait for them.
    async fn absorb_free(&self, replica: &Replica, reserved: &mut Waiting) {
        for _ in 0..ENTRIES_PER_ROUND {
            if self.committed_state.leader(replica.range) != Some(self.node) {
                return;
            }
            let next = match replica.next_absorption(self.options.absorb_keys_max) {
                Ok(Some(next)) => next,
                Ok(None) => return,
                Err(error) => {
                    tracing::error!(range = %replica.range, %error, "rows cannot be absorbed");
                    return;
                }
            };
            if is_planted(Bug::TrimWhenProposed)
                && let Err(error) = replica.trim_at_once(&next.items)
            {
                tracing::error!(range = %replica.range, %error, "rows are not trimmed");
            }
            let range = replica.range;
            let all = next.items.into_iter().zip(next.since);
            let (waits, free): (Vec<_>, Vec<_>) =
                all.partition(|((key, _), _)| self.committed_state.is_reserved(range, key));
            let (waits, since): (Vec<_>, Vec<_>) = waits.into_iter().unzip();
            reserved.items.extend(waits);
            reserved.since.extend(since);
            let (items, since): (Vec<_>, Vec<_>) = free.into_iter().unzip();
            // The base says that the log knows all.
            let base = next.base.filter(|_| reserved.items.is_empty());
            let base = base.map(|base| base.to_bytes());
            if items.is_empty() && base.is_none() {
                if next.is_last {
                    return;
                }
                continue;
            }
            let keys = items.len() as u64;
            let proposal = Proposal::Absorb {
                items: items.clone(),
                base,
            };
            let deadline = Instant::now() + ABSORB_TIMEOUT;
            let asked = self
                .committed_state
                .decide(replica.range, proposal, deadline)
                .await;
            if let Err(error) = asked {
                tracing::debug!(range = %replica.range, %error, "not absorbed");
                replica.absorb_again(items, since);
                return;
            }
            let lag = metrics::histogram!("quorate_absorption_lag_seconds");
            for since in &since {
                lag.record(since.elapsed().as_secs_f64());
            }
            metrics::counter!("quorate_absorbed_keys_total").increment(keys);
            metrics::counter!("quorate_absorptions_total").increment(1);
            if next.is_last {
                return;
            }
        }
    }

    async fn trim(&self, replica: &Replica, may_begin: bool) {
        if replica.overlay_rows() > 0 {
            let place = self.place(replica.range);
            replica.note_ending(place.is_ok_and(|place| place.is_ending));
        }
        loop {
            match replica.trim(may_begin) {
                Ok(Trimming::Done) => return,
                Ok(Trimming::GoOn) => tokio::task::yield_now().await,
                Ok(Trimming::Flush) => return self.committed_state.flush(replica.range).await,
                Err(error) => {
                    tracing::debug!(range = %replica.range, %error, "rows are not trimmed");
                    return;
                }
            }
        }
    }
}
