//! Exports a range's durable state as checksummed chunks.
//!
//! The chunks carry a stream of items. Chunk boundaries are independent of item boundaries, so a
//! large value does not need a large chunk. `docs/internals/format-engine.md` describes the format. Sending
//! the chunks is up to the caller.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::batches::Batch;
use redb::Range;

use super::delta::Rows;
use super::error::EngineError;
use super::history::{HistoryKey, runs_above, verified_slice};
use super::record::{self, RangeMeta};
use super::view::{FileView, MetaKind};
use crate::disk::run_blocking;

/// Format version of chunks and items.
pub(super) const EXPORT_VERSION: u8 = 1;
pub(super) const CHUNK_MAGIC: [u8; 2] = *b"QX";
/// Flag of the last chunk.
pub(super) const CHUNK_IS_LAST: u8 = 1;
/// Size of a chunk header: magic, version, flags, chunk number (8), body length (4).
pub(super) const CHUNK_HEADER_BYTES: usize = 16;
/// Maximum size of a chunk, including header and checksum.
pub(super) const CHUNK_BYTES_MAX: usize = 256 << 10;
const BODY_BYTES_MAX: usize = CHUNK_BYTES_MAX - CHUNK_HEADER_BYTES - 4;
/// Size of an item header: kind, key length (4), value length (4).
pub(super) const ITEM_HEADER_BYTES: usize = 9;
/// The key used to checksum the header item, which has no key of its own.
pub(super) const HEADER_KEY: &[u8] = b"export";

/// The kind of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum ItemKind {
    /// The first item: the range's metadata record.
    Header = 0,
    /// One caller metadata entry.
    Meta = 1,
    /// A record of the current table.
    Current = 2,
    /// A block of the history table.
    History = 3,
    /// The last item: the counts of the other items, and the checksum of the stream.
    Trailer = 4,
}

/// The number of data items of each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ItemCounts {
    pub(super) meta: u64,
    pub(super) current: u64,
    pub(super) history: u64,
}

impl ItemCounts {
    /// Encodes the trailer's value: the counts, then the checksum of all preceding items.
    pub(super) fn encode(&self, checksum: u32) -> Vec<u8> {
        let counts = [self.meta, self.current, self.history];
        let mut out: Vec<u8> = counts.into_iter().flat_map(u64::to_le_bytes).collect();
        out.extend(checksum.to_le_bytes());
        out
    }
}

enum Stage {
    Current(Rows<'static>),
    /// History blocks of one owner: an index into the ancestor ranges, or one past the last for the
    /// range itself.
    History(usize, Box<Range<'static, HistoryKey, &'static [u8]>>),
    End,
}

/// An iterator over the chunks of an export, each at most 256 KiB.
///
/// Within one process, the same state yields the same chunks. To resume an export, skip the chunks
/// that were already received.
pub struct Export {
    range: u64,
    view: Arc<FileView>,
    meta: RangeMeta,
    stage: Stage,
    counts: ItemCounts,
    checksum: crc32fast::Hasher,
    pending: Vec<u8>,
    next_chunk: u64,
    ended: bool,
}

impl fmt::Debug for Export {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Export").field("meta", &self.meta).finish_non_exhaustive()
    }
}

impl Export {
    pub(super) fn new(
        range: u64,
        interval: (Bytes, Bytes),
        view: Arc<FileView>,
    ) -> Result<Self, EngineError> {
        let meta = view.range_meta(range, MetaKind::Range)?.unwrap_or(RangeMeta {
            position: None,
            interval,
            last_revision: 0,
            floor: 0,
            read_floor: 0,
            keeps_history: true,
            has_ended: false,
            ancestors: Vec::new(),
        });
        let rows = view.rows_in(&meta.interval)?;
        let mut export = Self {
            range,
            stage: Stage::Current(rows),
            counts: ItemCounts::default(),
            checksum: crc32fast::Hasher::new(),
            pending: Vec::new(),
            next_chunk: 0,
            ended: false,
            meta,
            view,
        };
        // The receiver stores all history under the range's own ID, so it has no ancestors.
        let header = RangeMeta { ancestors: Vec::new(), ..export.meta.clone() };
        let header = header.encode(HEADER_KEY);
        export.push_item(ItemKind::Header, &[], &header);
        for (key, value) in export.view.clone().caller_meta_scan(range, &[])? {
            export.push_item(ItemKind::Meta, &key, &value);
            export.counts.meta += 1;
        }
        Ok(export)
    }

    /// The log position of the exported state.
    pub fn position(&self) -> Option<super::Position> {
        self.meta.position
    }

    fn push_item(&mut self, kind: ItemKind, key: &[u8], value: &[u8]) {
        let before = self.pending.len();
        self.pending.push(kind as u8);
        for part in [key, value] {
            let len = u32::try_from(part.len()).expect("keys and values are far below 4 GiB");
            self.pending.extend(len.to_le_bytes());
        }
        self.pending.extend_from_slice(key);
        self.pending.extend_from_slice(value);
        self.checksum.update(&self.pending[before..]);
    }

    /// Appends the next item. Returns false if there are no more.
    fn advance(&mut self) -> Result<bool, EngineError> {
        match &mut self.stage {
            Stage::Current(rows) => match rows.next() {
                Some(row) => {
                    let row = row?;
                    // Verify the record, so that corruption does not propagate.
                    record::decode(row.key(), row.record())?;
                    self.push_item(ItemKind::Current, row.key(), row.record());
                    self.counts.current += 1;
                }
                None => self.stage = self.history_stage(0)?,
            },
            Stage::History(owner, rows) => match rows.next() {
                Some(row) => {
                    let (name, stored) = row?;
                    let (_, run, _, _) = name.value();
                    // An ancestor's blocks may also hold keys outside this range.
                    let part = verified_slice(run, stored.value(), &self.meta.interval)?;
                    let Some((block, ..)) = part else {
                        return Ok(true);
                    };
                    self.push_item(ItemKind::History, &run.to_le_bytes(), &block);
                    self.counts.history += 1;
                }
                None if *owner < self.meta.ancestors.len() => {
                    let next = *owner + 1;
                    self.stage = self.history_stage(next)?;
                }
                None => {
                    let trailer = self.counts.encode(self.checksum.clone().finalize());
                    self.push_item(ItemKind::Trailer, &[], &trailer);
                    self.stage = Stage::End;
                }
            },
            Stage::End => return Ok(false),
        }
        Ok(true)
    }

    /// Starts the stage for the history of ancestor number `owner`, or of the range itself after
    /// the last ancestor.
    fn history_stage(&self, owner: usize) -> Result<Stage, EngineError> {
        let ancestor = self.meta.ancestors.get(owner);
        let range = ancestor.map_or(self.range, |ancestor| ancestor.range);
        let blocks = runs_above(range, self.meta.floor);
        let blocks = self.view.history.range(blocks)?;
        Ok(Stage::History(owner, Box::new(blocks)))
    }

    fn fill(&mut self) -> Result<(), EngineError> {
        if self.view.has_spill {
            return Err(EngineError::Unflushed { range: self.range });
        }
        while self.pending.len() < Batch::SnapshotBytes.size(BODY_BYTES_MAX) && self.advance()? {}
        Ok(())
    }

    fn take_chunk(&mut self) -> Bytes {
        let len = self.pending.len().min(Batch::SnapshotBytes.size(BODY_BYTES_MAX));
        let is_last = matches!(self.stage, Stage::End) && len == self.pending.len();
        let mut chunk = Vec::with_capacity(CHUNK_HEADER_BYTES + len + 4);
        chunk.extend(CHUNK_MAGIC);
        chunk.push(EXPORT_VERSION);
        chunk.push(if is_last { CHUNK_IS_LAST } else { 0 });
        chunk.extend(self.next_chunk.to_le_bytes());
        chunk.extend((len as u32).to_le_bytes());
        chunk.extend(self.pending.drain(..len));
        let checksum = crc32fast::hash(&chunk);
        chunk.extend(checksum.to_le_bytes());
        self.next_chunk += 1;
        self.ended = is_last;
        chunk.into()
    }
}

impl Iterator for Export {
    type Item = Result<Bytes, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        // Enter blocking mode once per chunk instead of once per page.
        match run_blocking(|| self.fill()) {
            Ok(()) => Some(Ok(self.take_chunk())),
            Err(error) => {
                self.ended = true;
                Some(Err(error))
            }
        }
    }
}
