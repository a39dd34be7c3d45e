//! Samples recent get and put latencies by level, for `explain`.
//!
//! The exported histograms, which are cumulative, are in `metrics`.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use quorate_proto::v1::{self, pipeline_response::Response};
use tracing_mutex::parkinglot::Mutex;

/// One in this many requests is sampled.
const SAMPLE_EVERY: u32 = 8;
/// Maximum number of samples kept per kind of request.
const RECENT_MAX: usize = 256;

/// The operation and level by which samples are grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RequestKind {
    /// True for a put, false for a get.
    pub(crate) is_put: bool,
    level: i32,
    copies: i32,
    copies_count: u32,
    strict: bool,
}

impl RequestKind {
    pub(crate) fn new(is_put: bool, rung: &v1::Rung) -> RequestKind {
        RequestKind {
            is_put,
            level: rung.level,
            copies: rung.copies,
            copies_count: rung.copies_count,
            strict: rung.strict,
        }
    }
}

/// The recent latency samples of one gateway.
#[derive(Debug, Default)]
pub(crate) struct RecentLatencies {
    request_count: AtomicU32,
    recent: Mutex<HashMap<RequestKind, VecDeque<Duration>>>,
}

impl RecentLatencies {
    /// Records the latency of a served request, if it is sampled.
    pub(crate) fn record(&self, response: &Response, latency: Duration) {
        let (is_put, receipt) = match response {
            Response::Get(get) => (false, &get.receipt),
            Response::Put(put) => (true, &put.receipt),
            Response::Delete(_)
            | Response::Scan(_)
            | Response::Query(_)
            | Response::Aggregate(_)
            | Response::Batch(_)
            | Response::CompareAndSet(_)
            | Response::Touch(_)
            | Response::Txn(_)
            | Response::History(_)
            | Response::Outcome(_)
            | Response::Update(_)
            | Response::AwaitConverged(_)
            | Response::LeaseGrant(_)
            | Response::LeaseKeepAlive(_)
            | Response::LeaseRevoke(_)
            | Response::LeaseShow(_)
            | Response::Error(_) => return,
        };
        if !self.request_count.fetch_add(1, Ordering::Relaxed).is_multiple_of(SAMPLE_EVERY) {
            return;
        }
        let Some(rung) = receipt.as_ref().and_then(|receipt| receipt.level.as_ref()) else {
            return;
        };
        let mut recent = self.recent.lock();
        let recent = recent.entry(RequestKind::new(is_put, rung)).or_default();
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(latency);
    }

    /// Returns the samples for a kind of request.
    pub(crate) fn recent(&self, kind: RequestKind) -> Vec<Duration> {
        let recent = self.recent.lock();
        recent.get(&kind).into_iter().flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_per_level_and_bounded() {
        let latencies = RecentLatencies::default();
        let rung = |level: v1::Level| v1::Rung { level: level as i32, ..v1::Rung::default() };
        let get = |level, micros| {
            let receipt = Some(v1::Receipt { level: Some(rung(level)), ..v1::Receipt::default() });
            let get = v1::GetResponse { receipt, ..v1::GetResponse::default() };
            latencies.record(&Response::Get(get), Duration::from_micros(micros));
        };
        for _ in 0..RECENT_MAX * SAMPLE_EVERY as usize {
            get(v1::Level::Stale, 1);
        }
        for _ in 0..RECENT_MAX * SAMPLE_EVERY as usize {
            get(v1::Level::Linearizable, 9);
        }
        let recent = |level| latencies.recent(RequestKind::new(false, &rung(level)));
        assert_eq!(recent(v1::Level::Stale), [Duration::from_micros(1); RECENT_MAX]);
        assert_eq!(recent(v1::Level::Linearizable).len(), RECENT_MAX);
        assert!(recent(v1::Level::Bounded).is_empty());
    }
}
