//! When the values of a key expire: the amounts of a counter all together, and the losers of a last-write-wins
//! register with its winner.
//!
//! An increment inherits the expiry of the counter that its coordinator sees, so the amounts of a
//! counter normally share one expiry. They differ if several coordinators created the counter
//! concurrently, or if an earlier release wrote them. Amounts whose lifetimes overlap form one
//! *window*, which ends when the last of them expires. An amount that was written after the end of
//! a window starts the next one.
//!
//! A register keeps the values that a later, concurrent one hides. They expire no later than it does, or they
//! would reappear. Every other kind of value expires on its own.

use std::cmp::Reverse;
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
    /// The time of the write, or of the touch that set the expiry.
    pub timestamp: Timestamp,
    /// `None`: it never expires.
    pub expiry: Option<Timestamp>,
}

impl Lifetime {
    /// The time from which the value may be removed: its expiry, or the time of a tombstone's delete.
    pub fn removal_time(self) -> Option<Timestamp> {
        self.expiry.map(|at| if at == super::TOMBSTONE_EXPIRY { self.timestamp } else { at })
    }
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

/// Which values of a key expire together. By default none do, as in old log entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpiryRule {
    /// The values are the parts of a counter or map, and the amounts of a counter expire with their window.
    pub whole_counters: bool,
    /// The losers of a last-write-wins register expire with its winner. The register is the whole key, or with
    /// `whole_counters` each such field.
    pub with_winner: bool,
}

impl ExpiryRule {
    /// The rule for keys with this policy.
    pub const fn of(policy: ConflictPolicy) -> ExpiryRule {
        let with_winner = matches!(policy, ConflictPolicy::LastWriteWins | ConflictPolicy::Map);
        ExpiryRule { whole_counters: policy.has_counters(), with_winner }
    }

    /// The effective lifetime of each live value of a key, in the order given.
    pub fn lifetimes<'a>(self, live: impl IntoIterator<Item = &'a (Dot, Value)>) -> Vec<Lifetime> {
        let (dots, values): (Vec<Dot>, Vec<&Value>) =
            live.into_iter().map(|(dot, value)| (*dot, value)).unzip();
        let mut lifetimes = if self.whole_counters {
            counter_lifetimes(&values)
        } else {
            values.iter().map(|value| value.lifetime()).collect()
        };
        if self.with_winner && lifetimes.windows(2).any(|pair| pair[0].expiry != pair[1].expiry) {
            for mut register in self.registers(&values) {
                register.sort_by_key(|at| Reverse((values[*at].timestamp, dots[*at])));
                for pair in register.windows(2) {
                    let (winner, loser) = (lifetimes[pair[0]], lifetimes[pair[1]]);
                    if winner.expiry.is_some_and(|at| loser.expiry.is_none_or(|own| at < own)) {
                        lifetimes[pair[1]] = winner;
                    }
                }
            }
        }
        lifetimes
    }

    /// Removes the values of a key whose effective lifetime has ended.
    pub fn remove_expired(
        self,
        live: &mut Vec<(Dot, Value)>,
        has_expired: impl Fn(Lifetime) -> bool,
    ) {
        if live.iter().any(|(_, value)| value.expiry.is_some()) {
            let mut lifetimes = self.lifetimes(live.iter()).into_iter();
            live.retain(|_| !lifetimes.next().is_some_and(&has_expired));
        }
    }

    /// The positions of the values of each last-write-wins register.
    fn registers(self, values: &[&Value]) -> Vec<Vec<usize>> {
        if !self.whole_counters {
            return vec![(0..values.len()).collect()];
        }
        positions_by_field(values, |part| matches!(part, Part::Latest(_))).collect()
    }

    fn unexpired(self, live: &LiveValues, now: ExpiryClock) -> impl Iterator<Item = &(Dot, Value)> {
        let values = live.iter().zip(self.lifetimes(live.iter()));
        values.filter_map(move |(value, lifetime)| (!now.has_expired(lifetime)).then_some(value))
    }

    /// Removes the values that expired at or before `deadline`, and returns the new record if there were any.
    /// They are then dead here and on every replica that joins this record.
    ///
    /// `deadline` is the node's time minus `CLOCK_OFFSET_MAX`, and the node's clock must be known to be within
    /// bounds. Reads hide expired values earlier, independently of this function.
    pub fn expire(self, clock: &Clock, record: &Record, deadline: Timestamp) -> Option<Record> {
        let mut left = Vec::from_iter(record.live().cloned());
        self.remove_expired(&mut left, |it| it.removal_time().is_some_and(|at| at <= deadline));
        super::join::keep_only(clock, record, left.into_iter().collect())
    }
}

/// The positions of the parts of one kind, grouped by their field.
fn positions_by_field(
    values: &[&Value],
    is_kind: fn(&Part) -> bool,
) -> impl Iterator<Item = Vec<usize>> + use<> {
    let mut fields: BTreeMap<Vec<Bytes>, Vec<usize>> = BTreeMap::new();
    for (at, value) in values.iter().enumerate() {
        if let Ok((path, leaf)) = Part::decode(&value.payload).map(Part::into_leaf)
            && is_kind(&leaf)
        {
            fields.entry(path).or_default().push(at);
        }
    }
    fields.into_values()
}

/// The lifetimes of the parts of a counter or map. That of an amount is its window's.
fn counter_lifetimes(values: &[&Value]) -> Vec<Lifetime> {
    let mut lifetimes: Vec<_> = values.iter().map(|value| value.lifetime()).collect();
    if lifetimes.windows(2).all(|pair| pair[0].expiry == pair[1].expiry)
        && let Some(first) = lifetimes.iter().copied().min_by_key(|it| it.timestamp)
    {
        lifetimes.fill(first);
        return lifetimes;
    }
    for positions in positions_by_field(values, |part| matches!(part, Part::Amount(_))) {
        let amounts: Vec<&Value> = positions.iter().map(|at| values[*at]).collect();
        for window in windows(&amounts) {
            for member in &window.members {
                lifetimes[positions[*member]] = window.lifetime();
            }
        }
    }
    lifetimes
}

impl KeyState {
    /// The live values that have not expired at `now`, sorted by dot. Copies of one write count once.
    pub fn visible(
        &self,
        policy: ConflictPolicy,
        now: impl Into<ExpiryClock>,
    ) -> Vec<&(Dot, Value)> {
        let (now, rule): (ExpiryClock, _) = (now.into(), ExpiryRule::of(policy));
        if self.live().len() <= 1 {
            return self.live().filter(|(_, value)| value.is_visible(now)).collect();
        }
        let mut visible: Vec<_> = if rule == ExpiryRule::default() {
            self.live().filter(|(_, value)| value.is_visible(now)).collect()
        } else {
            rule.unexpired(&self.live, now).collect()
        };
        let hidden = super::hidden_copies(visible.iter().copied());
        visible.retain(|(dot, _)| !hidden.contains(*dot));
        visible
    }
}
