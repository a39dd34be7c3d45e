//! An index has an entry for every readable version, whatever happens to its ranges, and obsolete
//! entries are removed.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::engine_kit::{DIR, Model, bytes, finish_background_work, interval, options};
use bytes::Bytes;
use quorate_storage::disk::SimDisk;
use quorate_storage::disk::sim::SeededRng;
use quorate_storage::engine::{
    Engine, EngineError, EngineOptions, IndexRequest, Position, RangeTable, ScanRequest, Successor,
};
use quorate_types::query::{Index, IndexPlace, Term, TermSpan};
use quorate_types::{KeyInterval, KeyspaceId, Partitioning};

const KEYS: u64 = 120;
const TERMS: u64 = 5;

/// An index over all keys of the model. Their first four bytes act as the keyspace ID.
fn index() -> Index {
    Index {
        id: 7,
        keyspace: KeyspaceId(u32::from_be_bytes(*b"k000")),
        partitioning: Partitioning::Ordered,
        is_eventual: false,
        prefix: Bytes::new(),
        on: "$.n".parse().unwrap(),
    }
}

fn open_engine(disk: &SimDisk) -> Engine {
    let options = EngineOptions {
        // Make the build take many steps.
        collect_records_max: 1,
        ..options()
    };
    let engine = Engine::open(Arc::new(disk.clone()), Path::new(DIR), options).unwrap();
    engine.upgrade_format();
    engine
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// The model's keys in one range or in two.
struct Ranges {
    disk: SimDisk,
    engine: Engine,
    tables: Vec<RangeTable>,
    model: Model,
    rng: SeededRng,
    last_range: u64,
}

impl Ranges {
    fn new(seed: u64) -> Ranges {
        let disk = SimDisk::new();
        let engine = open_engine(&disk);
        Ranges {
            tables: vec![engine.open_range(4, interval()).unwrap()],
            disk,
            engine,
            model: Model::default(),
            rng: SeededRng::new(seed),
            last_range: 4,
        }
    }

    fn write(&mut self) {
        let key = self.rng.below(KEYS);
        let change = match self.rng.below(TERMS + 2) {
            TERMS => self.model.write(key, 1, None),
            term if term < TERMS => self.model.put(key, bytes(&format!("{{\"n\": {term}}}"))),
            _ => self.model.put(key, bytes("no JSON")),
        };
        let key = self.model.key(key);
        let table = self.tables.iter().rfind(|table| table.interval().0 <= key);
        let table = table.unwrap();
        table.apply(next_position(table), vec![change]);
    }

    async fn flush(&self) {
        for table in &self.tables {
            table.flush_all(vec![]).await.unwrap();
        }
    }

    fn set_floor(&mut self, floor: u64) {
        self.model.set_floor(floor);
        for table in &self.tables {
            table.apply(next_position(table), vec![]);
            table.set_floor(floor);
        }
    }

    /// A successor with an unused ID, which may map to either file.
    fn successor(&mut self, interval: (Bytes, Bytes)) -> Successor {
        self.last_range += 1 + self.rng.below(2);
        Successor { range: self.last_range, interval, meta: vec![] }
    }

    fn open(&self, successor: &Successor) -> RangeTable {
        let opened = self.engine.open_range(successor.range, successor.interval.clone());
        opened.unwrap()
    }

    async fn split_or_merge(&mut self) {
        self.flush().await;
        let parents = std::mem::take(&mut self.tables);
        let successors = if let [left, right] = &parents[..] {
            parents.iter().for_each(RangeTable::prepare_merge);
            let whole = self.successor(interval());
            self.engine.merge(whole.clone(), left, right).await.unwrap();
            vec![whole]
        } else {
            let split_key = self.model.key(4 * (1 + self.rng.below(KEYS / 4 - 1)));
            let (start, end) = interval();
            let halves =
                vec![self.successor((start, split_key.clone())), self.successor((split_key, end))];
            parents[0].end(halves.clone()).await.unwrap();
            halves
        };
        self.tables = successors.iter().map(|successor| self.open(successor)).collect();
        for parent in parents {
            self.engine.drop_range(parent.id()).unwrap();
        }
    }

    /// Drops the last range and imports it again, like a replica from another node.
    async fn reimport(&mut self) {
        self.flush().await;
        let old = self.tables.pop().unwrap();
        let chunks: Vec<_> = old.export().unwrap().collect();
        self.engine.drop_range(old.id()).unwrap();
        let successor = self.successor(old.interval());
        self.tables.push(self.open(&successor));
        let new = self.tables.last().unwrap();
        new.import(chunks.into_iter()).unwrap();
    }

    /// Interrupts background work at an arbitrary point. `set_indexes` is not called after the
    /// restart.
    async fn lose_power(&mut self) {
        self.flush().await;
        self.disk = self.disk.power_cut(self.rng.next_u64());
        self.engine = open_engine(&self.disk);
        for table in &mut self.tables {
            let opened = self.engine.open_range(table.id(), table.interval());
            *table = opened.unwrap();
        }
    }

    /// The index positions of the versions that are live at a revision.
    fn expected(&self, at: Option<u64>) -> BTreeSet<IndexPlace> {
        let request = ScanRequest { at, ..ScanRequest::default() };
        let rows = self.model.scan(&request).into_iter();
        let position = |(key, version): (Bytes, quorate_storage::engine::Version)| {
            let term = index().term(&key, &version.value)?.stored();
            Some(IndexPlace { term, key })
        };
        rows.filter_map(position).collect()
    }

    fn found(&self, span: &TermSpan, at: Option<u64>) -> Result<BTreeSet<IndexPlace>, EngineError> {
        let mut found = BTreeSet::new();
        let (term, end_term) = span.stored();
        for table in &self.tables {
            let key = Bytes::new();
            let mut next = Some(IndexPlace { term: term.clone(), key });
            while let Some(from) = next {
                let page = table.index_page(&IndexRequest {
                    index: index().id,
                    from,
                    end_term: end_term.clone(),
                    keys: KeyInterval::with_prefix(b"k"),
                    at,
                    entries_max: 11,
                })?;
                assert!(page.entries.is_sorted() && page.entries.len() <= 11 * 8);
                for entry in page.entries {
                    assert!(found.insert(entry), "duplicate entry");
                }
                next = page.resume;
            }
        }
        Ok(found)
    }

    /// Checks that no entry is missing. Returns whether the index was ready for lookups.
    fn check_no_missing_entries(&mut self) -> bool {
        let (floor, newest) = (self.model.floor(), self.model.revision);
        let between = floor + self.rng.below(newest - floor + 1);
        let term = Term::number(&self.rng.below(TERMS).to_string()).unwrap();
        for at in [None, Some(floor), Some(between)] {
            let request = ScanRequest { at, ..ScanRequest::default() };
            let tables = self.tables.iter();
            let rows = Vec::from_iter(tables.flat_map(|table| table.scan(&request).unwrap().rows));
            assert!(rows == self.model.scan(&request), "the rows at {at:?}");
            let mut expected = self.expected(at);
            let all = match self.found(&TermSpan::default(), at) {
                Err(EngineError::IndexNotBuilt { .. }) => return false,
                found => found.unwrap(),
            };
            let missed: Vec<_> = expected.difference(&all).collect();
            assert!(missed.is_empty(), "at {at:?}: {missed:?}");
            expected.retain(|position| position.term == term.stored());
            let some = self.found(&TermSpan::equal(term.clone()), at).unwrap();
            assert!(expected.is_subset(&some), "{term:?} at {at:?}");
            assert!(some.iter().all(|position| position.term == term.stored()));
        }
        true
    }
}

fn next_position(table: &RangeTable) -> Position {
    let index = table.applied().map_or(0, |applied| applied.index) + 1;
    Position { term: 1, index }
}

async fn run_with_index(seed: u64) {
    let mut ranges = Ranges::new(seed);
    let begins = ranges.rng.below(400);
    for step in 0..800 {
        if step >= begins && ranges.rng.percent(20) {
            ranges.engine.set_indexes(vec![index()]);
        }
        ranges.write();
        match ranges.rng.below(100) {
            0..4 => ranges.flush().await,
            4..6 => ranges.tables[0].freeze(vec![]),
            6 => ranges.set_floor(ranges.model.floor().midpoint(ranges.model.revision)),
            7..9 => ranges.split_or_merge().await,
            9 => ranges.reimport().await,
            10 => ranges.lose_power().await,
            11..18 => drop(ranges.check_no_missing_entries()),
            _ => {}
        }
    }
    ranges.engine.set_indexes(vec![index()]);
    let is_built = || ranges.engine.index_progress(index().id).is_built;
    wait_until("the index is built", is_built).await;
    assert!(ranges.check_no_missing_entries());

    // Without history, there is exactly one entry for each key that has a term.
    ranges.set_floor(ranges.model.revision + 1000);
    ranges.flush().await;
    let (engine, live) = (&ranges.engine, ranges.expected(None));
    let has_no_history = || engine.stored_history().unwrap().blocks == 0;
    wait_until("the history is collected", has_no_history).await;
    let has_only_live_entries = || engine.index_entries().unwrap() == live.len() as u64;
    wait_until("the rows of dropped ranges are gone", has_only_live_entries).await;
    assert_eq!(ranges.found(&TermSpan::default(), None).unwrap(), live);

    engine.set_indexes(vec![]);
    let is_gone = || engine.index_entries().unwrap() == 0;
    wait_until("the index is gone", is_gone).await;
    let refused = ranges.found(&TermSpan::default(), None);
    assert!(matches!(refused, Err(EngineError::IndexNotBuilt { .. })));
    engine.close().await.unwrap();
}

#[tokio::main(flavor = "current_thread")]
async fn no_version_lacks_its_entry_and_no_entry_outlives_its_versions() {
    for seed in quorate_seeds::seeds(6) {
        run_with_index(seed).await;
    }
}

/// Without history, only the index makes a flush read the rows that it replaces.
#[tokio::test]
async fn overwrites_without_history_remove_their_old_entries() {
    let mut ranges = Ranges::new(1);
    ranges.tables[0].set_history(false);
    ranges.model.set_history(false);
    (0..600).for_each(|_| ranges.write());
    ranges.flush().await;
    // This prefetch skips all keys, because it precedes the index.
    (0..100).for_each(|_| ranges.write());
    ranges.tables[0].prefetch().await.unwrap();
    ranges.engine.set_indexes(vec![index()]);
    wait_until("the index is built", || ranges.engine.index_progress(index().id).is_built).await;
    for _ in 0..3 {
        ranges.flush().await;
        assert!(ranges.engine.stats().delta_runs > 0);
        assert_eq!(ranges.found(&TermSpan::default(), None).unwrap(), ranges.expected(None));
        (0..100).for_each(|_| ranges.write());
    }
    ranges.engine.close().await.unwrap();
}

#[tokio::test]
async fn build_resumes_after_a_power_cut() {
    let mut were_halfway = 0;
    for seed in 0..12 {
        let mut ranges = Ranges::new(seed);
        ranges.tables[0].set_history(false);
        ranges.model.set_history(false);
        (0..600).for_each(|_| ranges.write());
        ranges.flush().await;
        finish_background_work(&ranges.engine).await;
        ranges.disk.fail_power_after(10 + seed * 12);
        ranges.engine.set_indexes(vec![index()]);
        let progress = |ranges: &Ranges| ranges.engine.index_progress(index().id);
        let has_ended = || ranges.disk.is_powered_off() || progress(&ranges).is_built;
        wait_until("the power fails", has_ended).await;
        let before = progress(&ranges);
        ranges.disk = ranges.disk.power_cut(seed);
        ranges.engine = open_engine(&ranges.disk);
        ranges.tables = vec![ranges.engine.open_range(4, interval()).unwrap()];
        assert!(progress(&ranges).rows >= before.rows);
        were_halfway += usize::from(before.rows > 0 && !before.is_built);
        ranges.engine.set_indexes(vec![index()]);
        wait_until("the index is built", || progress(&ranges).is_built).await;
        // No row was read twice.
        let rows = ranges.model.scan(&ScanRequest::default()).len();
        assert_eq!(progress(&ranges).rows, rows as u64);
        let found = ranges.found(&TermSpan::default(), None).unwrap();
        assert_eq!(found, ranges.expected(None));
        ranges.engine.close().await.unwrap();
    }
    assert!(were_halfway > 0);
}

quorate_seeds::seeded_tests!(no_version_lacks_its_entry_and_no_entry_outlives_its_versions);
