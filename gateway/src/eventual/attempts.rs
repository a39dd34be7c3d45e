//! Decides which attempt of its write an eventual request is, and when a retried write was first tried.

use std::time::Duration;

use quorate_eventual::{AttemptKind, RetryTimes};
use quorate_types::Timestamp;
use quorate_types::limits::CLOCK_OFFSET_MAX;

use super::EventualPath;
use crate::request::context::{Context, Forwarded};
use crate::request::request_ids::{Stamp, WriteId};

/// A forwarded write of this age may have been resent to another node, among near nodes.
const MAY_BE_RESENT_AFTER: Duration = Duration::from_millis(100);

impl EventualPath {
    /// When a forwarded write was sent, if it has certainly been in transit for longer than clocks may differ. Clocks do
    /// not decide what a prompt one replaces.
    pub(super) fn sent_at_if_late(&self, forwarded: Forwarded) -> Option<Timestamp> {
        let offset = self.node.peer_clock_offset(forwarded.from);
        let may_lag = Duration::from_micros(offset.map_or(0, |it| it.lower.min(0).unsigned_abs()));
        let earliest = self.node.clock().saturating_sub(CLOCK_OFFSET_MAX + may_lag);
        forwarded.sent_at.filter(|sent_at| *sent_at < earliest)
    }

    /// What the coordinator must assume about other attempts of a write that it stamps with `now`.
    pub(super) fn attempt_kind(
        &self,
        id: &WriteId,
        now: Timestamp,
        context: &Context,
    ) -> AttemptKind {
        let Some(first_tried) = id.retried_since(now) else {
            let is_delayed = context.forwarded.is_some()
                && id.began_before(
                    now.saturating_sub(self.node.scaled_timeout(MAY_BE_RESENT_AFTER)),
                );
            return if is_delayed || id.is_stale(now) {
                AttemptKind::Stale
            } else {
                AttemptKind::First
            };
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
        let claimed = id.trusted_time.filter(|_| id.retry_age.is_some());
        let prompt_until = claimed.map(|it| it.saturating_add(CLOCK_OFFSET_MAX + bounded(may_lag)));
        AttemptKind::Retry(RetryTimes {
            age,
            is_clock_ahead: matches!(id.stamp, Stamp::Ahead(_)),
            earliest: first_tried.saturating_sub(bounded(may_lag)),
            latest: latest.saturating_add(bounded(may_lead)),
            prompt_until: prompt_until.unwrap_or(Timestamp::ZERO),
            timestamp: likely.saturating_sub(bounded(lags)),
        })
    }
}
