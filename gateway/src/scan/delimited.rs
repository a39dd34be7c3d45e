//! Lists one level below a prefix, as a skip scan: after the first key of a sub-prefix, the scan seeks past it.

use bytes::Bytes;
use quorate_types::limits::SCAN_ROWS_MAX;
use quorate_types::{Revision, boxed_future, prefix_end};
use tokio::time::Instant;

use super::page_level::EarlierPages;
use super::{PageRows, Scanner};
use crate::request::errors::GatewayError;
use crate::request::response::entry_bytes;
use crate::strong::range_page::{Bounds, PageLimit, Scan};

/// Longest delimiter.
pub(crate) const DELIMITER_MAX_BYTES: usize = 16;
/// Most seeks for one page. The page then ends early.
const SEEKS_MAX: usize = 256;
/// Most bytes of rows in one page, which leaves room in a message of 4 MiB.
const PAGE_MAX_BYTES: usize = 3 << 20;
/// A row's size in a response apart from its key and value, at most.
const ROW_OVERHEAD_BYTES: usize = 96;

/// What separates the levels below a prefix.
pub(crate) struct Delimiter<'a> {
    pub(crate) prefix: &'a [u8],
    /// Not empty.
    pub(crate) delimiter: &'a [u8],
}

impl Delimiter<'_> {
    /// The sub-prefix that a key belongs to, if it is not on the listed level.
    fn sub_prefix(&self, key: &[u8]) -> Option<Bytes> {
        let mut windows = key.get(self.prefix.len()..)?.windows(self.delimiter.len());
        let offset = windows.position(|it| it == self.delimiter)?;
        Some(Bytes::copy_from_slice(&key[..self.prefix.len() + offset + self.delimiter.len()]))
    }
}

/// One page of a scan.
pub(crate) struct Listing {
    pub(crate) rows: PageRows,
    /// The sub-prefixes whose keys were skipped.
    pub(crate) prefixes: Vec<Bytes>,
    /// What the next page scans; `None`: this is the last.
    pub(crate) rest: Option<Bounds>,
}

/// The bounds that remain after all keys with `prefix`, if any key can follow.
fn after_prefix(bounds: &Bounds, prefix: &Bytes) -> Option<Bounds> {
    Some(if bounds.reverse {
        Bounds { end: prefix.clone(), ..bounds.clone() }
    } else {
        Bounds { start: Some(prefix_end(prefix)).filter(|end| !end.is_empty())?, ..bounds.clone() }
    })
}

impl Scanner {
    /// Like [`Scanner::gather`], but returns the keys of each sub-prefix as one row.
    #[boxed_future]
    pub(crate) async fn gather_level(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        delimiter: &Delimiter<'_>,
        (at, mut earlier): (Option<Revision>, EarlierPages),
        limit: PageLimit,
    ) -> Result<Listing, GatewayError> {
        let now = Instant::now();
        let stop_at = now + (scan.context.deadline - now) / 4;
        let mut page =
            Listing { rows: PageRows::new(at), prefixes: Vec::new(), rest: Some(bounds.clone()) };
        let mut bytes_left = limit.bytes.min(PAGE_MAX_BYTES);
        // Without history, only a single read is a snapshot.
        let mut step = if scan.keeps_history() {
            PageLimit { rows: 1, ..limit }
        } else {
            PageLimit { rows: SCAN_ROWS_MAX, bytes: PAGE_MAX_BYTES }
        };
        for _ in 0..SEEKS_MAX {
            let Some(bounds) = page.rest.clone() else { break };
            let at = Some(page.rows.at).filter(|at| !at.is_none());
            let read = self.gather(scan, &bounds, at, earlier, step).await?;
            (page.rows.at, earlier) = (read.at, earlier.with_rows_at(read.at));
            page.rows.receipts.extend(read.receipts);
            let (rows_before, is_last) = (page.len(), !read.has_more || read.entries.is_empty());
            for entry in read.entries {
                let prefix = delimiter.sub_prefix(&entry.key);
                if prefix.is_some() && prefix.as_ref() == page.prefixes.last() {
                    continue;
                }
                let bytes = entry_bytes(&entry) + ROW_OVERHEAD_BYTES;
                if page.len() == limit.rows || page.len() > 0 && bytes > bytes_left {
                    return Ok(page);
                }
                bytes_left = bytes_left.saturating_sub(bytes);
                if let Some(prefix) = prefix {
                    page.rest = after_prefix(&bounds, &prefix);
                    page.prefixes.push(prefix);
                } else {
                    page.rest = Some(bounds.after(&entry.key));
                    page.rows.entries.push(entry);
                }
            }
            page.rest.take_if(|rest| is_last || rest.is_empty());
            if page.len() == limit.rows || Instant::now() > stop_at {
                break;
            }
            // Reads grow while their rows are listed, and shrink when they are skipped.
            step.rows = (2 * (page.len() - rows_before)).clamp(1, limit.rows - page.len());
        }
        Ok(page)
    }
}

impl Listing {
    /// The page of a scan of `bounds` without a delimiter.
    pub(crate) fn flat(rows: PageRows, bounds: &Bounds) -> Listing {
        let last = rows.entries.last().filter(|_| rows.has_more);
        Listing { rest: last.map(|last| bounds.after(&last.key)), rows, prefixes: Vec::new() }
    }

    fn len(&self) -> usize {
        self.rows.entries.len() + self.prefixes.len()
    }
}
