//! When the value of a put expires: after a TTL, or at the time that its client has read from the values it replaces.

use std::time::Duration;

use quorate_proto::v1;
use quorate_raft::RaftNode;
use quorate_types::causal::{Actor, Dots, Intervals, Lifetime};
use quorate_types::limits::{CLOCK_OFFSET_MAX, TTL_MAX};
use quorate_types::{ExpiryClock, KeyspaceOptions, Mode, Revision, Timestamp, format_duration};

use crate::request::errors::GatewayError;
use crate::request::key::KeyRef;
use crate::request::validate;

/// When a written value expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    Never,
    /// This long after the write.
    After(Duration),
    /// At this wall-clock time, which may have passed.
    At(Timestamp),
}

/// The fields of a log command that give a value its expiry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogExpiry {
    pub(crate) ttl_us: u64,
    pub(crate) expires_at: u64,
}

/// The fields of a put or compare-and-set that determine its expiry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiryFields {
    pub(crate) expires_at: Option<u64>,
    pub(crate) ttl_ms: u64,
    pub(crate) keep_ttl: bool,
    pub(crate) lease: u64,
}

impl ExpiryFields {
    /// The expiry of a write to `key`. `expires_at` overrides the TTL and the keyspace's default.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Field`] if the field that applies is invalid.
    pub(crate) fn validate(
        self,
        key: &[u8],
        options: &KeyspaceOptions,
        node: &RaftNode,
    ) -> Result<Expiry, GatewayError> {
        match self.expires_at {
            Some(at) => Expiry::from_request(at, self.keep_ttl, node.expiry_clock()),
            None => validate::put_ttl("ttl_ms", self.ttl_ms, key, self.lease, options)
                .map(Expiry::from_ttl),
        }
    }
}

/// Whether a put is a merge, which keeps the expiry of the values that it has read.
pub(crate) fn is_merge(request: &v1::PutRequest) -> bool {
    request.expires_at.is_some() && request.context.as_ref().is_some_and(|it| !it.is_empty())
}

impl Expiry {
    /// The expiry of a merge whose context is `seen`: that of a touch since its read, if this node knows one. Also
    /// returns the revision of the read, by which the log finds other touches; zero if it cannot.
    pub(crate) fn of_merge(
        self,
        key_ref: &KeyRef<'_>,
        seen: &Dots,
        node: &RaftNode,
    ) -> (Expiry, Revision) {
        if key_ref.keyspace.options.mode != Mode::Mixed {
            return (self, Revision::ZERO);
        }
        // A read without any of the log's state has missed all touches.
        let read_at = Revision(seen.counters(Actor::LOG).map_or(1, Intervals::top));
        let group = node.group(key_ref.range.id);
        let touch = group.and_then(|group| group.missed_touch(&key_ref.key, read_at));
        let touched = touch.and_then(|touch| node.expiry_clock().wall_expiry(touch));
        let read_at = if node.catalog().is_upgraded() { read_at } else { Revision::ZERO };
        (touched.map_or(self, Expiry::At), read_at)
    }

    /// Whether a write with this expiry and lease needs an existing key, because it keeps the TTL and would otherwise
    /// create a permanent one.
    pub(crate) fn needs_key(self, keep_ttl: bool, lease: u64, node: &RaftNode) -> bool {
        keep_ttl && self == Expiry::Never && lease == 0 && node.catalog().is_upgraded()
    }

    /// The expiry for a validated TTL; zero: none.
    pub(crate) fn from_ttl(ttl_us: u64) -> Expiry {
        if ttl_us == 0 { Expiry::Never } else { Expiry::After(Duration::from_micros(ttl_us)) }
    }

    /// Validates the field `expires_at` of a request.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Field`] with `keep_ttl`, or if no TTL could reach that time.
    fn from_request(
        expires_at: u64,
        keep_ttl: bool,
        clock: ExpiryClock,
    ) -> Result<Expiry, GatewayError> {
        let problem = match Timestamp(expires_at) {
            _ if keep_ttl => "cannot be combined with keep_ttl; set only one of them".to_owned(),
            Timestamp(0) => return Ok(Expiry::Never),
            at if at <= clock.now.saturating_add(TTL_MAX + CLOCK_OFFSET_MAX) => {
                return Ok(Expiry::At(at));
            }
            _ => format!(
                "more than {} from now; expected microseconds since 1970, or 0 for no expiry",
                format_duration(TTL_MAX)
            ),
        };
        Err(GatewayError::field("expires_at", problem))
    }

    /// The expiry to store with a value whose timestamp is `written`.
    pub(crate) fn to_stored(self, written: Timestamp, node: &RaftNode) -> Option<Timestamp> {
        match self {
            Expiry::Never => None,
            Expiry::After(ttl) => Some(written.saturating_add(ttl)),
            Expiry::At(at) => Some(stored_expiry(at, written, node.expiry_clock())),
        }
    }

    /// The fields for an entry that is proposed now.
    pub(crate) fn to_log(self, node: &RaftNode) -> LogExpiry {
        let micros = |ttl: Duration| u64::try_from(ttl.as_micros()).unwrap_or(u64::MAX);
        match self {
            Expiry::Never => LogExpiry::default(),
            Expiry::After(ttl) => LogExpiry { ttl_us: micros(ttl), expires_at: 0 },
            Expiry::At(at) => {
                let clock = node.expiry_clock();
                let stored = stored_expiry(at, clock.now, clock);
                LogExpiry {
                    // Zero would mean no expiry.
                    ttl_us: micros(at.saturating_duration_since(clock.wall())).max(1),
                    expires_at: stored.0,
                }
            }
        }
    }
}

/// The stored expiry with which a value ends at the wall-clock time `at`. The two differ only while revisions have a
/// lead, and only if `at` itself would be judged by the revision time, and thus end the value early.
fn stored_expiry(at: Timestamp, written: Timestamp, clock: ExpiryClock) -> Timestamp {
    let reported = clock.wall_expiry(Lifetime { timestamp: written, expiry: Some(at) });
    if reported == Some(at) { at } else { at.saturating_add(clock.lead) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lead_of_the_revisions_never_ends_a_value_early() {
        let wall = Timestamp(1_800_000_000_000_000);
        for (lead_secs, remaining_secs, late_secs) in
            [(0, 60, 0), (3_600, 60, 0), (3_600, 5_000, 3_600), (3_600, 9_000, 0)]
        {
            let clock = ExpiryClock::from_wall(wall, Duration::from_secs(lead_secs));
            let at = wall.saturating_add(Duration::from_secs(remaining_secs));
            let expiry = Some(stored_expiry(at, clock.now, clock));
            assert_eq!(
                clock.wall_expiry(Lifetime { timestamp: clock.now, expiry }),
                Some(at.saturating_add(Duration::from_secs(late_secs)))
            );
        }
    }
}
