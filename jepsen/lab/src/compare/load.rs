//! The load generator: one stream of calls per level and side, at a fixed rate. It is open-loop: calls
//! start whether or not earlier ones have completed, so a stalled store cannot slow down the
//! measurement.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_workloads::Random;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::probe::OperationKind;
use super::sample::{Key, Moment, Sample, Side, Span};
use super::sides::Sides;
use super::target::{Call, Target};
use crate::error::LabError;

/// The minimum number of private keys of each write stream. It has one in every range.
const OWN_KEYS_MIN: usize = 2;
/// The percentage of writes that go to a key shared with the other side.
const SHARED_PERCENT: usize = 25;
/// How long a shared key is used before it is replaced by a new one.
const ROUND: Duration = Duration::from_secs(2);
/// Maximum calls in flight per stream, so that a slow store is not flooded.
const IN_FLIGHT_MAX: usize = 256;

/// The state shared by all streams.
pub(crate) struct Load {
    pub(crate) target: Arc<dyn Target>,
    pub(crate) sides: Sides,
    ranges: u16,
    /// The end of the warm-up, when measurement starts.
    epoch: Instant,
    values: AtomicI64,
    log: Mutex<SampleLog>,
}

/// Completed calls, kept in memory and also written to a file in case the lab dies.
struct SampleLog {
    samples: Vec<Sample>,
    file: File,
    failed: Option<io::Error>,
}

impl SampleLog {
    /// Records a call as one JSON line.
    fn write(&mut self, sample: Sample, key: &str) {
        let line = json!({
            "probe": sample.probe,
            "side": sample.side.name(),
            "node": sample.node,
            "key": key,
            "begin_us": sample.begin.0,
            "end_us": sample.end.0,
            "came_to": sample.outcome.name(),
            "rung": sample.outcome.rung(),
            "fallback": sample.has_fallback,
            "written": sample.written,
            "read": sample.read,
            "problem": sample.problem,
        });
        if let Err(error) = self.file.write_all(format!("{line}\n").as_bytes()) {
            self.failed.get_or_insert(error);
        }
        self.samples.push(sample);
    }
}

impl Load {
    /// Creates the load for a run. Measurement starts after `warm_up`.
    pub(crate) fn new(
        target: Arc<dyn Target>,
        sides: Sides,
        ranges: u16,
        warm_up: Duration,
        path: &Path,
    ) -> Result<Self, LabError> {
        Ok(Self {
            target,
            sides,
            ranges,
            epoch: Instant::now() + warm_up,
            values: AtomicI64::new(0),
            log: Mutex::new(SampleLog {
                samples: Vec::new(),
                file: File::create(path).map_err(|error| LabError::file(path, error))?,
                failed: None,
            }),
        })
    }

    /// The current time, relative to the start of measurement.
    pub(crate) fn now(&self) -> Moment {
        let now = Instant::now();
        match now.checked_duration_since(self.epoch) {
            Some(after) => Moment::after(after),
            None => Moment(-Moment::after(self.epoch - now).0),
        }
    }

    /// Returns all completed calls in order of their start, or the error if writing the file failed.
    pub(crate) fn take_samples(&self) -> Result<Vec<Sample>, io::Error> {
        let mut log = self.log.lock().expect("lock is not poisoned");
        if let Some(error) = log.failed.take() {
            return Err(error);
        }
        let mut samples = std::mem::take(&mut log.samples);
        samples.sort_by_key(|sample| sample.begin);
        Ok(samples)
    }

    async fn run_call(self: Arc<Self>, call: Call, side: Side, key: Key) {
        let begin = self.now();
        let result = self.target.perform(&call).await;
        let end = self.now();
        let sample = result.into_sample(&call, side, key, Span { begin, end });
        let log = self.log.lock();
        log.expect("lock is not poisoned").write(sample, &call.key);
    }
}

/// The calls of one level on one side.
struct Stream {
    load: Arc<Load>,
    probe: usize,
    side: Side,
    random: Random,
    /// The write probes whose keys are read.
    read_probes: Vec<usize>,
    /// The number of calls so far.
    turn: usize,
    /// The number of those calls that used a private key.
    own_turn: usize,
}

/// Starts all streams. They stop when `stopped` becomes true.
pub(crate) fn start(
    load: &Arc<Load>,
    rate_per_second: f64,
    seed: u64,
    stopped: &watch::Receiver<bool>,
) -> JoinSet<()> {
    let probes = load.target.probes();
    let streams = probes.len() * Side::BOTH.len();
    let interval = Duration::from_secs_f64(streams as f64 / rate_per_second);
    let read_probes = probes.iter().enumerate();
    let read_probes = read_probes.filter(|(_, probe)| probe.reference_store.is_some());
    let read_probes: Vec<usize> = read_probes.map(|(index, _)| index).collect();
    let mut running = JoinSet::new();
    for probe in 0..probes.len() {
        for side in Side::BOTH {
            let number = (probe * Side::BOTH.len() + side.index()) as u64;
            let stream = Stream {
                load: load.clone(),
                probe,
                side,
                random: Random::new(seed, 1 + number),
                read_probes: read_probes.clone(),
                turn: 0,
                own_turn: 0,
            };
            running.spawn(stream.run(interval, stopped.clone()));
        }
    }
    running
}

impl Stream {
    async fn run(mut self, interval: Duration, mut stopped: watch::Receiver<bool>) {
        let mut calls = JoinSet::new();
        // Stagger the streams so that they do not all call at once.
        let mut due = Instant::now() + self.random.between(Duration::ZERO, interval);
        loop {
            let ended = tokio::time::timeout_at(due.into(), stopped.wait_for(|stopped| *stopped));
            if ended.await.is_ok() {
                break;
            }
            while calls.try_join_next().is_some() {}
            if calls.len() < IN_FLIGHT_MAX {
                let (call, key) = self.next();
                calls.spawn(self.load.clone().run_call(call, self.side, key));
            }
            due += interval;
        }
        // Wait for the calls in flight; each has a timeout.
        calls.join_all().await;
    }

    fn next(&mut self) -> (Call, Key) {
        let nodes = self.load.sides.nodes(self.side);
        let act = self.load.target.probes()[self.probe].act;
        let kinds = self.read_probes.len() * Side::BOTH.len();
        let turn = self.turn;
        self.turn += 1;
        // Rotate so that every node gets every kind of key.
        let node = nodes[(turn + turn / kinds) % nodes.len()];
        let (key, value) = match act {
            OperationKind::Read => (self.key_to_read(), None),
            OperationKind::Write => {
                let value = self.load.values.fetch_add(1, Ordering::Relaxed) + 1;
                (self.key_to_write(), Some(value))
            }
        };
        let call = Call {
            probe: self.probe,
            side: Some(self.side),
            node,
            key: key.name(self.load.ranges),
            value,
        };
        (call, key)
    }

    /// The number of the next private key, and how often all of them have been used. Taking them in turn makes a
    /// few calls cover all ranges.
    fn next_own_key(&mut self) -> (usize, usize) {
        let (turn, keys) = (self.own_turn, usize::from(self.load.ranges).max(OWN_KEYS_MIN));
        self.own_turn += 1;
        (turn % keys, turn / keys)
    }

    /// Cycles through the keys of each side and store.
    fn key_to_read(&mut self) -> Key {
        let (number, cycle) = self.next_own_key();
        let kind = number + cycle;
        Key::Own {
            probe: self.read_probes[kind % self.read_probes.len()],
            side: Side::BOTH[kind / self.read_probes.len() % Side::BOTH.len()],
            number,
        }
    }

    fn key_to_write(&mut self) -> Key {
        let probe = self.probe;
        if self.random.percent(SHARED_PERCENT) {
            let rounds = Moment::after(ROUND).0;
            // The whole warm-up counts as one round.
            let round = usize::try_from(self.load.now().0.div_euclid(rounds) + 1).unwrap_or(0);
            return Key::Shared { probe, round };
        }
        Key::Own { probe, side: self.side, number: self.next_own_key().0 }
    }
}
