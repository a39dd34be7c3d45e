//! Checks staleness bounds against the lab's clock: a read whose receipt claims an age of at most `d`
//! must include every linearizable write that was acknowledged more than `d` before the read started.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use quorate_client::observer::Exchange;
use quorate_client::{Request, Response};
use quorate_proto::v1;
use tokio::time::Instant;

/// Limits of the remembered writes. Forgetting one can hide a violation, but cannot cause one.
const WRITES_PER_KEY_MAX: usize = 256;
const KEYS_MAX: usize = 20_000;
/// Receipts round their bound down to this unit.
const ROUNDING: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug)]
struct Write {
    acknowledged: Instant,
    revision: u64,
    /// A write with an eventual rung may have been absorbed before its own entry was committed. Its value
    /// then has an earlier revision than its response.
    may_be_absorbed: bool,
}

/// The recent linearizable writes of each key.
#[derive(Debug)]
pub(super) struct AcknowledgedWrites {
    /// Acknowledgement times and revisions are both ascending.
    by_key: HashMap<Vec<u8>, VecDeque<Write>>,
    clock_skew: Duration,
}

impl AcknowledgedWrites {
    pub(super) fn new(clock_skew: Duration) -> Self {
        Self { by_key: HashMap::new(), clock_skew }
    }

    /// Remembers the exchange if it is a linearizable write of one key, acknowledged at `now`.
    pub(super) fn record(&mut self, exchange: &Exchange<'_>, receipt: &v1::Receipt, now: Instant) {
        let key = match (exchange.request, exchange.response) {
            _ if !is_linearizable(receipt) => return,
            (Request::Put(put), _) => &put.key,
            (Request::Update(update), _) => &update.key,
            (Request::Delete(delete), Response::Delete(done))
                if done.deleted > 0 && !delete.prefix =>
            {
                &delete.key
            }
            (Request::CompareAndSet(cas), Response::CompareAndSet(done)) if done.succeeded => {
                &cas.key
            }
            _ => return,
        };
        if self.by_key.len() >= KEYS_MAX {
            self.by_key.clear();
        }
        let writes = self.by_key.entry(key.to_vec()).or_default();
        if writes.back().is_none_or(|last| last.revision < receipt.revision) {
            let mut levels = exchange.rungs.iter().map(v1::Rung::level);
            writes.push_back(Write {
                acknowledged: now,
                revision: receipt.revision,
                may_be_absorbed: levels.any(|level| level == v1::Level::Eventual),
            });
        }
        if writes.len() > WRITES_PER_KEY_MAX {
            writes.pop_front();
        }
    }

    /// Checks the bound of a get or scan. Returns whether any write was old enough to test it.
    pub(super) fn check(
        &self,
        exchange: &Exchange<'_>,
        receipt: &v1::Receipt,
    ) -> Result<bool, String> {
        let Some(bound_ms) = receipt.staleness_ms else {
            return Ok(false);
        };
        let mut bound = Duration::from_millis(bound_ms) + ROUNDING;
        // Only a read that a majority has confirmed is independent of the nodes' clocks.
        if bound_ms > 0 || receipt.by_lease || !is_linearizable(receipt) {
            bound += self.clock_skew;
        }
        let mut is_tested = false;
        for (key, seen) in revisions_read(exchange, receipt) {
            let writes = self.by_key.get(key).into_iter().flatten();
            for write in writes {
                let age = exchange.started.saturating_duration_since(write.acknowledged);
                if age <= bound {
                    break;
                }
                is_tested = true;
                let revision = write.revision;
                if seen < revision && !(write.may_be_absorbed && revision <= receipt.revision) {
                    return Err(format!(
                        "{} at revision {seen} is reported as at most {bound_ms} ms old, but revision \
                         {revision} was acknowledged {} ms before the read",
                        key.escape_ascii(),
                        age.as_millis()
                    ));
                }
            }
        }
        Ok(is_tested)
    }
}

fn is_linearizable(receipt: &v1::Receipt) -> bool {
    receipt.level.as_ref().map(v1::Rung::level) == Some(v1::Level::Linearizable)
}

/// The keys that were read, each with the revision of its value. An absent or tentative value has no
/// revision, so the receipt's is used.
fn revisions_read<'a>(exchange: &Exchange<'a>, receipt: &v1::Receipt) -> Vec<(&'a [u8], u64)> {
    let revision = |entry: &v1::KeyValue| match entry.revision {
        0 => receipt.revision,
        revision => revision,
    };
    match (exchange.request, exchange.response) {
        (Request::Get(get), Response::Get(got)) => {
            let newest = got.entry.iter().chain(&got.siblings).map(revision).max();
            vec![(&get.key[..], newest.unwrap_or(receipt.revision))]
        }
        (_, Response::Scan(page)) => {
            page.entries.iter().map(|entry| (&entry.key[..], revision(entry))).collect()
        }
        _ => Vec::new(),
    }
}
