//! Finds anomalies in the events of one key. Pure code.
//!
//! Applications write the same value many times, so a value does not identify its write. Each is attributed to the
//! latest write that can explain it: some anomalies are then missed, but none is invented.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::call::{Api, ETCD_STALE_LEVEL};
use super::finding::FindingKind;
use super::history::{Action, Event, Guard, History, Key, Outcome};

/// Maximum number of neighbouring events that a check looks at, which keeps the analysis linear.
const LOOKBACK_MAX: usize = 64;

/// One case of an anomaly.
pub(super) struct Anomaly<'a> {
    pub(super) kind: FindingKind,
    /// The request that shows it.
    pub(super) event: &'a Event,
    /// Other events of the key that explain it.
    pub(super) related: Vec<&'a Event>,
    /// For a read: the time since the first write that it missed was acknowledged.
    pub(super) age: Option<Duration>,
    /// For a refusal: whether a later request was served.
    pub(super) is_recovered: bool,
}

impl<'a> Anomaly<'a> {
    fn new(kind: FindingKind, event: &'a Event, related: Vec<&'a Event>) -> Self {
        Self { kind, event, related, age: None, is_recovered: false }
    }
}

/// All attempts of a write that may have taken effect.
struct Write<'a> {
    /// The attempt that shows the effect, or else the first.
    event: &'a Event,
    begin: Duration,
    /// When a client learned that it had succeeded.
    acknowledged: Option<Duration>,
    /// Whether a client learned any outcome.
    is_resolved: bool,
}

impl Write<'_> {
    /// The time by which it has taken effect.
    fn applied_by(&self) -> Duration {
        if self.event.outcome == Outcome::Done { self.event.end } else { Duration::MAX }
    }

    fn may_have_applied(&self) -> bool {
        matches!(self.event.outcome, Outcome::Done | Outcome::Unknown(_))
    }

    /// Whether a read returned what this write wrote.
    fn is_seen_by(&self, read: &Event) -> bool {
        let returned = &read.access.values;
        match self.event.access.values.first() {
            Some(value) => returned.iter().any(|it| it.hash == value.hash),
            None => self.event.access.action == Action::Update || returned.is_empty(),
        }
    }
}

/// The events of one key, prepared for the checks.
struct KeyHistory<'a> {
    history: &'a History,
    events: &'a [Event],
    /// Sorted by their beginning.
    writes: Vec<Write<'a>>,
    /// The successful reads, sorted by their end.
    reads: Vec<&'a Event>,
    written_hashes: HashSet<u64>,
    /// When the first delete of a prefix of the key began.
    prefix_deleted_at: Option<Duration>,
}

/// The anomalies of each key.
pub(super) fn anomalies(history: &History) -> impl Iterator<Item = (&Key, Vec<Anomaly<'_>>)> {
    let prefix_deletes = history.keys.iter().filter_map(|(key, events)| {
        Some((key, events.iter().find(|it| it.access.action == Action::DeletePrefix)?.begin))
    });
    let prefix_deletes: HashMap<(&str, &[u8]), Duration> =
        prefix_deletes.map(|(key, at)| ((key.keyspace.as_str(), &key.name[..]), at)).collect();
    let lengths: HashSet<usize> = prefix_deletes.keys().map(|(_, prefix)| prefix.len()).collect();
    history.keys.iter().map(move |(key, events)| {
        let prefixes = lengths.iter().filter_map(|length| key.name.get(..*length));
        let deleted_at =
            prefixes.filter_map(|it| prefix_deletes.get(&(key.keyspace.as_str(), it))).min();
        (key, KeyHistory::new(history, events, deleted_at.copied()).anomalies())
    })
}

/// Combines the attempts of each write.
fn writes_of(events: &[Event]) -> Vec<Write<'_>> {
    let (mut writes, mut indexes) = (Vec::<Write<'_>>::new(), HashMap::new());
    for event in events {
        if !matches!(event.access.action, Action::Put | Action::Delete | Action::Update) {
            continue;
        }
        let index =
            event.write_id.map_or(writes.len(), |id| *indexes.entry(id).or_insert(writes.len()));
        if index == writes.len() {
            writes.push(Write {
                event,
                begin: event.begin,
                acknowledged: None,
                is_resolved: false,
            });
        }
        let write = &mut writes[index];
        let is_final =
            |event: &Event| matches!(event.outcome, Outcome::Done | Outcome::ConditionFailed);
        if !is_final(write.event) && !matches!(event.outcome, Outcome::Refused(_)) {
            write.event = event;
        }
        write.begin = write.begin.min(event.begin);
        write.is_resolved |= event.is_delivered && is_final(event);
        if event.is_delivered && event.outcome == Outcome::Done {
            write.acknowledged.get_or_insert(event.end);
        }
    }
    writes.sort_by_key(|write| write.begin);
    writes
}

fn has_siblings(read: &Event) -> bool {
    read.access.values.len() > 1 || read.access.hidden_values > 0
}

fn last<T>(items: &[T]) -> &[T] {
    &items[items.len().saturating_sub(LOOKBACK_MAX)..]
}

impl<'a> KeyHistory<'a> {
    fn new(history: &'a History, events: &'a [Event], prefix_deleted_at: Option<Duration>) -> Self {
        let writes = writes_of(events);
        let is_read = |it: &&Event| {
            it.access.action == Action::Get && it.outcome == Outcome::Done && it.is_delivered
        };
        let values = writes.iter().flat_map(|write| &write.event.access.values);
        let written_hashes = values.map(|value| value.hash).collect();
        let reads = events.iter().filter(is_read).collect();
        Self { history, events, writes, reads, written_hashes, prefix_deleted_at }
    }

    fn anomalies(&self) -> Vec<Anomaly<'a>> {
        let anomaly = Anomaly::new;
        let mut found = Vec::from_iter(self.reads.iter().filter_map(|read| self.stale_read(read)));
        found.extend(self.lost_updates());
        found.extend(self.unmerged_siblings());
        for write in &self.writes {
            let event = write.event;
            if !write.is_resolved && !matches!(event.outcome, Outcome::Refused(_)) {
                found.push(anomaly(
                    FindingKind::UnknownOutcome,
                    event,
                    self.events_after(event).take(3).collect(),
                ));
            }
            if event.lost_lock.is_some()
                && event.outcome == Outcome::Done
                && event.access.guard != Guard::Condition
            {
                let meanwhile =
                    self.events.iter().filter(|it| it.begin > write.begin && it.end < event.end);
                let related = self.basis_of(write).into_iter().chain(meanwhile.take(3)).collect();
                found.push(anomaly(FindingKind::UnfencedWrite, event, related));
            }
        }
        let refused = self
            .events
            .iter()
            .filter(|it| it.is_first && matches!(it.outcome, Outcome::Refused(_)));
        found.extend(refused.map(|event| {
            let is_served = |it: &&Event| {
                it.name == event.name
                    && matches!(it.outcome, Outcome::Done | Outcome::ConditionFailed)
            };
            let retry = self.events_after(event).find(is_served);
            Anomaly {
                is_recovered: retry.is_some(),
                ..anomaly(FindingKind::Refused, event, Vec::from_iter(retry))
            }
        }));
        found
    }

    fn events_after(&self, event: &Event) -> impl Iterator<Item = &'a Event> + use<'a> {
        self.events[self.events.partition_point(|it| it.end <= event.end)..]
            .iter()
            .take(LOOKBACK_MAX)
    }

    /// The latest writes that began before `time`, and may have taken effect.
    fn writes_before(&self, time: Duration) -> impl DoubleEndedIterator<Item = &Write<'a>> + Clone {
        last(&self.writes[..self.writes.partition_point(|it| it.begin < time)])
            .iter()
            .filter(|it| it.may_have_applied())
    }

    /// Checks whether a read returned only what was written before some acknowledged write began.
    fn stale_read(&self, read: &'a Event) -> Option<Anomaly<'a>> {
        let client = self.history.client_of(read)?;
        // The translation of etcd's transactions omits some writes, which must not make other reads look stale.
        if read.api == Api::Etcd && read.level.as_deref() != Some(ETCD_STALE_LEVEL) {
            return None;
        }
        let values = &read.access.values;
        let writes = self.writes_before(read.end);
        let may_have_vanished = |write: &Write<'_>| {
            write.event.access.lifetime.is_some_and(|lifetime| write.begin + lifetime < read.end)
        };
        let is_unexplained = if values.is_empty() {
            self.prefix_deleted_at.is_some_and(|at| at < read.end)
        } else {
            values.iter().any(|value| !self.written_hashes.contains(&value.hash))
        };
        if is_unexplained || read.access.hidden_values > 0 {
            return None;
        }
        let explains =
            |it: &&Write<'_>| it.is_seen_by(read) || values.is_empty() && may_have_vanished(it);
        let newest = writes.clone().filter(explains).max_by_key(|it| it.applied_by());
        let missed = writes.filter(|it| {
            it.acknowledged.is_some_and(|at| at < read.begin)
                && newest.is_none_or(|seen| seen.applied_by() < it.begin)
        });
        let first = missed.clone().next()?;
        let own = missed.rev().find(|it| self.history.client_of(it.event) == Some(client));
        Some(Anomaly {
            kind: if own.is_some() { FindingKind::MissedOwnWrite } else { FindingKind::StaleRead },
            event: read,
            related: newest.into_iter().chain([own.unwrap_or(first)]).map(|it| it.event).collect(),
            age: first.acknowledged.map(|at| read.begin - at),
            is_recovered: false,
        })
    }

    fn is_same_client(&self, one: &Event, other: &Event) -> bool {
        let history = self.history;
        history.client_of(one) == history.client_of(other)
            || history.is_one_shot(one) && history.is_one_shot(other)
    }

    /// The read from which a write was probably computed: its client's latest, unless that client has since
    /// completed another write.
    fn basis_of(&self, write: &Write<'a>) -> Option<&'a Event> {
        let earlier = last(&self.reads[..self.reads.partition_point(|it| it.end <= write.begin)]);
        let read = earlier.iter().rev().find(|it| self.is_same_client(it, write.event))?;
        let is_used = self.writes_before(write.begin).any(|it| {
            it.begin >= read.end
                && it.applied_by() < write.begin
                && self.is_same_client(it.event, write.event)
        });
        (!is_used).then_some(*read)
    }

    /// Whether a write has raced with the one that it replaced. A fixture also reads a key and overwrites it later, but
    /// while no other write is in flight, and usually with a value that it has written before without reading.
    fn has_raced(&self, write: &Write<'a>, basis: &Event, replaced: &Write<'a>) -> bool {
        let hash = |event: &Event| event.access.values.first().map(|it| it.hash);
        let mut earlier = self.writes.iter().take(1).chain(self.writes_before(write.begin));
        let is_reset = earlier.any(|it| {
            it.begin < write.begin
                && hash(it.event) == hash(write.event)
                && self.basis_of(it).is_none()
        });
        let was_stale = replaced.applied_by() < basis.begin;
        replaced.event.end > write.begin
            || !is_reset && (was_stale || self.basis_of(replaced).is_some())
    }

    /// Finds the unguarded puts that replaced a value which their basis did not have.
    fn lost_updates(&self) -> Vec<Anomaly<'a>> {
        let mut applied =
            Vec::from_iter(self.writes.iter().filter(|it| it.event.outcome == Outcome::Done));
        let are_logged = applied.iter().all(|it| it.event.revision != 0);
        applied.sort_by_key(|it| (if are_logged { it.event.revision } else { 0 }, it.event.end));
        let with_siblings = Vec::from_iter(self.reads.iter().filter(|it| has_siblings(it)));
        let check = |pair: &[&Write<'a>]| {
            let [replaced, write] = *pair else { return None };
            let access = &write.event.access;
            let basis = self
                .basis_of(write)
                .filter(|_| access.action == Action::Put && access.guard == Guard::None)?;
            let was_seen = replaced.begin < basis.end
                && replaced.is_seen_by(basis)
                && basis.access.hidden_values == 0;
            let later =
                &with_siblings[with_siblings.partition_point(|it| it.end < write.event.end)..];
            let has_survived = later.iter().take(LOOKBACK_MAX).any(|it| {
                it.access.hidden_values > 0 || replaced.is_seen_by(it) && write.is_seen_by(it)
            });
            let is_value = replaced.event.access.action == Action::Put;
            (is_value && !was_seen && !has_survived && self.has_raced(write, basis, replaced)).then(
                || {
                    let related =
                        self.basis_of(replaced).into_iter().chain([replaced.event, basis]);
                    Anomaly::new(FindingKind::LostUpdate, write.event, related.collect())
                },
            )
        };
        applied.windows(2).filter_map(check).collect()
    }

    /// Checks whether the last read that returned siblings was followed by a put. A delete may be a test's cleanup.
    fn unmerged_siblings(&self) -> Option<Anomaly<'a>> {
        let read = *self.reads.iter().rev().find(|it| has_siblings(it))?;
        let is_put =
            |it: &&Write<'_>| it.event.access.action == Action::Put && it.may_have_applied();
        if self.writes.iter().filter(is_put).any(|it| it.begin >= read.end) {
            return None;
        }
        let sources = self
            .writes_before(read.end)
            .filter(|it| read.access.hidden_values > 0 || it.is_seen_by(read));
        let mut related = Vec::from_iter(sources.rev().take(3).map(|it| it.event));
        // The finding belongs to the level of a write, not to that of the read.
        let event = *related.first()?;
        related[0] = read;
        Some(Anomaly::new(FindingKind::UnmergedSiblings, event, related))
    }
}
