//! When values expire in a cluster whose revisions run ahead of the wall clock.
//!
//! Revisions never decrease, so they keep a *lead* over a clock that was set back. A value's timestamp and
//! expiry are in revision time. The values from before the lead began must still get their whole TTL, so
//! the wall clock decides for all values but those whose timestamp it has not reached.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::causal::Lifetime;
use crate::time::Timestamp;

/// Revisions with a lead run slower than real time by one part in this many, so that a small lead ends.
/// NTP changes the rate of a clock by at most half as much, so it never creates a lead.
pub const LEAD_DECAY_DIVISOR: u32 = 1_000;
/// A timestamp that is at most this far in the future may come from another node's wall clock.
const SKEW_MARGIN: Duration = Duration::from_secs(2);
/// Rounds between two passes of an [`ExpirySweep`].
const SWEEP_IDLE_ROUNDS: u32 = 100;

/// The current time, for deciding which values have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryClock {
    /// The revision time.
    pub now: Timestamp,
    /// How far that is ahead of the wall clock; normally zero.
    pub lead: Duration,
}

impl From<Timestamp> for ExpiryClock {
    fn from(now: Timestamp) -> ExpiryClock {
        ExpiryClock::from_wall(now, Duration::ZERO)
    }
}

impl ExpiryClock {
    /// A clock by which no value has expired.
    pub const BEFORE_ALL: ExpiryClock = ExpiryClock { now: Timestamp::ZERO, lead: Duration::ZERO };

    /// The clock whose revision time is `lead` ahead of `wall`.
    pub fn from_wall(wall: Timestamp, lead: Duration) -> ExpiryClock {
        let now = wall.saturating_add(lead);
        ExpiryClock { now, lead }
    }

    /// The wall-clock time.
    pub fn wall(self) -> Timestamp {
        self.now.saturating_sub(self.lead)
    }

    /// The clock as it was at an earlier revision time.
    pub fn rewound_to(self, now: Timestamp) -> ExpiryClock {
        if now > self.wall() { ExpiryClock { now, ..self } } else { now.into() }
    }

    /// Whether any value can expire before the wall clock reaches its stored expiry.
    pub fn has_lead(self) -> bool {
        self.lead > 2 * SKEW_MARGIN
    }

    /// Whether the revision time decides when a value expires. With a TTL above the lead, the wall clock
    /// reaches the timestamp first, and the value is then indistinguishable from an old one: it expires late.
    fn is_in_revision_time(self, lifetime: Lifetime) -> bool {
        let Lifetime { timestamp, expiry } = lifetime;
        self.has_lead()
            && timestamp > self.wall().saturating_add(SKEW_MARGIN)
            && expiry.is_none_or(|expiry| {
                (timestamp..timestamp.saturating_add(self.lead - 2 * SKEW_MARGIN)).contains(&expiry)
            })
    }

    /// The time to compare with a value's expiry.
    pub fn time_for(self, lifetime: Lifetime) -> Timestamp {
        if self.is_in_revision_time(lifetime) { self.now } else { self.wall() }
    }

    /// Whether a value has expired.
    pub fn has_expired(self, lifetime: Lifetime) -> bool {
        lifetime.expiry.is_some_and(|at| at <= self.time_for(lifetime))
    }

    /// The wall-clock time at which a value expires, as clients see it.
    pub fn wall_expiry(self, lifetime: Lifetime) -> Option<Timestamp> {
        let lead = self.time_for(lifetime).saturating_duration_since(self.wall());
        Some(lifetime.expiry?.saturating_sub(lead))
    }
}

/// What a session has seen expire, during one of its requests. All times are by the wall clock.
#[derive(Debug)]
pub struct SeenExpiries {
    /// The latest expiry that earlier requests have seen pass; zero: none.
    earlier: Timestamp,
    /// The latest one that this request has seen pass, in microseconds since the epoch.
    latest: AtomicU64,
}

impl SeenExpiries {
    /// For a request whose session has seen values expire up to `earlier`.
    pub fn new(earlier: Timestamp) -> SeenExpiries {
        SeenExpiries { earlier, latest: AtomicU64::new(0) }
    }

    /// The latest expiry that earlier requests have seen pass; zero: none.
    pub fn earlier(&self) -> Timestamp {
        self.earlier
    }

    /// The latest expiry that this request has seen pass; zero: none.
    pub fn latest(&self) -> Timestamp {
        Timestamp(self.latest.load(Ordering::Relaxed))
    }

    /// Records that the request has hidden a value as expired.
    pub fn record(&self, clock: ExpiryClock, lifetime: Lifetime) {
        let at = clock.wall_expiry(lifetime).map_or(0, |at| at.0);
        self.latest.fetch_max(at, Ordering::Relaxed);
    }

    /// Whether a value expires no later than one that an earlier request has seen expired.
    pub fn covers(&self, clock: ExpiryClock, lifetime: Lifetime) -> bool {
        clock.wall_expiry(lifetime).is_some_and(|at| at <= self.earlier)
    }

    /// A node's clock, set forward if it is behind what earlier requests have seen.
    pub fn advance(&self, clock: ExpiryClock) -> ExpiryClock {
        let lag = self.earlier.saturating_duration_since(clock.wall());
        ExpiryClock { now: clock.now.saturating_add(lag), ..clock }
    }
}

/// Repeated passes over the entries of an expiry index that lie between the wall clock and the revision time.
/// Only some of them are due, so taking the first ones would never reach the others.
#[derive(Debug, Default)]
pub struct ExpirySweep<Position> {
    next: Position,
    idle_rounds: u32,
}

impl<Position: Clone + Default> ExpirySweep<Position> {
    /// The position at which this round starts, or `None` between two passes.
    pub fn start_round(&mut self) -> Option<Position> {
        self.idle_rounds = self.idle_rounds.saturating_sub(1);
        (self.idle_rounds == 0).then(|| self.next.clone())
    }

    /// Records where the next round starts; `None`: the pass is complete.
    pub fn end_round(&mut self, next: Option<Position>) {
        self.idle_rounds = if next.is_some() { 0 } else { SWEEP_IDLE_ROUNDS };
        self.next = next.unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1_000)
    }

    #[test]
    fn no_value_expires_early_and_clients_see_the_true_expiry() {
        // At second 1,000, revisions leap to second 2,000.
        let clock = |wall| ExpiryClock::from_wall(second(wall), Duration::from_secs(1_000));
        for (written, ttl, end) in
            [(990, 60, 1_050), (990, 5_000, 5_990), (2_000, 60, 1_060), (2_000, 5_000, 7_000)]
        {
            let lifetime =
                Lifetime { timestamp: second(written), expiry: Some(second(written + ttl)) };
            let expired_at = (1_000..).find(|wall| clock(*wall).has_expired(lifetime));
            assert_eq!(expired_at, Some(end), "{lifetime:?}");
            assert_eq!(clock(1_000).wall_expiry(lifetime), Some(second(end)));
        }
    }
}
