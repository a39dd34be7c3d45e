//! Read-only queries of a replica: records, hints, pages, and the Merkle tree.

use std::collections::BTreeMap;
use std::ops::Deref;

use bytes::Bytes;
use quorate_storage::engine::{RangeTable, ScanPage, ScanRequest, Version};
use quorate_types::batches::Batch;
use quorate_types::causal::{Actor, Clock, Delta, Dot, Dots, Intervals, KeyState, Record};

use super::{Replica, State, ViewPage, record_hash};
use crate::error::EventualError;
use crate::replica::hints::Hints;
use crate::replica::log_entry::Hint;
use crate::replica::overlay::Row;
use crate::replica::rows::RowKeys;
use crate::replica::tree::{HashTree, Sum, hash_of};

/// Most rows read at once, possibly while writers wait.
const PAGE_ROWS_MAX: usize = 512;
/// Most bytes read at once.
pub(super) const PAGE_BYTES_MAX: usize = 1 << 20;

/// The result of reading one key on a primary.
pub(crate) struct KeyRead {
    pub(crate) state: KeyState,
    /// The wanted dots that the replica does not know.
    pub(crate) missing: Dots,
    /// Whether the key has a row or a write in transit. If not, `state` is its committed state.
    pub(crate) has_row: bool,
    /// The last log entry that `state` reflects; 0 without a log.
    pub(crate) applied_index: u64,
}

/// Requests the first rows of an interval.
pub(super) fn page_request(
    (start, end): (Bytes, Bytes),
    rows_max: usize,
    bytes_max: usize,
) -> ScanRequest {
    ScanRequest { start, end, rows_max, bytes_max, ..ScanRequest::default() }
}

impl Replica {
    /// A key's state on this primary.
    ///
    /// # Errors
    /// [`EventualError::Filling`] if the replica may lack acknowledged writes.
    pub(crate) fn fetch(&self, key: &[u8]) -> Result<KeyState, EventualError> {
        Ok(self.fetch_with_missing(key, &Dots::new())?.state)
    }

    /// A key's state on this primary, and the dots in `wanted`, of any key of the range, that it does not
    /// know.
    ///
    /// # Errors
    /// As [`Replica::fetch`].
    pub(crate) fn fetch_with_missing(
        &self,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<KeyRead, EventualError> {
        // Read the log first, so that the state is as new.
        let wanted = self.without_logged(wanted.clone());
        let state = self.lock_filled()?;
        let mut read = self.read_key(&state, key, &wanted)?;
        // Otherwise the local replica of the log has applied those entries.
        if read.has_row {
            state.in_transit.join_results(key, &mut read.state)?;
        }
        Ok(read)
    }

    /// A key's row, without a lookup if the overlay is empty.
    pub(super) fn row_if_any(&self, state: &State, key: &[u8]) -> Result<Row, EventualError> {
        let is_empty =
            self.has_log() && state.overlay.rows == 0 && state.tree_build_cursor.is_none();
        if is_empty { Ok(Row::default()) } else { self.row(key) }
    }

    /// Joins a key's row with its committed state and its writes in transit.
    pub(super) fn read_key(
        &self,
        state: &State,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<KeyRead, EventualError> {
        // Read the row first: if it is trimmed meanwhile, the committed state covers it.
        let row = self.row_if_any(state, key)?;
        let (committed, applied_index) = self.committed(key)?;
        let mut view = self.view_of(state, &row, committed);
        let has_writes_in_transit = state.in_transit.join_into(key, &mut view);
        Ok(KeyRead {
            missing: state
                .in_transit
                .missing(wanted.without(view.context()).without(state.clock.dots())),
            state: view,
            has_row: row.is_stored || has_writes_in_transit,
            applied_index,
        })
    }

    /// Checks that the replica is filled.
    ///
    /// # Errors
    /// As [`Replica::fetch`].
    pub(crate) fn check_filled(&self) -> Result<(), EventualError> {
        self.lock_filled().map(drop)
    }

    /// Locks the state for a read. The replica may have left since the caller asked for its phase.
    fn lock_filled(&self) -> Result<impl Deref<Target = State>, EventualError> {
        Some(self.state.lock()).filter(|it| it.filled).ok_or(EventualError::Filling(self.range))
    }

    /// The dots in `wanted` that this primary has not received.
    ///
    /// # Errors
    /// As [`Replica::fetch`].
    pub(crate) fn missing_dots(&self, wanted: &Dots) -> Result<Dots, EventualError> {
        let state = self.lock_filled()?;
        let missing = state.in_transit.missing(wanted.without(state.clock.dots()));
        drop(state);
        Ok(self.without_logged(missing))
    }

    /// Removes the dots that the log has, which include those of trimmed rows and those above a gap of the overlay.
    /// A session may also have seen a closed timestamp, which is later than every write.
    fn without_logged(&self, wanted: Dots) -> Dots {
        let Some(log) = self.committed_state.as_ref().filter(|_| !wanted.is_empty()) else {
            return wanted;
        };
        let (mut logged, _) = log.taken_in(self.range).unwrap_or_default();
        logged.insert_all(Actor::LOG, &Intervals::up_to(log.closed(self.range).0));
        wanted.without(&logged)
    }

    /// A key's state for repair, whether or not the replica is filled.
    pub(crate) fn key_state(&self, key: &[u8]) -> Result<KeyState, EventualError> {
        let state = self.state.lock();
        Ok(self.read_key(&state, key, &Dots::new())?.state)
    }

    /// The join of this stand-in's hints for a key; `None` if it has none.
    pub(crate) fn fetch_hinted(&self, key: &[u8]) -> Result<Option<KeyState>, EventualError> {
        self.join_hints(&self.state.lock(), key)
    }

    /// Like [`Replica::fetch_hinted`], with the dots in `wanted` that the hints do not cover.
    pub(crate) fn fetch_hinted_with_missing(
        &self,
        key: &[u8],
        wanted: &Dots,
    ) -> Result<(Option<KeyState>, Dots), EventualError> {
        let state = self.fetch_hinted(key)?;
        let missing =
            state.as_ref().map_or_else(|| wanted.clone(), |it| wanted.without(it.context()));
        Ok((state, missing))
    }

    pub(super) fn join_hints(
        &self,
        state: &State,
        key: &[u8],
    ) -> Result<Option<KeyState>, EventualError> {
        let mut deltas = Vec::new();
        for dot in state.hints.by_key(key) {
            let delta = self.hint(dot)?.map(|hint| Delta::decode(&hint.delta));
            deltas.extend(delta.transpose()?);
        }
        let mut known = KeyState::default();
        known.join_deltas(&deltas);
        Ok((!deltas.is_empty()).then_some(known))
    }

    /// A stored hint.
    pub(crate) fn hint(&self, dot: Dot) -> Result<Option<Hint>, EventualError> {
        let Some(stored) = self.table.get(&self.rows.hint(dot))? else {
            return Ok(None);
        };
        Hint::decode(stored.value).map(Some).ok_or(EventualError::CorruptRow("hint"))
    }

    /// A page of rows of any kind.
    pub(super) fn page(&self, start: Bytes, end: Bytes) -> Result<ScanPage, EventualError> {
        self.page_of((start, end), Batch::Read.size(PAGE_ROWS_MAX))
    }

    /// Like [`Replica::page`], with at most `rows_max` rows.
    pub(super) fn page_of(
        &self,
        rows: (Bytes, Bytes),
        rows_max: usize,
    ) -> Result<ScanPage, EventualError> {
        Ok(self.table.scan(&page_request(rows, rows_max, PAGE_BYTES_MAX))?)
    }

    /// The table, and the interval of the rows in it that are records.
    pub(crate) fn records_table(&self) -> (RangeTable, (Bytes, Bytes)) {
        (self.table.clone(), self.rows.records_from(&[]))
    }

    /// Calls `visit` for every row of an interval, page by page.
    pub(super) fn for_each_row(
        &self,
        (mut start, end): (Bytes, Bytes),
        mut visit: impl FnMut(Bytes, Version) -> Result<(), EventualError>,
    ) -> Result<(), EventualError> {
        loop {
            let page = self.page(start, end.clone())?;
            for (row, version) in page.rows {
                visit(row, version)?;
            }
            match page.resume {
                Some(next) => start = next,
                None => return Ok(()),
            }
        }
    }

    /// Calls `visit` with the hints while holding the replica's lock; it must be brief.
    pub(crate) fn with_hints<T>(&self, visit: impl FnOnce(&Hints) -> T) -> T {
        visit(&self.state.lock().hints)
    }

    /// A page of records in ascending or descending key order: their states, the base of the clock from
    /// before the scan, and the key to resume from.
    pub(super) fn scan(
        &self,
        (start, end, reverse): (&Bytes, &Bytes, bool),
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ViewPage, EventualError> {
        let (clock, index) = {
            let state = self.lock_filled()?;
            (state.clock.clone(), state.index)
        };
        let request = page_request(self.rows.records_between(start, end), rows_max, bytes_max);
        let page = self.table.scan(&ScanRequest { reverse, ..request })?;
        let states = page.rows.into_iter().map(|(row, version)| {
            let key = RowKeys::key_of(&row);
            if version.revision > index {
                // Written after the clock was copied, so the copy is not valid for it.
                let state = self.key_state(&key)?;
                return Ok((key, state));
            }
            Ok((key, Record::decode(&version.value)?.state(&clock)))
        });
        let states = states.collect::<Result<_, EventualError>>()?;
        let resume = page.resume.map(|row| RowKeys::key_of(&row));
        Ok(ViewPage { states, base: clock.base(), resume, tentative: false })
    }

    /// The filled flag, for peers and successors. What a replica may do follows from [`Replica::permits`].
    pub(crate) fn is_filled(&self) -> bool {
        self.state.lock().filled
    }

    /// Whether the replica is a leftover that no node will ask for: no hints, and only rows that others have.
    pub(crate) fn is_leftover(&self) -> bool {
        let state = self.state.lock();
        // A stand-in's clock is always empty.
        !state.filled && state.hints.is_empty() && state.clock != Clock::default()
    }

    /// The encoded base of the clock, which repair compares and sends.
    pub(crate) fn base(&self) -> Bytes {
        Clock::from_dots(self.state.lock().clock.base()).encode()
    }

    /// A copy of the current clock.
    pub(crate) fn clock(&self) -> Clock {
        self.state.lock().clock.clone()
    }

    /// Whether the tree is built.
    pub(crate) fn is_tree_built(&self) -> bool {
        self.state.lock().tree_build_cursor.is_none()
    }

    /// Calls `visit` with the tree while holding the replica's lock; it must be brief.
    pub(crate) fn with_tree<T>(&self, visit: impl FnOnce(&HashTree) -> T) -> T {
        visit(&self.state.lock().tree)
    }

    /// The index of the last WAL entry. It increases with every change.
    pub(crate) fn index(&self) -> u64 {
        self.state.lock().index
    }

    /// The hash of the replica's records and clock; `None` while the tree is being built.
    pub(crate) fn hash(&self) -> Option<Sum> {
        let state = self.state.lock();
        // In a `mixed` range, clocks differ by the writes that arrived only through the log.
        let clock = if self.has_log() {
            0
        } else {
            hash_of(&Clock::from_dots(state.clock.base()).encode())
        };
        state.tree_build_cursor.is_none().then(|| state.tree.root().wrapping_add(clock))
    }

    /// The hashes of a leaf's keys after `after`, at most `keys_max`, and whether there are more.
    pub(crate) fn leaf_keys(
        &self,
        leaf: u16,
        after: &[u8],
        keys_max: usize,
    ) -> Result<(BTreeMap<Bytes, Sum>, bool), EventualError> {
        let request = page_request(self.rows.leaf_after(leaf, after), keys_max, PAGE_BYTES_MAX);
        let page = self.table.scan(&ScanRequest { keys_only: true, ..request })?;
        let mut keys = BTreeMap::new();
        for (row, _) in page.rows {
            let key = RowKeys::key_of_leaf(&row);
            if let Some(hash) = self.row(&key)?.hash(&key) {
                keys.insert(key, hash);
            }
        }
        Ok((keys, page.resume.is_some()))
    }

    /// Logical bytes of records and hints; for tests and reports. Reads everything.
    pub(crate) fn stored_bytes(&self) -> Result<(u64, u64), EventualError> {
        let (mut records, mut hints) = (0, 0);
        self.for_each_row(self.rows.interval(), |row, version| {
            let bytes = (row.len() + version.value.len()) as u64;
            match RowKeys::dot_of(&row).filter(|dot| self.rows.hint(*dot) == row) {
                Some(_) => hints += bytes,
                None => records += bytes,
            }
            Ok(())
        })?;
        Ok((records, hints))
    }

    /// Checks the invariants of all records and of the tree. `check` returns the invariant that a record
    /// violates.
    pub(crate) fn validate(
        &self,
        check: impl Fn(&Clock, &Record) -> Option<&'static str>,
    ) -> Result<(), String> {
        let state = self.state.lock();
        let due = state.unsettled.due(&state.clock, usize::MAX);
        let mut tree = HashTree::default();
        let mut violation = None;
        let scanned = self.for_each_row(self.rows.records_from(&[]), |row, version| {
            let key = RowKeys::key_of(&row);
            let record = Record::decode(&version.value)?;
            if violation.is_none() && state.is_in_tree(&key) && !due.contains(&key) {
                let is_needless = record.is_empty() && self.committed_state.is_none();
                let rule = is_needless
                    .then_some("a record is empty")
                    .or_else(|| check(&state.clock, &record));
                violation = rule.map(|rule| format!("{rule}: {key:?} {record:?}"));
            }
            tree.change(&key, None, Some(record_hash(&key, &record)));
            Ok(())
        });
        scanned.map_err(|error| error.to_string())?;
        if let Some(violation) = violation {
            return Err(violation);
        }
        if state.tree_build_cursor.is_none() && tree.root() != state.tree.root() {
            return Err("the hash tree does not match the records".to_owned());
        }
        let (counted, stored) = (state.overlay.rows as u64, tree.keys());
        if state.tree_build_cursor.is_none() && self.committed_state.is_some() && counted != stored
        {
            return Err(format!("the overlay counts {counted} rows, but has {stored}"));
        }
        Ok(())
    }
}
