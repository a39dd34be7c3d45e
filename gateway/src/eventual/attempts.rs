//! Decides which attempt of its write an eventual request is, and when a retried write was first tried.

use std::time::Duration;

use quorate_eventual::{AttemptKind, RetryTimes};
use quorate_types::Timestamp;
use quorate_types::limits::CLOCK_OFFSET_MAX;

use super::EventualPath;
use crate::request::request_ids::{Stamp, WriteId};

impl EventualPath {
    /// What the coordinator must assume about other attempts of a write that it stamps with `now`.
    pub(super) fn attempt_kind(&self, id: &WriteId, now: Timestamp) -> AttemptKind {
        let Some(first_tried) = id.retried_since(now) else {
            return if id.is_stale(now) { AttemptKind::Stale } else { AttemptKind::First };
        };
        // Values have the timestamps of other nodes' clocks.
        let (mut may_lag, mut lags, mut may_lead) = (0, 0, 0);
        for node in self.node.catalog().nodes() {
            if let Some(offset) = self.node.peer_clock_offset(node.id) {
                may_lag = offset.lower.min(may_lag);
                lags = offset.upper.min(lags);
                may_lead = offset.upper.max(may_lead);
            }
        }
        let bounded =
            |offset: i64| Duration::from_micros(offset.unsigned_abs()).min(CLOCK_OFFSET_MAX);
        let age = id.retry_age.unwrap_or_default();
        // The age is exact, but omits this attempt's time in transit. A trusted time is off by at most the bound.
        let (mut latest, mut likely) = (now.saturating_sub(age), first_tried);
        if let Stamp::Trusted(time) = id.stamp {
            latest = latest.min(time.saturating_add(CLOCK_OFFSET_MAX));
            likely = latest;
        }
        AttemptKind::Retry(RetryTimes {
            age,
            is_clock_ahead: matches!(id.stamp, Stamp::Ahead(_)),
            earliest: first_tried.saturating_sub(bounded(may_lag)),
            latest: latest.saturating_add(bounded(may_lead)),
            timestamp: likely.saturating_sub(bounded(lags)),
        })
    }
}
