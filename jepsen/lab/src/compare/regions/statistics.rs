//! Computes latency and availability by level, region and phase.

use std::time::Duration;

use quorate_types::percentile::per_mille;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::calls::{Call, PROBES};
use super::{LEADER_REGION, Phase};
use crate::compare::table::{percent, time};
use crate::regions::REGIONS;
use crate::results::Outcome;

/// The table's column headings.
pub const REGION_HEADINGS: [&str; 11] = [
    "call",
    "region",
    "local",
    "p99",
    "regions",
    "p99",
    "partitioned",
    "p99",
    "served",
    "resumes",
    "healed p99",
];

/// What the columns mean.
pub const REGION_LEGEND: &str = "\
Round trips: eu to us 20 ms, us to asia 80 ms, eu to asia 150 ms. The leaders are in eu, which gets
isolated. LOCAL, REGIONS, PARTITIONED: median and P99 latency of served calls without inter-region latency,
with it, and during the partition. SERVED: share of calls served during the partition. RESUMES: time from
the start of the partition until a call started after it was served.";

/// The statistics of one phase.
#[derive(Clone, Debug, Serialize)]
pub(in crate::compare) struct PhaseStats {
    pub(in crate::compare) phase: &'static str,
    calls: usize,
    served: usize,
    /// The served calls that used a lower rung of a ladder.
    served_lower: usize,
    pub(in crate::compare) p50_ms: Option<f64>,
    pub(in crate::compare) p99_ms: Option<f64>,
    /// The time from the start of the phase to the first successful response.
    first_served_ms: Option<f64>,
}

impl PhaseStats {
    fn from_calls<'a>(phase: Phase, calls: impl Iterator<Item = &'a Call>) -> Self {
        let started =
            |call: &'a Call| Some((call, call.started.filter(|entry| entry.0 == phase)?.1));
        let calls: Vec<_> = calls.filter_map(started).collect();
        let served = || calls.iter().filter(|(call, _)| call.rung.is_some());
        let took: Vec<Duration> = served().map(|(call, _)| call.took).collect();
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        Self {
            phase: phase.name(),
            calls: calls.len(),
            served: took.len(),
            served_lower: served().filter(|(call, _)| call.rung > Some(0)).count(),
            p50_ms: per_mille(took.clone(), 500).map(ms),
            p99_ms: per_mille(took, 990).map(ms),
            first_served_ms: served().map(|(call, since)| *since + call.took).min().map(ms),
        }
    }

    /// The share of calls that were served, formatted as a percentage.
    pub(in crate::compare) fn share(&self) -> String {
        percent((self.calls > 0).then(|| self.served as f64 / self.calls as f64))
    }
}

/// One kind of call in one region.
#[derive(Clone, Debug, Serialize)]
pub(in crate::compare) struct Row {
    pub(in crate::compare) call: String,
    region: &'static str,
    /// In the order of [`Phase::ALL`].
    pub(in crate::compare) phases: [PhaseStats; 4],
}

/// The results of a multi-region comparison.
#[derive(Clone, Debug)]
pub struct RegionResults {
    /// Ordered by call, then by region.
    pub(in crate::compare) rows: Vec<Row>,
    /// The reasons why the cluster did not converge.
    problems: Vec<String>,
    acknowledged: usize,
    lost: usize,
}

impl RegionResults {
    pub(super) fn from_calls(calls: &[Call], problems: Vec<String>, lost: usize) -> Self {
        let row = |probe: usize, region: usize| {
            let stream_calls =
                || calls.iter().filter(|call| (call.probe, call.region) == (probe, region));
            Row {
                call: PROBES[probe].name(),
                region: REGIONS[region],
                phases: Phase::ALL.map(|phase| PhaseStats::from_calls(phase, stream_calls())),
            }
        };
        let streams = (0..PROBES.len())
            .flat_map(|probe| (0..REGIONS.len()).map(move |region| (probe, region)));
        Self {
            rows: streams.map(|(probe, region)| row(probe, region)).collect(),
            problems,
            acknowledged: calls.iter().filter_map(Call::acknowledged_key).count(),
            lost,
        }
    }

    /// The longest time until any level was served again in the remaining regions; `None` if one never was.
    fn failover_ms(&self) -> Option<f64> {
        let remaining = self.rows.iter().filter(|row| row.region != REGIONS[LEADER_REGION]);
        let mut firsts =
            remaining.map(|row| row.phases[Phase::Partitioned as usize].first_served_ms);
        firsts.try_fold(0.0, |longest: f64, first| Some(longest.max(first?)))
    }

    /// Broken if a write was lost or the cluster did not converge. Open (inconclusive) if no write was
    /// acknowledged or the remaining regions did not resume every level.
    pub fn outcome(&self) -> Outcome {
        if self.lost > 0 || !self.problems.is_empty() {
            Outcome::Broken
        } else if self.acknowledged == 0 || self.failover_ms().is_none() {
            Outcome::Open
        } else {
            Outcome::Held
        }
    }

    /// The table's rows, with the columns of [`REGION_HEADINGS`].
    pub fn table(&self) -> Vec<Vec<String>> {
        let format_ms = |ms: Option<f64>| ms.map_or("-".to_owned(), time);
        let cells = |row: &Row| {
            let [near, far, cut, healed] = &row.phases;
            let is_first = row.region == REGIONS[0];
            let mut cells = vec![
                if is_first { row.call.clone() } else { String::new() },
                row.region.to_owned(),
            ];
            cells.extend(
                [near, far, cut]
                    .iter()
                    .flat_map(|entry| [format_ms(entry.p50_ms), format_ms(entry.p99_ms)]),
            );
            cells.extend([cut.share(), format_ms(cut.first_served_ms), format_ms(healed.p99_ms)]);
            cells
        };
        self.rows.iter().map(cells).collect()
    }

    /// The verdict on one line, followed by one line per problem.
    pub fn summary(&self) -> String {
        let failover = match self.failover_ms() {
            Some(ms) => format!("the other regions served every level after {}", time(ms)),
            None => "the other regions did not serve every level".to_owned(),
        };
        let (outcome, home) = (self.outcome().label(), REGIONS[LEADER_REGION]);
        let (lost, acknowledged) = (self.lost, self.acknowledged);
        let first = format!(
            "{outcome}: without {home}, {failover}; {lost} of {acknowledged} acknowledged writes were lost"
        );
        [&[first], &self.problems[..]].concat().join("\n")
    }

    /// The contents of `results.json`.
    pub fn to_json(&self) -> Json {
        json!({
            "outcome": self.outcome().name(),
            "cut_region": REGIONS[LEADER_REGION],
            "goes_on_ms": self.failover_ms(),
            "acknowledged": self.acknowledged,
            "lost": self.lost,
            "problems": self.problems,
            "rows": self.rows,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls_during_partition(since_ms: u64) -> Vec<Call> {
        let call = |stream: usize| Call {
            probe: stream / REGIONS.len(),
            region: stream % REGIONS.len(),
            started: Some((Phase::Partitioned, Duration::from_millis(since_ms))),
            took: Duration::from_millis(100),
            rung: (stream % REGIONS.len() != LEADER_REGION).then_some(0),
            key: stream.to_string(),
        };
        (0..PROBES.len() * REGIONS.len()).map(call).collect()
    }

    #[test]
    fn failover_time_is_that_of_the_slowest_level() {
        let mut calls = calls_during_partition(400);
        calls[1].took = Duration::from_millis(1600);
        let results = RegionResults::from_calls(&calls, Vec::new(), 0);
        assert_eq!((results.failover_ms(), results.outcome()), (Some(2000.0), Outcome::Held));
        assert_eq!(RegionResults::from_calls(&calls, Vec::new(), 1).outcome(), Outcome::Broken);
        calls[1].rung = None;
        assert_eq!(RegionResults::from_calls(&calls, Vec::new(), 0).outcome(), Outcome::Open);
    }
}
