//! Aggregation pushdown: a replica of each range reads its keys and returns only the aggregated groups. If
//! the level allows it, that replica is a follower.
//!
//! A page is a bounded amount of work on several ranges concurrently. Its token lists the key spans that
//! remain to be read, so ranges may split and move between pages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::version::QUERIES_VERSION;
use quorate_proto::internal::{KeySpan, KeySpans};
use quorate_proto::query::{summary_from_wire, summary_to_wire, term_from_wire, term_to_wire};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_types::limits::AGGREGATE_EXPRESSIONS_MAX;
use quorate_types::query::{Expression, Row, Summary, Term};
use quorate_types::{KeyInterval, ReadLevel, Revision, boxed_future, keyspace_interval};
use tokio::time::Instant;
use tonic::Code;

use super::forwarded_range;
use crate::gateway::Gateway;
use crate::request::context::{Context, Forwarded};
use crate::request::errors::GatewayError;
use crate::request::key::keyspace;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::routing::attempt::Prefer;
use crate::routing::leader::Unserved;
use crate::strong::range_page::{Bounds, PageLimit, Scan};
use crate::strong::scan::{bounds_of, joined, ranges_within};

/// Maximum number of pieces in one page. A piece is a span of keys within one range.
const PIECES_MAX: usize = 8;
/// A replica responds once it reaches this time, this number of keys, or this size of groups.
const PIECE_TIME: Duration = Duration::from_millis(200);
const PIECE_KEYS_MAX: usize = 200_000;
const PIECE_MAX_BYTES: usize = 1 << 20;
/// The amount that a replica reads without yielding to other requests.
const STEP: PageLimit = PageLimit {
    rows: 256,
    bytes: 256 << 10,
};
/// Maximum size of a term in a response.
const TERM_MAX_BYTES: usize = 4 << 10;
/// Above this size, the expressions for a value are evaluated one at a time.
const LARGE_VALUE_BYTES: usize = 64 << 10;

/// The expressions that are evaluated for each key.
struct Question {
    group_by: Vec<Expression>,
    summarize: Vec<Expression>,
}

impl Question {
    fn of(request: &v1::AggregateRequest) -> Result<Question, GatewayError> {
        if request.group_by.len() + request.summarize.len() > AGGREGATE_EXPRESSIONS_MAX {
            let problem = format!(
                "more than {AGGREGATE_EXPRESSIONS_MAX} expressions, including those in group_by"
            );
            return Err(GatewayError::field("summarize", problem));
        }
        let parsed = |field: &'static str, texts: &[String]| {
            let all: Result<_, _> = texts.iter().map(|it| it.parse::<Expression>()).collect();
            all.map_err(|error| GatewayError::field(field, error.to_string()))
        };
        Ok(Question {
            group_by: parsed("group_by", &request.group_by)?,
            summarize: parsed("summarize", &request.summarize)?,
        })
    }

    fn reads_values(&self) -> bool {
        let mut all = self.group_by.iter().chain(&self.summarize);
        all.any(Expression::reads_values)
    }

    /// Evaluates all expressions for a large value. One expression can make hundreds of passes over
    /// the value, so other tasks run and the deadline is checked in between.
    async fn terms_of_large(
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
struct Alike {
    terms: Vec<Option<Term>>,
    keys: u64,
    summaries: Vec<Summary>,
}

/// The groups of a set of keys, indexed by their terms.
#[derive(Default)]
struct Groups {
    all: BTreeMap<Vec<u8>, Alike>,
    bytes: usize,
    name: Vec<u8>,
}

impl Groups {
    /// The group with these terms. 1 and 1.0 are different groups, because the client may distinguish them.
    fn of(&mut self, terms: Vec<Option<Term>>, summaries: usize) -> &mut Alike {
        self.name.clear();
        for term in &terms {
            let (kind, bytes): (u8, &[u8]) = match term {
                None => (0, &[]),
                Some(Term::Integer(whole)) => (1, &whole.to_be_bytes()),
                Some(Term::Real(real)) => (2, &real.to_be_bytes()),
                Some(Term::Text(text)) => (3, text),
            };
            self.name.push(kind);
            self.name.extend(bytes.len().to_be_bytes());
            self.name.extend(bytes);
        }
        if !self.all.contains_key(&self.name) {
            self.bytes += self.name.len() + size_of::<Alike>();
            let summaries = vec![Summary::default(); summaries];
            let alike = Alike {
                terms,
                keys: 0,
                summaries,
            };
            self.all.insert(self.name.clone(), alike);
        }
        self.all
            .get_mut(&self.name)
            .expect("the group was just inserted")
    }

    /// Adds a row. `term` is called for each expression of the question, in order.
    fn add(
        &mut self,
        question: &Question,
        mut term: impl FnMut(&Expression) -> Result<Option<Term>, GatewayError>,
    ) -> Result<(), GatewayError> {
        let terms = question
            .group_by
            .iter()
            .map(&mut term)
            .collect::<Result<_, _>>()?;
        let alike = self.of(terms, question.summarize.len());
        alike.keys += 1;
        let mut grown = 0;
        for (expression, summary) in question.summarize.iter().zip(&mut alike.summaries) {
            let before = if alike.keys == 1 { 0 } else { summary.size() };
            if let Some(term) = term(expression)? {
                summary.add(&term);
            }
            grown += summary.size() as isize - before as isize;
        }
        self.bytes = self.bytes.saturating_add_signed(grown);
        Ok(())
    }

    fn join(&mut self, told: v1::Group) -> Result<(), GatewayError> {
        let terms = told.terms.into_iter().map(Some).map(term_from_wire);
        let alike = self.of(terms.collect::<Result<_, _>>()?, told.summaries.len());
        alike.keys += told.keys;
        for (summary, other) in alike.summaries.iter_mut().zip(told.summaries) {
            summary.join(&summary_from_wire(other)?);
        }
        Ok(())
    }

    fn into_wire(self) -> Vec<v1::Group> {
        let groups = self.all.into_values().map(|alike| v1::Group {
            terms: alike.terms.into_iter().map(term_to_wire).collect(),
            keys: alike.keys,
            summaries: alike.summaries.into_iter().map(summary_to_wire).collect(),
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
        let passed = ranges.partition_point(|range| range.interval.end <= span.start);
        let within = ranges[passed..].iter();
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
    let (bucket, start) = piece
        .start
        .split_at(keyspace.options.partitioning.prefix_bytes());
    Bounds {
        start: Bytes::copy_from_slice(start),
        end: Bytes::copy_from_slice(piece.end.strip_prefix(bucket).unwrap_or_default()),
        reverse: false,
    }
}

impl Gateway {
    /// Returns one page of the aggregate over a prefix or an interval.
    ///
    /// # Errors
    ///
    /// As [`Gateway::scan`].
    #[boxed_future]
    pub(crate) async fn aggregate(
        &self,
        request: v1::AggregateRequest,
        context: Context,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        if catalog.cluster_version() < QUERIES_VERSION && context.forwarded.is_none() {
            return Err(GatewayError::NotImplemented {
                what: "aggregation".to_owned(),
                instead: "run `quorate upgrade finish` to enable it",
            });
        }
        let question = &Question::of(&request)?;
        let bounds = &bounds_of([&request.prefix, &request.start, &request.end], keyspace)?;
        let fingerprint = fingerprint_of(&request, keyspace);
        let (spans, token_at) = self.spans_left(keyspace, &request.page_token, fingerprint)?;
        let moment = (Revision(request.at_revision), token_at);
        let (plan, session, at) = self.paged_read(keyspace, &request.consistency, moment)?;
        let (session, spans) = (&session, &spans);
        self.climb(&plan, &context, |rung, context| async move {
            let scan = Scan {
                keyspace,
                keys_only: !question.reads_values(),
                level: rung.level,
                session,
                context,
            };
            if let Some(range) = forwarded_range(&scan)? {
                return self
                    .piece(&scan, question, (range, bounds.clone()), at)
                    .await;
            }
            let (mut page, left) = self
                .side_by_side(&scan, question, (bounds, spans), at)
                .await?;
            let spans: Vec<KeySpan> = left.into_iter().map(KeySpan::from).collect();
            if !spans.is_empty() {
                let token = PageToken {
                    fingerprint,
                    at: Revision(page.at_revision),
                    bucket: 0,
                    key: KeySpans { spans }.encode_to_vec().into(),
                };
                page.next_page_token = token.encode(Kind::Aggregate, self.cluster());
            }
            Ok(page)
        })
        .await
    }

    /// The encoded key spans that remain to be read, and the snapshot revision of the earlier pages.
    fn spans_left(
        &self,
        keyspace: &KeyspaceView,
        sealed: &Bytes,
        fingerprint: u64,
    ) -> Result<(Vec<KeyInterval>, Revision), GatewayError> {
        if sealed.is_empty() {
            return Ok((vec![keyspace_interval(keyspace.id)], Revision::ZERO));
        }
        let token = PageToken::decode(Kind::Aggregate, self.cluster(), fingerprint, sealed)?;
        let problem = "malformed token";
        let left = KeySpans::decode(token.key).map_err(|_| GatewayError::PageToken { problem })?;
        Ok((
            left.spans.into_iter().map(KeyInterval::from).collect(),
            token.at,
        ))
    }

    /// Computes one page, and returns it with the remaining spans.
    async fn side_by_side(
        &self,
        scan: &Scan<'_>,
        question: &Question,
        (bounds, spans): (&Bounds, &[KeyInterval]),
        at: Option<Revision>,
    ) -> Result<(v1::AggregateResponse, Vec<KeyInterval>), GatewayError> {
        let ranges = ranges_within(scan.keyspace, bounds);
        let at = self.revision_of_all(scan, &ranges, at).await?;
        let (pieces, later) = pieces(scan, (&ranges, bounds), spans);
        let mut asked = Vec::with_capacity(pieces.len());
        for (range, piece) in &pieces {
            let bounds = bounds_of_piece(scan.keyspace, piece);
            asked.push(self.piece(scan, question, (range, bounds), at));
        }
        let (mut groups, mut receipts, mut left) = (Groups::default(), Vec::new(), Vec::new());
        let mut page = v1::AggregateResponse {
            at_revision: at.unwrap_or_default().0,
            ..v1::AggregateResponse::default()
        };
        for (told, (range, piece)) in try_join_all(asked).await?.into_iter().zip(pieces) {
            page.at_revision = told.at_revision;
            page.keys_with_siblings += told.keys_with_siblings;
            receipts.extend(told.receipt);
            told.groups.into_iter().try_for_each(|it| groups.join(it))?;
            if !told.next_page_token.is_empty() {
                left.push(
                    scan.interval_from(range, &told.next_page_token)
                        .intersect(&piece),
                );
            }
        }
        page.groups = groups.into_wire();
        page.receipt = Some(joined(scan, receipts));
        left.extend(later);
        Ok((page, left))
    }

    /// Aggregates the first keys of one range within `bounds`. The token is the user key to resume from.
    async fn piece(
        &self,
        scan: &Scan<'_>,
        question: &Question,
        (range, bounds): (&RangeView, Bounds),
        at: Option<Revision>,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        let mut errand = scan.errand(range, at);
        if matches!(scan.level, ReadLevel::Stale | ReadLevel::Bounded(_)) || scan.is_eventual() {
            errand.prefer = Prefer::Follower;
        }
        let bounds = &bounds;
        let here = |_: Arc<Group>| async move {
            let read = self.piece_here(scan, question, (range, bounds.clone()), at);
            read.await.map_err(|error| match error.code() {
                Code::Unavailable | Code::DeadlineExceeded => Unserved::NotNow(error),
                _ => Unserved::Refused(error),
            })
        };
        let request = || {
            let like = scan.wire(bounds, at, STEP);
            let texts = |all: &[Expression]| all.iter().map(ToString::to_string).collect();
            Request::Aggregate(v1::AggregateRequest {
                keyspace: like.keyspace,
                group_by: texts(&question.group_by),
                summarize: texts(&question.summarize),
                start: like.start,
                end: like.end,
                at_revision: like.at_revision,
                consistency: like.consistency,
                ..v1::AggregateRequest::default()
            })
        };
        self.route(&errand, here, request).await
    }

    async fn piece_here(
        &self,
        scan: &Scan<'_>,
        question: &Question,
        (range, mut bounds): (&RangeView, Bounds),
        mut at: Option<Revision>,
    ) -> Result<v1::AggregateResponse, GatewayError> {
        // Mark the request as forwarded, so that no committed row is read from another replica.
        let forwarded = Some(Forwarded {
            from: self.node_id(),
            range: range.id,
            sent_at: None,
        });
        let context = Context {
            forwarded,
            ..scan.context
        };
        let scan = &Scan { context, ..*scan };
        let time_left = context.deadline.saturating_duration_since(Instant::now());
        let until = Instant::now() + PIECE_TIME.min(time_left / 4);
        let (mut answer, mut groups) = (v1::AggregateResponse::default(), Groups::default());
        let (mut keys, mut receipts) = (0, Vec::new());
        loop {
            let page = self.range_page(scan, range, &bounds, at, STEP).await?;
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
                    let terms = question.terms_of_large(row, context.deadline).await?;
                    let mut terms = terms.into_iter();
                    groups.add(question, |_| Ok(terms.next().flatten()))?;
                } else {
                    let row = Row::new(&row.key, &row.value);
                    groups.add(question, |expression| term_of(expression, &row))?;
                }
                answer.keys_with_siblings += u64::from(row.siblings > 0);
                added += 1;
            }
            let has_more = added < page.entries.len() || !page.next_page_token.is_empty();
            let Some(last) = page.entries[..added].last().filter(|_| has_more) else {
                break;
            };
            bounds = bounds.after(&last.key);
            if keys >= PIECE_KEYS_MAX || groups.bytes >= PIECE_MAX_BYTES || Instant::now() >= until
            {
                answer.next_page_token = bounds.start;
                break;
            }
            tokio::task::yield_now().await;
        }
        answer.groups = groups.into_wire();
        answer.at_revision = at.unwrap_or_default().0;
        answer.receipt = Some(joined(scan, receipts));
        Ok(answer)
    }
}

/// Hashes the parameters that must be the same on every page.
fn fingerprint_of(request: &v1::AggregateRequest, keyspace: &KeyspaceView) -> u64 {
    let fixed = v1::AggregateRequest {
        page_token: Bytes::new(),
        consistency: None,
        ..request.clone()
    };
    Fingerprint::new(keyspace.id)
        .bytes(&fixed.encode_to_vec())
        .levels(request.consistency.as_ref())
        .finish()
}
