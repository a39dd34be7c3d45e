//! The guarantees, and which of them obliges one call to see another.

use super::call::{Call, Health, Level};

/// A guarantee of `docs/reference/consistency.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Overlapping levels behave like one copy.
    OneCopy,
    /// Where one value is shown, it is the newest.
    NewestValue,
    /// A write replaces the values in its context, and none that it cannot have seen.
    Causality,
    /// The log decides a request whose receipt says `linearizable`, exactly once.
    Linearizable,
    /// A `bounded` read is no older than its receipt states, and that is within its bound.
    Bounded,
    /// A retry never undoes a later write.
    SafeRetry,
    /// A weak read can be old, but does not invent absence, and needs no majority.
    WeakRead,
    /// A watch moves on or fails within 10 s.
    WatchProgress,
    /// A watch delivers every change, in revision order and with whole transactions.
    WatchOrder,
    /// A session sees its own reads and writes, and keeps working with one node down.
    Session,
    /// Keys are gone when the revocation of their lease returns.
    Revocation,
    /// Acknowledged writes are kept, and rejected ones have no effect.
    Durability,
    /// A healthy cluster serves every request.
    Availability,
}

impl Guarantee {
    /// Its name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::OneCopy => "one-copy",
            Self::NewestValue => "newest-value",
            Self::Causality => "causality",
            Self::Linearizable => "linearizable",
            Self::Bounded => "bounded",
            Self::SafeRetry => "safe-retry",
            Self::WeakRead => "weak-read",
            Self::WatchProgress => "watch-progress",
            Self::WatchOrder => "watch-order",
            Self::Session => "session",
            Self::Revocation => "revocation",
            Self::Durability => "durability",
            Self::Availability => "availability",
        }
    }
}

/// A broken guarantee.
#[derive(Debug)]
pub struct Violation<'a> {
    /// The guarantee.
    pub guarantee: Guarantee,
    /// What happened.
    pub summary: String,
    /// The calls that show it. The last one exposes it.
    pub calls: Vec<&'a Call>,
}

impl<'a> Violation<'a> {
    pub(super) fn new(
        guarantee: Guarantee,
        summary: impl Into<String>,
        calls: &[&'a Call],
    ) -> Self {
        Self { guarantee, summary: summary.into(), calls: calls.to_vec() }
    }
}

/// The guarantee by which `later` sees `write`, if there is one.
pub(super) fn sees_write(write: &Call, later: &Call) -> Option<Guarantee> {
    if let Some((written, read)) = write.log_revision().zip(later.log_revision())
        && (written < read || written == read && later.writes.is_empty())
        && !write.awaited
    {
        return Some(Guarantee::Linearizable);
    }
    if !write.precedes(later) {
        return None;
    }
    let age_ms = (later.start_ns - write.end_ns) / 1_000_000;
    match later.level? {
        _ if write.awaited => Some(Guarantee::WeakRead),
        _ if later.period.health == Health::Converged => Some(Guarantee::Durability),
        Level::Bounded { staleness_ms, .. } if write.is_linearizable() && age_ms > staleness_ms => {
            Some(Guarantee::Bounded)
        }
        _ => {
            continues(write, later).or_else(|| overlap(write, later).then_some(Guarantee::OneCopy))
        }
    }
}

/// The guarantee by which `later` sees everything that `earlier` saw, if there is one.
pub(super) fn continues(earlier: &Call, later: &Call) -> Option<Guarantee> {
    if !earlier.precedes(later) {
        None
    } else if earlier.is_linearizable() && later.is_linearizable() {
        Some(Guarantee::Linearizable)
    } else {
        earlier.shares_session(later).then_some(Guarantee::Session)
    }
}

/// The table of level pairs. Under faults it applies unless a receipt reports the fallback `primaries` or `leader`.
fn overlap(write: &Call, later: &Call) -> bool {
    use Level::{All, Linearizable, One, Quorum};
    let is_healthy = write.period == later.period && later.period.health == Health::Healthy;
    let has_quorum = |call: &Call| call.strict || call.fallback != "primaries";
    // A receipt has one fallback, and `retry` takes the place of `leader` if the write has kept newer values.
    let is_complete = write.fallback.is_empty() && ["", "retry"].contains(&later.fallback.as_str());
    // Such a put may leave earlier values as siblings. A delete has no such excuse. `primaries` takes the place of `retry`.
    let is_unconfirmed =
        later.fallback == "retry" || later.retried && later.fallback == "primaries";
    if is_unconfirmed && later.writes.iter().any(|it| it.value.is_some()) {
        return false;
    }
    match write.level.zip(later.level) {
        Some((One, All) | (All, One)) => is_healthy,
        Some((Linearizable | Quorum | All, Linearizable | Quorum | All)) => {
            let needs_leader = write.is_linearizable() || later.is_linearizable() && !later.fence;
            is_healthy || is_complete || !needs_leader && has_quorum(write) && has_quorum(later)
        }
        _ => false,
    }
}
