//! When the amounts of a counter expire: all together.
//!
//! An increment inherits the expiry of the counter that its coordinator sees, so the amounts of a
//! counter normally share one expiry. They differ if several coordinators created the counter
//! concurrently, or if an earlier release wrote them. Amounts whose lifetimes overlap form one
//! *window*, which ends when the last of them expires. An amount that was written after the end of
//! a window starts the next one. Every other kind of value expires on its own.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::part::Part;
use super::record::{KeyState, LiveValues, Record, Value};
use super::{Clock, Dot};
use crate::expiry_clock::ExpiryClock;
use crate::options::ConflictPolicy;
use crate::planted::{Bug, is_planted};
use crate::time::Timestamp;

/// When a value was written, and when it expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// The time of the write.
    pub timestamp: Timestamp,
    /// `None`: it never expires.
    pub expiry: Option<Timestamp>,
}

/// The amounts of one counter that expire together.
pub(super) struct Window {
    /// Positions in the list given to [`windows`].
    pub(super) members: Vec<usize>,
    /// The earliest timestamp of a member.
    start: Timestamp,
    /// The latest expiry of a member; `None`: a member never expires.
    pub(super) end: Option<Timestamp>,
}

impl Window {
    fn lifetime(&self) -> Lifetime {
        Lifetime { timestamp: self.start, expiry: self.end }
    }

    pub(super) fn is_open(&self, now: impl Into<ExpiryClock>) -> bool {
        !now.into().has_expired(self.lifetime())
    }
}

/// Groups the amounts of one counter into windows, oldest first.
pub(super) fn windows(amounts: &[&Value]) -> Vec<Window> {
    let mut order: Vec<usize> = (0..amounts.len()).collect();
    order.sort_by_key(|at| amounts[*at].timestamp);
    let mut windows: Vec<Window> = Vec::new();
    for at in order {
        let amount = amounts[at];
        match windows.last_mut() {
            Some(last)
                if last.is_open(amount.timestamp) && !is_planted(Bug::CounterExpiresInParts) =>
            {
                last.members.push(at);
                last.end = last.end.zip(amount.expiry).map(|(a, b)| a.max(b));
            }
            Some(_) | None => windows.push(Window {
                members: vec![at],
                start: amount.timestamp,
                end: amount.expiry,
            }),
        }
    }
    windows
}

/// The lifetime of an amount that is added at `now` to the last of these open windows; `None` if
/// there is no window.
///
/// The timestamp is `now` unless that would regroup the amounts. It stays before every expiry in
/// the window, because the amount that this one folds may be what keeps the others alive, and
/// after the end of the previous window, which a coordinator with a slow clock still sees.
pub(super) fn inherited_lifetime(
    amounts: &[&Value],
    open: &[Window],
    clock: ExpiryClock,
) -> Option<Lifetime> {
    if is_planted(Bug::CounterExpiresInParts) {
        return None;
    }
    let (current, earlier) = open.split_last()?;
    // The amount must expire by the same clock as its window.
    let now = current.end.map_or(clock.now, |_| clock.time_for(current.lifetime()));
    let expiries = current.members.iter().filter_map(|at| amounts[*at].expiry);
    let latest = expiries.min().map(|at| Timestamp(at.0.saturating_sub(1)));
    let earliest = earlier.last().and_then(|window| window.end);
    let timestamp = latest.map_or(now, |latest| now.min(latest));
    Some(Lifetime {
        timestamp: earliest.map_or(timestamp, |earliest| timestamp.max(earliest)),
        expiry: current.end,
    })
}

/// When each live value of a counter or map expires, in the order given: an amount at the end of
/// its window, any other part at its own expiry.
pub fn effective_expiries<'a>(
    live: impl IntoIterator<Item = &'a (Dot, Value)>,
) -> Vec<Option<Timestamp>> {
    let lifetimes = effective_lifetimes(live).into_iter();
    lifetimes.map(|lifetime| lifetime.expiry).collect()
}

/// Like [`effective_expiries`]. The lifetime of an amount starts with its window.
pub fn effective_lifetimes<'a>(live: impl IntoIterator<Item = &'a (Dot, Value)>) -> Vec<Lifetime> {
    let values: Vec<&Value> = live.into_iter().map(|(_, value)| value).collect();
    let mut lifetimes: Vec<_> = values.iter().map(|value| value.lifetime()).collect();
    if lifetimes.windows(2).all(|pair| pair[0].expiry == pair[1].expiry)
        && let Some(first) = lifetimes.iter().copied().min_by_key(|it| it.timestamp)
    {
        lifetimes.fill(first);
        return lifetimes;
    }
    let mut counters: BTreeMap<Vec<Bytes>, Vec<usize>> = BTreeMap::new();
    for (at, value) in values.iter().enumerate() {
        if let Ok((path, Part::Amount(_))) = Part::decode(&value.payload).map(Part::into_leaf) {
            counters.entry(path).or_default().push(at);
        }
    }
    for positions in counters.into_values() {
        let amounts: Vec<&Value> = positions.iter().map(|at| values[*at]).collect();
        for window in windows(&amounts) {
            for member in &window.members {
                lifetimes[positions[*member]] = window.lifetime();
            }
        }
    }
    lifetimes
}

fn unexpired(live: &LiveValues, now: ExpiryClock) -> impl Iterator<Item = &(Dot, Value)> {
    let values = live.iter().zip(effective_lifetimes(live.iter()));
    values.filter_map(move |(value, lifetime)| (!now.has_expired(lifetime)).then_some(value))
}

/// Like [`super::expire`], for a counter or map: keeps an amount until its window has ended.
pub fn expire_whole_counters(
    clock: &Clock,
    record: &Record,
    deadline: Timestamp,
) -> Option<Record> {
    super::join::keep_only(
        clock,
        record,
        unexpired(&record.live, deadline.into()).cloned().collect(),
    )
}

impl KeyState {
    /// The live values that have not expired at `now`, sorted by dot.
    pub fn visible(
        &self,
        policy: ConflictPolicy,
        now: impl Into<ExpiryClock>,
    ) -> Vec<&(Dot, Value)> {
        let now: ExpiryClock = now.into();
        if policy.has_counters() {
            return unexpired(&self.live, now).collect();
        }
        let live = self.live();
        live.filter(|(_, value)| value.is_visible(now)).collect()
    }
}
