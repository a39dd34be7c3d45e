//! Computes rates and latencies from two samples of a node's metrics.

use std::collections::BTreeMap;
use std::time::Instant;

/// Read-only operations. All others count as writes.
const READS: [&str; 8] = [
    "get",
    "scan",
    "history",
    "outcome",
    "await_converged",
    "lease_show",
    "etcd_range",
    "etcd_page",
];
const REQUESTS: &str = "quorate_gateway_requests_total";
const SECONDS: &str = "quorate_gateway_request_seconds_bucket";
const SYNCS: &str = "quorate_log_fsync_seconds_bucket";

/// One scrape of a node's metrics.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    at: Instant,
    /// Series by metric name, with their labels unparsed.
    values: BTreeMap<String, Vec<(String, f64)>>,
}

/// Activity between two samples. Latencies are in seconds, and `None` if there were no such operations.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Rates {
    /// Requests per second.
    pub(super) requests: f64,
    /// Rejected or failed requests per second.
    pub(super) failed: f64,
    pub(super) read_p50: Option<f64>,
    pub(super) read_p99: Option<f64>,
    pub(super) write_p50: Option<f64>,
    pub(super) write_p99: Option<f64>,
    pub(super) sync_p99: Option<f64>,
}

impl Sample {
    /// Parses the text of `/metrics`, skipping lines that are not samples.
    pub(super) fn read(text: &str, at: Instant) -> Sample {
        let mut values: BTreeMap<String, Vec<(String, f64)>> = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let Some((series, value)) = line.trim().rsplit_once(' ') else {
                continue;
            };
            let Ok(value) = value.parse() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let labels = labels.trim_end_matches('}').to_owned();
            let known = values.entry(name.to_owned()).or_default();
            known.push((labels, value));
        }
        Sample { at, values }
    }

    /// The value of a gauge without labels, or 0 if the node does not export it.
    pub(super) fn gauge(&self, name: &str) -> f64 {
        let values = self.values.get(name).into_iter().flatten();
        values.map(|(_, value)| value).sum()
    }

    /// Computes the rates since an earlier sample of the same node.
    pub(super) fn since(&self, earlier: &Sample) -> Rates {
        let seconds = (self.at - earlier.at).as_secs_f64().max(f64::EPSILON);
        let all = self.total_increase(earlier, REQUESTS, |_| true);
        let served =
            self.total_increase(earlier, REQUESTS, |labels| label(labels, "code") == Some("OK"));
        let is_read = |labels: &str| label(labels, "op").is_some_and(|op| READS.contains(&op));
        let quantile = |fraction, name, filter: &dyn Fn(&str) -> bool| {
            quantile(fraction, &self.buckets(earlier, name, filter))
        };
        Rates {
            requests: all / seconds,
            failed: (all - served) / seconds,
            read_p50: quantile(0.5, SECONDS, &is_read),
            read_p99: quantile(0.99, SECONDS, &is_read),
            write_p50: quantile(0.5, SECONDS, &|labels| !is_read(labels)),
            write_p99: quantile(0.99, SECONDS, &|labels| !is_read(labels)),
            sync_p99: quantile(0.99, SYNCS, &|_| true),
        }
    }

    /// The total increase of the matching counters. Counters reset to 0 when a node restarts.
    fn total_increase(&self, earlier: &Sample, name: &str, filter: impl Fn(&str) -> bool) -> f64 {
        let now = self.values.get(name).into_iter().flatten();
        now.filter(|(labels, _)| filter(labels))
            .map(|(labels, value)| increase(earlier, name, labels, *value))
            .sum()
    }

    /// The increase of each cumulative histogram bucket, sorted by upper bound.
    fn buckets(
        &self,
        earlier: &Sample,
        name: &str,
        filter: &dyn Fn(&str) -> bool,
    ) -> Vec<(f64, f64)> {
        let mut buckets: Vec<(f64, f64)> = Vec::new();
        for (labels, value) in self.values.get(name).into_iter().flatten() {
            let bound = label(labels, "le").and_then(|bound| match bound {
                "+Inf" => Some(f64::INFINITY),
                bound => bound.parse().ok(),
            });
            let Some(bound) = bound.filter(|_| filter(labels)) else {
                continue;
            };
            let increase = increase(earlier, name, labels, *value);
            match buckets.iter_mut().find(|(known, _)| *known == bound) {
                Some((_, count)) => *count += increase,
                None => buckets.push((bound, increase)),
            }
        }
        buckets.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        buckets
    }
}

fn increase(earlier: &Sample, name: &str, labels: &str, value: f64) -> f64 {
    let before = earlier.values.get(name).into_iter().flatten();
    let before = before.filter(|(known, _)| known == labels);
    let before = before.map(|(_, value)| *value).next().unwrap_or(0.0);
    if value < before { value } else { value - before }
}

/// Looks up a label's value in a comma-separated list.
fn label<'a>(labels: &'a str, name: &str) -> Option<&'a str> {
    let mut named = labels.split(',').filter_map(|one| one.split_once('='));
    let found = named.find(|(known, _)| *known == name);
    found.map(|(_, value)| value.trim_matches('"'))
}

/// Estimates a quantile by linear interpolation between bucket bounds.
fn quantile(fraction: f64, buckets: &[(f64, f64)]) -> Option<f64> {
    let (_, all) = buckets.last().filter(|(_, all)| *all > 0.0)?;
    let rank = all * fraction;
    let (mut below, mut counted) = (0.0, 0.0);
    for (bound, count) in buckets {
        if *count >= rank {
            // The last bucket has no upper bound to interpolate to.
            if bound.is_infinite() {
                return Some(below);
            }
            let share = (rank - counted) / (count - counted).max(f64::EPSILON);
            return Some(below + (bound - below) * share);
        }
        (below, counted) = (*bound, *count);
    }
    Some(below)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn text(gets: u64, slow: u64) -> String {
        let all = gets + slow;
        format!(
            "# HELP x\n\
             quorate_gateway_requests_total{{op=\"get\",level=\"stale\",code=\"OK\"}} {gets}\n\
             quorate_gateway_requests_total{{op=\"get\",level=\"none\",code=\"UNAVAILABLE\"}} {slow}\n\
             quorate_gateway_request_seconds_bucket{{op=\"get\",level=\"stale\",le=\"0.001\"}} {gets}\n\
             quorate_gateway_request_seconds_bucket{{op=\"get\",level=\"stale\",le=\"0.1\"}} {all}\n\
             quorate_gateway_request_seconds_bucket{{op=\"get\",level=\"stale\",le=\"+Inf\"}} {all}\n\
             quorate_engine_memory_bytes 7\n"
        )
    }

    #[test]
    fn rates_cover_interval_between_samples() {
        let begin = Instant::now();
        let before = Sample::read(&text(1_000, 0), begin);
        let after = Sample::read(&text(1_090, 10), begin + Duration::from_secs(2));
        let rates = after.since(&before);
        assert_eq!((rates.requests, rates.failed), (50.0, 5.0));
        assert!(rates.read_p50.is_some_and(|p50| p50 < 0.001), "{rates:?}");
        assert!(rates.read_p99.is_some_and(|p99| p99 > 0.05), "{rates:?}");
        assert_eq!(rates.write_p50, None);
        assert_eq!(after.gauge("quorate_engine_memory_bytes"), 7.0);
    }

    #[test]
    fn counters_reset_after_restart() {
        let begin = Instant::now();
        let before = Sample::read(&text(1_000, 0), begin);
        let after = Sample::read(&text(30, 0), begin + Duration::from_secs(1));
        assert_eq!(after.since(&before).requests, 30.0);
    }
}
