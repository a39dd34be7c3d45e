//! Reads one page of one range, locally or from a node that has a replica. Also serves such requests from
//! other gateways.

use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1;
use quorate_raft::{CommittedReader, Group};
use quorate_storage::engine::{ScanRequest, Version};
use quorate_types::{
    ConflictPolicy, Copies, KeyInterval, Mode, Partitioning, ReadLevel, Revision, user_interval,
};

use crate::causality::row::{committed_key_row, committed_row};
use crate::causality::row_lease::RowLeases;
use crate::causality::session::{Observed, ReadRequirement, Session, consistency_of};
use crate::request::budget::PageBudget;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams};
use crate::strong::StrongPath;
use crate::strong::read_point::ReadSnapshot;

/// Between gateways, the page token only signals that there are more rows.
pub(crate) const MORE: &[u8] = &[1];

/// Minimum page size that is requested from one of many ranges.
const SHARE_MIN_BYTES: usize = 4 << 10;
/// Rows requested from each range beyond its even share, so that most pages need one fetch per range.
const SHARE_ROWS_SPARE: usize = 8;
/// Rows that a scan reads at once while it skips expired keys.
const SKIP_STEP_ROWS: usize = 256;

/// The interval of user keys that a scan reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    /// The inclusive lower bound.
    pub(crate) start: Bytes,
    /// The exclusive upper bound; empty: unbounded.
    pub(crate) end: Bytes,
    /// Whether to scan in descending order.
    pub(crate) reverse: bool,
}

impl Bounds {
    /// The bounds that remain after the rows up to `last`.
    pub(crate) fn after(&self, last: &[u8]) -> Bounds {
        let mut next = self.clone();
        if self.reverse {
            next.end = Bytes::copy_from_slice(last);
        } else {
            let mut start = Vec::with_capacity(last.len() + 1);
            start.extend_from_slice(last);
            start.push(0);
            next.start = start.into();
        }
        next
    }

    /// Whether no key lies inside.
    pub(crate) fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }
}

/// A scan's parameters that are the same for all its ranges.
pub(crate) struct Scan<'a> {
    pub(crate) keyspace: &'a KeyspaceView,
    pub(crate) keys_only: bool,
    pub(crate) level: ReadLevel,
    pub(crate) session: &'a Session,
    pub(crate) context: Context,
}

/// One page's limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PageLimit {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
}

impl PageLimit {
    /// The limits of the first page from each of `ranges` ranges whose rows are merged.
    pub(crate) fn share(self, ranges: usize) -> PageLimit {
        let ranges = ranges.max(1);
        PageLimit {
            rows: self.rows.min(self.rows.div_ceil(ranges) + SHARE_ROWS_SPARE),
            bytes: self.bytes.min((self.bytes * 2 / ranges).max(SHARE_MIN_BYTES)),
        }
    }

    /// Subtracts one row of `bytes` from the limits.
    pub(crate) fn subtract_row(&mut self, bytes: usize) {
        self.rows = self.rows.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    /// Whether no more rows fit.
    pub(crate) fn is_exhausted(self) -> bool {
        self.rows == 0 || self.bytes == 0
    }
}

impl Scan<'_> {
    /// Whether the keyspace keeps history, so that one snapshot can be read repeatedly.
    pub(crate) fn keeps_history(&self) -> bool {
        !self.keyspace.options.history.is_zero()
    }

    /// Whether the eventual store, which has no snapshots, serves the scan.
    pub(crate) fn is_eventual(&self) -> bool {
        self.copies().is_some()
    }

    /// How many replicas' views are merged; `None`: the scan reads committed state.
    pub(crate) fn copies(&self) -> Option<Copies> {
        let has_log = self.keyspace.options.mode != Mode::Eventual;
        match self.level {
            ReadLevel::Eventual(copies) | ReadLevel::StrictEventual(copies) => Some(copies),
            ReadLevel::Session => (!has_log).then_some(Copies::One),
            ReadLevel::Linearizable | ReadLevel::Bounded(_) | ReadLevel::Stale => None,
        }
    }

    /// The encoded interval between two user keys, in a range's bucket.
    fn in_bucket(&self, range: &RangeView, start: &[u8], end: &[u8]) -> KeyInterval {
        let bucket = match self.keyspace.options.partitioning {
            Partitioning::Ordered => None,
            Partitioning::Hash(_) => u16::try_from(range.bucket).ok(),
        };
        user_interval(self.keyspace.id, bucket, start, end)
    }

    /// The encoded interval from a user key onwards, in a range's bucket.
    pub(crate) fn interval_from(&self, range: &RangeView, start: &[u8]) -> KeyInterval {
        self.in_bucket(range, start, &[])
    }

    /// The encoded keys of a range that lie within the bounds.
    pub(crate) fn interval(&self, range: &RangeView, bounds: &Bounds) -> KeyInterval {
        let requested = self.in_bucket(range, &bounds.start, &bounds.end);
        requested.intersect(&range.interval)
    }

    /// The routing parameters for a page of a range.
    pub(crate) fn route_params<'a>(
        &'a self,
        range: &'a RangeView,
        at: Option<Revision>,
    ) -> RouteParams<'a> {
        // A snapshot that is not closed yet needs the leader's help, so it is worth waiting for.
        let prefer = match (at, self.level) {
            (Some(_), level) if level != ReadLevel::Stale => Prefer::Local,
            (_, level) => Prefer::for_level(level),
        };
        RouteParams { range, prefer, handle: None, context: &self.context }
    }

    /// Builds the eventual store's request for a page of encoded keys.
    pub(crate) fn eventual_request(
        &self,
        range: &RangeView,
        keys: KeyInterval,
        copies: Copies,
        limit: PageLimit,
    ) -> quorate_eventual::ScanRequest {
        let deadline = self.context.deadline;
        quorate_eventual::ScanRequest {
            range: range.id,
            start: keys.start,
            end: keys.end,
            reverse: false,
            rows_max: limit.rows,
            bytes_max: limit.bytes,
            copies,
            wanted: self.session.eventual_requirement(range.id, deadline),
            deadline,
        }
    }

    /// Builds the request to a range's table.
    fn table_request(
        &self,
        range: &RangeView,
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> ScanRequest {
        let interval = self.interval(range, bounds);
        ScanRequest {
            start: interval.start,
            end: interval.end,
            reverse: bounds.reverse,
            at: at.map(|at| at.0),
            rows_max: limit.rows,
            bytes_max: limit.bytes,
            // Whether a map's parts have expired depends on their fields.
            keys_only: self.keys_only && self.keyspace.options.conflict != ConflictPolicy::Map,
        }
    }

    /// The row of an encoded key; `None`: its values have expired.
    fn committed_row(
        &self,
        key: &Bytes,
        version: Version,
        reader: &CommittedReader<'_>,
    ) -> Result<Option<v1::KeyValue>, GatewayError> {
        let user_key =
            key.slice(self.keyspace.options.partitioning.prefix_bytes().min(key.len())..);
        match reader.evaluate(key, Some(version)).map_err(from_engine_error)? {
            None => Ok(None),
            Some(visible) if self.keys_only => Ok(Some(committed_key_row(user_key, visible))),
            Some(visible) => committed_row(user_key, visible).map(Some),
        }
    }

    /// Removes the rows of a range's page that exceed `limit` or a message. Returns whether there were any.
    pub(crate) fn truncate(&self, rows: &mut Vec<v1::KeyValue>, limit: PageLimit) -> bool {
        let has_more = rows.len() > limit.rows.max(1);
        rows.truncate(limit.rows.max(1));
        // One set or map can fill a message, which no plain value does.
        self.keyspace.options.conflict.is_typed() && PageBudget::truncate(rows) || has_more
    }

    /// Builds the request to another node.
    pub(crate) fn to_wire(
        &self,
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> v1::ScanRequest {
        v1::ScanRequest {
            keyspace: self.keyspace.name.clone(),
            start: bounds.start.clone(),
            end: bounds.end.clone(),
            reverse: bounds.reverse,
            keys_only: self.keys_only,
            limit: u32::try_from(limit.rows).unwrap_or(u32::MAX),
            bytes_max: u32::try_from(limit.bytes).unwrap_or(u32::MAX),
            at_revision: at.map_or(0, |at| at.0),
            consistency: Some(consistency_of(self.level, self.session)),
            ..v1::ScanRequest::default()
        }
    }
}

impl StrongPath {
    /// Waits until a replica can serve a page: at `at`, or else, if the keyspace keeps history, at a revision
    /// that fits the level.
    pub(crate) async fn await_page_snapshot(
        &self,
        scan: &Scan<'_>,
        group: &Arc<Group>,
        at: Option<Revision>,
    ) -> Result<ReadSnapshot, AttemptError> {
        let requirement = match at {
            Some(at) => ReadRequirement::At(at),
            None => scan.session.requirement(scan.level, group.range_id()),
        };
        let (session, deadline) = (scan.session, scan.context.deadline);
        let waiting =
            self.read_points.await_session_read_point(group, None, requirement, session, deadline);
        let mut snapshot = waiting.await?;
        if snapshot.at.is_none() && scan.keeps_history() {
            snapshot.at = Some(match scan.level {
                ReadLevel::Linearizable => snapshot.revision,
                // This replica has everything up to the closed revision, even if the range is idle.
                _ => group.complete_revision(),
            });
        }
        Ok(snapshot)
    }

    pub(crate) async fn read_local_page(
        &self,
        scan: &Scan<'_>,
        range: &RangeView,
        bounds: &Bounds,
        group: &Group,
        snapshot: ReadSnapshot,
        limit: PageLimit,
    ) -> Result<v1::ScanResponse, GatewayError> {
        group.count_request(None);
        let mut request = scan.table_request(range, bounds, snapshot.at, limit);
        // The table ends a page early after skipping many deleted or newer keys, and all its rows may have expired.
        // The client's next page starts after the last row, so this page needs at least one.
        let (mut entries, resume) = loop {
            let page = group.table().scan(&request).map_err(from_engine_error)?;
            let read = snapshot.clone().including(page.rows.iter().map(|(_, it)| it.revision));
            let reader =
                read.reader(group, scan.keyspace.options.conflict, scan.level, scan.session);
            let mut entries = Vec::with_capacity(page.rows.len());
            let leases = RowLeases::new(scan.keyspace, Some(group));
            for (key, version) in page.rows {
                let lease = leases.of_version(&key, &version)?;
                let row = scan.committed_row(&key, version, &reader)?;
                entries.extend(row.map(|row| v1::KeyValue { lease, ..row }));
            }
            match page.resume {
                Some(resume) if entries.is_empty() && bounds.reverse => request.end = resume,
                Some(resume) if entries.is_empty() => request.start = resume,
                resume => break (entries, resume),
            }
            if scan.context.is_expired() {
                return Err(GatewayError::TimedOut);
            }
            request.rows_max = request.rows_max.max(SKIP_STEP_ROWS);
            tokio::task::yield_now().await;
        };
        let has_more = scan.truncate(&mut entries, limit) || resume.is_some();
        let context = &scan.context;
        Ok(v1::ScanResponse {
            entries,
            next_page_token: if has_more { Bytes::from_static(MORE) } else { Bytes::new() },
            at_revision: snapshot.at.map_or(0, |at| at.0),
            receipt: Some(self.read_receipt(
                scan.session,
                group,
                snapshot,
                Observed::Values,
                scan.level,
                context,
            )),
            ..v1::ScanResponse::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bounds(start: &'static str, end: &'static str, reverse: bool) -> Bounds {
        Bounds { start: start.into(), end: end.into(), reverse }
    }

    #[test]
    fn page_resumes_after_its_last_row() {
        assert_eq!(bounds("a", "z", false).after(b"c"), bounds("c\0", "z", false));
        assert_eq!(bounds("a", "z", true).after(b"c"), bounds("a", "c", true));
        assert!(bounds("a", "a", true).is_empty());
        assert!(!bounds("a", "", false).is_empty());
    }
}
