//! Tracks acknowledged writes per key, to measure stale reads and find lost writes.
//!
//! It uses only definite real-time order: a write is older than another if it ended before the other
//! began, and a write with an unknown outcome is older than none. The results are therefore
//! conservative: anything reported as stale or lost really was.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::sample::{Key, Moment, Sample, Side, Span};

/// A write that took effect, or may have.
#[derive(Clone, Copy, Debug)]
struct WriteRecord {
    value: i64,
    side: Side,
    begin: Moment,
    /// When it was acknowledged, or [`Moment::NEVER`].
    end: Moment,
}

/// The staleness of one read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Staleness {
    /// The number of acknowledged writes that it definitely missed.
    pub(crate) versions: usize,
    /// The time since the first of them was acknowledged.
    pub(crate) age: Duration,
}

/// All writes of a run.
#[derive(Debug, Default)]
pub(crate) struct Ledger(BTreeMap<Key, Vec<WriteRecord>>);

impl Ledger {
    /// Builds the ledger from all samples.
    pub(crate) fn from_samples(samples: &[Sample]) -> Self {
        let mut ledger = Self::default();
        for sample in samples {
            let Some(value) = sample.written else {
                continue;
            };
            let done = sample.is_done();
            if !done && !sample.may_apply {
                continue;
            }
            let end = if done { sample.end } else { Moment::NEVER };
            ledger.0.entry(sample.key).or_default().push(WriteRecord {
                value,
                side: sample.side,
                begin: sample.begin,
                end,
            });
        }
        ledger
    }

    fn writes_to(&self, key: Key) -> &[WriteRecord] {
        self.0.get(&key).map_or(&[], Vec::as_slice)
    }

    /// All keys that may have a value.
    pub(crate) fn keys(&self) -> Vec<Key> {
        self.0.keys().copied().collect()
    }

    /// The writes of a key whose values a read returned.
    fn observed_writes<'a>(
        &'a self,
        key: Key,
        values: &'a [i64],
    ) -> impl Iterator<Item = &'a WriteRecord> {
        let all = self.writes_to(key).iter();
        all.filter(|written| values.contains(&written.value))
    }

    /// Counts values that were never written, or whose write was rejected without effect.
    pub(crate) fn count_unwritten(&self, key: Key, values: &[i64]) -> usize {
        let known: BTreeSet<i64> = self.writes_to(key).iter().map(|record| record.value).collect();
        let unknown = values.iter().filter(|value| !known.contains(value));
        unknown.count()
    }

    /// The staleness of a read that started at `begin`, relative to the writes acknowledged by then.
    pub(crate) fn staleness(&self, key: Key, values: &[i64], begin: Moment) -> Staleness {
        // Writes that began after the latest end of the returned writes are newer than all of them.
        let ends = self.observed_writes(key, values).map(|written| written.end);
        let newest = ends.max().unwrap_or(Moment(i64::MIN));
        let missed = self.writes_to(key).iter();
        let missed = missed.filter(|written| written.end <= begin && newest < written.begin);
        let ends: Vec<Moment> = missed.map(|written| written.end).collect();
        Staleness {
            versions: ends.len(),
            age: ends.iter().min().map_or(Duration::ZERO, |end| begin.since(*end)),
        }
    }

    /// How many writes of a key were acknowledged.
    pub(crate) fn acknowledged(&self, key: Key) -> usize {
        let acknowledged = self.writes_to(key).iter();
        acknowledged.filter(|record| record.end < Moment::NEVER).count()
    }

    /// The acknowledged writes of a key that are not among the final values and cannot have been
    /// replaced by one. Only a later write that may have seen a write can replace it, which is
    /// impossible across the partition.
    pub(crate) fn lost(&self, key: Key, final_values: &[i64], partition: Option<Span>) -> Vec<i64> {
        let surviving: Vec<&WriteRecord> = self.observed_writes(key, final_values).collect();
        let acknowledged = self.writes_to(key).iter();
        let acknowledged = acknowledged.filter(|record| record.end < Moment::NEVER);
        let lost = acknowledged
            .filter(|record| !surviving.iter().any(|by| accounts_for(by, record, partition)));
        lost.map(|record| record.value).collect()
    }

    /// Whether the key has acknowledged writes from both sides.
    pub(crate) fn is_contended(&self, key: Key) -> bool {
        let acknowledged = self.writes_to(key).iter();
        let sides = acknowledged.filter(|record| record.end < Moment::NEVER);
        let sides: BTreeSet<Side> = sides.map(|record| record.side).collect();
        sides.len() == Side::BOTH.len()
    }
}

fn accounts_for(by: &WriteRecord, record: &WriteRecord, partition: Option<Span>) -> bool {
    let may_have_seen = match partition {
        Some(partition) if by.side != record.side => {
            record.begin < partition.begin || by.end > partition.end
        }
        Some(_) | None => true,
    };
    by.value == record.value || (by.end > record.begin && may_have_seen)
}

#[cfg(test)]
mod tests {
    use super::super::sample::CallOutcome;
    use crate::compare::staleness::*;

    const KEY: Key = Key::Shared { probe: 0, round: 0 };
    const PARTITION: Span = Span { begin: Moment(100), end: Moment(200) };

    fn write(value: i64, side: Side, begin: i64, end: Option<i64>) -> Sample {
        Sample {
            probe: 0,
            side,
            node: 1,
            key: KEY,
            begin: Moment(begin),
            end: Moment(end.unwrap_or(begin + 1000)),
            outcome: end.map_or(CallOutcome::NoResponse, |_| CallOutcome::Done { rung: 0 }),
            may_apply: true,
            has_fallback: false,
            written: Some(value),
            read: Vec::new(),
            problem: None,
        }
    }

    #[test]
    fn staleness_counts_only_definitely_missed_writes() {
        let ledger = Ledger::from_samples(&[
            write(1, Side::Majority, 0, Some(10)),
            write(2, Side::Majority, 20, Some(30)),
            write(3, Side::Majority, 40, Some(50)),
            // This write's outcome is unknown.
            write(4, Side::Majority, 5, None),
        ]);
        let check = |values: &[i64], begin, versions, micros| {
            let expected = Staleness { versions, age: Duration::from_micros(micros) };
            assert_eq!(ledger.staleness(KEY, values, Moment(begin)), expected);
        };
        check(&[3], 100, 0, 0);
        check(&[1], 100, 2, 70);
        check(&[1], 45, 1, 15);
        check(&[1], 25, 0, 0);
        check(&[], 45, 2, 35);
        check(&[1, 3], 100, 0, 0);
        check(&[4], 100, 0, 0);
    }

    #[test]
    fn write_replaced_by_a_later_one_is_not_lost() {
        let ledger = Ledger::from_samples(&[
            write(1, Side::Majority, 110, Some(120)),
            write(2, Side::Majority, 130, Some(140)),
            write(3, Side::Minority, 150, Some(160)),
        ]);
        let lost = |final_values: &[i64]| ledger.lost(KEY, final_values, Some(PARTITION));
        assert_eq!(lost(&[2, 3]), [0; 0]);
        // The other side cannot have seen it.
        assert_eq!(lost(&[3]), [1, 2]);
        assert_eq!(lost(&[2]), [3]);
        // Write 1 cannot replace write 2, which came after it.
        assert_eq!(lost(&[1, 3]), [2]);
        assert_eq!(lost(&[]), [1, 2, 3]);
        // Without a partition, the latest write may have seen all others.
        assert_eq!(ledger.lost(KEY, &[3], None), [0; 0]);
    }

    #[test]
    fn writes_cannot_replace_across_the_partition() {
        let before = write(1, Side::Majority, 50, Some(60));
        let within = write(2, Side::Minority, 150, Some(160));
        let after = write(3, Side::Majority, 190, Some(210));
        let ledger = Ledger::from_samples(&[before, within, after]);
        assert_eq!(ledger.lost(KEY, &[2, 3], Some(PARTITION)), [0; 0]);
        assert_eq!(ledger.lost(KEY, &[2], Some(PARTITION)), [3]);
        assert_eq!(ledger.lost(KEY, &[3], Some(PARTITION)), [0; 0]);
    }

    #[test]
    fn rejected_values_count_as_unwritten() {
        let mut refused = write(1, Side::Majority, 0, None);
        refused.may_apply = false;
        let ledger = Ledger::from_samples(&[refused, write(2, Side::Majority, 0, None)]);
        assert_eq!(ledger.count_unwritten(KEY, &[1, 2, 7]), 2);
        assert_eq!(ledger.acknowledged(KEY), 0);
        assert!(!ledger.is_contended(KEY));
    }
}
