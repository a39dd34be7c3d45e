//! Scans the log in order, and distinguishes its end from corruption.
//!
//! A batch is written only after the previous one was synced, and stores that batch's end offset
//! and checksum. Invalid data is therefore an unacknowledged torn tail if nothing valid was written
//! after it, and corruption otherwise. Stale batches in a recycled file carry other segment
//! numbers. Leftovers of a torn tail carry no higher sequence number than the batch that overwrote
//! it.

use quorate_types::probe;

use super::LogError;
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, BatchKind, Link, SECTOR_BYTES, SEGMENT_HEADER_BYTES,
    is_corrupt_header,
};
use super::record::{DecodedRecord, decode};
use super::segment::Segment;

/// Bytes read from a segment at once, unless a batch is larger.
const WINDOW_BYTES: u64 = 1 << 20;

/// The result of examining an offset at which a batch may start.
enum ScanResult {
    /// A complete batch with valid checksums.
    Batch(BatchHeader),
    /// A valid seal.
    Seal(BatchHeader),
    /// No evidence at this offset of an acknowledged batch.
    Nothing,
    /// Invalid data that a torn write cannot explain.
    Corrupt(&'static str),
}

/// A buffered reader for one segment.
struct Reader<'a> {
    segment: &'a Segment,
    window: Vec<u8>,
    start: u64,
}

impl<'a> Reader<'a> {
    fn new(segment: &'a Segment) -> Self {
        Self { segment, window: Vec::new(), start: 0 }
    }

    /// Up to `len` bytes from `offset`, fewer at the segment's end.
    fn bytes(&mut self, offset: u64, len: u64) -> Result<&[u8], LogError> {
        let len = len.min(self.segment.bytes.saturating_sub(offset));
        let end = self.start + self.window.len() as u64;
        if offset < self.start || offset + len > end {
            let wanted = len.max(WINDOW_BYTES).min(self.segment.bytes.saturating_sub(offset));
            self.window.resize(wanted as usize, 0);
            self.start = offset;
            let read = self.segment.file.read_at(&mut self.window, offset);
            read.map_err(LogError::disk("read a segment"))?;
        }
        let from = (offset - self.start) as usize;
        Ok(&self.window[from..from + len as usize])
    }

    /// Examines an offset at which the batch with sequence number `expected` may start.
    fn examine(&mut self, offset: u64, expected: Option<u64>) -> Result<ScanResult, LogError> {
        let number = self.segment.number;
        let remaining = self.segment.bytes.saturating_sub(offset);
        let bytes = self.bytes(offset, BATCH_HEADER_BYTES as u64)?;
        let Some(header) = BatchHeader::decode(bytes) else {
            return Ok(if is_corrupt_header(bytes, number, expected) {
                ScanResult::Corrupt("invalid batch header")
            } else {
                ScanResult::Nothing
            });
        };
        if header.segment != number {
            return Ok(ScanResult::Nothing);
        }
        if header.kind == BatchKind::Seal {
            return Ok(ScanResult::Seal(header));
        }
        if header.total_bytes() > remaining {
            return Ok(ScanResult::Corrupt("a batch is longer than its segment"));
        }
        let body = self.body(offset, &header)?;
        if crc32fast::hash(body) == header.body_checksum {
            return Ok(ScanResult::Batch(header));
        }
        // A single-sector batch is written atomically, so it cannot be torn.
        Ok(if header.total_bytes() <= SECTOR_BYTES && expected == Some(header.sequence) {
            ScanResult::Corrupt("batch checksum mismatch")
        } else {
            probe!("log: torn batch discarded");
            ScanResult::Nothing
        })
    }

    fn body(&mut self, offset: u64, header: &BatchHeader) -> Result<&[u8], LogError> {
        self.bytes(offset + BATCH_HEADER_BYTES as u64, u64::from(header.body_bytes))
    }

    /// Whether a header at or after `offset` has a higher number than `sequence`, which proves that
    /// batch `sequence` was synced.
    fn has_later_batch(&mut self, offset: u64, sequence: u64) -> Result<bool, LogError> {
        let mut at = offset;
        while at + SECTOR_BYTES <= self.segment.bytes {
            let header = BatchHeader::decode(self.bytes(at, BATCH_HEADER_BYTES as u64)?);
            let number = self.segment.number;
            if header.is_some_and(|found| found.segment == number && found.sequence > sequence) {
                return Ok(true);
            }
            at += SECTOR_BYTES;
        }
        Ok(false)
    }
}

/// Where a record was found.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) segment: u64,
    pub(super) offset: u32,
}

/// The end of the log, as far as it has been scanned.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LogEnd {
    /// The link to the last batch; the default value if there is none.
    pub(super) link: Link,
    /// The segment and offset of the next batch.
    pub(super) segment: u64,
    pub(super) offset: u64,
    /// The oldest segment still needed, as recorded in the last batch.
    pub(super) first_segment: u64,
    pub(super) batches: u64,
}

/// Receives each batch and record, in order.
pub(super) trait Visitor {
    fn batch(&mut self, segment: u64, records: u32);
    fn record(&mut self, at: Position, found: DecodedRecord<'_>) -> Result<(), LogError>;
}

/// Scans `segments`, oldest first. `end` is up to date even if the scan fails.
pub(super) fn walk(
    segments: &[Segment],
    visitor: &mut dyn Visitor,
    end: &mut LogEnd,
) -> Result<(), LogError> {
    if let Some(first) = segments.first() {
        (end.segment, end.offset) = (first.number, SEGMENT_HEADER_BYTES);
    }
    for segment in segments {
        walk_segment(segment, visitor, end)?;
    }
    match segments.first() {
        Some(first) if end.batches > 0 && first.number > end.first_segment => {
            let detail = "the file is missing";
            Err(LogError::Corrupt { segment: end.first_segment, offset: 0, detail })
        }
        _ => Ok(()),
    }
}

fn walk_segment(
    segment: &Segment,
    visitor: &mut dyn Visitor,
    end: &mut LogEnd,
) -> Result<(), LogError> {
    let mut reader = Reader::new(segment);
    let mut offset = SEGMENT_HEADER_BYTES;
    loop {
        let expected = (end.batches > 0).then_some(end.link.sequence + 1);
        let corrupt = |segment, offset, detail| Err(LogError::Corrupt { segment, offset, detail });
        let missing_batch = "a synced batch is missing";
        match reader.examine(offset, expected)? {
            ScanResult::Batch(header) if expected.is_none() || header.follows(&end.link) => {
                visit(&mut reader, offset, &header, visitor)?;
                offset += header.total_bytes();
                end.link = header.link(offset - header.total_bytes());
                (end.segment, end.offset) = (segment.number, offset);
                end.first_segment = header.first_segment;
                end.batches += 1;
            }
            ScanResult::Seal(header) if expected.is_some() && header.follows(&end.link) => {
                // If the disk lost the batch that overwrote this seal, the log does not end here.
                if reader.has_later_batch(offset + SECTOR_BYTES, end.link.sequence + 1)? {
                    return corrupt(end.segment, end.offset, missing_batch);
                }
                return Ok(());
            }
            ScanResult::Batch(header) | ScanResult::Seal(header)
                if expected.is_none_or(|expected| header.sequence >= expected) =>
            {
                return corrupt(end.segment, end.offset, missing_batch);
            }
            ScanResult::Corrupt(detail) => return corrupt(segment.number, offset, detail),
            ScanResult::Batch(_) | ScanResult::Seal(_) | ScanResult::Nothing => {
                if reader.has_later_batch(offset, expected.unwrap_or_default())? {
                    return corrupt(end.segment, end.offset, missing_batch);
                }
                return Ok(());
            }
        }
    }
}

fn visit(
    reader: &mut Reader<'_>,
    offset: u64,
    header: &BatchHeader,
    visitor: &mut dyn Visitor,
) -> Result<(), LogError> {
    let segment = reader.segment.number;
    visitor.batch(segment, header.records);
    let body = reader.body(offset, header)?;
    let mut at = 0;
    for _ in 0..header.records {
        let record_offset = offset + (BATCH_HEADER_BYTES + at) as u64;
        let found = decode(&body[at..]).map_err(|detail| LogError::Corrupt {
            segment,
            offset: record_offset,
            detail,
        })?;
        at += found.total_bytes();
        let record_offset = u32::try_from(record_offset).expect("segments are at most 1 GiB");
        visitor.record(Position { segment, offset: record_offset }, found)?;
    }
    Ok(())
}
