//! A primary of a `mixed` range: its committed state and overlay, in both the real implementation and the
//! reference model. Absorption, trimming and repair work as they do on a node.
//!
//! Scheduling and in-flight messages are in `world`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use quorate_types::causal::{
    Clock, Dots, JoinOutcome, KeyState, Reading, Record, UnsettledKeys, accept, evaluate, join_key,
    overlay, settle,
};
use quorate_types::{Actor, ConflictPolicy, Dot, Revision, Timestamp};

use crate::causal_mixed::config::{PlantedBug, RunConfig, ValueKind};
use crate::causal_mixed::exact::{DotSet, ExactState, ReferenceStore};
use crate::causal_mixed::table::{
    Absorb, ClientContext, Disk, Entry, Item, KEYS, Message, Table, key_name,
};

/// Maximum keys per absorption in a random schedule. Small, so that several absorptions are needed.
const ABSORB_KEYS: usize = 1;
const SETTLE_BATCH_KEYS: usize = 64;

/// The last counter that each actor issued.
pub type IssuedDots = BTreeMap<Actor, u64>;

/// A checkpoint of the overlay, used to find the rows that have not changed since.
struct Checkpoint {
    base: Dots,
    changed: BTreeSet<usize>,
}

struct PendingProposal {
    number: u64,
    keys: BTreeSet<usize>,
}

/// The reference model's overlay. A present row consists of its live values and `beyond` in `ReferenceStore`.
pub struct ExactOverlay {
    pub rows: ReferenceStore,
    pub present: [bool; KEYS],
}

pub struct Primary {
    config: RunConfig,
    /// The disk ID. A node that loses its disk gets a new one.
    pub disk_id: u64,
    pub incarnation: u32,
    pub counter: u64,
    pub table: Table,
    pub disk: Disk,
    pub clock: Clock,
    pub rows: BTreeMap<usize, Record>,
    unsettled: UnsettledKeys<usize>,
    pub exact: Option<ExactOverlay>,
    /// Keys whose rows changed since they were last in an entry known to be applied.
    dirty: BTreeSet<usize>,
    proposed: Option<PendingProposal>,
    proposals: u64,
    checkpoint: Option<Checkpoint>,
    /// Unchanged rows that are absorbed, each with the log index as of which that is true.
    candidates: BTreeMap<usize, usize>,
    /// The creation sequence number of each row.
    row_sequence: BTreeMap<usize, u64>,
    pub rows_created: u64,
    /// Maximum keys per absorption.
    pub absorb_keys: usize,
    /// Whether its state changed since the last check, which resets the flag.
    pub touched: Cell<bool>,
}

impl Primary {
    /// Creates a primary with this disk and an empty overlay.
    pub fn new(disk_id: u64, disk: Disk, config: RunConfig) -> Self {
        let exact = disk
            .table()
            .exact
            .as_ref()
            .map(|_| ExactOverlay { rows: ReferenceStore::new(KEYS), present: [false; KEYS] });
        Self {
            config,
            disk_id,
            incarnation: 1,
            counter: 0,
            table: disk.table().clone(),
            disk,
            clock: Clock::default(),
            rows: BTreeMap::new(),
            unsettled: UnsettledKeys::default(),
            exact,
            dirty: BTreeSet::new(),
            proposed: None,
            proposals: 0,
            checkpoint: None,
            candidates: BTreeMap::new(),
            row_sequence: BTreeMap::new(),
            rows_created: 0,
            absorb_keys: ABSORB_KEYS,
            touched: Cell::new(true),
        }
    }

    pub const fn actor(&self) -> Actor {
        Actor { disk: self.disk_id, start: self.incarnation }
    }

    pub const fn next_dot(&mut self) -> Dot {
        self.counter += 1;
        Dot::new(self.actor(), self.counter)
    }

    pub fn view(&self, key: usize) -> KeyState {
        let row = self.rows.get(&key);
        let committed = self.table.state(key);
        if self.config.has(PlantedBug::AbsentClaims) {
            let row = row.cloned().unwrap_or_default();
            return overlay::view(&self.clock, Some(&row), committed);
        }
        overlay::view(&self.clock, row, committed)
    }

    /// The view in the reference model.
    pub fn exact_view(&self, key: usize) -> ExactState {
        let (Some(overlay), Some(table)) = (&self.exact, &self.table.exact) else {
            return ExactState::default();
        };
        let committed = table.state(key);
        if !overlay.present[key] {
            return committed;
        }
        let row = overlay.rows.state(key);
        let mut live = crate::causal_mixed::exact::Live::new();
        for (mine, other) in [(&row, &committed), (&committed, &row)] {
            let kept = mine
                .0
                .iter()
                .filter(|(dot, _)| other.0.contains_key(dot) || !other.1.contains(dot));
            live.extend(kept.map(|(dot, value)| (*dot, *value)));
        }
        (live, row.1.union(&committed.1).copied().collect())
    }

    /// The context that a reader of the view gets.
    pub fn seen(&self, key: usize) -> ClientContext {
        ClientContext { exact: self.exact_view(key).1, real: self.view(key).context().clone() }
    }

    /// The base, in both representations.
    pub fn base(&self) -> ClientContext {
        let exact = self.exact.as_ref();
        ClientContext {
            exact: exact.map_or_else(DotSet::new, |overlay| gapless(&overlay.rows.clock)),
            real: self.clock.base(),
        }
    }

    pub fn accept(&mut self, message: &Message) {
        let real = &message.real;
        self.apply_join(
            message.key,
            |clock, record| accept(clock, record, real),
            |exact| exact.accept(message.key, &message.exact),
        );
    }

    /// Joins a key's state from a peer's view or from the committed state.
    pub fn join(&mut self, key: usize, (real, exact): &(KeyState, ExactState)) {
        self.apply_join(
            key,
            |clock, record| join_key(clock, record, real),
            |reference| {
                reference.join(key, exact);
                reference.clock.retain(|dot| dot.actor != Actor::LOG);
            },
        );
    }

    fn apply_join(
        &mut self,
        key: usize,
        real: impl FnOnce(&mut Clock, &Record) -> JoinOutcome,
        reference: impl FnOnce(&mut ReferenceStore),
    ) {
        let committed = self.table.state(key);
        let seeds = committed.live().len() > 0 && !self.config.has(PlantedBug::NoSeed);
        let row = self.rows.get(&key);
        let before = match row {
            Some(row) => row.clone(),
            None if seeds => overlay::seed(&self.clock, &committed),
            None => Record::default(),
        };
        let is_new = row.is_none();
        let outcome = real(&mut self.clock, &before);
        if let Some(exact) = &mut self.exact {
            if is_new && seeds {
                let table = self.table.exact.as_ref().expect("the table has a reference model too");
                exact.rows.live[key] = table.live[key].clone();
                exact.rows.beyond[key] = table.context(key);
            }
            reference(&mut exact.rows);
            if is_new && !outcome.has_changes() {
                exact.rows.live[key].clear();
                exact.rows.beyond[key].clear();
            }
            exact.present[key] |= outcome.has_changes();
        }
        if !outcome.has_changes() {
            return;
        }
        if is_new {
            self.rows_created += 1;
            self.row_sequence.insert(key, self.rows_created);
        }
        self.put(key, outcome.record.unwrap_or(before));
        self.changed(key);
        if outcome.clock_grew {
            self.settle();
        }
    }

    fn changed(&mut self, key: usize) {
        self.dirty.insert(key);
        self.candidates.remove(&key);
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.changed.insert(key);
        }
    }

    fn put(&mut self, key: usize, after: Record) {
        self.touched.set(true);
        let before = self.rows.get(&key).cloned().unwrap_or_default();
        self.unsettled.update(&key, &before, &after);
        self.rows.insert(key, after);
    }

    fn settle(&mut self) {
        loop {
            let due = self.unsettled.due(&self.clock, SETTLE_BATCH_KEYS);
            if due.is_empty() {
                return;
            }
            for key in due {
                if let Some(after) = settle(&self.clock, &self.rows[&key]) {
                    self.put(key, after);
                    self.mark_settled(key);
                }
            }
        }
    }

    /// Marks a settled row as changed: the current base covers the dots that it dropped, but the checkpoint's
    /// base does not.
    fn mark_settled(&mut self, key: usize) {
        if let Some(checkpoint) = &mut self.checkpoint
            && !self.config.has(PlantedBug::SettledAsUnchanged)
        {
            checkpoint.changed.insert(key);
        }
    }

    /// Merges a peer's base at the end of a repair. `rows_created` is the number of rows created before the
    /// repair started. A later row may know less than the committed state does by now, and the peer's clock
    /// covers that state.
    pub fn merge(&mut self, peer: &ClientContext, rows_created: u64) {
        if !self.config.has(PlantedBug::StaleRowInRepair) {
            let late =
                self.row_sequence.iter().filter(|(_, row_sequence)| **row_sequence > rows_created);
            let late: Vec<usize> = late.map(|(key, _)| *key).collect();
            for key in late {
                self.join(key, &self.committed(key));
            }
        }
        if !self.clock.merge_base(&peer.real) {
            return;
        }
        if let Some(exact) = &mut self.exact {
            exact.rows.merge_clock(&peer.exact);
        }
        self.touched.set(true);
        self.checkpoint = None;
        self.candidates.clear();
        if !self.config.has(PlantedBug::NoProposalAfterMerge) {
            self.dirty.extend(self.rows.keys());
        }
        self.settle();
    }

    fn committed(&self, key: usize) -> (KeyState, ExactState) {
        let exact = self.table.exact.as_ref();
        let exact = exact.map_or_else(ExactState::default, |table| table.state(key));
        (self.table.state(key), exact)
    }

    /// Closes in the overlay the incarnations that the committed state on disk has closed, because rows are
    /// seeded from that state after a crash. All rows join the committed state in the same step: it has every
    /// write of those incarnations, which an older row may lack.
    pub fn close_rows(&mut self) {
        let table = if self.config.has(PlantedBug::CloseBeforeFlush) {
            &self.table
        } else {
            self.durable()
        };
        let committed_dots = table.causal.absorbed().clone();
        let mut closed = committed_dots.closed();
        if closed.all(|(disk, incarnation)| self.clock.has_closed(disk, incarnation)) {
            return;
        }
        let keys: Vec<usize> = self.rows.keys().copied().collect();
        for key in keys {
            if !self.config.has(PlantedBug::CloseWithStaleRows) {
                self.join(key, &self.committed(key));
            }
        }
        self.close(&committed_dots);
    }

    pub fn close(&mut self, committed_dots: &Dots) {
        let mut is_new = false;
        for (disk, incarnation) in committed_dots.closed() {
            is_new |= self.clock.close(disk, incarnation);
        }
        if is_new {
            self.touched.set(true);
            self.checkpoint = None;
            self.candidates.clear();
            self.settle();
        }
        if let (Some(exact), Some(table)) = (&mut self.exact, &self.table.exact) {
            let issued = table.clock.iter().copied();
            exact
                .rows
                .merge_clock(&issued.filter(|dot| committed_dots.is_closed(dot.actor)).collect());
        }
    }

    /// Proposes a few of the keys that the log lacks. Includes the base once no key is left out.
    pub fn propose(&mut self) -> Option<Absorb> {
        if self.proposed.is_some() {
            return None;
        }
        let keys: BTreeSet<usize> = self.dirty.iter().take(self.absorb_keys).copied().collect();
        let all = keys.len() == self.dirty.len() || self.config.has(PlantedBug::BaseTooEarly);
        let base = all.then(|| self.base());
        let committed = self.table.causal.clock(self.table.at);
        let is_new = |base: &ClientContext| !base.real.is_subset(committed.dots());
        if keys.is_empty() && !base.as_ref().is_some_and(is_new) {
            return None;
        }
        self.dirty.retain(|key| !keys.contains(key));
        let items = keys.iter().map(|key| self.item(*key)).collect();
        self.proposals += 1;
        self.proposed = Some(PendingProposal { number: self.proposals, keys });
        let from = (self.disk_id, self.proposals);
        let absorb = Absorb { from, items, base };
        if self.config.has(PlantedBug::Trim) {
            self.dirty.clear();
            let rows: Vec<usize> = self.rows.keys().copied().collect();
            rows.into_iter().for_each(|key| self.drop_row(key));
        }
        Some(absorb)
    }

    fn item(&self, key: usize) -> Item {
        let exact = self.exact.as_ref();
        Item {
            key,
            real: self.rows[&key].state(&self.clock),
            exact: exact.map_or_else(ExactState::default, |overlay| overlay.rows.state(key)),
        }
    }

    /// Abandons the pending proposal, because the leader's term has ended.
    pub fn abort_proposal(&mut self) {
        if let Some(proposed) = self.proposed.take() {
            let left = proposed.keys.into_iter();
            self.dirty.extend(left.filter(|key| self.rows.contains_key(key)));
        }
    }

    pub fn apply(&mut self, at: Revision, entry: &Entry) {
        self.touched.set(true);
        let overlay_dots =
            if self.config.has(PlantedBug::Unseen) { self.overlay_dots() } else { Vec::new() };
        self.table.apply(at, entry, &self.config, &overlay_dots);
        match entry {
            Entry::Absorb(absorb) => {
                let mine = self.proposed.as_ref();
                if mine.is_some_and(|mine| absorb.from == (self.disk_id, mine.number)) {
                    self.proposed = None;
                }
            }
            Entry::Put(_) | Entry::Delta(_) | Entry::Close(_) | Entry::Expire(_) => {}
        }
    }

    /// The live dots of each key in the overlay, which are not part of the committed state.
    fn overlay_dots(&self) -> Vec<Dots> {
        let rows = (0..KEYS).map(|key| self.rows.get(&key));
        let live = rows.map(|row| row.map(|row| row.live().map(|(dot, _)| *dot)));
        live.map(|dots| dots.into_iter().flatten().collect()).collect()
    }

    pub fn flush(&mut self) {
        self.disk.flush(&mut self.table, &self.config);
    }

    pub fn durable(&self) -> &Table {
        self.disk.table()
    }

    /// Finds the rows that are absorbed by now, and takes a new checkpoint.
    pub fn take_checkpoint(&mut self) {
        let checkpoint = self
            .checkpoint
            .replace(Checkpoint { base: self.clock.base(), changed: BTreeSet::new() });
        let Some(checkpoint) = checkpoint else { return };
        for (key, row) in &self.rows {
            let committed = self.table.state(*key);
            if checkpoint.changed.contains(key) || self.candidates.contains_key(key) {
                continue;
            }
            if overlay::is_absorbed(row, &checkpoint.base, &committed) {
                self.candidates.insert(*key, self.table.index);
            }
        }
    }

    /// Drops the rows that the committed state on disk covers. Fails if that would change a key's values, now
    /// or after a crash.
    pub fn trim(&mut self) -> Result<(), String> {
        let durable = if self.config.has(PlantedBug::TrimBeforeFlush) {
            self.table.index
        } else {
            self.durable().index
        };
        let due = self.candidates.iter().filter(|(_, index)| **index <= durable);
        let due: Vec<usize> = due.map(|(key, _)| *key).collect();
        for key in due {
            let durable = self.durable().state(key);
            if !self.config.has(PlantedBug::TrimBeforeFlush) {
                let before = overlay::view(&self.clock, self.rows.get(&key), durable.clone());
                let dots =
                    |state: &KeyState| -> Vec<Dot> { state.live().map(|(dot, _)| *dot).collect() };
                if dots(&before) != dots(&durable) {
                    return Err(format!("dropping the row of key {key} would change its values"));
                }
            }
            self.drop_row(key);
        }
        Ok(())
    }

    fn drop_row(&mut self, key: usize) {
        self.touched.set(true);
        self.candidates.remove(&key);
        self.dirty.remove(&key);
        self.row_sequence.remove(&key);
        if let Some(row) = self.rows.remove(&key) {
            self.unsettled.update(&key, &row, &Record::default());
        }
        if let Some(exact) = &mut self.exact {
            exact.present[key] = false;
            exact.rows.live[key].clear();
            exact.rows.beyond[key].clear();
        }
    }

    /// Simulates a crash and restart. In-memory state is lost; the overlay is on disk.
    pub fn restart(&mut self) {
        self.touched.set(true);
        self.incarnation += 1;
        self.counter = 0;
        self.table = self.durable().clone();
        self.proposed = None;
        self.checkpoint = None;
        self.candidates.clear();
        if self.config.has(PlantedBug::ForgetDirtyKeys) {
            self.dirty.clear();
        } else {
            self.dirty = self.rows.keys().copied().collect();
        }
    }

    /// Replaces the committed state with a peer's snapshot. The overlay is kept.
    pub fn install(&mut self, peer: &Disk) {
        self.touched.set(true);
        self.disk = peer.clone();
        if self.config.has(PlantedBug::SnapshotWithoutClock) {
            self.disk.drop_clock();
        }
        self.table = self.durable().clone();
        if self.config.has(PlantedBug::Wipe) {
            self.clock = Clock::default();
            let rows: Vec<usize> = self.rows.keys().copied().collect();
            rows.into_iter().for_each(|key| self.drop_row(key));
        }
    }

    pub fn is_settled(&self) -> bool {
        self.rows.is_empty() && self.unsettled.is_empty()
    }

    /// Checks that the real implementation matches the reference model.
    pub fn compare(&self, issued: &IssuedDots) -> Result<(), String> {
        let (Some(exact), Some(table)) = (&self.exact, &self.table.exact) else {
            return Ok(());
        };
        if expand_issued(self.clock.dots(), issued) != exact.rows.clock {
            return Err("clock mismatch".to_owned());
        }
        for key in 0..KEYS {
            let row = self.rows.get(&key);
            if row.is_some() != exact.present[key] {
                return Err(format!("only one overlay has a row for key {key}"));
            }
            if let Some(row) = row {
                row.validate(&self.clock).map_err(|dot| format!("{dot} is not known"))?;
                self.compare_states(&row.state(&self.clock), &exact.rows.state(key), issued)
                    .map_err(|part| format!("the row of key {key} has different {part}"))?;
            }
            self.compare_states(&self.table.state(key), &table.state(key), issued)
                .map_err(|part| format!("committed key {key} has different {part}"))?;
            self.compare_states(&self.view(key), &self.exact_view(key), issued)
                .map_err(|part| format!("the view of key {key} has different {part}"))?;
            if self.table.causal.beyond(&key_name(key)).is_some_and(Dots::is_empty) {
                return Err(format!("key {key} stores no dots"));
            }
            self.compare_latest(key)?;
        }
        Ok(())
    }

    /// Checks that both implementations choose the same winner among concurrent values.
    fn compare_latest(&self, key: usize) -> Result<(), String> {
        if self.config.kind != ValueKind::Timed {
            return Ok(());
        }
        let now = Timestamp(self.table.at.0);
        let kind = self.config.kind;
        let state = self.table.state(key);
        let values = state.live().filter_map(|(dot, value)| {
            let expiry = kind.expiry_of(kind.decode_value(&value.payload));
            Some((*self.table.times.get(dot)?, *dot, expiry))
        });
        // If the winner has expired, so has the key.
        let latest = values.max().filter(|(_, _, expiry)| expiry.is_none_or(|expiry| now < expiry));
        let latest = latest.map(|(_, dot, _)| dot);
        let shown = match evaluate(ConflictPolicy::LastWriteWins, &state, now) {
            Ok(Reading::Absent) => None,
            Ok(Reading::Latest { shown, .. }) => Some(shown.dot),
            other => return Err(format!("key {key} reads as {other:?}")),
        };
        if shown == latest { Ok(()) } else { Err(format!("the latest value of key {key} differs")) }
    }

    /// Checks that both representations have the same values and context.
    fn compare_states(
        &self,
        real: &KeyState,
        exact: &ExactState,
        issued: &IssuedDots,
    ) -> Result<(), &'static str> {
        let kind = self.config.kind;
        let shown = real.live().map(|(dot, value)| (*dot, kind.decode_value(&value.payload)));
        if !shown.eq(exact.0.iter().map(|(dot, value)| (*dot, *value))) {
            return Err("live values");
        }
        if expand_issued(real.context(), issued) != exact.1 {
            return Err("dots in its context");
        }
        Ok(())
    }
}

/// Expands a set to the dots that were actually issued, including those of closed incarnations. `issued` holds
/// the last counter that each actor issued. The log's dots are all included.
pub fn expand_issued(dots: &Dots, issued: &IssuedDots) -> DotSet {
    let issued_dots = issued
        .iter()
        .flat_map(|(actor, last)| (1..=*last).map(|counter| Dot::new(*actor, counter)));
    let mut all: DotSet = issued_dots.filter(|dot| dots.contains(*dot)).collect();
    let log_dots = dots.counters(Actor::LOG).into_iter();
    let log_dots = log_dots.flat_map(|counters| counters.ranges());
    let log_dots = log_dots.flat_map(|(first, last)| first..=last);
    all.extend(log_dots.map(|counter| Dot::new(Actor::LOG, counter)));
    all
}

/// The gapless prefix of each actor's dots.
fn gapless(clock: &DotSet) -> DotSet {
    let mut base = DotSet::new();
    for dot in clock {
        let below = Dot::new(dot.actor, dot.counter - 1);
        if dot.counter == 1 || base.contains(&below) {
            base.insert(*dot);
        }
    }
    base
}
