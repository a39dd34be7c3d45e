//! The reference model of committed state: an ordered map of versions, written from the manual.
//!
//! The log supplies the order and resolves unknown outcomes. Each linearizable write must turn the version before
//! its revision into the one at its revision, and each read of committed state must equal the map at its revision.
//! A read may still find a part whose expiry has passed. A write that began after the expiry must not.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use quorate_types::{ConflictPolicy, Mode};

use super::call::{Call, Expect, NEVER, Part, ReadPoint, Served, TERMS, View, Write, value_of};
use super::causality::KeyWrites;
use super::{Problem, Record};

/// A quota also counts the keyspace's ID in front of each key.
const KEY_OVERHEAD_BYTES: u64 = 4;
/// A write of several siblings raises its revision once for each.
pub(super) const SIBLINGS_MAX: u64 = 64;
/// A range's share of a quota follows the usage of the others within this time.
const QUOTA_LAG_US: u64 = 1_000_000;

/// The state of a key from one revision on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) revision: u64,
    pub(super) exists: bool,
    pub(super) parts: Vec<Part>,
}

/// The versions of each key in revision order, starting with its absence.
pub(super) type Log = BTreeMap<String, Vec<Version>>;

static ABSENT: [Version; 1] = [Version { revision: 0, exists: false, parts: Vec::new() }];

/// The log, and the writes of each key.
pub(super) struct Store<'a> {
    pub(super) record: &'a Record,
    pub(super) log: &'a Log,
    pub(super) writes: &'a BTreeMap<&'a str, KeyWrites<'a>>,
}

impl Store<'_> {
    /// A key's versions from the one at `revision` on.
    pub(super) fn since(&self, key: &str, revision: u64) -> &[Version] {
        let versions = self.log.get(key).map_or(&ABSENT[..], Vec::as_slice);
        &versions[versions.partition_point(|it| it.revision <= revision) - 1..]
    }

    pub(super) fn at(&self, key: &str, revision: u64) -> &Version {
        &self.since(key, revision)[0]
    }

    /// Whether a part may have expired by `time`. Events do not report the expiry of a counter, set or map.
    fn may_have_expired(&self, key: &str, part: Part, time: u64) -> bool {
        if part.expires_at > 0 {
            return part.expires_at <= time + self.record.clock_error_us;
        }
        self.record.profile.policy.is_typed() && self.may_be_hidden(key, part, time)
    }

    /// Whether a part that a version lacks may be stored in it, and only hidden by its expiry.
    fn may_be_hidden(&self, key: &str, part: Part, time: u64) -> bool {
        let writes = self.writes.get(key);
        let end = writes.and_then(|it| Some(it.earliest_end(it.adding(part.id)?)));
        end.is_some_and(|end| end <= time)
    }

    /// Whether a version may store a value, perhaps with an index term, that the log absorbed after its expiry.
    fn may_hide(&self, key: &str, version: &Version, term: Option<i64>) -> bool {
        let Some(writes) = self.writes.get(key).filter(|_| version.revision > 0) else {
            return false;
        };
        let time = self.time_of(version.revision);
        let mut expired = writes.changes.iter().filter(|it| writes.earliest_end(**it) <= time);
        writes.changes.iter().any(|it| !it.call.is_exact())
            && expired
                .any(|it| it.write.adds.is_some_and(|id| term.is_none_or(|it| it == id % TERMS)))
    }

    fn may_exist(&self, key: &str, version: &Version) -> bool {
        version.exists || self.may_hide(key, version, None)
    }

    /// The parts of a version that cannot have expired by `time`.
    pub(super) fn certain(&self, key: &str, version: &Version, time: u64) -> Vec<Part> {
        let parts = version.parts.iter().copied();
        parts.filter(|part| !self.may_have_expired(key, *part, time)).collect()
    }

    /// How many of some keys exist at `revision`, for a request that evaluates them at one of `times`.
    fn count<'k>(
        &self,
        keys: impl Iterator<Item = &'k String>,
        revision: u64,
        times: RangeInclusive<u64>,
    ) -> RangeInclusive<u64> {
        let (mut min, mut max) = (0, 0);
        for key in keys {
            let version = &self.unexpired(self.at(key, revision), *times.start());
            min += u64::from(!self.certain(key, version, *times.end()).is_empty());
            max += u64::from(self.may_exist(key, version));
        }
        min..=max
    }

    fn matches(&self, key: &str, version: &Version, view: &View, time: u64) -> bool {
        let certain = self.certain(key, version, time);
        let is_same = |one: &Part, other: &Part| {
            one.id == other.id
                && (one == other
                    || other.expires_at == NEVER
                    || !self.record.are_clocks_in_bounds())
        };
        let is_stored = |part: &Part| {
            version.parts.iter().any(|it| is_same(it, part))
                || self.may_exist(key, version)
                    && self.may_be_hidden(key, *part, self.time_of(version.revision))
        };
        let has_term = |parts: &[Part], term| parts.iter().any(|it| it.id % TERMS == term);
        match view {
            View::All(parts) => {
                let ids = parts.iter().map(|it| it.id);
                let shown = ids.filter(|id| certain.iter().any(|it| it.id == *id));
                parts.iter().all(is_stored) && shown.eq(certain.iter().map(|it| it.id))
            }
            View::First(part, others) => {
                let has_losers = self.record.profile.policy == ConflictPolicy::LastWriteWins;
                is_stored(part)
                    && !certain.iter().skip(1).any(|it| it.id == part.id)
                    && others
                        .is_none_or(|others| has_losers || others as usize + 1 >= certain.len())
            }
            View::Exists(None, true) => self.may_exist(key, version),
            View::Exists(None, false) => certain.is_empty(),
            View::Exists(Some(term), true) => {
                has_term(&version.parts, *term) || self.may_hide(key, version, Some(*term))
            }
            View::Exists(Some(term), false) => !has_term(&certain, *term),
            View::History(revisions, limit) => {
                let versions = self.since(key, 0)[1..].iter().rev().map(|it| it.revision);
                versions.filter(|it| *it <= version.revision).take(*limit).eq(revisions.clone())
            }
            View::Count(seen) => {
                let keys = self.log.keys().filter(|it| it.starts_with(key));
                let count = self.count(keys, version.revision, 0..=time);
                seen.start() <= count.end() && count.start() <= seen.end()
            }
        }
    }

    /// The latest true time at which a leader can have chosen a revision.
    pub(super) fn time_of(&self, revision: u64) -> u64 {
        revision + self.record.clock_error_us
    }

    /// The highest revision of the linearizable writes of a key that ended before a linearizable call began.
    fn floor(&self, key: &str, call: &Call) -> u64 {
        let changes = self.writes.get(key).into_iter().flat_map(|it| &it.changes);
        let earlier = changes.map(|it| it.call).filter(|it| it.precedes(call));
        let revisions = earlier.map(|it| self.at(key, it.revision).revision);
        revisions.max().filter(|_| call.served == Served::Linearizable).unwrap_or(0)
    }

    pub(super) fn check_read(&self, call: &Call, key: &str, view: &View) -> Result<(), Problem> {
        let floor = self.floor(key, call);
        let whole;
        let candidates = match (call.read_point, view) {
            (ReadPoint::Uncommitted, _) | (ReadPoint::AtLeast(_), View::Count(_)) => return Ok(()),
            (ReadPoint::Exactly(revision), _) if revision < floor => {
                return Err((
                    "stale".into(),
                    format!("revision {revision} is before the write {floor}"),
                ));
            }
            (ReadPoint::Exactly(revision), View::Count(_)) => {
                whole = [Version { revision, ..Version::default() }];
                &whole
            }
            (ReadPoint::Exactly(revision), _) => &self.since(key, revision)[..1],
            (ReadPoint::AtLeast(revision), _) => self.since(key, revision.max(floor)),
        };
        let time = call.end.max(candidates[0].revision);
        if candidates.iter().any(|version| self.matches(key, version, view, time)) {
            return Ok(());
        }
        Err(("misread".into(), format!("{view:?}, but the model has {:?}", candidates[0])))
    }

    /// Whether a condition can have the result `holds` just before a call's revision.
    fn can_be(&self, holds: bool, key: &str, expect: Expect, call: &Call) -> bool {
        let version = &self.unexpired(self.at(key, call.revision - 1), call.start);
        let time = self.time_of(call.revision);
        let certain = self.certain(key, version, time);
        let may_exist = self.may_exist(key, version);
        let (is_possible, is_certain) = match expect {
            Expect::Present => (may_exist, !certain.is_empty()),
            Expect::Absent => (certain.is_empty(), !may_exist),
            Expect::Revision(it) => {
                let is_current = may_exist && version.revision == it;
                (is_current, is_current && !certain.is_empty())
            }
            // A key with siblings is not equal to any value.
            Expect::Value(id) => (
                version.parts.iter().any(|it| it.id == id) && certain.iter().all(|it| it.id == id),
                version.parts.len() == 1 && certain.iter().any(|it| it.id == id),
            ),
        };
        if holds { is_possible } else { !is_certain }
    }

    /// Checks the conditions, results and effects of a write that the log applied at a known revision.
    pub(super) fn check_write(&self, call: &Call) -> Result<(), (String, Problem)> {
        let revision = call.revision;
        let can_be = |holds, (key, expect): &(String, _)| self.can_be(holds, key, *expect, call);
        let wrong = if call.is_otherwise {
            call.compares.first().filter(|_| !call.compares.iter().any(|it| can_be(false, it)))
        } else {
            call.compares.iter().find(|it| !can_be(true, it))
        };
        if let Some((key, expect)) = wrong {
            let result = if call.is_otherwise { "failed" } else { "held" };
            let problem = format!("{expect:?} {result} on {:?}", self.at(key, revision - 1));
            return Err((key.clone(), ("miscompared".into(), problem)));
        }
        let Some(first) = call.writes.first() else { return Ok(()) };
        self.check_quota(call).map_err(|problem| (first.key.clone(), problem))?;
        if !call.is_exact() {
            return Ok(());
        }
        let keys = call.writes.iter().map(|it| &it.key);
        let count = self.count(keys, revision - 1, call.start..=self.time_of(revision));
        if let Some(found) = call.found.filter(|it| !count.contains(it)) {
            let problem = format!("{found} keys are reported instead of {count:?}");
            return Err((first.key.clone(), ("miscounted".into(), problem)));
        }
        let check =
            |write: &Write| self.check_effect(call, write).map_err(|it| (write.key.clone(), it));
        call.writes.iter().try_for_each(check)
    }

    fn check_effect(&self, call: &Call, write: &Write) -> Result<(), Problem> {
        let (key, revision) = (&write.key, call.revision);
        let floor = self.floor(key, call);
        if revision <= floor {
            return Err((
                "reordered".into(),
                format!("revision {revision} follows the write {floor}"),
            ));
        }
        let (before, after) = (self.at(key, revision - 1), self.at(key, revision));
        let (time, writes) = (self.time_of(revision), &self.writes[key.as_str()]);
        let is_replaced = |part: &Part| {
            writes.adding(part.id).is_some_and(|old| KeyWrites::is_in_scope(write, old.write))
        };
        let is_typed = self.record.profile.policy.is_typed();
        let expiry = if write.ttl_us > 0 && !is_typed { revision + write.ttl_us } else { 0 };
        let expiry = write.expires_at.unwrap_or(expiry);
        let live = self.unexpired(before, call.start);
        let kept = if after.revision == revision { &live.parts } else { &before.parts };
        let mut expected = Vec::from_iter(kept.iter().copied().filter(|it| !is_replaced(it)));
        let certain = self.certain(key, before, time);
        let mut expiries = vec![expiry];
        if write.keeps_ttl {
            expiries.retain(|_| certain.is_empty() || certain.len() < before.parts.len());
            expiries.extend(live.parts.iter().map(|it| it.expires_at));
        }
        expected.extend(write.adds.map(|id| Part { id, expires_at: expiry }));
        let is_changed = |part: &Part| Some(part.id) == write.adds || write.is_touch;
        let is_dated = |part: &Part| {
            !is_changed(part)
                || !self.record.are_clocks_in_bounds()
                || after.revision < revision
                || expiries.iter().any(|it| it.abs_diff(part.expires_at) <= SIBLINGS_MAX)
        };
        let has = |parts: &[Part], part: &Part| parts.iter().any(|it| it.id == part.id);
        let is_right = after.parts.iter().all(|it| has(&expected, it) && is_dated(it))
            && expected
                .iter()
                .all(|it| has(&after.parts, it) || self.may_have_expired(key, *it, time))
            && (after.revision == revision
                || write.expires_at.is_some_and(|at| (1..=time).contains(&at))
                || write.adds.is_none() && (call.found.unwrap_or(0) == 0 || call.writes.len() > 1));
        if is_right {
            return Ok(());
        }
        let problem = format!("{before:?} became {after:?} instead of {expected:?}");
        Err(("misapplied".into(), problem))
    }

    /// The bytes that a quota counts for a key: at least those of the parts that cannot have expired by `time`.
    fn bytes(&self, key: &str, version: &Version, time: u64) -> u64 {
        let parts = self.certain(key, version, time).into_iter();
        let sizes = parts.map(|it| if it.id > 0 { value_of(it.id).len() as u64 } else { 0 });
        sizes.reduce(|sum, it| sum + it).map_or(0, |it| it + key.len() as u64 + KEY_OVERHEAD_BYTES)
    }

    /// A linearizable write that increases the usage must leave it within the quota.
    fn check_quota(&self, call: &Call) -> Result<(), Problem> {
        let (profile, revision, time) =
            (&self.record.profile, call.revision, self.time_of(call.revision));
        // One entry may apply several operations of a batch. Another range may absorb a write at the same revision.
        // If the batch had no response, the revision of its deletes is unknown.
        let is_in_entry =
            |other: &Call| other.revision == revision || other.request == call.request;
        let is_written = |key: &String| {
            let mut changes = self.writes.get(key.as_str()).into_iter().flat_map(|it| &it.changes);
            self.at(key, revision).revision == revision && changes.any(|it| is_in_entry(it.call))
        };
        let changed = self.log.keys().filter(|key| is_written(key));
        let written = |revision, time| -> u64 {
            changed.clone().map(|key| self.bytes(key, self.at(key, revision), time)).sum()
        };
        let may_have_loser = |key: &String| {
            let mut changes = self.writes.get(key.as_str()).into_iter().flat_map(|it| &it.changes);
            profile.policy == ConflictPolicy::LastWriteWins && changes.any(|it| !it.call.is_exact())
        };
        let may_shrink = changed
            .clone()
            .any(|key| may_have_loser(key) || self.may_hide(key, self.at(key, revision - 1), None));
        if profile.capacity_bytes == 0
            || may_shrink
            || written(revision, time) <= written(revision - 1, 0)
        {
            return Ok(());
        }
        // Other ranges absorb eventual writes without asking this one.
        let is_ordered =
            self.record.has_one_range || profile.mode == Mode::Strong && !profile.is_hashed;
        let is_counted = |key: &String, it: &Version| {
            is_written(key)
                || !profile.is_hashed
                    && (is_ordered || self.time_of(it.revision) + QUOTA_LAG_US < call.start)
        };
        let versions = self.log.keys().map(|key| (key, self.at(key, revision)));
        let versions = Vec::from_iter(versions.filter(|(key, it)| is_counted(key, it)));
        let used: u64 = versions.iter().map(|(key, it)| self.bytes(key, it, time)).sum();
        if used <= profile.capacity_bytes {
            return Ok(());
        }
        Err(("exceeded".into(), format!("{used} of {} bytes", profile.capacity_bytes)))
    }

    /// A write of `bytes` that a quota refused between two times must have been too large at one of them.
    pub(super) fn check_refusal(&self, start: u64, end: u64, bytes: u64) -> Result<(), Problem> {
        let (profile, error) = (&self.record.profile, self.record.clock_error_us);
        // The sizes of siblings are not all visible, and several ranges refuse what may be too large.
        if profile.mode != Mode::Strong || !self.record.has_one_range {
            return Ok(());
        }
        let largest = |key: &String| {
            let versions = self.since(key, start.saturating_sub(error + QUOTA_LAG_US)).iter();
            let versions = versions.take_while(|it| it.revision <= end + error + QUOTA_LAG_US);
            let sizes =
                versions.flat_map(|it| &it.parts).map(|it| value_of(it.id).len() + key.len());
            sizes.max().map_or(0, |it| it as u64 + KEY_OVERHEAD_BYTES)
        };
        let used: u64 = self.log.keys().map(largest).sum();
        if used + bytes > profile.capacity_bytes {
            return Ok(());
        }
        Err((
            "refused".into(),
            format!("{bytes} bytes, with at most {used} of {}", profile.capacity_bytes),
        ))
    }
}

/// The bytes that a quota counts for the values of writes.
pub(super) fn bytes_of(writes: &[Write]) -> u64 {
    let sizes = writes.iter().filter_map(|it| Some(it.key.len() + value_of(it.adds?.abs()).len()));
    sizes.map(|it| it as u64 + KEY_OVERHEAD_BYTES).sum()
}
