//! Benchmark results: counts, and a latency histogram with three significant digits.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// Maximum number of distinct error messages to keep. Further errors are only counted.
const ERROR_KINDS_MAX: usize = 16;
/// Longer latencies are clamped to this.
const LATENCY_MAX: Duration = Duration::from_secs(86_400);
/// Precision of recorded latencies.
const SIGNIFICANT_DIGITS: u8 = 3;

/// Records the requests of one client.
#[derive(Clone, Debug)]
pub struct Recorder {
    latency_us: Histogram<u64>,
    errors: u64,
    messages: BTreeMap<String, u64>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            latency_us: Histogram::new(SIGNIFICANT_DIGITS)
                .expect("three significant digits are supported"),
            errors: 0,
            messages: BTreeMap::new(),
        }
    }
}

impl Recorder {
    /// Records a successful request and its latency.
    pub fn record_success(&mut self, latency: Duration) {
        let micros = latency.min(LATENCY_MAX).as_micros() as u64;
        self.latency_us
            .record(micros.max(1))
            .expect("the histogram resizes to fit any clamped latency");
    }

    /// Records a failed request.
    pub fn record_failure(&mut self, message: String) {
        self.errors += 1;
        self.count_message(message, 1);
    }

    fn count_message(&mut self, message: String, count: u64) {
        if self.messages.len() < ERROR_KINDS_MAX || self.messages.contains_key(&message) {
            *self.messages.entry(message).or_default() += count;
        }
    }

    /// Adds the records of another recorder.
    pub fn merge(&mut self, other: Self) {
        self.latency_us
            .add(&other.latency_us)
            .expect("a resizing histogram can add any other of the same precision");
        self.errors += other.errors;
        for (message, count) in other.messages {
            self.count_message(message, count);
        }
    }

    /// Computes the final report.
    pub fn report(self, elapsed: Duration) -> Report {
        let quantile = |q| self.latency_us.value_at_quantile(q);
        let ops = self.latency_us.len();
        let mut messages: Vec<(String, u64)> = self.messages.into_iter().collect();
        messages.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Report {
            ops,
            errors: self.errors,
            ops_per_second: ops as f64 / elapsed.as_secs_f64().max(f64::MIN_POSITIVE),
            elapsed,
            p50_us: quantile(0.5),
            p90_us: quantile(0.9),
            p99_us: quantile(0.99),
            p999_us: quantile(0.999),
            max_us: self.latency_us.max(),
            mean_us: self.latency_us.mean(),
            messages,
        }
    }
}

/// The result of a measurement. Latencies cover successful requests only.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// Requests that succeeded.
    pub ops: u64,
    /// Requests that failed.
    pub errors: u64,
    /// Successful requests per second of measured time.
    pub ops_per_second: f64,
    /// Time from the first measured request to the last response.
    pub elapsed: Duration,
    /// Median latency in microseconds.
    pub p50_us: u64,
    /// 90th percentile latency in microseconds.
    pub p90_us: u64,
    /// 99th percentile latency in microseconds.
    pub p99_us: u64,
    /// 99.9th percentile latency in microseconds.
    pub p999_us: u64,
    /// Maximum latency in microseconds.
    pub max_us: u64,
    /// Mean latency in microseconds.
    pub mean_us: f64,
    /// Error messages with their counts, most frequent first.
    pub messages: Vec<(String, u64)>,
}

impl Report {
    /// Converts the report to JSON. Callers add the details of the setup.
    pub fn json(&self) -> Value {
        let messages = self.messages.iter();
        let messages = messages.map(|(message, count)| json!({"message": message, "count": count}));
        json!({
            "ops": self.ops,
            "errors": self.errors,
            "error_messages": Value::from_iter(messages),
            "ops_per_s": rounded(self.ops_per_second),
            "elapsed_s": rounded(self.elapsed.as_secs_f64()),
            "latency_us": {
                "p50": self.p50_us,
                "p90": self.p90_us,
                "p99": self.p99_us,
                "p999": self.p999_us,
                "max": self.max_us,
                "mean": rounded(self.mean_us),
            },
        })
    }
}

/// Rounds to one decimal place, as further digits are noise.
fn rounded(number: f64) -> f64 {
    (number * 10.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_has_the_fields_of_the_interface() {
        let mut one = Recorder::default();
        for micros in 1..=1000 {
            one.record_success(Duration::from_micros(micros));
        }
        let mut other = Recorder::default();
        other.record_failure("no".to_owned());
        other.record_failure("no".to_owned());
        one.merge(other);
        let report = one.report(Duration::from_secs(2));
        assert_eq!(report.messages, [("no".to_owned(), 2)]);
        let json = report.json();
        assert_eq!(json["ops"], 1000);
        assert_eq!(json["errors"], 2);
        assert_eq!(json["error_messages"], json!([{"message": "no", "count": 2}]));
        assert_eq!(json["ops_per_s"], 500.0);
        assert_eq!(json["latency_us"]["p50"], 500);
        assert_eq!(json["latency_us"]["p99"], 990);
        assert_eq!(json["latency_us"]["p999"], 999);
        assert_eq!(json["latency_us"]["max"], 1000);
    }

    #[test]
    fn messages_are_bounded() {
        let mut recorder = Recorder::default();
        for n in 0..1000 {
            recorder.record_failure(format!("message {n}"));
        }
        let report = recorder.report(Duration::from_secs(1));
        assert_eq!((report.errors, report.messages.len()), (1000, ERROR_KINDS_MAX));
    }
}
