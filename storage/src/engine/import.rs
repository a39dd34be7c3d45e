//! Imports a range: replaces its contents with the chunks of an export.
//!
//! The import is one transaction, which commits only after the export's trailer is verified.

use bytes::Bytes;

use super::error::EngineError;
use super::export::{
    CHUNK_BYTES_MAX, CHUNK_HEADER_BYTES, CHUNK_IS_LAST, CHUNK_MAGIC, EXPORT_VERSION, HEADER_KEY,
    ITEM_HEADER_BYTES, ItemCounts, ItemKind,
};
use super::file::EngineFile;
use super::flush::Tables;
use super::gc;
use super::history::{self, Block};
use super::range::Range;
use super::record::{self, RangeMeta};
use super::store::SharedState;
use super::view::{MetaKind, meta_key};

/// Maximum size of one item. Fits a key with 64 siblings of 16 MiB, which earlier releases accepted. Memory
/// is allocated as the bytes arrive.
const ITEM_BYTES_MAX: usize = 2 << 30;

/// Replaces the range with the contents of `chunks`.
pub(super) fn run(
    file: &EngineFile,
    common: &SharedState,
    range: &Range,
    chunks: impl Iterator<Item = Result<Bytes, EngineError>>,
) -> Result<RangeMeta, EngineError> {
    let mut items = ItemReader::new(chunks);
    // Reject chunks for a different range before taking any lock.
    let meta = header(&mut items)?;
    if meta.interval != range.interval {
        return Err(import_error("the export covers a different key interval"));
    }
    let writer = file.writer()?;
    writer.enable_incremental_sync();
    let transaction = writer.begin()?;
    {
        let mut tables = writer.tables(&transaction)?;
        gc::remove_all(&mut tables, range.id, &range.interval)?;
        gc::remove_meta(&mut tables, range.id)?;
        let mut importer = Importer { range, meta: &meta, counts: ItemCounts::default() };
        while !importer.take(&mut tables, &mut items)? {}
        let name = meta_key(range.id, MetaKind::Range, &[]);
        tables.meta.insert(name.as_slice(), meta.encode(&name).as_slice())?;
    }
    let view = writer.commit_unpublished(transaction)?;
    let freed = writer.publish(&view, &[], Some(range.id));
    common.free(freed + range.replace(Some(&meta), view));
    Ok(meta)
}

fn header(
    items: &mut ItemReader<impl Iterator<Item = Result<Bytes, EngineError>>>,
) -> Result<RangeMeta, EngineError> {
    let item = items.next()?;
    if item.kind != ItemKind::Header as u8 {
        return Err(import_error("missing header"));
    }
    RangeMeta::decode(HEADER_KEY, &item.value)
}

/// Puts items into the tables.
struct Importer<'a> {
    range: &'a Range,
    meta: &'a RangeMeta,
    counts: ItemCounts,
}

impl Importer<'_> {
    /// Imports one item. Returns true if it was the trailer and the import is complete.
    fn take(
        &mut self,
        tables: &mut Tables<'_>,
        items: &mut ItemReader<impl Iterator<Item = Result<Bytes, EngineError>>>,
    ) -> Result<bool, EngineError> {
        let checksum = items.checksum.clone().finalize();
        let item = items.next()?;
        let (key, value) = (item.key.as_ref(), item.value.as_ref());
        match item.kind {
            kind if kind == ItemKind::Meta as u8 => {
                let name = meta_key(self.range.id, MetaKind::Caller, key);
                let sealed = record::encode_checksummed(&name, value);
                tables.meta.insert(name.as_slice(), sealed.as_slice())?;
                self.counts.meta += 1;
            }
            kind if kind == ItemKind::Current as u8 => {
                self.check_key(key)?;
                record::decode(key, value)?;
                tables.rows.insert(key, value)?;
                tables.index.add_row(key, value)?;
                self.counts.current += 1;
            }
            kind if kind == ItemKind::History as u8 => {
                self.import_block(tables, key, value)?;
                self.counts.history += 1;
            }
            kind if kind == ItemKind::Trailer as u8 => {
                if value != self.counts.encode(checksum) || !items.is_at_end() {
                    return Err(import_error("the data does not match the trailer"));
                }
                return Ok(true);
            }
            _ => return Err(import_error("unknown item kind")),
        }
        Ok(false)
    }

    /// Imports a history block. `key` holds the name of its run.
    fn import_block(
        &self,
        tables: &mut Tables<'_>,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), EngineError> {
        let run = key.try_into().map(u64::from_le_bytes);
        let run = run.map_err(|_| import_error("history block has an invalid run number"))?;
        let mut last: Option<(Bytes, u64)> = None;
        for (key, stored) in Block::open(value)?.entries() {
            self.check_key(&key)?;
            let (record, _) = history::decode(run, &key, &stored)?;
            let name = (key, !record.revision);
            // Until 0.4, one log entry could write a key twice at the same revision.
            if last.as_ref().is_some_and(|last| *last > name) {
                return Err(import_error("history block is not sorted"));
            }
            last = Some(name);
        }
        if let Some((key, complement)) = last {
            let name = (self.range.id, run, key.as_ref(), complement);
            tables.history.insert(name, value)?;
            tables.index.add_block((self.range.id, run), value)?;
        }
        Ok(())
    }

    fn check_key(&self, key: &[u8]) -> Result<(), EngineError> {
        let (start, end) = &self.meta.interval;
        if key < start.as_ref() || (!end.is_empty() && key >= end.as_ref()) {
            return Err(import_error("key outside the range's interval"));
        }
        Ok(())
    }
}

struct Item {
    kind: u8,
    key: Bytes,
    value: Bytes,
}

/// The stream of items in a sequence of chunks.
struct ItemReader<I> {
    chunks: I,
    next_chunk: u64,
    saw_last: bool,
    buffer: Vec<u8>,
    /// Bytes of `buffer` already consumed.
    taken: usize,
    checksum: crc32fast::Hasher,
}

impl<I: Iterator<Item = Result<Bytes, EngineError>>> ItemReader<I> {
    fn new(chunks: I) -> Self {
        Self {
            chunks,
            next_chunk: 0,
            saw_last: false,
            buffer: Vec::new(),
            taken: 0,
            checksum: crc32fast::Hasher::new(),
        }
    }

    fn is_at_end(&self) -> bool {
        self.saw_last && self.taken == self.buffer.len()
    }

    fn next(&mut self) -> Result<Item, EngineError> {
        let head = self.take(ITEM_HEADER_BYTES)?;
        let length = |at: usize| {
            let bytes = head[at..at + 4].try_into().expect("the slice is four bytes long");
            u32::from_le_bytes(bytes) as usize
        };
        let (key_len, value_len) = (length(1), length(5));
        if key_len.saturating_add(value_len) > ITEM_BYTES_MAX {
            return Err(import_error("item is too large"));
        }
        let key = self.take(key_len)?;
        let value = self.take(value_len)?;
        Ok(Item { kind: head[0], key, value })
    }

    fn take(&mut self, len: usize) -> Result<Bytes, EngineError> {
        while self.buffer.len() - self.taken < len {
            self.buffer.drain(..self.taken);
            self.taken = 0;
            self.read_chunk()?;
        }
        let taken = Bytes::copy_from_slice(&self.buffer[self.taken..self.taken + len]);
        self.taken += len;
        self.checksum.update(&taken);
        Ok(taken)
    }

    /// Appends the next chunk's body to the buffer.
    fn read_chunk(&mut self) -> Result<(), EngineError> {
        if self.saw_last {
            return Err(import_error("truncated item"));
        }
        let chunk =
            self.chunks.next().ok_or_else(|| import_error("the last chunks are missing"))??;
        let body = chunk_body(&chunk, self.next_chunk)?;
        self.saw_last = chunk[3] == CHUNK_IS_LAST;
        self.next_chunk += 1;
        self.buffer.extend_from_slice(body);
        Ok(())
    }
}

/// Validates a chunk and its sequence number, and returns its body.
fn chunk_body(chunk: &[u8], number: u64) -> Result<&[u8], EngineError> {
    if chunk.len() > CHUNK_BYTES_MAX || chunk.len() < CHUNK_HEADER_BYTES + 4 {
        return Err(import_error("invalid chunk size"));
    }
    let (body, checksum) = chunk.split_at(chunk.len() - 4);
    if checksum != crc32fast::hash(body).to_le_bytes() || chunk[..2] != CHUNK_MAGIC {
        return Err(import_error("corrupt chunk"));
    }
    if chunk[2] != EXPORT_VERSION {
        return Err(EngineError::Version {
            what: "an export chunk",
            found: chunk[2].into(),
            known: EXPORT_VERSION.into(),
        });
    }
    let (head, body) = body.split_at(CHUNK_HEADER_BYTES);
    if head[4..12] != number.to_le_bytes() {
        return Err(import_error("chunks are out of order"));
    }
    if head[12..16] != (body.len() as u32).to_le_bytes() {
        return Err(import_error("chunk length does not match its header"));
    }
    Ok(body)
}

fn import_error(reason: &'static str) -> EngineError {
    EngineError::Import { what: reason }
}
