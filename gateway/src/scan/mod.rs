//! Scans: pages of a prefix or an interval in key order, from one snapshot of one or more ranges.
//!
//! A scan reads all of its ranges at one revision. That is a revision that shows their state at some moment
//! during the scan (`linearizable_snapshot`), one that all have closed (`bounded`, `stale`), or the one that
//! the session has seen. Each range closes the revision before it is read. The page token carries the
//! revision, so later pages belong to the same snapshot, through any gateway. Keyspaces without history have
//! no snapshots: they serve one page of one range, or stale pages.
//!
//! If ranges without a majority leave no revision that all can read, a weak scan reads the
//! newest state of each range, and reports revision 0.

pub(crate) mod delimited;
pub(crate) mod merge;
pub(crate) mod page_level;
pub(crate) mod private_position;
pub(crate) mod surplus;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::v1;
use quorate_proto::v1::pipeline_request::Request;
use quorate_raft::{Group, RaftNode};
use quorate_types::{
    Mode, Operation, Partitioning, ReadLevel, Reason, Revision, Timestamp, boxed_future, prefix_end,
};

use crate::causality::Causality;
use crate::causality::session::Session;
use crate::eventual::EventualPath;
use crate::request::budget::PageBudget;
use crate::request::consistency::ReadPlan;
use crate::request::context::Context;
use crate::request::deadline::before_fallback;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::response::{OperationResponse, entry_bytes};
use crate::request::{consistency, receipt, validate};
use crate::routing::leader::AttemptError;
use crate::routing::{RANGE_CONCURRENCY_MAX, Router};
use crate::scan::merge::{Merge, Next};
use crate::scan::page_level::EarlierPages;
use crate::scan::surplus::Surplus;
use crate::strong::StrongPath;
use crate::strong::linearizable_snapshot::LinearizableSnapshots;
use crate::strong::range_page::{Bounds, PageLimit, Scan};

/// Maximum number of additional key intervals that one snapshot may cover.
pub(crate) const SNAPSHOT_INTERVALS_MAX: usize = 256;
/// How long a weak scan waits for its ranges to agree on a recent revision.
const STALE_AGREE_TIMEOUT: Duration = Duration::from_millis(200);

/// A session scan involves no leader if its ranges' closed timestamps are at most this far apart.
const SESSION_SPREAD_MAX: Duration = Duration::from_secs(1);

/// Rows gathered for one page, and whether there are more.
pub(crate) struct PageRows {
    pub(crate) entries: Vec<v1::KeyValue>,
    pub(crate) has_more: bool,
    pub(crate) receipts: Vec<v1::Receipt>,
    pub(crate) at: Revision,
}

impl PageRows {
    fn new(at: Option<Revision>) -> PageRows {
        let at = at.unwrap_or(Revision::ZERO);
        PageRows { entries: Vec::new(), has_more: false, receipts: Vec::new(), at }
    }
}

/// Reads the pages of several ranges from either path, at one snapshot.
pub(crate) struct Scanner {
    node: RaftNode,
    router: Arc<Router>,
    causality: Arc<Causality>,
    strong: Arc<StrongPath>,
    snapshots: Arc<LinearizableSnapshots>,
    eventual: Arc<EventualPath>,
}

impl Scanner {
    pub(crate) fn new(
        node: RaftNode,
        router: Arc<Router>,
        causality: Arc<Causality>,
        strong: Arc<StrongPath>,
        snapshots: Arc<LinearizableSnapshots>,
        eventual: Arc<EventualPath>,
    ) -> Scanner {
        Scanner { node, router, causality, strong, snapshots, eventual }
    }

    /// The read plan, session and revision of a paginated read. `requested_at` comes from the request and
    /// `token_at` from its page token; zero: none.
    pub(crate) fn plan_paged_read(
        &self,
        keyspace: &KeyspaceView,
        consistency: &Option<v1::Consistency>,
        (requested_at, token_at): (Revision, Revision),
        context: &Context,
    ) -> Result<(ReadPlan, Session, Option<Revision>), GatewayError> {
        let at = Some(token_at.max(requested_at)).filter(|at| !at.is_none());
        let operation = at.map_or(Operation::Read, |_| Operation::Snapshot);
        // The log served the first page, and only the log has that snapshot, so drop the eventual rungs.
        let mut log_only = consistency.as_ref().filter(|_| !token_at.is_none()).cloned();
        if let Some(ladder) = &mut log_only {
            ladder.rungs.retain(|rung| rung.level() != v1::Level::Eventual);
        }
        let consistency = log_only.as_ref().or(consistency.as_ref());
        let mode = keyspace.options.mode;
        let plan = consistency::read_plan(&keyspace.name, mode, operation, consistency)?;
        let mut session = self.causality.session(keyspace, consistency)?;
        if !requested_at.is_none() && context.forwarded.is_none() {
            session.ignore_expiries_on_peers();
        }
        Ok((plan, session, at))
    }

    pub(crate) async fn scan_forwarded(
        &self,
        scan: &Scan<'_>,
        range: quorate_types::RangeId,
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<v1::ScanResponse, GatewayError> {
        let view = scan.keyspace.ranges.iter().find(|view| view.id == range);
        let view = view.ok_or(GatewayError::RangeMoved { range })?;
        self.range_page(scan, view, bounds, at, limit).await
    }

    /// The rows of one page, from as many ranges as it takes.
    pub(crate) async fn gather(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        at: Option<Revision>,
        earlier: EarlierPages,
        limit: PageLimit,
    ) -> Result<PageRows, GatewayError> {
        let ranges = ranges_within(scan.keyspace, bounds);
        // Stale and eventual scans do not need a snapshot.
        let stale = scan.level == ReadLevel::Stale || scan.is_eventual();
        let is_single_read = at.is_none() && !earlier.lacks_snapshot && ranges.len() <= 1;
        if !scan.keeps_history() && !stale && !is_single_read {
            return Err(no_history(scan));
        }
        if ranges.is_empty() {
            return Ok(PageRows::new(at));
        }
        let at = match at {
            None if ranges.len() > 1 && scan.keeps_history() && !scan.is_eventual() => {
                self.snapshot(scan, &ranges).await?
            }
            chosen => chosen,
        };
        let mut page_rows = match scan.keyspace.options.partitioning {
            Partitioning::Hash(_) if ranges.len() > 1 => {
                self.gather_merged(scan, &ranges, bounds, at, limit).await?
            }
            Partitioning::Ordered | Partitioning::Hash(_) => {
                self.gather_sequentially(scan, &ranges, bounds, at, limit).await?
            }
        };
        page_rows.at = earlier.reported_snapshot(page_rows.at);
        if scan.keeps_history() || stale {
            page_rows.has_more |= PageBudget::truncate(&mut page_rows.entries);
        } else if page_rows.has_more {
            return Err(no_history(scan));
        }
        Ok(page_rows)
    }

    /// The revision at which all ranges are read; `None`: there is none, and the level does not require one.
    pub(crate) async fn snapshot(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<Option<Revision>, GatewayError> {
        if scan.level == ReadLevel::Linearizable {
            self.await_session_writes(scan, ranges).await?;
            return self
                .snapshots
                .linearizable_revision(ranges, scan.context.deadline)
                .await
                .map(Some);
        }
        let revisions = self.query_read_revisions(scan, ranges).await?;
        let newest = revisions.iter().copied().max().unwrap_or(Revision::ZERO);
        let wanted = ranges.iter().map(|range| scan.session.required(range.id).revision).max();
        // The oldest revision may lack writes of the session that the log committed only recently.
        let oldest = if has_dots(scan, ranges) {
            newest
        } else {
            revisions.iter().copied().min().unwrap_or(Revision::ZERO)
        };
        let oldest = oldest.max(wanted.unwrap_or(Revision::ZERO));
        match scan.level {
            ReadLevel::Bounded(age) => {
                // Each range was fresh enough when asked, but those asked first may no longer be.
                let now = self.node.now();
                let allowed = age.saturating_sub(self.node.clock_uncertainty().unwrap_or(age));
                if allowed.is_zero() {
                    // No clock can show that an older state is fresh enough.
                    return Ok(Some(newest.max(oldest)));
                }
                let lower_bound = Revision(now.saturating_sub(allowed / 2).0);
                let oldest_age = now.saturating_duration_since(Timestamp(oldest.0));
                let at = if oldest_age <= allowed { oldest } else { lower_bound.max(oldest) };
                // The bound may be longer than the history.
                let spread = Duration::from_micros(newest.0.saturating_sub(at.0));
                if spread > scan.keyspace.options.history / 2 {
                    return Ok(self.readable_revision(scan, ranges, at, newest).await);
                }
                Ok(Some(at))
            }
            _ if revisions.iter().all(|revision| *revision == oldest) => Ok(Some(oldest)),
            _ => Ok(self.readable_revision(scan, ranges, oldest, newest.max(oldest)).await),
        }
    }

    /// The snapshot of a weak scan: `newest` if all ranges close it quickly, or else `oldest`. `None` if that
    /// is no longer in the history of one range, or another has no majority to close it.
    #[boxed_future]
    async fn readable_revision(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        oldest: Revision,
        newest: Revision,
    ) -> Option<Revision> {
        let spread = Duration::from_micros(newest.0 - oldest.0);
        let prefers_oldest = scan.level == ReadLevel::Session
            && spread <= SESSION_SPREAD_MAX.min(scan.keyspace.options.history / 2);
        let timeout = self.node.scaled_timeout(STALE_AGREE_TIMEOUT);
        if !prefers_oldest && self.probe_all(scan, ranges, newest, timeout).await.is_ok() {
            return Some(newest);
        }
        if oldest.is_none() {
            return None;
        }
        let probed = self.probe_all(scan, ranges, oldest, Duration::MAX).await;
        match probed.err().and_then(|error| error.reason()) {
            Some(Reason::RevisionCollected | Reason::NoMajority) => None,
            // If another error persists, the read reports it.
            _ => Some(oldest),
        }
    }

    /// The revision of a linearizable snapshot of the scan's keys and of `others`.
    #[boxed_future]
    pub(crate) async fn snapshot_with(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        others: &[v1::KeyspaceInterval],
    ) -> Result<Revision, GatewayError> {
        self.await_session_writes(scan, &ranges_within(scan.keyspace, bounds)).await?;
        loop {
            let catalog = self.node.catalog();
            let mut intervals = vec![(keyspace(&catalog, &scan.keyspace.name)?, bounds.clone())];
            for other in others {
                let keyspace = keyspace(&catalog, &other.keyspace)?;
                let bounds = bounds_of([&Bytes::new(), &other.start, &other.end], keyspace)?;
                intervals.push((keyspace, bounds));
            }
            let mut ranges = BTreeMap::new();
            for (keyspace, bounds) in intervals {
                if keyspace.options.history.is_zero() || keyspace.options.mode == Mode::Eventual {
                    let keyspace = keyspace.name.clone();
                    return Err(GatewayError::NoHistory { keyspace });
                }
                let within = ranges_within(keyspace, &bounds).into_iter();
                ranges.extend(within.map(|range| (range.id, range)));
            }
            let ranges: Vec<_> = ranges.into_values().collect();
            let deadline = scan.context.deadline;
            match self.snapshots.linearizable_revision(&ranges, deadline).await {
                // The caller retries only for ranges of the scan's own keyspace.
                Err(GatewayError::RangeEnded { range, .. }) if !scan.context.is_expired() => {
                    self.router.wait_for_successors(range).await;
                }
                chosen => return chosen,
            }
        }
    }

    /// Waits until the logs have committed the eventual writes that the scan's session has seen, and have removed
    /// the values that it has seen expired.
    async fn await_session_writes(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<(), GatewayError> {
        if has_dots(scan, ranges) || self.causality.recent_expiry(scan.session).is_some() {
            self.query_read_revisions(scan, ranges).await?;
        }
        Ok(())
    }

    /// Asks each range for the revision at which it would serve the scan's level.
    async fn query_read_revisions(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<Vec<Revision>, GatewayError> {
        // The rows do not matter, only the revision at which they were read.
        let limit = PageLimit { rows: 1, bytes: 1 };
        let empty_bounds =
            Bounds { start: Bytes::new(), end: Bytes::from_static(&[0]), reverse: false };
        let mut requests = Vec::with_capacity(ranges.len());
        for range in ranges {
            requests.push(self.range_page(scan, range, &empty_bounds, None, limit));
        }
        stream::iter(requests)
            .buffer_unordered(RANGE_CONCURRENCY_MAX)
            .map_ok(|page| Revision(page.at_revision))
            .try_collect()
            .await
    }

    /// Checks that all ranges can be read at a revision, which they close if necessary. Takes at most
    /// `timeout`, and at most half of the scan's remaining time.
    async fn probe_all(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        at: Revision,
        timeout: Duration,
    ) -> Result<(), GatewayError> {
        let limit = PageLimit { rows: 1, bytes: 1 };
        let empty_bounds =
            Bounds { start: Bytes::new(), end: Bytes::from_static(&[0]), reverse: false };
        let until = before_fallback(scan.context.deadline, timeout);
        let scan = Scan {
            keyspace: scan.keyspace,
            keys_only: true,
            // A peer rejects the level `session` without a token.
            level: match scan.level {
                ReadLevel::Session => ReadLevel::Stale,
                level => level,
            },
            session: &Session::none(self.causality.binding(scan.keyspace)),
            context: scan.context.until(until),
        };
        let mut closing = Vec::with_capacity(ranges.len());
        for range in ranges {
            closing.push(self.range_page(&scan, range, &empty_bounds, Some(at), limit));
        }
        stream::iter(closing)
            .buffer_unordered(RANGE_CONCURRENCY_MAX)
            .try_for_each(|_| std::future::ready(Ok(())))
            .await
    }

    /// Reads the ranges one after another until the page is full.
    async fn gather_sequentially(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<PageRows, GatewayError> {
        let mut page_rows = PageRows::new(at);
        let mut remaining = limit;
        for (done, range) in ranges.iter().enumerate() {
            let mut page = self.range_page(scan, range, bounds, at, remaining).await?;
            if ranges.len() == 1 {
                page_rows.at = Revision(page.at_revision);
            }
            page_rows.has_more = !page.next_page_token.is_empty();
            page_rows.receipts.push(std::mem::take(page.receipt()));
            remaining.rows = remaining.rows.saturating_sub(page.entries.len());
            remaining.bytes =
                remaining.bytes.saturating_sub(page.entries.iter().map(entry_bytes).sum());
            page_rows.entries.extend(page.entries);
            if page_rows.has_more {
                break;
            }
            if remaining.rows == 0 || remaining.bytes == 0 {
                page_rows.has_more = done + 1 < ranges.len();
                break;
            }
        }
        Ok(page_rows)
    }

    /// Reads the buckets concurrently and merges their rows by key.
    async fn gather_merged(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<PageRows, GatewayError> {
        let share = limit.share(ranges.len());
        let mut page_rows = PageRows::new(at);
        let mut merge = Merge::new(ranges.len(), bounds.reverse);
        let mut next_bounds = vec![bounds.clone(); ranges.len()];
        let mut first_pages = Vec::with_capacity(ranges.len());
        for (source, range) in ranges.iter().enumerate() {
            first_pages.push(async move {
                let page = self.range_page(scan, range, bounds, at, share).await?;
                Ok::<_, GatewayError>((source, page))
            });
        }
        let mut first_pages = stream::iter(first_pages).buffer_unordered(RANGE_CONCURRENCY_MAX);
        let mut surplus = Surplus::new(share.bytes);
        while let Some((source, page)) = first_pages.try_next().await? {
            let page = surplus.count(page);
            add_page(&mut page_rows, &mut merge, &mut next_bounds, source, page);
            if surplus.take_due() {
                merge.drop_values_beyond(limit.bytes);
            }
        }
        drop(first_pages);
        let mut bytes = 0;
        while page_rows.entries.len() < limit.rows && bytes < limit.bytes {
            match merge.next() {
                Next::Row(row) => {
                    bytes += entry_bytes(&row);
                    page_rows.entries.push(row);
                }
                Next::Fetch(source) => {
                    let bounds = next_bounds[source].clone();
                    let page = self.range_page(scan, ranges[source], &bounds, at, share).await?;
                    let page = surplus.count(page);
                    add_page(&mut page_rows, &mut merge, &mut next_bounds, source, page);
                    if surplus.take_due() {
                        merge.drop_values_beyond(limit.bytes);
                    }
                }
                Next::End => break,
            }
        }
        page_rows.has_more = merge.has_more();
        Ok(page_rows)
    }

    /// Reads a page of one range at `at`. Without `at`, the replica chooses a revision that fits the level,
    /// and returns it in the response (zero if the keyspace keeps no history).
    #[boxed_future]
    pub(crate) async fn range_page(
        &self,
        scan: &Scan<'_>,
        range: &RangeView,
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<v1::ScanResponse, GatewayError> {
        let request = || Request::Scan(scan.to_wire(bounds, at, limit));
        if let Some(copies) = scan.copies() {
            if let Some(page) =
                self.router.forward_page(range, &scan.context, copies, request).await?
            {
                return Ok(page);
            }
            return self.eventual.page(scan, range, bounds, copies, limit).await;
        }
        let serve_local = |group: Arc<Group>| async move {
            let snapshot = self.strong.await_page_snapshot(scan, &group, at).await?;
            let page = self.strong.read_local_page(scan, range, bounds, &group, snapshot, limit);
            page.await.map_err(AttemptError::Rejected)
        };
        self.router.route(&scan.route_params(range, at), serve_local, request).await
    }
}

/// Whether the session has seen writes in these ranges that their logs may not have committed.
fn has_dots(scan: &Scan<'_>, ranges: &[&RangeView]) -> bool {
    let mut wanted = ranges.iter().map(|range| scan.session.required(range.id));
    wanted.any(|seen| !seen.dots.is_empty())
}

fn add_page(
    page_rows: &mut PageRows,
    merge: &mut Merge,
    next_bounds: &mut [Bounds],
    source: usize,
    mut page: v1::ScanResponse,
) {
    page_rows.receipts.push(std::mem::take(page.receipt()));
    if let Some(last) = page.entries.last() {
        next_bounds[source] = next_bounds[source].after(&last.key);
    }
    let has_more = !page.next_page_token.is_empty();
    merge.fill(source, page.entries, has_more);
}

pub(crate) fn no_history(scan: &Scan<'_>) -> GatewayError {
    GatewayError::NoHistory { keyspace: scan.keyspace.name.clone() }
}

/// The ranges with keys within the bounds, in the order in which they are read.
pub(crate) fn ranges_within<'a>(keyspace: &'a KeyspaceView, bounds: &Bounds) -> Vec<&'a RangeView> {
    if bounds.is_empty() {
        return Vec::new();
    }
    let requested = match keyspace.options.partitioning {
        Partitioning::Hash(_) => return keyspace.ranges.iter().collect(),
        Partitioning::Ordered => {
            quorate_types::user_interval(keyspace.id, None, &bounds.start, &bounds.end)
        }
    };
    let mut ranges: Vec<_> =
        keyspace.ranges.iter().filter(|range| range.interval.overlaps(&requested)).collect();
    if bounds.reverse {
        ranges.reverse();
    }
    ranges
}

/// The bounds of a scan: the intersection of its prefix and its interval.
pub(crate) fn bounds_of(
    [prefix, start, end]: [&Bytes; 3],
    keyspace: &KeyspaceView,
) -> Result<Bounds, GatewayError> {
    let options = &keyspace.options;
    validate::bound("prefix", prefix, options)?;
    validate::bound("start", start, options)?;
    validate::bound("end", end, options)?;
    if !end.is_empty() && start > end {
        return Err(GatewayError::field(
            "end",
            "the end is exclusive and must not be less than the start",
        ));
    }
    let ends = [prefix_end(prefix), end.clone()].into_iter();
    Ok(Bounds {
        start: start.max(prefix).clone(),
        end: ends.filter(|end| !end.is_empty()).min().unwrap_or_default(),
        reverse: false,
    })
}

/// Merges the receipts of several ranges.
pub(crate) fn merge_receipts(scan: &Scan<'_>, receipts: Vec<v1::Receipt>) -> v1::Receipt {
    let token = scan.session.merge_tokens(receipts.iter().map(|receipt| &receipt.session_token));
    let all = receipts.into_iter().reduce(receipt::merge);
    v1::Receipt {
        session_token: token,
        ..all.unwrap_or_else(|| v1::Receipt {
            level: Some(consistency::read_rung_to_wire(scan.level)),
            ..v1::Receipt::default()
        })
    }
}
