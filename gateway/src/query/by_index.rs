//! Index queries. Each range indexes its own keys, so a query asks all ranges within its key bounds and
//! merges their rows by term and key. As in a scan, all pages come from one snapshot.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_cluster::indexes::{IndexView, State};
use quorate_proto::query::{span_from_wire, term_from_wire};
use quorate_proto::v1;
use quorate_types::limits::QUERY_SPANS_MAX;
use quorate_types::query::{IndexPlace, TermSpan};
use quorate_types::{RangeId, Revision};

use super::range_rows::Lookup;
use crate::query::Queries;
use crate::request::budget::{PageBudget, field_bytes};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::page_token::Fingerprint;
use crate::request::response::entry_bytes;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::scan::page_level::EarlierPages;
use crate::scan::surplus::{Surplus, beyond_page};
use crate::scan::{merge_receipts, ranges_within};
use crate::strong::range_page::{PageLimit, Scan};

/// Maximum number of follow-up fetches for one page, after every range was asked once.
const REFETCHES_MAX: usize = 32;

/// The rows that one range has returned and that are not in the page yet.
struct Source {
    rows: VecDeque<(IndexPlace, v1::KeyValue, v1::Term)>,
    /// The position at which the range resumes.
    next: Option<IndexPlace>,
}

impl Source {
    fn from_page(page: v1::QueryResponse, range: RangeId) -> Result<Source, GatewayError> {
        let missing_terms =
            || GatewayError::internal(format!("range {range} returned rows without terms"));
        let rows = page.entries.into_iter().zip(page.terms).map(|(row, wire_term)| {
            let term = term_from_wire(Some(wire_term.clone()))?.ok_or_else(missing_terms)?;
            let (term, key) = (term.stored(), row.key.clone());
            Ok((IndexPlace { term, key }, row, wire_term))
        });
        Ok(Source {
            rows: rows.collect::<Result<_, GatewayError>>()?,
            next: IndexPlace::decode(&page.next_page_token),
        })
    }

    /// A lower bound on the position of the range's remaining rows.
    fn head(&self) -> Option<IndexPlace> {
        let first = self.rows.front().map(|(position, ..)| position);
        first.or(self.next.as_ref()).cloned()
    }
}

/// Empties the values and terms of the rows that follow the next `page_bytes`: a page takes no more.
fn drop_values_beyond(sources: &mut [Source], page_bytes: usize) {
    let mut rows: Vec<_> = sources.iter_mut().flat_map(|source| &mut source.rows).collect();
    rows.sort_by(|left, right| left.0.cmp(&right.0));
    let beyond = beyond_page(rows, page_bytes, |(_, row, term)| {
        entry_bytes(row) + super::range_rows::term_bytes(term)
    });
    for (_, row, term) in beyond {
        (row.value, *term) = (Bytes::new(), v1::Term::default());
    }
}

impl Queries {
    /// The start position of a page, and the snapshot revision of the earlier pages. Between gateways, the
    /// token is only the position.
    pub(crate) fn start_position(
        &self,
        request: &v1::QueryRequest,
        fingerprint: u64,
        context: &Context,
    ) -> Result<(IndexPlace, EarlierPages), GatewayError> {
        let sealed = &request.page_token;
        if sealed.is_empty() || context.forwarded.is_some() {
            return Ok((IndexPlace::decode(sealed).unwrap_or_default(), EarlierPages::default()));
        }
        self.decode_query_token(sealed, fingerprint)
    }

    /// Merges the rows of all ranges by stored term and key from a position, and returns the position to resume from.
    pub(super) async fn merge_range_rows(
        &self,
        scan: &Scan<'_>,
        lookup: &Lookup<'_>,
        (from, at): (&IndexPlace, Option<Revision>),
        limit: PageLimit,
    ) -> Result<(v1::QueryResponse, Option<IndexPlace>), GatewayError> {
        let ranges = ranges_within(scan.keyspace, &lookup.bounds);
        let mut at = self.snapshot_revision(scan, &ranges, at).await?;
        let share = limit.share(ranges.len());
        let mut requests = Vec::with_capacity(ranges.len());
        for range in &ranges {
            requests.push(self.range_rows(scan, lookup, range, (from, at), share));
        }
        let mut first_pages = stream::iter(requests).buffered(RANGE_CONCURRENCY_MAX);
        let mut surplus = Surplus::new(share.bytes);
        let (mut sources, mut receipts, mut heads) = (Vec::new(), Vec::new(), BinaryHeap::new());
        while let Some(first) = first_pages.try_next().await? {
            let (source_index, mut first) = (sources.len(), surplus.count(first));
            if ranges.len() == 1 {
                at = at.or(Some(Revision(first.at_revision)).filter(|at| !at.is_none()));
            }
            receipts.extend(first.receipt.take());
            let source = Source::from_page(first, ranges[source_index].id)?;
            heads.extend(source.head().map(|head| Reverse((head, source_index))));
            sources.push(source);
            if surplus.take_due() {
                drop_values_beyond(&mut sources, limit.bytes);
            }
        }
        drop(first_pages);
        let (mut page, mut remaining, mut refetches) = (v1::QueryResponse::default(), limit, 0);
        let mut budget = PageBudget::default();
        while !remaining.is_exhausted()
            && refetches < REFETCHES_MAX
            && let Some(Reverse((head, source_index))) = heads.pop()
        {
            if let Some((_, row, term)) = sources[source_index].rows.pop_front() {
                if !budget.charge(field_bytes(&row) + field_bytes(&term)) {
                    heads.push(Reverse((head, source_index)));
                    break;
                }
                remaining.subtract_row(entry_bytes(&row) + super::range_rows::term_bytes(&term));
                page.entries.push(row);
                page.terms.push(term);
            } else {
                refetches += 1;
                let range: &RangeView = ranges[source_index];
                let more = self.range_rows(scan, lookup, range, (&head, at), remaining).await?;
                let mut more = surplus.count(more);
                receipts.extend(more.receipt.take());
                sources[source_index] = Source::from_page(more, range.id)?;
                if surplus.take_due() {
                    drop_values_beyond(&mut sources, limit.bytes);
                }
            }
            heads.extend(sources[source_index].head().map(|head| Reverse((head, source_index))));
        }
        let mut receipt = merge_receipts(scan, receipts);
        receipt.siblings = page.entries.iter().map(|row| row.siblings).sum();
        page.receipt = Some(receipt);
        page.at_revision = at.unwrap_or_default().0;
        Ok((page, heads.pop().map(|Reverse((next, _))| next)))
    }
}

/// The requested index, if it is ready for queries.
pub(crate) fn ready_index<'a>(
    keyspace: &'a KeyspaceView,
    request: &v1::QueryRequest,
    context: &Context,
) -> Result<&'a IndexView, GatewayError> {
    let index = keyspace.index(&request.index);
    let building = || GatewayError::IndexBuilding(request.index.clone());
    // The forwarding gateway has checked the index's state. This replica may not know the index yet.
    if context.forwarded.is_some() {
        return index.filter(|it| it.engine_index.id == request.index_id).ok_or_else(building);
    }
    match index.map(|index| (index, index.descriptor.state())) {
        Some((index, State::Ready)) => Ok(index),
        Some((_, State::Building | State::Checking | State::Unspecified)) => Err(building()),
        Some((_, State::Failed)) | None => Err(GatewayError::IndexNotFound {
            keyspace: keyspace.name.clone(),
            name: request.index.clone(),
        }),
    }
}

pub(crate) fn spans_of(request: &v1::QueryRequest) -> Result<Vec<TermSpan>, GatewayError> {
    if request.terms.len() > QUERY_SPANS_MAX {
        let problem =
            format!("{} spans exceed the limit of {QUERY_SPANS_MAX}", request.terms.len());
        return Err(GatewayError::field("terms", problem));
    }
    if request.terms.is_empty() {
        return Ok(vec![TermSpan::default()]);
    }
    let spans = request.terms.iter().cloned().map(span_from_wire);
    Ok(spans.collect::<Result<_, _>>()?)
}

/// Hashes the parameters that must be the same on every page.
pub(crate) fn fingerprint_of(
    request: &v1::QueryRequest,
    keyspace: &KeyspaceView,
    index: &IndexView,
) -> u64 {
    let fixed = v1::QueryRequest {
        limit: 0,
        bytes_max: 0,
        page_token: Bytes::new(),
        consistency: None,
        index_id: index.engine_index.id,
        ..request.clone()
    };
    Fingerprint::for_keyspace(keyspace)
        .bytes(&prost::Message::encode_to_vec(&fixed))
        .levels(request.consistency.as_ref())
        .finish()
}
