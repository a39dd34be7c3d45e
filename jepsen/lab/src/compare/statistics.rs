//! Computes metrics from samples: phases, percentiles, time to first success, staleness and time series.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_availability::Layout;
use quorate_types::{NodeId, Operation, per_mille};

use super::probe::{OperationKind, Probe, StalenessGuarantee, StoreKind};
use super::results::{Phase, Row, Shares, SideStats, StalenessStats, TimeSeries, WriteStats};
use super::sample::{CallOutcome, Key, Moment, Sample, Side, Span};
use super::sides::Sides;
use super::staleness::{Ledger, Staleness};

/// The bucket width of a time series.
const SLICE_MS: u64 = 500;
/// Tolerance for staleness, which clients measure: a read and an acknowledgement may cross in flight.
const AGE_SLACK: Duration = Duration::from_millis(50);

/// A call that is in flight at the heal and takes longer than this is assumed to have waited for it.
const HEAL_WAIT_THRESHOLD: Duration = Duration::from_millis(50);

/// The values that one final read returned for a key.
pub(crate) struct FinalRead {
    pub(crate) key: Key,
    pub(crate) values: Vec<i64>,
}

/// The inputs for a run's statistics.
pub(crate) struct Run<'a> {
    pub(crate) probes: &'a [Probe],
    pub(crate) rungs: Vec<usize>,
    pub(crate) samples: &'a [Sample],
    pub(crate) ledger: &'a Ledger,
    pub(crate) partition: Span,
    /// The measured interval: from the end of the warm-up to the end of the load.
    pub(crate) measured: Span,
    pub(crate) final_reads: &'a [FinalRead],
    /// The layout when the partition started, if the store has one, and the sides.
    pub(crate) layout: Option<(&'a Layout, &'a Sides)>,
}

/// A read and its staleness.
struct ReadStaleness<'a> {
    sample: &'a Sample,
    store: StoreKind,
    staleness: Staleness,
}

fn ms(time: Duration) -> f64 {
    // Round to a microsecond.
    (time.as_secs_f64() * 1e6).round() / 1e3
}

impl Run<'_> {
    /// Computes one row per level.
    pub(crate) fn rows(&self) -> Vec<Row> {
        let row = |(probe, config): (usize, &Probe)| Row {
            act: config.act,
            level: config.level.clone(),
            is_linearizable: config.is_linearizable,
            rungs: self.rungs[probe],
            sides: Side::BOTH.map(|side| self.part(probe, side)),
            written: (config.act == OperationKind::Write).then(|| self.written(probe)),
        };
        self.probes.iter().enumerate().map(row).collect()
    }

    /// A call belongs to the phase in which it started, except that one in flight when the partition
    /// starts belongs to the partition. A call served after the heal never counts as served during the
    /// partition.
    fn phase_of(&self, sample: &Sample) -> usize {
        match sample {
            sample if sample.end < self.partition.begin => 0,
            sample if sample.is_done() && sample.end > self.partition.end => 2,
            sample if sample.begin < self.partition.end => 1,
            _ => 2,
        }
    }

    /// Counts a call as unanswered if it started during the partition and waited for the heal.
    fn as_counted(&self, sample: &Sample) -> Sample {
        let mut counted = sample.clone();
        let spans_heal = sample.begin < self.partition.end && self.partition.end < sample.end;
        // A call served on a lower rung waited for the higher rungs, not for the heal.
        if spans_heal
            && sample.outcome.rung() == Some(0)
            && sample.end.since(sample.begin) > HEAL_WAIT_THRESHOLD
        {
            counted.outcome = CallOutcome::NoResponse;
            counted.problem = Some("answered only after the heal".to_owned());
        }
        counted
    }

    fn part(&self, probe: usize, side: Side) -> SideStats {
        let all = self.samples.iter();
        let own = |sample: &&Sample| {
            sample.probe == probe && sample.side == side && sample.begin >= self.measured.begin
        };
        let counted: Vec<Sample> = all.filter(own).map(|item| self.as_counted(item)).collect();
        let samples: Vec<&Sample> = counted.iter().collect();
        let aged = self.aged(&samples);
        let first = |from: Moment, until: Moment| {
            let span = Span { begin: from, end: until };
            let done = samples.iter().filter(|sample| sample.is_done());
            let ends = done.filter(|sample| span.contains(sample.begin) && sample.end <= until);
            let first = ends.map(|sample| sample.end).min();
            first.map(|end| ms(end.since(from)))
        };
        let mut problems = BTreeMap::new();
        for problem in samples.iter().filter_map(|item| item.problem.as_ref()) {
            *problems.entry(problem.clone()).or_default() += 1;
        }
        let (settled, settled_ranges) = self.settled(&samples);
        SideStats {
            settled,
            settled_ranges,
            predicted: self.predicted(probe, side),
            phases: [0, 1, 2].map(|number| {
                let samples = samples.iter();
                let samples = samples.filter(|sample| self.phase_of(sample) == number);
                phase(samples.copied(), self.rungs[probe])
            }),
            first_after_cut_ms: first(self.partition.begin, self.partition.end),
            first_after_heal_ms: first(self.partition.end, Moment::NEVER),
            silence_ms: ms(longest_outage(&samples, self.partition)),
            behind: [StoreKind::Strong, StoreKind::Eventual]
                .map(|store| staleness_stats(&aged, store)),
            problems,
            course: self.time_series(&samples, &aged),
        }
    }

    /// The share of the keys that was served in the second half of the partition, when elections are over, and the
    /// number of ranges that it covers. Each range counts by its weight, not by its calls.
    fn settled(&self, samples: &[&Sample]) -> (Option<Shares>, usize) {
        let weights = self.layout.map_or(vec![1.0], |(layout, _)| {
            layout.ranges.iter().map(|range| range.weight).collect()
        });
        let middle = Moment(self.partition.begin.0 / 2 + self.partition.end.0 / 2);
        let mut by_range: BTreeMap<usize, Vec<&Sample>> = BTreeMap::new();
        for &sample in samples {
            // Stand-ins serve the few keys that were written to them, even without a primary.
            let may_read_hint = sample.written.is_none()
                && self.probes[sample.key.probe()].reference_store == Some(StoreKind::Eventual)
                && matches!(sample.key, Key::Own { side, .. } if side == sample.side);
            if self.phase_of(sample) == 1 && sample.begin >= middle && !may_read_hint {
                by_range.entry(sample.key.range(weights.len())).or_default().push(sample);
            }
        }
        // A call that the heal overtook may just have been slow, so it counts only if its range has no other.
        for calls in by_range.values_mut() {
            if calls.iter().any(|call| call.end <= self.partition.end) {
                calls.retain(|call| call.end <= self.partition.end);
            }
        }
        let total: f64 = by_range.keys().map(|range| weights[*range]).sum();
        let share = |counts: fn(&Sample) -> bool| {
            let parts = by_range.iter().map(|(range, calls)| {
                let counted = calls.iter().filter(|call| counts(call)).count();
                weights[*range] * (counted as f64 / calls.len() as f64)
            });
            parts.sum::<f64>() / total
        };
        let shares = (total > 0.0).then(|| Shares {
            served: share(Sample::is_done),
            guaranteed: share(|call| call.outcome.rung() == Some(0) && !call.has_fallback),
        });
        (shares, by_range.len())
    }

    fn predicted(&self, probe: usize, side: Side) -> Option<Shares> {
        let ((layout, sides), probe) = (self.layout?, &self.probes[probe]);
        let nodes = Vec::from_iter(sides.nodes(side).iter().map(|node| NodeId(*node as u64)));
        let operation = match probe.act {
            OperationKind::Read => Operation::Read,
            OperationKind::Write => Operation::Write,
        };
        let share = layout.share(&nodes, operation, &probe.level.parse().ok()?)?;
        Some(Shares { served: share.served, guaranteed: share.guaranteed })
    }

    fn aged<'a>(&self, samples: &[&'a Sample]) -> Vec<ReadStaleness<'a>> {
        let reads = samples.iter().filter(|item| item.is_done() && item.written.is_none());
        let aged = |sample: &&'a Sample| {
            let store = self.probes[sample.key.probe()].reference_store?;
            let staleness = self.ledger.staleness(sample.key, &sample.read, sample.begin);
            Some(ReadStaleness { sample, store, staleness })
        };
        reads.filter_map(aged).collect()
    }

    fn time_series(&self, samples: &[&Sample], aged: &[ReadStaleness<'_>]) -> TimeSeries {
        let measured = self.measured.end.since(self.measured.begin).as_millis();
        let slices = usize::try_from(measured.div_ceil(u128::from(SLICE_MS))).unwrap_or(0);
        let index = |sample: &Sample| {
            let after = sample.begin.since(self.measured.begin).as_millis();
            usize::try_from(after / u128::from(SLICE_MS)).unwrap_or(usize::MAX)
        };
        let mut time_series = TimeSeries { slice_ms: SLICE_MS, ..TimeSeries::default() };
        for counts in [
            &mut time_series.done,
            &mut time_series.lower,
            &mut time_series.refused,
            &mut time_series.silent,
        ] {
            counts.resize(slices, 0);
        }
        let mut latencies = vec![Vec::new(); slices];
        for sample in samples.iter().filter(|sample| index(sample) < slices) {
            let counts = match sample.outcome {
                CallOutcome::Done { rung: 0 } => &mut time_series.done,
                CallOutcome::Done { .. } => &mut time_series.lower,
                CallOutcome::Refused => &mut time_series.refused,
                CallOutcome::NoResponse => &mut time_series.silent,
            };
            counts[index(sample)] += 1;
            if sample.is_done() {
                latencies[index(sample)].push(sample.end.since(sample.begin));
            }
        }
        for latencies in latencies {
            time_series.max_ms.push(latencies.iter().max().copied().map(ms));
            time_series.p50_ms.push(per_mille(latencies, 500).map(ms));
        }
        time_series.behind_ms = [StoreKind::Strong, StoreKind::Eventual].map(|store| {
            let mut oldest: Vec<Option<f64>> = vec![None; slices];
            for aged in aged.iter().filter(|aged| aged.store == store) {
                if let Some(oldest) = oldest.get_mut(index(aged.sample)) {
                    let age = ms(aged.staleness.age);
                    *oldest = Some(oldest.map_or(age, |other| age.max(other)));
                }
            }
            oldest
        });
        time_series
    }

    fn written(&self, probe: usize) -> WriteStats {
        let mut stats = WriteStats::default();
        for key in self.ledger.keys() {
            if key.probe() != probe {
                continue;
            }
            stats.acknowledged += self.ledger.acknowledged(key);
            stats.lost += self.lost(key);
            if self.ledger.is_contended(key) {
                stats.contended_keys += 1;
                let several = |read: &FinalRead| read.key == key && read.values.len() > 1;
                stats.conflicts += usize::from(self.final_reads.iter().any(several));
            }
        }
        stats
    }

    /// The most acknowledged writes of a key that any one final read has lost.
    fn lost(&self, key: Key) -> usize {
        let reads = self.final_reads.iter().filter(|read| read.key == key);
        let lost =
            reads.map(|read| self.ledger.lost(key, &read.values, Some(self.partition)).len());
        lost.max().unwrap_or(0)
    }

    /// Counts values that were read but never written.
    pub(crate) fn count_unwritten(&self) -> usize {
        let reads = self.samples.iter();
        let during = reads.map(|item| self.ledger.count_unwritten(item.key, &item.read));
        let final_reads = self.final_reads.iter();
        let final_reads =
            final_reads.map(|item| self.ledger.count_unwritten(item.key, &item.values));
        during.chain(final_reads).sum()
    }

    /// Describes the reads that were staler than their level allows.
    pub(crate) fn staleness_violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for (index, probe) in self.probes.iter().enumerate() {
            let longest = match probe.guarantee {
                StalenessGuarantee::None => continue,
                StalenessGuarantee::Fresh => Duration::ZERO,
                StalenessGuarantee::Bounded { age_ms } => Duration::from_millis(age_ms) + AGE_SLACK,
            };
            let reads: Vec<&Sample> =
                self.samples.iter().filter(|item| item.probe == index).collect();
            let strong = self.aged(&reads).into_iter();
            let strong = strong.filter(|aged| aged.store == StoreKind::Strong);
            let ages = strong.map(|aged| aged.staleness.age);
            let old: Vec<Duration> = ages.filter(|age| *age > longest).collect();
            if let Some(oldest) = old.iter().max() {
                let (count, level) = (old.len(), &probe.level);
                violations.push(format!(
                    "{count} reads at {level} were too stale, by up to {oldest:.1?}"
                ));
            }
        }
        violations
    }
}

fn phase<'a>(samples: impl Iterator<Item = &'a Sample>, rungs: usize) -> Phase {
    let mut phase = Phase { done: vec![0; rungs], ..Phase::default() };
    let mut latencies = Vec::new();
    for sample in samples {
        phase.calls += 1;
        match sample.outcome {
            CallOutcome::Done { rung } => {
                let lowest = rungs.saturating_sub(1);
                phase.done[usize::try_from(rung).unwrap_or(lowest).min(lowest)] += 1;
                latencies.push(sample.end.since(sample.begin));
            }
            CallOutcome::Refused => phase.refused += 1,
            CallOutcome::NoResponse => phase.silent += 1,
        }
    }
    phase.p50_ms = per_mille(latencies.clone(), 500).map(ms);
    phase.p99_ms = per_mille(latencies, 990).map(ms);
    phase
}

/// The longest interval within `span` in which no call completed successfully.
fn longest_outage(samples: &[&Sample], span: Span) -> Duration {
    let done = samples.iter().filter(|sample| sample.is_done());
    let ends = done.map(|sample| sample.end);
    let mut moments: Vec<Moment> = ends.filter(|end| span.contains(*end)).collect();
    moments.extend([span.begin, span.end]);
    moments.sort_unstable();
    let gaps = moments.windows(2).map(|pair| pair[1].since(pair[0]));
    gaps.max().unwrap_or(Duration::ZERO)
}

fn staleness_stats(aged: &[ReadStaleness<'_>], store: StoreKind) -> Option<StalenessStats> {
    let of_store = aged.iter().filter(|aged| aged.store == store);
    let staleness: Vec<Staleness> = of_store.map(|aged| aged.staleness).collect();
    let ages: Vec<Duration> = staleness.iter().map(|staleness| staleness.age).collect();
    Some(StalenessStats {
        reads: staleness.len() as u64,
        stale: staleness.iter().filter(|item| item.versions > 0).count() as u64,
        max_ms: ms(*ages.iter().max()?),
        p50_ms: ms(per_mille(ages, 500)?),
        max_versions: staleness.iter().map(|staleness| staleness.versions).max()?,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use crate::compare::statistics::*;

    const OWN: Key = Key::Own { probe: 1, side: Side::Majority, number: 0 };
    const SHARED: Key = Key::Shared { probe: 1, round: 0 };
    const PARTITION: Span = Span { begin: Moment(1_000_000), end: Moment(2_000_000) };

    fn probes() -> Vec<Probe> {
        vec![
            Probe::read("linearizable", StalenessGuarantee::Fresh),
            Probe::write("linearizable", Some(StoreKind::Strong)),
        ]
    }

    fn call(probe: usize, side: Side, begin_ms: i64, took_ms: i64, outcome: CallOutcome) -> Sample {
        Sample {
            probe,
            side,
            node: 1,
            key: OWN,
            begin: Moment(begin_ms * 1_000),
            end: Moment((begin_ms + took_ms) * 1_000),
            outcome,
            may_apply: false,
            has_fallback: false,
            written: None,
            read: Vec::new(),
            problem: (!matches!(outcome, CallOutcome::Done { .. }))
                .then(|| "no majority".to_owned()),
        }
    }

    const DONE: CallOutcome = CallOutcome::Done { rung: 0 };

    fn rows(samples: &[Sample], final_reads: &[FinalRead]) -> (Vec<Row>, Vec<String>) {
        let probes = probes();
        let ledger = Ledger::from_samples(samples);
        let run = Run {
            probes: &probes,
            rungs: vec![1, 1],
            samples,
            ledger: &ledger,
            partition: PARTITION,
            measured: Span { begin: Moment(0), end: Moment(3_000_000) },
            final_reads,
            layout: None,
        };
        (run.rows(), run.staleness_violations())
    }

    #[test]
    fn call_that_waits_for_the_heal_counts_as_unserved() {
        let calls =
            [(1_400, 700), (1_995, 10)].map(|(at, took)| call(0, Side::Minority, at, took, DONE));
        let part = &rows(&calls, &[]).0[0].sides[Side::Minority.index()];
        assert_eq!(part.phases.each_ref().map(Phase::served), [None, Some(0.0), Some(1.0)]);
        assert_eq!(part.first_after_cut_ms, None);
        assert_eq!(part.course.silent, [0, 0, 1, 0, 0, 0]);
    }

    #[test]
    fn settled_share_omits_the_first_half_and_calls_that_the_heal_overtook() {
        let read = |at, took, outcome| call(0, Side::Minority, at, took, outcome);
        let settled = |calls: &[Sample]| rows(calls, &[]).0[0].sides[1].settled;
        let (early, late) = (read(1_100, 10, CallOutcome::Refused), read(1_900, 200, DONE));
        let fallback = Sample { has_fallback: true, ..read(1_700, 10, DONE) };
        let calls = [early, read(1_600, 10, DONE), fallback, late.clone()];
        assert_eq!(settled(&calls), Some(Shares { served: 1.0, guaranteed: 0.5 }));
        assert_eq!(settled(&[late]), Some(Shares { served: 0.0, guaranteed: 0.0 }));
    }

    #[test]
    fn calls_are_assigned_to_phases() {
        let minority = Side::Minority;
        let (rows, violations) = rows(
            &[
                // This call is in the warm-up, so it does not count.
                call(0, minority, -100, 50, DONE),
                call(0, minority, 100, 10, DONE),
                call(0, minority, 990, 100, CallOutcome::NoResponse),
                call(0, minority, 1_200, 300, CallOutcome::Refused),
                call(0, minority, 1_400, 20, DONE),
                call(0, minority, 1_900, 10, CallOutcome::Refused),
                call(0, minority, 2_250, 30, DONE),
            ],
            &[],
        );
        let part = &rows[0].sides[Side::Minority.index()];
        let counts = |phase: &Phase| (phase.calls, phase.done[0], phase.refused, phase.silent);
        assert_eq!(part.phases.each_ref().map(counts), [(1, 1, 0, 0), (4, 1, 2, 1), (1, 1, 0, 0)]);
        assert_eq!(part.phases[1].served(), Some(0.25));
        assert_eq!(part.phases[1].p99_ms, Some(20.0));
        assert_eq!(part.first_after_cut_ms, Some(420.0));
        assert_eq!(part.first_after_heal_ms, Some(280.0));
        assert_eq!(part.silence_ms, 580.0);
        assert_eq!(part.problems["no majority"], 3);
        assert_eq!(part.course.done, [1, 0, 1, 0, 1, 0]);
        assert_eq!(part.course.refused, [0, 0, 1, 1, 0, 0]);
        assert_eq!(rows[0].sides[0].phases[1].served(), None);
        assert_eq!(violations, [""; 0]);
    }

    #[test]
    fn stale_read_is_reported_with_its_age() {
        let write = |value, begin_ms| Sample {
            written: Some(value),
            ..call(1, Side::Majority, begin_ms, 10, DONE)
        };
        let read = |begin_ms, values: &[i64]| Sample {
            read: values.to_vec(),
            ..call(0, Side::Minority, begin_ms, 5, DONE)
        };
        let samples =
            [write(1, 100), write(2, 1_100), write(3, 1_200), read(200, &[1]), read(1_500, &[1])];
        let (rows, violations) = rows(&samples, &[]);
        let staleness = rows[0].sides[1].behind[0].clone().unwrap();
        assert_eq!((staleness.reads, staleness.stale, staleness.max_versions), (2, 1, 2));
        assert_eq!(staleness.max_ms, 390.0);
        assert_eq!(rows[0].sides[1].behind[1], None);
        let time_series = &rows[0].sides[1].course;
        assert_eq!(time_series.behind_ms[0][3], Some(390.0));
        assert_eq!(violations, ["1 reads at linearizable were too stale, by up to 390.0ms"]);
    }

    #[test]
    fn final_reads_detect_lost_writes_and_conflicts() {
        let write = |value, side| Sample {
            written: Some(value),
            key: SHARED,
            ..call(1, side, 1_100 + value, 10, DONE)
        };
        let samples = [write(1, Side::Majority), write(2, Side::Minority)];
        let final_reads = |values: &[i64]| FinalRead { key: SHARED, values: values.to_vec() };
        let stats =
            |final_reads: &[FinalRead]| rows(&samples, final_reads).0[1].written.clone().unwrap();
        let both = stats(&[final_reads(&[1, 2]), final_reads(&[1, 2])]);
        assert_eq!((both.acknowledged, both.lost), (2, 0));
        assert_eq!((both.contended_keys, both.conflicts), (1, 1));
        // One of the final reads lacks a value.
        let item = stats(&[final_reads(&[1, 2]), final_reads(&[2])]);
        assert_eq!(item.lost, 1);
    }
}
