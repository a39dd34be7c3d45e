//! Bounds the rows that wait while the pages of many ranges are merged into one.
//!
//! Each range returns at least one row, however small its share of the page. With many ranges and
//! large values these rows are many times the page, so the values that cannot be in it are dropped.

use prost::Message;

use crate::request::response::detached;

/// Bytes of oversized pages after which values are dropped.
const SURPLUS_MAX_BYTES: usize = 16 << 20;

/// Counts the pages that ranges have returned in excess of their share.
#[derive(Debug)]
pub(crate) struct Surplus {
    share_bytes: usize,
    bytes: usize,
}

impl Surplus {
    /// For ranges that are each asked for `share_bytes`.
    pub(crate) fn new(share_bytes: usize) -> Surplus {
        Surplus { share_bytes, bytes: 0 }
    }

    /// Counts a page. An oversized one is copied, so that each of its values can be freed by itself.
    pub(crate) fn count<M: Message + Default>(&mut self, page: M) -> M {
        let bytes = page.encoded_len();
        if bytes / 4 <= self.share_bytes {
            return page;
        }
        self.bytes += bytes;
        detached(page)
    }

    /// Whether it is time to drop values; if so, the count starts again.
    pub(crate) fn take_due(&mut self) -> bool {
        let is_due = self.bytes > SURPLUS_MAX_BYTES;
        if is_due {
            self.bytes = 0;
        }
        is_due
    }
}

/// Of `rows` in the order of the merge, those that follow a full page of `page_bytes`.
pub(crate) fn beyond_page<T>(
    rows: Vec<T>,
    page_bytes: usize,
    bytes_of: impl Fn(&T) -> usize,
) -> impl Iterator<Item = T> {
    let mut bytes = 0;
    rows.into_iter().skip_while(move |row| {
        let is_in_page = bytes < page_bytes;
        bytes += bytes_of(row);
        is_in_page
    })
}
