//! Compares counts with a model on random histories, and checks how much they scan.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use quorate_cluster::environment::{Randomness, SeededRandomness};
use quorate_storage::disk::SimDisk;
use quorate_storage::engine::{Engine, EngineOptions, Position, Version};

use super::*;
use crate::consensus::staged::StagedStore;
use crate::machine::Store;

fn key(number: u64) -> Bytes {
    format!("{number:05}").into()
}

struct Replica {
    _engine: Engine,
    table: RangeTable,
    cache: SharedKeyCounts,
    /// Ahead of the table's after an entry that has only created and deleted keys.
    last_revision: Cell<u64>,
}

impl Replica {
    fn new() -> Replica {
        let (disk, options) = (Arc::new(SimDisk::new()), EngineOptions::default());
        let engine = Engine::open(disk, Path::new("/e"), options).unwrap();
        Replica {
            table: engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap(),
            _engine: engine,
            cache: SharedKeyCounts::default(),
            last_revision: Cell::new(0),
        }
    }

    fn reset_cache(&self, limits: Limits) {
        let cache = KeyCounts::new(self.table.last_revision(), limits);
        *self.cache.lock() = Some(Box::new(cache));
    }

    /// Applies a batch of entries with consecutive revisions. Each lists keys, and whether to put or delete them.
    fn apply(&self, entries: &[Vec<(u64, bool)>]) {
        let mut cache = self.cache.lock();
        let mut store = StagedStore::new(&self.table, false);
        store.key_counts = cache.as_deref_mut();
        for (revision, writes) in (self.last_revision.get() + 1..).zip(entries) {
            self.last_revision.set(revision);
            for &(number, is_put) in writes {
                if is_put {
                    let version =
                        Version { revision, expiry: None, value: key(number), causal: None };
                    store.put(key(number), version);
                } else {
                    store.delete(key(number), Revision(revision));
                }
            }
            store.finish_entry(Position { term: 1, index: revision }).unwrap();
        }
        store.publish();
    }

    fn counter(&self, start: u64, end: u64, at: u64) -> KeyCounter<'_> {
        KeyCounter::new(&self.table, &self.cache, key(start)..key(end), Revision(at))
    }

    /// The number of pages that a count scans.
    fn scans(&self, start: u64, end: u64, at: u64, expected: u64) -> u64 {
        let (mut counter, mut scans) = (self.counter(start, end, at), 0);
        loop {
            if let Some(count) = counter.step().unwrap() {
                assert_eq!(count as u64, expected);
                return scans;
            }
            scans += 1;
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "extended"]
async fn counts_match_a_model_on_random_histories() {
    const KEYS: u64 = 200;
    for seed in 0..30 {
        let random = SeededRandomness::new(seed);
        let below = |bound: u64| random.next() % bound;
        let limits = Limits {
            segment_keys: 1 << below(5),
            current_bytes: 2_000 << below(5),
            journal_bytes: 200 << below(10),
            past_bytes: 2_000 << below(5),
        };
        let replica = Replica::new();
        replica.reset_cache(limits);
        let mut states = vec![BTreeSet::<u64>::new()];
        let mut running: Vec<(KeyCounter<'_>, usize)> = Vec::new();
        for round in 0..1_000 {
            let (floor, last) = (replica.table.floor(), replica.table.last_revision());
            match below(200) {
                0 => replica.reset_cache(limits),
                1..3 => replica.table.compact(floor + below(last - floor + 1)),
                3..5 => {
                    replica.table.flush_all(Vec::new()).await.unwrap();
                }
                5..90 => {
                    // The set of keys grows and shrinks in turns. Close keys make an entry write some twice.
                    let (first, put_percent) =
                        (below(KEYS), if round % 400 < 250 { 85 } else { 10 });
                    let write = |_| (first + below(12), below(100) < put_percent);
                    let entry = |_| (0..=below(9)).map(write).collect::<Vec<_>>();
                    let entries: Vec<_> = (0..=below(3)).map(entry).collect();
                    replica.apply(&entries);
                    for writes in entries {
                        let mut state = states.last().unwrap().clone();
                        for (number, is_put) in writes {
                            state.remove(&number);
                            state.extend(is_put.then_some(number));
                        }
                        states.push(state);
                    }
                }
                _ => {
                    let at = last.saturating_sub(below(1 << below(8))).max(floor);
                    let start = below(KEYS);
                    let end = start + below(KEYS);
                    let expected = states[at as usize].range(start..end).count();
                    running.push((replica.counter(start, end, at), expected));
                }
            }
            running.retain_mut(|(counter, expected)| match counter.step() {
                Ok(count) => {
                    assert_eq!(count.unwrap_or(*expected), *expected, "seed {seed}, round {round}");
                    count.is_none()
                }
                Err(error) => {
                    assert!(counter.at < replica.table.floor(), "{error}");
                    false
                }
            });
            let cache = replica.cache.lock();
            let cache = cache.as_ref().unwrap();
            cache.current.assert_bounded();
            assert!(
                cache.journal_bytes <= limits.journal_bytes
                    && cache.past.len() <= PAST_REVISIONS_MAX
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_paged_list_scans_once_even_with_writes_and_little_memory() {
    const KEYS: u64 = 20_000;
    let without_keys = Limits { current_bytes: 100 << 10, ..LIMITS };
    let without_journal = Limits { journal_bytes: 0, ..LIMITS };
    for (limits, page_scans_max) in [(LIMITS, 0), (without_keys, 2), (without_journal, 0)] {
        let replica = Replica::new();
        replica.apply(&[(0..KEYS).map(|number| (number, true)).collect()]);
        replica.reset_cache(limits);
        replica.apply(&[vec![(0, false)]]);
        assert!(replica.scans(0, 2 * KEYS, 1, KEYS) <= KEYS / 250);
        for start in (500..KEYS).step_by(500) {
            replica.apply(&[vec![(KEYS - start, false), (KEYS + start, true)]]);
            let scans = replica.scans(start, 2 * KEYS, 1, KEYS - start);
            assert!(scans <= page_scans_max, "{scans} scans from {start}");
        }
    }
}
