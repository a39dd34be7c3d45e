//! etcd range requests: key spans, filtering, sorting and limits.

use std::cmp::Ordering;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_types::prefix_end;

use super::response_bytes;

/// The keys in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first key.
    pub start: Bytes,
    /// The exclusive end, or `None` if unbounded.
    pub end: Option<Bytes>,
}

impl Span {
    /// The span that etcd's `key` and `range_end` describe.
    pub fn from_request(key: &Bytes, range_end: &Bytes) -> Span {
        let end = match &range_end[..] {
            [] => Some([&key[..], &[0]].concat().into()),
            [0] => None,
            end => Some(Bytes::copy_from_slice(end)),
        };
        Span { start: key.clone(), end }
    }

    /// Whether the span contains no keys.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether the span contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && self.end.as_ref().is_none_or(|end| key < &end[..])
    }

    /// The bounds as stored keys, with the keyspace's prefix.
    pub fn stored(&self, prefix: &[u8]) -> (Bytes, Bytes) {
        let start = [prefix, &self.start[..]].concat().into();
        let end = match &self.end {
            Some(end) => [prefix, &end[..]].concat().into(),
            None => prefix_end(prefix),
        };
        (start, end)
    }
}

/// Builds a range response from rows in key order, buffering only the rows that it needs.
#[derive(Clone, Debug)]
pub struct RangeResponseBuilder<'a> {
    request: &'a RangeRequest,
    order: SortOrder,
    target: SortTarget,
    rows: Vec<KeyValue>,
    buffered_bytes: usize,
    count: i64,
    more: bool,
    /// Whether to stop at the limit instead of counting all rows.
    is_page: bool,
}

impl<'a> RangeResponseBuilder<'a> {
    /// Starts an empty response to a request.
    pub fn new(request: &'a RangeRequest) -> RangeResponseBuilder<'a> {
        let target = SortTarget::try_from(request.sort_target).unwrap_or_default();
        let order = match SortOrder::try_from(request.sort_order).unwrap_or_default() {
            // Rows arrive in key order. Any other sort target defaults to ascending order.
            SortOrder::None if target != SortTarget::Key => SortOrder::Ascend,
            order @ (SortOrder::None | SortOrder::Ascend | SortOrder::Descend) => order,
        };
        RangeResponseBuilder {
            request,
            order,
            target,
            rows: Vec::new(),
            buffered_bytes: 0,
            count: 0,
            more: false,
            is_page: false,
        }
    }

    /// Like `new`, but stops at the first row past the limit and does not count the rest. This makes no
    /// difference if there is no limit or the rows are not sorted by ascending key.
    pub fn page(request: &'a RangeRequest) -> RangeResponseBuilder<'a> {
        RangeResponseBuilder { is_page: true, ..RangeResponseBuilder::new(request) }
    }

    /// The number of rows to read next, at most. 0 means that further rows would only be counted.
    pub fn rows_needed(&self) -> usize {
        let limit = usize::try_from(self.request.limit).unwrap_or(0);
        if self.request.count_only || (self.is_full() && self.more) {
            0
        } else if limit > 0 && self.is_key_order() {
            // One extra row shows whether there are more. Reads double while filters reject their rows.
            let rejected = usize::try_from(self.count).unwrap_or(usize::MAX) - self.rows.len();
            (limit - self.rows.len()).saturating_add(1).max(rejected)
        } else {
            usize::MAX
        }
    }

    fn is_key_order(&self) -> bool {
        self.target == SortTarget::Key && self.order != SortOrder::Descend
    }

    fn is_full(&self) -> bool {
        let limit = usize::try_from(self.request.limit).unwrap_or(0);
        limit > 0 && self.is_key_order() && self.rows.len() >= limit
    }

    /// Whether the response must count the rows that it does not need.
    pub fn counts_all(&self) -> bool {
        self.request.count_only || !self.is_page
    }

    /// Sets the number of keys in the whole span, after the last row was added.
    pub fn set_count(&mut self, count: usize) {
        self.count = count as i64;
    }

    /// Adds a row.
    pub fn push(&mut self, row: KeyValue) {
        self.count += 1;
        if self.request.count_only || !self.matches_filters(&row) {
            return;
        }
        if self.is_full() {
            self.more = true;
        } else {
            let drops_value = self.request.keys_only && self.target != SortTarget::Value;
            let value = if drops_value { Bytes::new() } else { row.value };
            let row = KeyValue { value, ..row };
            self.buffered_bytes += response_bytes(&row);
            self.rows.push(row);
            let limit = usize::try_from(self.request.limit).unwrap_or(0);
            if limit > 0 && self.rows.len() / 2 >= limit {
                self.sort_and_truncate();
            }
        }
    }

    /// Size of the buffered rows, by [`response_bytes`]. Sorting buffers up to twice the limit.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered_bytes
    }

    fn matches_filters(&self, row: &KeyValue) -> bool {
        let within = |value: i64, min: i64, max: i64| {
            (min == 0 || value >= min) && (max == 0 || value <= max)
        };
        let request = self.request;
        within(row.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && within(row.create_revision, request.min_create_revision, request.max_create_revision)
    }

    /// Puts the rows into the requested order, and drops those beyond the limit.
    fn sort_and_truncate(&mut self) {
        let (order, target) = (self.order, self.target);
        if !self.is_key_order() {
            // The sort is stable, so ties stay in key order.
            self.rows.sort_by(|left, right| {
                let ordering = compare(target, left, right);
                match order {
                    SortOrder::Descend => ordering.reverse(),
                    SortOrder::Ascend | SortOrder::None => ordering,
                }
            });
        }
        let limit = usize::try_from(self.request.limit).unwrap_or(0);
        if limit > 0 && self.rows.len() > limit {
            let dropped = self.rows.drain(limit..);
            self.buffered_bytes -= dropped.map(|row| response_bytes(&row)).sum::<usize>();
            self.more = true;
        }
    }

    /// Builds the response, with `revision` in its header.
    pub fn finish(mut self, revision: i64) -> RangeResponse {
        self.sort_and_truncate();
        if self.request.keys_only {
            for row in &mut self.rows {
                row.value = Bytes::new();
                // When it needs no values, etcd responds from its index, which has no leases.
                if self.target != SortTarget::Value {
                    row.lease = 0;
                }
            }
        }
        RangeResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            kvs: self.rows,
            more: self.more,
            count: self.count,
        }
    }
}

fn compare(target: SortTarget, left: &KeyValue, right: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => left.key.cmp(&right.key),
        SortTarget::Version => left.version.cmp(&right.version),
        SortTarget::Create => left.create_revision.cmp(&right.create_revision),
        SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
        SortTarget::Value => left.value.cmp(&right.value),
    }
}
