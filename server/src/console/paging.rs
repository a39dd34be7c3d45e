//! The pages of the console's lists. A response has the cursors of the previous and the next page, which the
//! browser sends back unchanged. The empty cursor is the first page.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request as Asked;
use quorate_types::config_keys::{escape, unescape};
use quorate_types::prefix_end;
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::Status;

use super::request::ConsoleRequest;

/// The number of keys on a page.
const KEYS_MAX: u32 = 100;
/// A page with rows is not filled further once it has this size, or once less than this time is left.
const FILL_MAX_BYTES: usize = 2 << 20;
const FILL_MARGIN: Duration = Duration::from_secs(1);
/// Precedes the first key of a page in a cursor.
const FROM: &str = "from:";
/// Precedes the key that follows a page in a cursor.
const BEFORE: &str = "before:";

/// The cursors of the pages next to one page.
pub(super) fn cursors_to_json(previous: Option<String>, next: Option<String>) -> Value {
    json!({"previous": previous, "next": next})
}

/// The bytes in a cursor, which [`escape`] has encoded.
pub(super) fn cursor_bytes(text: &str) -> Result<Bytes, Status> {
    unescape(text).ok_or_else(|| Status::invalid_argument("invalid page; open the first one"))
}

/// A page of a list whose cursors are offsets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    offset: usize,
    size: usize,
}

impl Window {
    /// The page of `size` items at the offset in the request's parameter `name`.
    pub(super) fn new(request: &ConsoleRequest, name: &str, size: usize) -> Result<Window, Status> {
        let offset = request.number(name)?.unwrap_or(0).min(u32::MAX.into());
        Ok(Window { offset: offset as usize, size })
    }

    /// The positions to read: those of the page, and one more that shows whether a page follows.
    pub(super) fn positions(self) -> Range<usize> {
        self.offset..self.offset + self.size + 1
    }

    /// Returns the page and its cursors, given the items from the start of the list.
    pub(super) fn of_list<T>(self, items: impl IntoIterator<Item = T>) -> (Vec<T>, Value) {
        self.of_rest(items.into_iter().skip(self.offset))
    }

    /// Returns the page and its cursors, given the items from the start of the page.
    pub(super) fn of_rest<T>(self, items: impl IntoIterator<Item = T>) -> (Vec<T>, Value) {
        let mut items = items.into_iter();
        let page = items.by_ref().take(self.size).collect();
        let previous = (self.offset > 0).then(|| self.offset.saturating_sub(self.size).to_string());
        let next = items.next().map(|_| (self.offset + self.size).to_string());
        let mut cursors = cursors_to_json(previous, next);
        cursors["offset"] = self.offset.into();
        (page, cursors)
    }
}

/// Scans the page `page` of the keys under a prefix: all of them, or one level if `delimiter` is not empty.
/// Returns the rows in key order, not masked, and the page's cursors.
///
/// A cursor holds a key, not the scan's page token, which would tie the page to an ageing snapshot.
pub(super) async fn scan_page(
    request: &ConsoleRequest,
    prefix: Bytes,
    delimiter: &'static str,
) -> Result<(v1::ScanResponse, Value), Status> {
    let cursor = request.query.text("page");
    let start = cursor_bytes(cursor.strip_prefix(FROM).unwrap_or_default())?;
    let end = cursor_bytes(cursor.strip_prefix(BEFORE).unwrap_or_default())?;
    let mut scan = v1::ScanRequest {
        keyspace: request.keyspace.clone(),
        prefix,
        reverse: !end.is_empty(),
        start,
        end,
        delimiter: delimiter.into(),
        limit: KEYS_MAX,
        consistency: Some(request.consistency(false)?),
        ..v1::ScanRequest::default()
    };
    let mut page: v1::ScanResponse = request.serve(Asked::Scan(scan.clone())).await?;
    // A busy node ends a scan's page early.
    while !page.next_page_token.is_empty() {
        let rows = (page.entries.len() + page.prefixes.len()) as u32;
        let is_late = Instant::now() + FILL_MARGIN > request.context.deadline;
        if rows >= KEYS_MAX || rows > 0 && (is_late || page.encoded_len() > FILL_MAX_BYTES) {
            break;
        }
        (scan.limit, scan.page_token) = (KEYS_MAX - rows, page.next_page_token.clone());
        let more: v1::ScanResponse = request.serve(Asked::Scan(scan.clone())).await?;
        page.entries.extend(more.entries);
        page.prefixes.extend(more.prefixes);
        page.next_page_token = more.next_page_token;
        // The receipt is that of the weakest read.
        page.receipt = page.receipt.into_iter().chain(more.receipt).max_by_key(|it| it.rung);
    }
    page.entries.sort_by(|one, other| one.key.cmp(&other.key));
    page.prefixes.sort();
    let has_more = !page.next_page_token.is_empty();
    let (before, from) = if scan.reverse {
        let first_key = page.entries.first().map(|entry| &entry.key);
        let first = first_key.into_iter().chain(page.prefixes.first()).min();
        (first.filter(|_| has_more).cloned(), Some(scan.end))
    } else {
        let after_key = page.entries.last().map(|last| Bytes::from([&last.key[..], &[0]].concat()));
        let after = after_key.max(page.prefixes.last().map(|last| prefix_end(last)));
        (Some(scan.start).filter(|start| !start.is_empty()), after.filter(|_| has_more))
    };
    let cursor = |kind: &str, key: Option<Bytes>| key.map(|key| format!("{kind}{}", escape(&key)));
    Ok((page, cursors_to_json(cursor(BEFORE, before), cursor(FROM, from))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_links_to_its_neighbours() {
        let page = |offset| Window { offset, size: 2 }.of_list(0..4);
        assert_eq!(page(0), (vec![0, 1], json!({"previous": null, "next": "2", "offset": 0})));
        assert_eq!(page(2), (vec![2, 3], json!({"previous": "0", "next": null, "offset": 2})));
    }
}
