//! Scans: pages of a prefix or an interval in key order, from one snapshot of one or more ranges.
//!
//! A scan reads all of its ranges at one revision. That is a revision that shows their state at some moment
//! during the scan (`linearizable_snapshot`), one that all have closed (`bounded`, `stale`), or the one that
//! the session has seen. Each range closes the revision before it is read. The page token carries the
//! revision, so later pages belong to the same snapshot, through any gateway. Keyspaces without history have
//! no snapshots: they serve one page of one range, or stale pages.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::version::LINEARIZABLE_SCANS_VERSION;
use quorate_proto::v1;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    Mode, Operation, Partitioning, ReadLevel, Revision, Timestamp, boxed_future, prefix_end,
};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::consistency::ReadPlan;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::request::response::Answer;
use crate::request::{consistency, receipt, validate};
use crate::strong::merge::{Merge, Next};
use crate::strong::range_page::{Bounds, PageLimit, Scan};
use crate::strong::session::Session;
use crate::strong::surplus::Surplus;

/// Maximum number of ranges that one scan asks at a time.
pub(crate) const RANGES_ASKED_MAX: usize = 64;
/// Maximum number of additional key intervals that one snapshot may cover.
const SNAPSHOT_INTERVALS_MAX: usize = 256;
/// How long a stale scan waits for its ranges to agree on a recent revision.
const STALE_AGREE_MAX: Duration = Duration::from_millis(200);

/// Rows gathered for one page, and whether there are more.
struct Gathered {
    entries: Vec<v1::KeyValue>,
    more: bool,
    receipts: Vec<v1::Receipt>,
    at: Revision,
}

impl Gathered {
    fn new(at: Option<Revision>) -> Gathered {
        let at = at.unwrap_or(Revision::ZERO);
        Gathered {
            entries: Vec::new(),
            more: false,
            receipts: Vec::new(),
            at,
        }
    }
}

impl Gateway {
    /// Reads a page of a prefix or an interval.
    ///
    /// # Errors
    ///
    /// `PAGE_TOKEN_MISMATCH`, `REVISION_COLLECTED`, `REVISION_FUTURE`; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn scan(
        &self,
        request: v1::ScanRequest,
        context: Context,
    ) -> Result<v1::ScanResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        let (rows, bytes) = validate::page(request.limit, request.bytes_max)?;
        let limit = PageLimit { rows, bytes };
        let whole = Bounds {
            reverse: request.reverse,
            ..bounds_of([&request.prefix, &request.start, &request.end], keyspace)?
        };
        let fingerprint = fingerprint_of(&request, keyspace);
        let (bounds, token_at) = self.resumed(&request, whole, fingerprint)?;
        let moment = (Revision(request.at_revision), token_at);
        let (plan, session, at) = self.paged_read(keyspace, &request.consistency, moment)?;
        let (session, bounds) = (&session, &bounds);
        let resumes = !request.page_token.is_empty();
        let others = &request.snapshot_with[..];
        if others.len() > SNAPSHOT_INTERVALS_MAX {
            let problem = format!("at most {SNAPSHOT_INTERVALS_MAX} intervals are allowed");
            return Err(GatewayError::field("snapshot_with", problem));
        }
        self.climb(&plan, &context, |rung, context| {
            let keys_only = request.keys_only;
            async move {
                let level = rung.level;
                let scan = Scan {
                    keyspace,
                    keys_only,
                    level,
                    session,
                    context,
                };
                if let Some(forwarded) = context.forwarded {
                    return self
                        .scan_forwarded(&scan, forwarded.range, bounds, at, limit)
                        .await;
                }
                let at = match at {
                    None if !others.is_empty() && self.verifies_snapshot(&scan) => {
                        Some(self.snapshot_with(&scan, bounds, others).await?)
                    }
                    at => at,
                };
                let gathered = self.gather(&scan, bounds, at, resumes, limit).await?;
                Ok(self.page_of(&scan, bounds, fingerprint, gathered))
            }
        })
        .await
    }

    /// The read plan, session and revision of a paginated read. `asked_at` comes from the request and
    /// `token_at` from its page token; zero: none.
    pub(crate) fn paged_read(
        &self,
        keyspace: &KeyspaceView,
        consistency: &Option<v1::Consistency>,
        (asked_at, token_at): (Revision, Revision),
    ) -> Result<(ReadPlan, Session, Option<Revision>), GatewayError> {
        let at = Some(token_at.max(asked_at)).filter(|at| !at.is_none());
        let operation = at.map_or(Operation::Read, |_| Operation::Snapshot);
        // The log served the first page, and only the log has that snapshot, so drop the eventual rungs.
        let mut of_log = consistency
            .as_ref()
            .filter(|_| !token_at.is_none())
            .cloned();
        if let Some(ladder) = &mut of_log {
            ladder
                .rungs
                .retain(|rung| rung.level() != v1::Level::Eventual);
        }
        let consistency = of_log.as_ref().or(consistency.as_ref());
        let mode = keyspace.options.mode;
        let plan = consistency::read_plan(&keyspace.name, mode, operation, consistency)?;
        Ok((plan, self.session(keyspace, consistency)?, at))
    }

    /// The bounds and snapshot of a later page.
    fn resumed(
        &self,
        request: &v1::ScanRequest,
        whole: Bounds,
        fingerprint: u64,
    ) -> Result<(Bounds, Revision), GatewayError> {
        if request.page_token.is_empty() {
            return Ok((whole, Revision::ZERO));
        }
        let token =
            PageToken::decode(Kind::Scan, self.cluster(), fingerprint, &request.page_token)?;
        // The token is untrusted input: it must not reach beyond the request's own bounds.
        let bounds = if whole.reverse {
            // An empty end means unbounded.
            let is_below = whole.end.is_empty() || token.key < whole.end;
            let is_within = !token.key.is_empty() && is_below;
            Bounds {
                end: if is_within { token.key } else { whole.end },
                ..whole
            }
        } else {
            Bounds {
                start: token.key.max(whole.start),
                ..whole
            }
        };
        Ok((bounds, token.at))
    }

    async fn scan_forwarded(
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
    async fn gather(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        at: Option<Revision>,
        resumes: bool,
        limit: PageLimit,
    ) -> Result<Gathered, GatewayError> {
        let ranges = ranges_within(scan.keyspace, bounds);
        // Stale and eventual scans do not need a snapshot.
        let stale = scan.level == ReadLevel::Stale || scan.is_eventual();
        if !scan.keeps_history() && !stale && (at.is_some() || resumes || ranges.len() > 1) {
            return Err(no_history(scan));
        }
        if ranges.is_empty() {
            return Ok(Gathered::new(at));
        }
        let at = match at {
            None if ranges.len() > 1 && scan.keeps_history() && !scan.is_eventual() => {
                Some(self.snapshot(scan, &ranges).await?)
            }
            chosen => chosen,
        };
        let gathered = match scan.keyspace.options.partitioning {
            Partitioning::Hash(_) if ranges.len() > 1 => {
                self.gather_merged(scan, &ranges, bounds, at, limit).await?
            }
            Partitioning::Ordered | Partitioning::Hash(_) => {
                self.gather_in_turn(scan, &ranges, bounds, at, limit)
                    .await?
            }
        };
        if gathered.more && !scan.keeps_history() && !stale {
            return Err(no_history(scan));
        }
        Ok(gathered)
    }

    /// The revision at which all ranges are read.
    pub(crate) async fn snapshot(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<Revision, GatewayError> {
        if self.verifies_snapshot(scan) {
            self.await_session_writes(scan, ranges).await?;
            return self
                .linearizable_revision(ranges, scan.context.deadline)
                .await;
        }
        let known = self.ask_all(scan, ranges).await?;
        let newest = known.iter().copied().max().unwrap_or(Revision::ZERO);
        let wanted = ranges
            .iter()
            .map(|range| scan.session.wanted(range.id).revision)
            .max();
        // The oldest revision may lack writes of the session that the log committed only recently.
        let oldest = if has_dots(scan, ranges) {
            newest
        } else {
            known.iter().copied().min().unwrap_or(Revision::ZERO)
        };
        let oldest = oldest.max(wanted.unwrap_or(Revision::ZERO));
        match scan.level {
            ReadLevel::Linearizable => Ok(newest),
            ReadLevel::Session => Ok(oldest),
            ReadLevel::Bounded(age) => {
                // Each range was fresh enough when asked, but those asked first may no longer be.
                let now = self.node().now();
                let allowed = age.saturating_sub(self.node().clock_uncertainty());
                if allowed.is_zero() {
                    // No clock can show that an older state is fresh enough.
                    return Ok(newest.max(oldest));
                }
                let least = Revision(now.saturating_sub(allowed / 2).0);
                let fresh = now.saturating_duration_since(Timestamp(oldest.0)) <= allowed;
                Ok(if fresh { oldest } else { least.max(oldest) })
            }
            ReadLevel::Stale | ReadLevel::Eventual(_) => {
                Ok(if self.agree(scan, ranges, newest).await {
                    newest
                } else {
                    oldest
                })
            }
        }
    }

    /// The revision of a linearizable snapshot of the scan's keys and of `others`.
    #[boxed_future]
    async fn snapshot_with(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        others: &[v1::KeyspaceInterval],
    ) -> Result<Revision, GatewayError> {
        self.await_session_writes(scan, &ranges_within(scan.keyspace, bounds))
            .await?;
        loop {
            let catalog = self.node().catalog();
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
            match self.linearizable_revision(&ranges, deadline).await {
                // The caller retries only for ranges of the scan's own keyspace.
                Err(GatewayError::RangeEnded { range, .. }) if !scan.context.is_over() => {
                    self.until_heirs_serve(range).await;
                }
                chosen => return chosen,
            }
        }
    }

    /// Waits until the logs have committed the eventual writes that the scan's session has seen.
    async fn await_session_writes(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<(), GatewayError> {
        if has_dots(scan, ranges) {
            self.ask_all(scan, ranges).await?;
        }
        Ok(())
    }

    /// Whether the scan is linearizable, and all nodes know how to verify its snapshot.
    fn verifies_snapshot(&self, scan: &Scan<'_>) -> bool {
        scan.level == ReadLevel::Linearizable
            && self.node().catalog().cluster_version() >= LINEARIZABLE_SCANS_VERSION
    }

    /// Asks each range for the revision at which it would serve the scan's level.
    async fn ask_all(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
    ) -> Result<Vec<Revision>, GatewayError> {
        // The rows do not matter, only the revision at which they were read.
        let limit = PageLimit { rows: 1, bytes: 1 };
        let nothing = Bounds {
            start: Bytes::new(),
            end: Bytes::from_static(&[0]),
            reverse: false,
        };
        let mut asked = Vec::with_capacity(ranges.len());
        for range in ranges {
            asked.push(self.range_page(scan, range, &nothing, None, limit));
        }
        stream::iter(asked)
            .buffer_unordered(RANGES_ASKED_MAX)
            .map_ok(|page| Revision(page.at_revision))
            .try_collect()
            .await
    }

    /// Whether all ranges close a revision within `STALE_AGREE_MAX`.
    async fn agree(&self, scan: &Scan<'_>, ranges: &[&RangeView], at: Revision) -> bool {
        let limit = PageLimit { rows: 1, bytes: 1 };
        let nothing = Bounds {
            start: Bytes::new(),
            end: Bytes::from_static(&[0]),
            reverse: false,
        };
        let until = Instant::now() + self.node().time_for(STALE_AGREE_MAX);
        let scan = Scan {
            keyspace: scan.keyspace,
            keys_only: true,
            level: scan.level,
            session: &Session::none(self.binding(scan.keyspace)),
            context: scan.context.until(until),
        };
        let mut closing = Vec::with_capacity(ranges.len());
        for range in ranges {
            closing.push(self.range_page(&scan, range, &nothing, Some(at), limit));
        }
        stream::iter(closing)
            .buffer_unordered(RANGES_ASKED_MAX)
            .try_for_each(|_| std::future::ready(Ok(())))
            .await
            .is_ok()
    }

    /// Reads the ranges one after another until the page is full.
    async fn gather_in_turn(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<Gathered, GatewayError> {
        let mut gathered = Gathered::new(at);
        let mut left = limit;
        for (done, range) in ranges.iter().enumerate() {
            let mut page = self.range_page(scan, range, bounds, at, left).await?;
            gathered.at = Revision(page.at_revision);
            gathered.more = !page.next_page_token.is_empty();
            gathered.receipts.push(std::mem::take(page.receipt()));
            left.rows = left.rows.saturating_sub(page.entries.len());
            left.bytes = left
                .bytes
                .saturating_sub(page.entries.iter().map(row_bytes).sum());
            gathered.entries.extend(page.entries);
            if gathered.more {
                break;
            }
            if left.rows == 0 || left.bytes == 0 {
                gathered.more = done + 1 < ranges.len();
                break;
            }
        }
        Ok(gathered)
    }

    /// Reads the buckets concurrently and merges their rows by key.
    async fn gather_merged(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        bounds: &Bounds,
        at: Option<Revision>,
        limit: PageLimit,
    ) -> Result<Gathered, GatewayError> {
        let share = limit.share(ranges.len());
        let mut gathered = Gathered::new(at);
        let mut merge = Merge::new(ranges.len(), bounds.reverse);
        let mut next_bounds = vec![bounds.clone(); ranges.len()];
        let mut firsts = Vec::with_capacity(ranges.len());
        for (source, range) in ranges.iter().enumerate() {
            firsts.push(async move {
                let page = self.range_page(scan, range, bounds, at, share).await?;
                Ok::<_, GatewayError>((source, page))
            });
        }
        let mut firsts = stream::iter(firsts).buffer_unordered(RANGES_ASKED_MAX);
        let mut surplus = Surplus::new(share.bytes);
        while let Some((source, page)) = firsts.try_next().await? {
            let page = surplus.count(page);
            take_page(&mut gathered, &mut merge, &mut next_bounds, source, page);
            if surplus.take_due() {
                merge.drop_values_beyond(limit.bytes);
            }
        }
        drop(firsts);
        let mut bytes = 0;
        while gathered.entries.len() < limit.rows && bytes < limit.bytes {
            match merge.next() {
                Next::Row(row) => {
                    bytes += row_bytes(&row);
                    gathered.entries.push(row);
                }
                Next::Fetch(source) => {
                    let bounds = next_bounds[source].clone();
                    let page = self
                        .range_page(scan, ranges[source], &bounds, at, share)
                        .await?;
                    let page = surplus.count(page);
                    take_page(&mut gathered, &mut merge, &mut next_bounds, source, page);
                    if surplus.take_due() {
                        merge.drop_values_beyond(limit.bytes);
                    }
                }
                Next::End => break,
            }
        }
        gathered.more = merge.has_more();
        Ok(gathered)
    }

    fn page_of(
        &self,
        scan: &Scan<'_>,
        bounds: &Bounds,
        fingerprint: u64,
        mut gathered: Gathered,
    ) -> v1::ScanResponse {
        let last = gathered.entries.last().filter(|_| gathered.more);
        let next_page_token = last.map_or_else(Bytes::new, |last| {
            let next = bounds.after(&last.key);
            let key = if bounds.reverse { next.end } else { next.start };
            let token = PageToken {
                fingerprint,
                at: gathered.at,
                bucket: 0,
                key,
            };
            token.encode(Kind::Scan, self.cluster())
        });
        if is_planted(Bug::LoseBorderRow) && gathered.more {
            gathered.entries.pop();
        }
        v1::ScanResponse {
            next_page_token,
            at_revision: gathered.at.0,
            receipt: Some(joined(scan, gathered.receipts)),
            entries: gathered.entries,
        }
    }
}

/// Whether the session has seen writes in these ranges that their logs may not have committed.
fn has_dots(scan: &Scan<'_>, ranges: &[&RangeView]) -> bool {
    let mut wanted = ranges.iter().map(|range| scan.session.wanted(range.id));
    wanted.any(|seen| !seen.dots.is_empty())
}

fn take_page(
    gathered: &mut Gathered,
    merge: &mut Merge,
    next_bounds: &mut [Bounds],
    source: usize,
    mut page: v1::ScanResponse,
) {
    gathered.receipts.push(std::mem::take(page.receipt()));
    if let Some(last) = page.entries.last() {
        next_bounds[source] = next_bounds[source].after(&last.key);
    }
    let more = !page.next_page_token.is_empty();
    merge.fill(source, page.entries, more);
}

pub(crate) fn row_bytes(row: &v1::KeyValue) -> usize {
    row.key.len() + row.value.len()
}

pub(crate) fn no_history(scan: &Scan<'_>) -> GatewayError {
    GatewayError::NoHistory {
        keyspace: scan.keyspace.name.clone(),
    }
}

/// The ranges with keys within the bounds, in the order in which they are read.
pub(crate) fn ranges_within<'a>(keyspace: &'a KeyspaceView, bounds: &Bounds) -> Vec<&'a RangeView> {
    if bounds.is_empty() {
        return Vec::new();
    }
    let asked = match keyspace.options.partitioning {
        Partitioning::Hash(_) => return keyspace.ranges.iter().collect(),
        Partitioning::Ordered => {
            quorate_types::user_interval(keyspace.id, None, &bounds.start, &bounds.end)
        }
    };
    let mut ranges: Vec<_> = keyspace
        .ranges
        .iter()
        .filter(|range| range.interval.overlaps(&asked))
        .collect();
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

/// Hashes the parameters that must be the same on every page. The page size may change.
fn fingerprint_of(request: &v1::ScanRequest, keyspace: &KeyspaceView) -> u64 {
    Fingerprint::new(keyspace.id)
        .bytes(&request.prefix)
        .bytes(&request.start)
        .bytes(&request.end)
        .number(u64::from(request.reverse))
        .number(u64::from(request.keys_only))
        .number(request.at_revision)
        .levels(request.consistency.as_ref())
        .finish()
}

/// Merges the receipts of several ranges.
pub(crate) fn joined(scan: &Scan<'_>, receipts: Vec<v1::Receipt>) -> v1::Receipt {
    let token = scan
        .session
        .joined(receipts.iter().map(|receipt| &receipt.session_token));
    let all = receipts.into_iter().reduce(receipt::joined);
    v1::Receipt {
        session_token: token,
        ..all.unwrap_or_else(|| v1::Receipt {
            level: Some(consistency::read_rung_to_wire(scan.level)),
            ..v1::Receipt::default()
        })
    }
}
