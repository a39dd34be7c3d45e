//! Scans: merges memtables and the file into sorted rows, by page or for a whole range.
//!
//! A [`Snapshot`] is taken under the range's lock and references all parts of its state. The merge
//! then runs without locks, so a scan that waits for the disk does not block writers.

use std::sync::Arc;

use bytes::Bytes;
use quorate_types::invariant;
use redb::ReadOnlyTable;

use super::Version;
use super::delta::{Direction, Rows};
use super::error::EngineError;
use super::history::{self, HistoryKey, Lineage, Run, RunReader};
use super::memtable::{MemTable, Slots};
use super::record;
use super::view::FileView;

/// Maximum keys that a page examines beyond its row limit. These are keys that are deleted or not
/// visible at the scan's revision.
const EXAMINED_KEYS_EXTRA_MAX: usize = 4096;
/// Keys that a page copies from the active memtable in addition to twice its row limit. The copy is
/// bounded because it happens under the range's lock.
const COPIED_KEYS_EXTRA_MAX: usize = 64;

/// The parameters of a scan.
#[derive(Clone, Debug)]
pub struct ScanRequest {
    /// The inclusive start key.
    pub start: Bytes,
    /// The exclusive end key; empty means unbounded. Every scan is also clipped to the range's
    /// interval.
    pub end: Bytes,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// The revision to read at; `None` reads the newest applied state.
    pub at: Option<u64>,
    /// Maximum rows per page (at least 1).
    pub rows_max: usize,
    /// Soft limit on the bytes of keys, values and siblings in a page. The row that reaches it ends the page.
    pub bytes_max: usize,
    /// Whether to return empty values.
    pub keys_only: bool,
}

impl Default for ScanRequest {
    fn default() -> Self {
        Self {
            start: Bytes::new(),
            end: Bytes::new(),
            reverse: false,
            at: None,
            rows_max: 1000,
            bytes_max: 1 << 20,
            keys_only: false,
        }
    }
}

/// One page of a scan, read at a single applied position.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// Keys and their versions, in the scan's order.
    pub rows: Vec<(Bytes, Version)>,
    /// The `start` of the next request (its `end` for a reverse scan), or `None` at the end. It can
    /// be set even if the page is short or empty.
    pub resume: Option<Bytes>,
}

/// The state of a key in one source.
#[derive(Clone, Debug)]
enum KeyLookup {
    Value(Version),
    Deleted,
    /// No version is visible at the scan's revision, so the next source decides.
    NotVisible,
}

type Row = (Bytes, KeyLookup);

/// A scan's bounds and options, clipped to its range.
#[derive(Clone, Debug)]
pub(super) struct ScanSpec {
    lineage: Lineage,
    start: Bytes,
    end: Option<Bytes>,
    reverse: bool,
    at: Option<u64>,
    keys_only: bool,
}

impl ScanSpec {
    /// Everything in `interval`.
    pub(super) fn full_range(lineage: Lineage, interval: &(Bytes, Bytes)) -> Self {
        Self::new(lineage, interval, &ScanRequest::default())
    }

    pub(super) fn new(lineage: Lineage, interval: &(Bytes, Bytes), request: &ScanRequest) -> Self {
        let ends = [&interval.1, &request.end];
        let end = ends.into_iter().filter(|end| !end.is_empty()).min();
        Self {
            lineage,
            start: (&interval.0).max(&request.start).clone(),
            end: end.cloned(),
            reverse: request.reverse,
            at: request.at,
            keys_only: request.keys_only,
        }
    }

    /// Skips the history if nothing was written after the scan's revision. The last runs can have higher names.
    pub(super) fn given_last_revision(self, last_revision: u64) -> Self {
        Self { at: self.at.filter(|at| *at < last_revision), ..self }
    }

    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    fn lookup_slots(&self, slots: &Slots) -> KeyLookup {
        let Some(slot) = slots.visible(self.at) else {
            return KeyLookup::NotVisible;
        };
        slot.version().map_or(KeyLookup::Deleted, KeyLookup::Value)
    }

    /// Whether `key` precedes `other` in scan order.
    fn is_before(&self, key: &[u8], other: &[u8]) -> bool {
        if self.reverse { key > other } else { key < other }
    }

    /// The resume key for a scan that has processed `key`.
    fn resume_key(&self, key: &[u8]) -> Bytes {
        if self.reverse {
            return Bytes::copy_from_slice(key);
        }
        successor(key)
    }

    fn memtable_rows<'a>(
        &self,
        table: &'a MemTable,
    ) -> Box<dyn Iterator<Item = (&'a Bytes, &'a Slots)> + 'a> {
        let rows = table.range(&self.start, self.end.as_deref());
        if self.reverse { Box::new(rows.rev()) } else { Box::new(rows) }
    }
}

/// All data that a scan reads, as of one applied position.
#[derive(Debug)]
pub(super) struct Snapshot {
    /// Copied from the active table, in the scan's order.
    copied: Vec<Row>,
    /// The last copied key, if the active memtable has more keys after it.
    copied_through: Option<Bytes>,
    /// Newest first.
    layers: Vec<Arc<MemTable>>,
    view: Arc<FileView>,
}

impl Snapshot {
    /// Called under the range's lock, so it does bounded work and no I/O.
    pub(super) fn take(
        spec: &ScanSpec,
        rows_max: usize,
        active: &MemTable,
        layers: Vec<Arc<MemTable>>,
        view: Arc<FileView>,
    ) -> Self {
        let limit = rows_max.saturating_mul(2).saturating_add(COPIED_KEYS_EXTRA_MAX);
        let mut copied = Vec::new();
        let mut rows = spec.memtable_rows(active);
        while copied.len() < limit
            && let Some((key, slots)) = rows.next()
        {
            copied.push((key.clone(), spec.lookup_slots(slots)));
        }
        let last = copied.last().map(|(key, _)| key.clone());
        let copied_through = last.filter(|_| rows.next().is_some());
        Self { copied, copied_through, layers, view }
    }

    /// The rows of one page.
    pub(super) fn page(
        self,
        spec: &ScanSpec,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<ScanPage, EngineError> {
        let copied_through = self.copied_through.clone();
        let mut page = ScanPage::default();
        let mut merge = Merge::new(spec, &self.view, &self.layers, self.copied)?;
        let examined_max = rows_max.saturating_add(EXAMINED_KEYS_EXTRA_MAX);
        let (mut bytes, mut examined, mut last) = (0, 0, None);
        while let Some(key) = merge.peek().cloned() {
            let beyond_copied =
                copied_through.as_ref().is_some_and(|end| spec.is_before(end, &key));
            if beyond_copied {
                break;
            }
            if page.rows.len() >= rows_max.max(1) || bytes >= bytes_max || examined >= examined_max
            {
                page.resume = last;
                return Ok(page);
            }
            examined += 1;
            last = Some(spec.resume_key(&key));
            if let Some(version) = merge.take(&key)? {
                bytes += key.len() + version.bytes();
                page.rows.push((key, version));
            }
        }
        page.resume = copied_through.map(|key| spec.resume_key(&key));
        Ok(page)
    }

    /// Visits every live row, without a page limit.
    pub(super) fn for_each(
        self,
        spec: &ScanSpec,
        mut row: impl FnMut(&Bytes, &Version),
    ) -> Result<(), EngineError> {
        invariant!(self.copied_through.is_none(), "the active memtable must be immutable first");
        let mut merge = Merge::new(spec, &self.view, &self.layers, self.copied)?;
        while let Some(key) = merge.peek().cloned() {
            if let Some(version) = merge.take(&key)? {
                row(&key, &version);
            }
        }
        Ok(())
    }
}

/// A k-way merge of sorted sources, in which newer sources take precedence.
struct Merge<'a> {
    spec: &'a ScanSpec,
    heads: Vec<(Source<'a>, Option<Row>)>,
}

impl<'a> Merge<'a> {
    fn new(
        spec: &'a ScanSpec,
        view: &'a FileView,
        layers: &'a [Arc<MemTable>],
        copied: Vec<Row>,
    ) -> Result<Self, EngineError> {
        let mut sources = Vec::new();
        if !spec.is_empty() {
            sources.push(Source::Copied(copied.into_iter()));
            sources.extend(layers.iter().map(|layer| Source::Layer(spec.memtable_rows(layer))));
            let end = spec.end.as_deref();
            let direction = if spec.reverse { Direction::Descending } else { Direction::Ascending };
            let current = view.rows.range(&spec.start, end, direction)?;
            sources.push(Source::Current(current));
            for run in spec.at.map_or(Ok(Vec::new()), |at| view.runs_above(&spec.lineage, at))? {
                sources.push(Source::Run(RunRows::new(view, run, spec)));
            }
        }
        let heads = sources.into_iter().map(|mut source| {
            let row = source.next(spec)?;
            Ok((source, row))
        });
        let heads = heads.collect::<Result<_, EngineError>>()?;
        Ok(Self { spec, heads })
    }

    /// The key that comes next.
    fn peek(&self) -> Option<&Bytes> {
        let keys = self.heads.iter().filter_map(|(_, row)| Some(&row.as_ref()?.0));
        if self.spec.reverse { keys.max() } else { keys.min() }
    }

    /// Returns the version of `key`, which must come from [`Merge::peek`], and advances past it.
    fn take(&mut self, key: &Bytes) -> Result<Option<Version>, EngineError> {
        let mut result = KeyLookup::NotVisible;
        for (source, row) in &mut self.heads {
            if let Some((_, lookup)) = row.take_if(|(at, _)| at == key) {
                *row = source.next(self.spec)?;
                if matches!(result, KeyLookup::NotVisible) {
                    result = lookup;
                }
            }
        }
        match result {
            KeyLookup::Value(version) if self.spec.keys_only => {
                Ok(Some(Version { value: Bytes::new(), ..version }))
            }
            KeyLookup::Value(version) => Ok(Some(version)),
            KeyLookup::Deleted | KeyLookup::NotVisible => Ok(None),
        }
    }
}

/// One sorted source of rows.
enum Source<'a> {
    Copied(std::vec::IntoIter<Row>),
    Layer(Box<dyn Iterator<Item = (&'a Bytes, &'a Slots)> + 'a>),
    Current(Rows<'static>),
    Run(RunRows<'a>),
}

impl Source<'_> {
    fn next(&mut self, spec: &ScanSpec) -> Result<Option<Row>, EngineError> {
        match self {
            Self::Copied(rows) => Ok(rows.next()),
            Self::Layer(rows) => {
                Ok(rows.next().map(|(key, slots)| (key.clone(), spec.lookup_slots(slots))))
            }
            Self::Current(rows) => next_current(rows, spec),
            Self::Run(rows) => rows.next(),
        }
    }
}

fn next_current(rows: &mut Rows<'_>, spec: &ScanSpec) -> Result<Option<Row>, EngineError> {
    let Some(row) = rows.next().transpose()? else {
        return Ok(None);
    };
    let key = Bytes::copy_from_slice(row.key());
    let record = record::decode(&key, row.record())?;
    let lookup = match spec.at {
        Some(at) if record.revision > at => KeyLookup::NotVisible,
        _ if spec.keys_only => KeyLookup::Value(record.version_without_value()),
        _ => KeyLookup::Value(record.version()),
    };
    Ok(Some((key, lookup)))
}

/// Yields the keys of one history run, each with the version that was live at the scan's revision.
/// It seeks from key to key, so a key with many versions costs little more than a key with few.
struct RunRows<'a> {
    reader: RunReader<'a, ReadOnlyTable<HistoryKey, &'static [u8]>>,
    run: Run,
    start: Bytes,
    end: Option<Bytes>,
    reverse: bool,
    at: u64,
}

impl<'a> RunRows<'a> {
    fn new(view: &'a FileView, run: Run, spec: &ScanSpec) -> Self {
        Self {
            reader: RunReader::new(&view.history, run),
            run,
            start: spec.start.clone(),
            end: spec.end.clone(),
            reverse: spec.reverse,
            at: spec.at.expect("only scans at a revision read history"),
        }
    }

    fn next(&mut self) -> Result<Option<Row>, EngineError> {
        let Some(key) = self.next_key()? else {
            return Ok(None);
        };
        if self.reverse {
            self.end = Some(key.clone());
        } else {
            self.start = successor(&key);
        }
        let mut lookup = KeyLookup::NotVisible;
        if let Some((found, stored)) = self.reader.first_from(&key, !self.at)?
            && found == key
            && let Some(record) = history::alive_at(self.run.name, &key, &stored, self.at)?
        {
            lookup = KeyLookup::Value(record.version());
        }
        // Copy the key, so that it does not pin its block in memory.
        Ok(Some((Bytes::copy_from_slice(&key), lookup)))
    }

    fn next_key(&mut self) -> Result<Option<Bytes>, EngineError> {
        let found = if self.reverse {
            self.reader.last_before(self.end.as_deref())?
        } else {
            self.reader.first_from(&self.start, 0)?
        };
        let within =
            |key: &Bytes| *key >= self.start && self.end.as_ref().is_none_or(|end| key < end);
        Ok(found.map(|(key, _)| key).filter(within))
    }
}

/// The smallest key that is greater than `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}
