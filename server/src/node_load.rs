//! Measures this process's CPU usage and the growth of its data directory, as input for deciding whether the
//! cluster needs another node.
//!
//! Only real processes measure their load, because a simulated node must depend on its seed alone.

use std::collections::VecDeque;
use std::num::NonZero;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::available_parallelism;
use std::time::Duration;

use quorate_platform::platform;
use quorate_raft::NodeLoad;
use tokio::sync::watch;
use tokio::time::Instant;
use walkdir::WalkDir;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// CPU usage is averaged over this window, so that a burst does not call for another node.
const CPU_WINDOW: Duration = Duration::from_secs(5 * 60);
/// Measuring the directory is infrequent because it visits every file.
const DIR_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// A full day, to cover both busy and idle hours.
const GROWTH_WINDOW: Duration = Duration::from_secs(DAY_SECONDS);
/// Log files come and go, so growth over a shorter time is not meaningful.
const GROWTH_SPAN_MIN: Duration = Duration::from_secs(3 * 60 * 60);

const DAY_SECONDS: u64 = 24 * 60 * 60;
/// The unit of the block count that `stat` reports.
const BLOCK_BYTES: u64 = 512;

const CPU_METRIC: &str = "quorate_processor_share";

/// Measures this process and a directory until all receivers are dropped.
pub fn start(dir: PathBuf) -> watch::Receiver<NodeLoad> {
    let (sender, load) = watch::channel(NodeLoad::default());
    tokio::spawn(measure(dir, sender));
    load
}

async fn measure(dir: PathBuf, sender: watch::Sender<NodeLoad>) {
    let started = Instant::now();
    let mut busy = Trend::new(CPU_WINDOW);
    let mut size = Trend::new(GROWTH_WINDOW);
    let mut last_sized: Option<Instant> = None;
    while !sender.is_closed() {
        let at = started.elapsed();
        if let Some(seconds) = platform().cpu_time().map(|time| time.as_secs_f64()) {
            busy.add(at, seconds);
        }
        if last_sized.is_none_or(|last_sized| last_sized.elapsed() >= DIR_INTERVAL) {
            let dir = dir.clone();
            // On failure, the next iteration tries again.
            if let Ok(bytes) = tokio::task::spawn_blocking(move || disk_usage_bytes(&dir)).await {
                size.add(at, bytes as f64);
            }
            last_sized = Some(Instant::now());
        }
        let load = load(&busy, &size);
        if let Some(share) = load.cpu_share {
            metrics::gauge!(CPU_METRIC).set(share);
        }
        if let Some(bytes) = platform().resident_bytes().map(|bytes| bytes as f64) {
            metrics::gauge!("quorate_resident_memory_bytes").set(bytes);
        }
        sender.send_replace(load);
        quorate_timers::next_round(SAMPLE_INTERVAL).await;
    }
}

fn load(busy: &Trend, size: &Trend) -> NodeLoad {
    // `available_parallelism` rounds a container's limit to whole CPUs.
    let cpus = available_parallelism().map_or(1, NonZero::get) as f64;
    let cpus = platform().cpu_limit().filter(|limit| *limit < cpus + 1.0).unwrap_or(cpus);
    let share = busy.rate_per_second(SAMPLE_INTERVAL);
    let growth = size.rate_per_second(GROWTH_SPAN_MIN);
    NodeLoad {
        cpu_share: share.map(|seconds| (seconds / cpus).clamp(0.0, 1.0)),
        data_bytes: size.last().unwrap_or(0.0) as u64,
        growth_bytes_a_day: growth.map(|bytes| (bytes * DAY_SECONDS as f64) as i64),
        ..NodeLoad::default()
    }
}

/// A sliding window of readings, used to compute a rate of change.
#[derive(Debug)]
struct Trend {
    window: Duration,
    /// Pairs of time and value, oldest first.
    readings: VecDeque<(Duration, f64)>,
}

impl Trend {
    fn new(window: Duration) -> Trend {
        Trend { window, readings: VecDeque::new() }
    }

    fn add(&mut self, at: Duration, value: f64) {
        self.readings.push_back((at, value));
        // Keep one reading from before the window, so that the readings span all of it.
        let is_old = |(read, _): &(Duration, f64)| at.saturating_sub(*read) >= self.window;
        while self.readings.get(1).is_some_and(is_old) {
            self.readings.pop_front();
        }
    }

    fn last(&self) -> Option<f64> {
        self.readings.back().map(|(_, value)| *value)
    }

    /// The change per second, or `None` until the readings span at least `seen_min`.
    fn rate_per_second(&self, seen_min: Duration) -> Option<f64> {
        let ((from, first), (to, last)) = (self.readings.front()?, self.readings.back()?);
        let span = to.saturating_sub(*from);
        let is_enough = !span.is_zero() && span >= seen_min;
        is_enough.then(|| (last - first) / span.as_secs_f64())
    }
}

/// The disk usage of a directory. Files that are deleted during the walk are skipped.
pub(crate) fn disk_usage_bytes(dir: &Path) -> u64 {
    let files = WalkDir::new(dir).into_iter().flatten();
    let blocks = files.filter_map(|file| Some(file.metadata().ok()?.blocks()));
    blocks.sum::<u64>().saturating_mul(BLOCK_BYTES)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn trend_covers_only_its_window() {
        let second = Duration::from_secs;
        let mut trend = Trend::new(second(10));
        assert_eq!(trend.rate_per_second(Duration::ZERO), None);
        trend.add(second(0), 0.0);
        assert_eq!(trend.rate_per_second(Duration::ZERO), None);
        trend.add(second(4), 8.0);
        assert_eq!(trend.rate_per_second(second(5)), None);
        assert_eq!(trend.rate_per_second(second(4)), Some(2.0));
        // From here on the value is constant.
        (5..=20).for_each(|at| trend.add(second(at), 8.0));
        assert_eq!(trend.rate_per_second(second(4)), Some(0.0));
        assert_eq!(trend.readings.len(), 11);
    }

    #[test]
    fn disk_usage_sums_all_files() {
        let dir = tempfile::tempdir().unwrap();
        let empty = disk_usage_bytes(dir.path());
        fs::create_dir(dir.path().join("log")).unwrap();
        fs::write(dir.path().join("log/1"), vec![1; 300_000]).unwrap();
        assert!(disk_usage_bytes(dir.path()) >= empty + 300_000);
        assert_eq!(disk_usage_bytes(&dir.path().join("absent")), 0);
    }
}
