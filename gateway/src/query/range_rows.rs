//! Reads the index rows of one range, locally or from a node that has a replica.
//!
//! An index entry is only a pointer. The key is read at the requested level, and returned if one of its live
//! values has the entry's term. An index therefore never returns a value that a get at that level would not.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use quorate_cluster::catalog::RangeView;
use quorate_cluster::indexes::IndexView;
use quorate_proto::query::{span_to_wire, term_to_wire};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_storage::engine::{EngineError, IndexPage, IndexRequest};
use quorate_types::batches::Batch;
use quorate_types::causal::KeyState;
use quorate_types::limits::SCAN_BYTES_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{IndexPlace, Term, TermSpan};
use quorate_types::{Copies, KeyInterval, Revision};

use crate::causality::key_view::KeyView;
use crate::causality::row;
use crate::causality::session::Observed;
use crate::query::Queries;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::KeyRef;
use crate::request::receipt;
use crate::request::response::entry_bytes;
use crate::routing::leader::AttemptError;
use crate::strong::range_page::{Bounds, PageLimit, Scan};
use crate::strong::read_point::ReadSnapshot;

/// Maximum number of entries that are processed without yielding to other requests.
const STEP_ENTRIES: usize = 256;
/// Maximum number of steps without rows in one response. The response may then be empty.
const EMPTY_STEPS_MAX: usize = 16;

/// An index lookup, which is the same for all ranges.
pub(crate) struct Lookup<'a> {
    index: &'a IndexView,
    spans: Vec<TermSpan>,
    /// The spans as encoded terms and as stored terms: inclusive start, exclusive end.
    encoded: Vec<(Bytes, Bytes)>,
    stored: Vec<(Bytes, Bytes)>,
    pub(super) bounds: Bounds,
    first_values: bool,
}

impl<'a> Lookup<'a> {
    pub(crate) fn new(
        index: &'a IndexView,
        spans: Vec<TermSpan>,
        bounds: Bounds,
        first_values: bool,
    ) -> Lookup<'a> {
        let mut stored: Vec<_> = spans.iter().map(TermSpan::stored).collect();
        stored.retain(|(start, end)| start < end);
        stored.sort_unstable();
        Lookup {
            index,
            encoded: spans.iter().map(TermSpan::encoded).collect(),
            stored,
            spans,
            bounds,
            first_values,
        }
    }

    /// Whether all its rows have the same term.
    pub(super) fn has_one_term(&self) -> bool {
        matches!(&self.spans[..], [TermSpan { from: from @ Some(_), to }] if from == to)
    }

    /// The first position at or after `from` that is within a span, and the stored term that ends that span.
    fn next_from(&self, from: IndexPlace) -> Option<(IndexPlace, Bytes)> {
        let (start, end) = self.stored.iter().find(|(_, end)| from.term < *end)?;
        let first = IndexPlace { term: start.clone(), key: Bytes::new() };
        Some((from.max(first), end.clone()))
    }

    /// The row for an entry, if one of the key's visible values has the entry's term, and the query asks for
    /// it.
    fn row(&self, stored_term: &Bytes, key: KeyView) -> Option<(v1::KeyValue, Term)> {
        let counted = key.entry.as_ref().map_or(0, |first| first.siblings as usize);
        let siblings = key.siblings.len().max(counted);
        let others = key.siblings.into_iter().filter(|_| !self.first_values);
        key.entry.into_iter().chain(others).find_map(|row| {
            let term = self.index.engine_index.term(&row.key, &row.value)?;
            let encoded = term.encode();
            let mut spans = self.encoded.iter();
            let is_requested = spans.any(|(start, end)| (start..end).contains(&&encoded));
            let matches = is_requested && term.stored() == *stored_term;
            (matches || is_planted(Bug::TrustEntries))
                .then(|| (row::row(row, siblings, None), term))
        })
    }
}

/// The size of a term in a response.
pub(super) fn term_bytes(term: &v1::Term) -> usize {
    prost::Message::encoded_len(term)
}

/// Leaves the later entries of a step to the next step, once the values that were read for the
/// earlier ones fill a page. Returns whether it dropped entries.
fn shorten_step(found: &mut IndexPage, states: &mut BTreeMap<Bytes, KeyState>) -> bool {
    let bytes_of =
        |state: &KeyState| -> usize { state.live().map(|(_, value)| value.payload.len()).sum() };
    let mut bytes = 0;
    let overflowing = found.entries.iter().position(|entry| {
        bytes += states.get(&entry.key).map_or(0, bytes_of);
        bytes >= SCAN_BYTES_MAX
    });
    let Some(next) = overflowing.and_then(|last| found.entries.drain(last + 1..).next()) else {
        return false;
    };
    found.resume = Some(next);
    states.retain(|key, _| found.entries.iter().any(|entry| entry.key == key));
    true
}

/// One range's response while it is being built. Its positions have encoded keys.
struct ResponseBuilder<'a> {
    scan: &'a Scan<'a>,
    lookup: &'a Lookup<'a>,
    range: &'a RangeView,
    keys: KeyInterval,
    /// The position to resume from, and the end of its span.
    next: Option<(IndexPlace, Bytes)>,
    remaining: PageLimit,
    empty_steps: usize,
    page: v1::QueryResponse,
}

impl<'a> ResponseBuilder<'a> {
    fn new(
        scan: &'a Scan<'a>,
        lookup: &'a Lookup<'a>,
        range: &'a RangeView,
        from: &IndexPlace,
        remaining: PageLimit,
    ) -> ResponseBuilder<'a> {
        let from =
            IndexPlace { term: from.term.clone(), key: scan.interval_from(range, &from.key).start };
        ResponseBuilder {
            keys: scan.interval(range, &lookup.bounds),
            next: lookup.next_from(from),
            page: v1::QueryResponse::default(),
            empty_steps: 0,
            scan,
            lookup,
            range,
            remaining,
        }
    }

    /// The next request to the index; `None`: the response is complete.
    fn next_request(&self, at: Option<Revision>) -> Option<IndexRequest> {
        let is_complete = self.remaining.is_exhausted() || self.empty_steps == EMPTY_STEPS_MAX;
        let (from, end_term) = self.next.clone().filter(|_| !is_complete)?;
        Some(IndexRequest {
            index: self.lookup.index.engine_index.id,
            from,
            end_term,
            keys: self.keys.clone(),
            at: at.map(|at| at.0),
            entries_max: Batch::Read.size(STEP_ENTRIES).min(self.remaining.rows + 1),
        })
    }

    /// Adds the rows of some entries until the page is full. `read_key` reads a key.
    fn add_entries(
        &mut self,
        (found, end_term): (IndexPage, Bytes),
        mut read_key: impl FnMut(&KeyRef<'_>) -> Result<KeyView, GatewayError>,
    ) -> Result<(), GatewayError> {
        let prefix_bytes = self.scan.keyspace.options.partitioning.prefix_bytes();
        let rows_before = self.page.entries.len();
        let mut entries = found.entries.into_iter();
        while !self.remaining.is_exhausted()
            && let Some(IndexPlace { term, key }) = entries.next()
        {
            let key_ref = KeyRef {
                keyspace: self.scan.keyspace,
                range: self.range,
                user_key: &key.slice(prefix_bytes..),
                key,
            };
            if let Some((mut row, term)) = self.lookup.row(&term, read_key(&key_ref)?) {
                if self.scan.keys_only {
                    row.value = Bytes::new();
                }
                let term = term_to_wire(Some(term));
                self.remaining.subtract_row(entry_bytes(&row) + term_bytes(&term));
                self.page.entries.push(row);
                self.page.terms.push(term);
            }
        }
        self.empty_steps += usize::from(self.page.entries.len() == rows_before);
        let next = entries
            .next()
            .or(found.resume)
            .unwrap_or(IndexPlace { term: end_term, key: Bytes::new() });
        self.next = self.lookup.next_from(next);
        Ok(())
    }

    /// Completes the response. Its token is the position to resume from, with a user key.
    fn finish(mut self, at: Option<Revision>, receipt: v1::Receipt) -> v1::QueryResponse {
        let prefix_bytes = self.scan.keyspace.options.partitioning.prefix_bytes();
        if let Some((IndexPlace { mut term, key }, _)) = self.next {
            // The lookup may have stopped at a key of another range.
            if key >= self.keys.end {
                term = [&term[..], &[0]].concat().into();
            }
            let key = Some(key).filter(|key| self.keys.contains(key));
            let key = key.map_or(Bytes::new(), |key| key.slice(prefix_bytes..));
            let next = IndexPlace { term, key };
            // A page after the last term would read nothing, and so have no true receipt.
            if self.lookup.next_from(next.clone()).is_some() {
                self.page.next_page_token = next.encode();
            }
        }
        self.page.at_revision = at.unwrap_or_default().0;
        self.page.receipt = Some(receipt);
        self.page
    }
}

impl Queries {
    /// Reads one range's rows from a position, at `at` or else at a revision that the replica chooses.
    pub(crate) async fn range_rows(
        &self,
        scan: &Scan<'_>,
        lookup: &Lookup<'_>,
        range: &RangeView,
        (from, at): (&IndexPlace, Option<Revision>),
        limit: PageLimit,
    ) -> Result<v1::QueryResponse, GatewayError> {
        let builder = || ResponseBuilder::new(scan, lookup, range, from, limit);

        let serve_local = |group: Arc<Group>| async move {
            let snapshot = self.strong.await_page_snapshot(scan, &group, at).await?;
            let rows = self.committed_rows(builder(), &group, snapshot).await;
            rows.map_err(|error| match error {
                GatewayError::IndexBuilding(_) => AttemptError::Retryable(error),
                error => AttemptError::Rejected(error),
            })
        };
        let request = || {
            let scan_request = scan.to_wire(&lookup.bounds, at, limit);
            Request::Query(v1::QueryRequest {
                keyspace: scan_request.keyspace,
                index: lookup.index.descriptor.name.clone(),
                terms: lookup.spans.iter().cloned().map(span_to_wire).collect(),
                prefix: Bytes::new(),
                start: scan_request.start,
                end: scan_request.end,
                keys_only: scan_request.keys_only,
                limit: scan_request.limit,
                bytes_max: scan_request.bytes_max,
                at_revision: scan_request.at_revision,
                page_token: from.encode(),
                consistency: scan_request.consistency,
                first_values: lookup.first_values,
                index_id: lookup.index.engine_index.id,
            })
        };
        if let Some(copies) = scan.copies() {
            if let Some(page) =
                self.router.forward_page(range, &scan.context, copies, request).await?
            {
                return Ok(page);
            }
            return Box::pin(self.eventual_rows(builder(), copies)).await;
        }
        self.router.route(&scan.route_params(range, at), serve_local, request).await
    }

    async fn committed_rows(
        &self,
        mut builder: ResponseBuilder<'_>,
        group: &Group,
        snapshot: ReadSnapshot,
    ) -> Result<v1::QueryResponse, GatewayError> {
        let (scan, lookup, table, at) = (builder.scan, builder.lookup, group.table(), snapshot.at);
        group.count_request(None);
        let reader =
            &snapshot.reader(group, scan.keyspace.options.conflict, scan.level, scan.session);
        while let Some(request) = builder.next_request(at) {
            let found = table.index_page(&request).map_err(|error| match error {
                EngineError::IndexNotBuilt { .. } => {
                    GatewayError::IndexBuilding(lookup.index.descriptor.name.clone())
                }
                error => from_engine_error(error),
            })?;
            let has_more = found.resume.is_some();
            builder.add_entries((found, request.end_term), |key_ref| {
                let version = match at {
                    Some(at) => table.get_at(&key_ref.key, at.0),
                    None => table.get(&key_ref.key),
                };
                let version = version.map_err(from_engine_error)?;
                if lookup.first_values {
                    let visible =
                        reader.evaluate(&key_ref.key, version).map_err(from_engine_error)?;
                    let row = visible.map(|it| row::committed_row(key_ref.user_key.clone(), it));
                    let entry = row.transpose()?;
                    return Ok(KeyView { entry, ..KeyView::default() });
                }
                self.causality.version_view(key_ref, version, reader)
            })?;
            if has_more {
                tokio::task::yield_now().await;
            }
        }
        let (level, context) = (scan.level, &scan.context);
        let receipt = self.strong.read_receipt(
            scan.session,
            group,
            snapshot,
            Observed::Values,
            level,
            context,
        );
        Ok(builder.finish(at, receipt))
    }

    /// Reads rows from the eventual store. An entry on any of the queried replicas selects a key, whose value
    /// is the merge of their states.
    async fn eventual_rows(
        &self,
        mut builder: ResponseBuilder<'_>,
        copies: Copies,
    ) -> Result<v1::QueryResponse, GatewayError> {
        let (scan, range) = (builder.scan, builder.range);
        let convert_error = |error| self.router.convert_read_error(error, range.id);
        let mut receipts = Vec::new();
        while let Some(request) = builder.next_request(None) {
            let limit = PageLimit { rows: request.entries_max, ..builder.remaining };
            let scan_request = scan.eventual_request(range, request.keys, copies, limit);
            let span = (&request.from, &request.end_term);
            let found = self.eventual_store.entries(&scan_request, request.index, span).await;
            let (mut found, fallback) = found.map_err(convert_error)?;
            let mut keys: Vec<Bytes> = found.entries.iter().map(|item| item.key.clone()).collect();
            keys.sort_unstable();
            keys.dedup();
            let mut states: BTreeMap<Bytes, KeyState> = BTreeMap::new();
            while !keys.is_empty() || receipts.is_empty() {
                let done = self.eventual_store.scan_keys(&scan_request, keys.clone()).await;
                let mut done = done.map_err(convert_error)?;
                done.fallback = done.fallback.or(fallback);
                receipts.push(self.eventual.page_receipt(scan, range, &done));
                keys.retain(|key| done.resume.as_ref().is_some_and(|next| key >= next));
                states.extend(done.rows);
                if !keys.is_empty() && shorten_step(&mut found, &mut states) {
                    keys.retain(|key| found.entries.iter().any(|entry| entry.key == key));
                }
            }
            builder.add_entries((found, request.end_term), |key_ref| {
                match states.get(&key_ref.key) {
                    Some(state) => self.causality.session_view(key_ref, state, scan.session),
                    None => Ok(KeyView::default()),
                }
            })?;
        }
        let tokens = scan.session.merge_tokens(receipts.iter().map(|item| &item.session_token));
        let receipt = receipts.into_iter().reduce(receipt::merge);
        let receipt = v1::Receipt {
            session_token: tokens,
            ..receipt.unwrap_or_else(|| crate::scan::merge_receipts(scan, Vec::new()))
        };
        Ok(builder.finish(None, receipt))
    }
}
