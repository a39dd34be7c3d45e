//! Aggregation pushdown: a replica of each range reads its keys and returns only the aggregated groups. If
//! the level allows it, that replica is a follower.
//!
//! A page is a bounded amount of work on several ranges concurrently. Its token lists the key spans that
//! remain to be read, so ranges may split and move between pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::KeySpans;
use quorate_proto::query::{summary_from_wire, summary_to_wire, term_from_wire, term_to_wire};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_types::limits::AGGREGATE_EXPRESSIONS_MAX;
use quorate_types::query::{Expression, Row, Summary, Term};
use quorate_types::{KeyInterval, ReadLevel, Revision, keyspace_interval};
use tokio::time::Instant;
use tonic::Code;

use crate::query::Queries;
use crate::request::budget::{PageBudget, field_bytes};
use crate::request::context::{Context, Forwarded};
use crate::request::errors::GatewayError;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::routing::attempt::Prefer;
use crate::routing::leader::AttemptError;
use crate::scan::page_level::EarlierPages;
use crate::scan::{merge_receipts, ranges_within};
use crate::strong::range_page::{Bounds, PageLimit, Scan};
use crate::timers::SCAN_SLICE;

/// Maximum number of pieces in one page. A piece is a span of keys within one range.
const PIECES_MAX: usize = 8;
const PIECE_KEYS_MAX: usize = 200_000;
const PIECE_MAX_BYTES: usize = 1 << 20;
/// The amount that a replica reads without yielding to other requests.
const STEP_LIMIT: PageLimit = PageLimit { rows: 256, bytes: 256 << 10 };
/// Maximum size of a term in a response.
const TERM_MAX_BYTES: usize = 4 << 10;
/// Above this size, the expressions for a value are evaluated one at a time.
const LARGE_VALUE_BYTES: usize = 64 << 10;

/// The expressions that are evaluated for each key.
pub(crate) struct Aggregation {
    group_by: Vec<Expression>,
    summarize: Vec<Expression>,
}

impl Aggregation {
    pub(crate) fn from_request(
        request: &v1::AggregateRequest,
    ) -> Result<Aggregation, GatewayError> {
        if request.group_by.len() + request.summarize.len() > AGGREGATE_EXPRESSIONS_MAX {
            let problem = format!(
                "more than {AGGREGATE_EXPRESSIONS_MAX} expressions, including those in group_by"
            );
            return Err(GatewayError::field("summarize", problem));
        }
        let parsed = |field: &'static str, texts: &[String]| {
            let all: Result<_, _> = texts.iter().map(|text| text.parse::<Expression>()).collect();
            all.map_err(|error| GatewayError::field(field, error.to_string()))
        };
        Ok(Aggregation {
            group_by: parsed("group_by", &request.group_by)?,
            summarize: parsed("summarize", &request.summarize)?,
        })
    }

    pub(crate) fn reads_values(&self) -> bool {
        let mut all = self.group_by.iter().chain(&self.summarize);
        all.any(Expression::reads_values)
    }

    /// Evaluates all expressions for a large value. One expression can make hundreds of passes over
    /// the value, so other tasks run and the deadline is checked in between.
    async fn evaluate_large_row(
        &self,
        row: &v1::KeyValue,
        deadline: Instant,
    ) -> Result<Vec<Option<Term>>, GatewayError> {
        let mut terms = Vec::new();
        for expression in self.group_by.iter().chain(&self.summarize) {
            if Instant::now() >= deadline {
                return Err(GatewayError::TimedOut);
            }
            terms.push(term_of(expression, &Row::new(&row.key, &row.value))?);
            tokio::task::yield_now().await;
        }
        Ok(terms)
    }
}

fn term_of(expression: &Expression, row: &Row<'_>) -> Result<Option<Term>, GatewayError> {
    match expression.term(row) {
        Some(term) if term.size() > TERM_MAX_BYTES => Err(GatewayError::field(
            "terms",
            format!(
                "`{expression}` yields more than {TERM_MAX_BYTES} bytes for a key; select a smaller part of the value"
            ),
        )),
        term => Ok(term),
    }
}

/// One group: the keys with equal `group_by` terms.
struct GroupTotals {
    terms: Vec<Option<Term>>,
    keys: u64,
    summaries: Vec<Summary>,
}

/// The groups of a set of keys, indexed by their terms.
#[derive(Default)]
struct Groups {
    by_key: BTreeMap<Vec<u8>, GroupTotals>,
    bytes: usize,
    key_buffer: Vec<u8>,
}

impl Groups {
    /// The group with these terms. 1 and 1.0 are different groups, because the client may distinguish them.
    fn get_or_insert(&mut self, terms: Vec<Option<Term>>, summaries: usize) -> &mut GroupTotals {
        self.key_buffer.clear();
        for term in &terms {
            let (kind, bytes): (u8, &[u8]) = match term {
                None => (0, &[]),
                Some(Term::Integer(integer)) => (1, &integer.to_be_bytes()),
                Some(Term::Real(real)) => (2, &real.to_be_bytes()),
                Some(Term::Text(text)) => (3, text),
            };
            self.key_buffer.push(kind);
            self.key_buffer.extend(bytes.len().to_be_bytes());
            self.key_buffer.extend(bytes);
        }
        if !self.by_key.contains_key(&self.key_buffer) {
            self.bytes += self.key_buffer.len() + size_of::<GroupTotals>();
            let summaries = vec![Summary::default(); summaries];
            let group = GroupTotals { terms, keys: 0, summaries };
            self.by_key.insert(self.key_buffer.clone(), group);
        }
        self.by_key.get_mut(&self.key_buffer).expect("the group was just inserted")
    }

    /// Adds a row. `term` is called for each expression of the question, in order.
    fn add(
        &mut self,
        aggregation: &Aggregation,
        mut term: impl FnMut(&Expression) -> Result<Option<Term>, GatewayError>,
    ) -> Result<(), GatewayError> {
        let terms = aggregation.group_by.iter().map(&mut term).collect::<Result<_, _>>()?;
        let group = self.get_or_insert(terms, aggregation.summarize.len());
        group.keys += 1;
        let mut grown = 0;
        for (expression, summary) in aggregation.summarize.iter().zip(&mut group.summaries) {
            let before = if group.keys == 1 { 0 } else { summary.size() };
            if let Some(term) = term(expression)? {
                summary.add(&term);
            }
            grown += summary.size() as isize - before as isize;
        }
        self.bytes = self.bytes.saturating_add_signed(grown);
        Ok(())
    }

    fn merge(&mut self, wire_group: v1::Group) -> Result<(), GatewayError> {
        let terms = wire_group.terms.into_iter().map(Some).map(term_from_wire);
        let group =
            self.get_or_insert(terms.collect::<Result<_, _>>()?, wire_group.summaries.len());
        group.keys += wire_group.keys;
        for (summary, other) in group.summaries.iter_mut().zip(wire_group.summaries) {
            summary.join(&summary_from_wire(other)?);
        }
        Ok(())
    }

    fn into_wire(self) -> Vec<v1::Group> {
        let groups = self.by_key.into_values().map(|group| v1::Group {
            terms: group.terms.into_iter().map(term_to_wire).collect(),
            keys: group.keys,
            summaries: group.summaries.into_iter().map(summary_to_wire).collect(),
        });
        groups.collect()
    }
}

/// Splits spans of encoded keys into pieces within one range each. Returns the first pieces and the remaining
/// spans.
fn pieces<'a>(
    scan: &Scan<'_>,
    (ranges, bounds): (&[&'a RangeView], &Bounds),
    spans: &[KeyInterval],
) -> (Vec<(&'a RangeView, KeyInterval)>, Vec<KeyInterval>) {
    let mut pieces = Vec::new();
    for (number, span) in spans.iter().enumerate() {
        let first_range = ranges.partition_point(|range| range.interval.end <= span.start);
        let within = ranges[first_range..].iter();
        for range in within.take_while(|range| range.interval.overlaps(span)) {
            let piece = scan.interval(range, bounds).intersect(span);
            if piece.is_empty() {
                continue;
            }
            if pieces.len() == PIECES_MAX {
                let rest = KeyInterval::new(piece.start, span.end.clone());
                return (pieces, [&[rest], &spans[number + 1..]].concat());
            }
            pieces.push((*range, piece));
        }
    }
    (pieces, Vec::new())
}

/// The user key bounds of a piece, which is within one bucket.
fn bounds_of_piece(keyspace: &KeyspaceView, piece: &KeyInterval) -> Bounds {
    let (bucket, start) = piece.start.split_at(keyspace.options.partitioning.prefix_bytes());
    Bounds {
        start: Bytes::copy_from_slice(start),
        end: Bytes::copy_from_slice(piece.end.strip_prefix(bucket).unwrap_or_default()),
        reverse: false,
    }
}

impl Queries {
    /// The encoded key spans that remain to be read, and the snapshot revision of the earlier pages.
    pub(crate) fn remaining_spans(
        &self,
        keyspace: &KeyspaceView,
        sealed: &Bytes,
        fingerprint: u64,
    ) -> Result<(Vec<KeyInterval>, EarlierPages), GatewayError> {
        if sealed.is_empty() {
            return Ok((vec![keyspace_interval(keyspace.id)], EarlierPages::default()));
        }
        let token = PageToken::decode(Kind::Aggregate, self.cluster, fingerprint, sealed)?;
        let earlier = EarlierPages::from(&token);
        let problem = "malformed token";
        let left = KeySpans::decode(token.key).map_err(|_| GatewayError::PageToken { problem })?;
        Ok((left.spans.into_iter().map(KeyInterval::from).collect(), earlier))
    }

    /// Computes one page, and returns it with the remaining spans.
    pub(crate) async fn aggregate_page(
        &self,
        scan: &Scan<'_>,
        aggregation: &Aggregation,
        (bounds, spans): (&Bounds, &[KeyInterval]),
        at: Option<Revision>,
    ) -> Result<(v1::AggregateResponse, Vec<KeyInterval>), GatewayError> {
        let ranges = ranges_within(scan.keyspace, bounds);
        let at = self.snapshot_revision(scan, &ranges, at).await?;
        let (pieces, later) = pieces(scan, (&ranges, bounds), spans);
        let mut requests = Vec::with_capacity(pieces.len());
        for (range, piece) in &pieces {
            let bounds = bounds_of_piece(scan.keyspace, piece);
            requests.push(self.aggregate_piece(scan, aggregation, (range, bounds), at));
        }
        let (mut groups, mut receipts, mut left) = (Groups::default(), Vec::new(), Vec::new());
        let mut page = v1::AggregateResponse {
            at_revision: at.unwrap_or_default().0,
            ..v1::AggregateResponse::default()
        };
        let mut budget = PageBudget::default();
        for (response, (range, piece)) in try_join_all(requests).await?.into_iter().zip(pieces) {
            if !budget.charge(response.groups.iter().map(field_bytes).sum()) {
                left.push(piece);
                continue;
            }
            if ranges.len() == 1 {
                page.at_revision = response.at_revision;
            }
            page.keys_with_siblings += response.keys_with_siblings;
            receipts.extend(response.receipt);
            response.groups.into_iter().try_for_each(|group| groups.merge(group))?;
            if !response.next_page_token.is_empty() {
                left.push(scan.interval_from(range, &response.next_page_token).intersect(&piece));
            }
        }
        page.groups = groups.into_wire();
        page.receipt = Some(merge_receipts(scan, receipts));
        left.extend(later);
        Ok((page, left))
    }

    /// Aggregates the first keys of one range within `bounds`. The token is the user key to resume from.
    pub(crate) async fn aggregate_piece(
        &self,
        scan: &Scan<'_>,
        aggregation: &Aggregation,
        (range, bounds): (&RangeView, Bounds),
        at: Option<Revision>,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        let mut route = scan.route_params(range, at);
        if matches!(scan.level, ReadLevel::Stale | ReadLevel::Bounded(_)) || scan.is_eventual() {
            route.prefer = Prefer::Follower;
        }
        let bounds = &bounds;
        let serve_local = |_: Arc<Group>| async move {
            let read = self.aggregate_piece_locally(scan, aggregation, (range, bounds.clone()), at);
            read.await.map_err(|error| match error.code() {
                Code::Unavailable | Code::DeadlineExceeded => AttemptError::Retryable(error),
                _ => AttemptError::Rejected(error),
            })
        };
        let request = || {
            let scan_request = scan.to_wire(bounds, at, STEP_LIMIT);
            let texts = |all: &[Expression]| all.iter().map(ToString::to_string).collect();
            Request::Aggregate(v1::AggregateRequest {
                keyspace: scan_request.keyspace,
                group_by: texts(&aggregation.group_by),
                summarize: texts(&aggregation.summarize),
                start: scan_request.start,
                end: scan_request.end,
                at_revision: scan_request.at_revision,
                consistency: scan_request.consistency,
                ..v1::AggregateRequest::default()
            })
        };
        self.router.route(&route, serve_local, request).await
    }

    async fn aggregate_piece_locally(
        &self,
        scan: &Scan<'_>,
        aggregation: &Aggregation,
        (range, mut bounds): (&RangeView, Bounds),
        mut at: Option<Revision>,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        // Mark the request as forwarded, so that no committed row is read from another replica.
        let forwarded = Some(Forwarded {
            from: self.node.node_id(),
            range: range.id,
            sent_at: None,
            catalog_epoch: self.node.catalog().epoch(),
        });
        let context = Context { forwarded, ..scan.context };
        let scan = &Scan { context, ..*scan };
        let until = Instant::now() + SCAN_SLICE.min(context.remaining() / 4);
        let (mut response, mut groups) = (v1::AggregateResponse::default(), Groups::default());
        let (mut keys, mut receipts) = (0, Vec::new());
        loop {
            let page = self.scanner.range_page(scan, range, &bounds, at, STEP_LIMIT).await?;
            at = Some(Revision(page.at_revision)).filter(|at| !at.is_none());
            receipts.extend(page.receipt);
            keys += page.entries.len();
            let mut added = 0;
            // One step can yield many times its size in terms, so it may be used only in part.
            while let Some(row) = page.entries.get(added)
                && groups.bytes < PIECE_MAX_BYTES
                && (added == 0 || Instant::now() < until)
            {
                if row.value.len() > LARGE_VALUE_BYTES {
                    let terms = aggregation.evaluate_large_row(row, context.deadline).await?;
                    let mut terms = terms.into_iter();
                    groups.add(aggregation, |_| Ok(terms.next().flatten()))?;
                } else {
                    let row = Row::new(&row.key, &row.value);
                    groups.add(aggregation, |expression| term_of(expression, &row))?;
                }
                response.keys_with_siblings += u64::from(row.siblings > 0);
                added += 1;
            }
            let has_more = added < page.entries.len() || !page.next_page_token.is_empty();
            let Some(last) = page.entries[..added].last().filter(|_| has_more) else {
                break;
            };
            bounds = bounds.after(&last.key);
            if keys >= PIECE_KEYS_MAX || groups.bytes >= PIECE_MAX_BYTES || Instant::now() >= until
            {
                response.next_page_token = bounds.start;
                break;
            }
            tokio::task::yield_now().await;
        }
        response.groups = groups.into_wire();
        response.at_revision = at.unwrap_or_default().0;
        response.receipt = Some(merge_receipts(scan, receipts));
        Ok(response)
    }
}

/// Hashes the parameters that must be the same on every page.
pub(crate) fn fingerprint_of(request: &v1::AggregateRequest, keyspace: &KeyspaceView) -> u64 {
    let invariant_fields =
        v1::AggregateRequest { page_token: Bytes::new(), consistency: None, ..request.clone() };
    Fingerprint::for_keyspace(keyspace)
        .bytes(&invariant_fields.encode_to_vec())
        .levels(request.consistency.as_ref())
        .finish()
}
