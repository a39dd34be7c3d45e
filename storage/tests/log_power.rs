//! Power failures at arbitrary points: acknowledged data survives, no unwritten data appears, and
//! order is preserved. On a disk that ignores syncs, the same check must fail.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::log_support::{Change, Model, open, simulate};
use quorate_seeds::seeds;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::log::{Done, LogEntry, LogError, LogId, LogOptions, NodeLog, Vote};

const GROUPS: u64 = 5;
const IN_FLIGHT_MAX: usize = 24;

/// The simulation state for one seed.
struct Simulation {
    rng: SeededRng,
    disk: SimDisk,
    /// The state after the last acknowledged change.
    acknowledged: Model,
    /// The expected in-memory state.
    current: Model,
    /// Changes since `acknowledged`, in the order of the log.
    in_flight: Vec<(u64, Change)>,
    /// The total number of changes acknowledged since the log was opened.
    acknowledgements: Arc<AtomicUsize>,
    /// The number of changes before those in `in_flight`.
    settled: usize,
    term: u64,
}

impl Simulation {
    fn new(seed: u64, ignores_syncs: bool) -> Self {
        let disk = SimDisk::new();
        disk.lie_about_sync(ignores_syncs);
        disk.set_sync_latency(Duration::from_micros(500));
        Self {
            rng: SeededRng::new(seed),
            disk,
            acknowledged: Model::default(),
            current: Model::default(),
            in_flight: Vec::new(),
            acknowledgements: Arc::default(),
            settled: 0,
            term: 1,
        }
    }

    fn options(&mut self) -> LogOptions {
        let mut options = LogOptions::small(16 << (10 + self.rng.below(3)));
        options.cache_bytes_max = self.rng.below(3) * 4000;
        options.segments_kept_target = 2 + self.rng.below(2) as usize;
        options.lazy_delay = Duration::from_millis(1 + self.rng.below(20));
        options
    }

    /// Records the changes of one request. The returned `Done` acknowledges them and all earlier
    /// ones.
    fn record_changes(&mut self, group: u64, changes: Vec<Change>) -> Done {
        for change in changes {
            self.current.apply(group, &change);
            self.in_flight.push((group, change));
        }
        let until = self.settled + self.in_flight.len();
        let acknowledgements = Arc::clone(&self.acknowledgements);
        Box::new(move |result| {
            if result.is_ok() {
                let before = acknowledgements.swap(until, Ordering::SeqCst);
                assert!(before <= until, "acknowledgements come in order");
            }
        })
    }

    fn apply_acknowledged(&mut self) {
        let settled = self.acknowledgements.load(Ordering::SeqCst);
        for (group, change) in self.in_flight.drain(..settled - self.settled) {
            self.acknowledged.apply(group, &change);
        }
        self.settled = settled;
    }

    fn request(&mut self, log: &NodeLog) {
        let id = self.rng.below(GROUPS);
        let group = log.group(id);
        let state = self.current.groups.get(&id).cloned().unwrap_or_default();
        let last = state.last().map_or(0, |last| last.index);
        match self.rng.below(100) {
            0..60 => {
                let entries = self.entries(last);
                let changes = entries.iter().cloned().map(Change::Entry).collect();
                let done = self.record_changes(id, changes);
                group.append(entries, done);
            }
            60..70 => {
                self.term += self.rng.below(2);
                let vote = Vote {
                    term: self.term,
                    node: self.rng.below(4),
                    committed: self.rng.percent(50),
                };
                let done = self.record_changes(id, vec![Change::Vote(vote)]);
                group.save_vote(vote, done);
            }
            70..78 => {
                let first = state.entries.keys().next().copied().unwrap_or(last);
                let keep = first + self.rng.below(last - first + 1);
                let keep = self.rng.percent(90).then_some(keep);
                let done = self.record_changes(id, vec![Change::Truncate(keep)]);
                group.truncate_after(keep, done);
            }
            78..96 => {
                let entries: Vec<_> = state.entries.values().collect();
                let Some(entry) = entries.get(self.rng.below(entries.len() as u64) as usize) else {
                    return;
                };
                let purge = LogId { term: entry.term, index: entry.index };
                let done = self.record_changes(id, vec![Change::Purge(purge)]);
                group.purge(purge, done);
            }
            96..99 => group.save_committed(state.last()),
            _ => {
                let done = self.record_changes(id, vec![Change::Remove]);
                log.remove_group(id, done);
            }
        }
    }

    fn entries(&mut self, last: u64) -> Vec<LogEntry> {
        let count = 1 + self.rng.below(4);
        (1..=count)
            .map(|number| {
                let len = match self.rng.below(10) {
                    0 => 2500,
                    1..4 => 600,
                    _ => 40,
                };
                let len = self.rng.below(len);
                let payload: Vec<u8> = (0..len).map(|_| self.rng.next_u64() as u8).collect();
                LogEntry { term: self.term, index: last + number, payload: payload.into() }
            })
            .collect()
    }

    /// Sends random requests to an open log, until they run out or the power fails.
    async fn work(&mut self, log: &NodeLog) -> Result<(), String> {
        if self.rng.percent(60) {
            self.disk.fail_power_after(self.rng.below(300));
        }
        let requests = self.rng.below(250);
        for _ in 0..requests {
            self.apply_acknowledged();
            if self.in_flight.len() < IN_FLIGHT_MAX {
                self.request(log);
            }
            match self.rng.below(10) {
                0..4 => {}
                4..8 => tokio::task::yield_now().await,
                8 => tokio::time::sleep(Duration::from_micros(self.rng.below(3000))).await,
                _ => self.compare_reads(log)?,
            }
            if self.disk.is_powered_off() {
                break;
            }
        }
        if self.rng.percent(20) {
            tokio::time::sleep(Duration::from_millis(self.rng.below(60))).await;
        }
        Ok(())
    }

    /// Checks that an open log reflects all requests, whether or not they are durable.
    fn compare_reads(&mut self, log: &NodeLog) -> Result<(), String> {
        if log.failed().is_some() || self.disk.is_powered_off() {
            return Ok(());
        }
        let id = self.rng.below(GROUPS);
        let seen =
            Model::from_log(log, std::iter::once(id)).map_err(|error| format!("read: {error}"))?;
        if seen.groups.get(&id) == self.current.groups.get(&id) {
            Ok(())
        } else {
            Err(format!("group {id} does not show what was written"))
        }
    }

    /// Checks that the reopened log equals the acknowledged state plus some prefix of the in-flight
    /// changes.
    fn compare_recovered(&mut self, log: &NodeLog) -> Result<(), String> {
        self.apply_acknowledged();
        let found = Model::from_log(log, 0..GROUPS).map_err(|error| format!("read: {error}"))?;
        let mut candidate = self.acknowledged.clone();
        let mut changes = std::mem::take(&mut self.in_flight).into_iter();
        while candidate != found {
            let Some((group, change)) = changes.next() else {
                return Err("the log does not match the acknowledged writes".to_owned());
            };
            candidate.apply(group, &change);
        }
        (self.acknowledged, self.current) = (found.clone(), found);
        self.acknowledgements = Arc::default();
        self.settled = 0;
        Ok(())
    }

    async fn run(&mut self) -> Result<(), String> {
        let rounds = 2 + self.rng.below(4);
        for _ in 0..rounds {
            let options = self.options();
            if self.rng.percent(10) {
                self.disk.fail_power_after(self.rng.below(12));
            }
            match open(&self.disk, options) {
                Ok(log) => {
                    self.compare_recovered(&log)?;
                    self.work(&log).await?;
                }
                Err(LogError::Disk { .. }) if self.disk.is_powered_off() => {}
                Err(error) => return Err(format!("open: {error}")),
            }
            self.disk = if self.disk.is_powered_off() || self.rng.percent(60) {
                self.disk.power_cut(self.rng.next_u64())
            } else {
                // Leaves unsynced bytes for the next run, which a later power failure may lose.
                self.disk.process_kill()
            };
            // Let the worker notice that its disk is gone.
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let options = self.options();
        let log = open(&self.disk, options).map_err(|error| format!("open: {error}"))?;
        self.compare_recovered(&log)
    }
}

fn run(seed: u64, ignores_syncs: bool) -> Result<(), String> {
    simulate(async { Simulation::new(seed, ignores_syncs).run().await })
}

#[test]
fn acknowledged_changes_survive_power_cuts() {
    for seed in seeds(300) {
        if let Err(error) = run(seed, false) {
            panic!(
                "seed {seed}: {error}; replay: QUORATE_SEED={seed} QUORATE_SEEDS=1 \
                 cargo test --workspace --test storage acknowledged"
            );
        }
    }
}

#[test]
fn the_check_notices_a_disk_that_lies_about_syncs() {
    let caught = (0..20).filter(|seed| run(*seed, true).is_err()).count();
    assert!(caught >= 15, "only {caught} of 20 seeds noticed that nothing was synced");
}

/// A killed process can leave a batch that is readable but not durable. The next run appends after
/// it, and a later power failure must not make that look like corruption.
#[test]
fn recovered_unsynced_batch_is_synced_before_appending() {
    for seed in 0..40 {
        for operations in 0..5 {
            simulate(async {
                let disk = SimDisk::new();
                let options = LogOptions::small(64 << 10);
                let log = open(&disk, options.clone()).unwrap();
                tokio::time::sleep(Duration::from_secs(2)).await;
                let before = disk.counts().bytes_written;
                let payload = vec![seed as u8; 5000];
                let entries = vec![LogEntry { term: 1, index: 1, payload: payload.into() }];
                log.group(1).append(entries, Box::new(|_| {}));
                while disk.counts().bytes_written == before {
                    tokio::task::yield_now().await;
                }
                let disk = disk.process_kill();
                disk.fail_power_after(operations);
                let was_opened = open(&disk, options.clone()).is_ok();
                let log = open(&disk.power_cut(seed), options).unwrap();
                assert!(!was_opened || log.group(1).last().is_some(), "a recovered entry was lost");
            });
        }
    }
}
