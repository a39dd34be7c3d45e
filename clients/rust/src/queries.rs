//! Index queries, and aggregates computed by the replicas.

use bytes::Bytes;
use futures::stream::{self, Stream, TryStreamExt};
use quorate_proto::query::{span_to_wire, summary_from_wire, term_from_wire};
use quorate_proto::v1;
use quorate_types::query::{Summary, Term, TermSpan};
use quorate_types::{FieldError, Revision};

use crate::attempts::CallOptions;
use crate::client::Client;
use crate::error::ClientError;
use crate::options::ScanOptions;
use crate::request::{Request, Response};
use crate::response::{Entry, Receipt, receipt};

/// Options for one index query.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct QueryOptions {
    /// The index's name.
    pub index: String,
    /// The spans of terms to match, at most 64. If empty, all terms match.
    pub terms: Vec<TermSpan>,
    /// Matches only the sibling that a scan would return. Otherwise a key matches by any of its
    /// concurrent values.
    pub first_values: bool,
    /// Key bounds, page size, page token and level. `reverse` is not supported.
    pub scan: ScanOptions,
}

impl QueryOptions {
    /// Queries an index for the keys whose terms are in the given spans.
    pub fn new(index: impl Into<String>, terms: Vec<TermSpan>) -> Self {
        Self { index: index.into(), terms, ..Self::default() }
    }

    /// Queries an index for the keys with exactly this term.
    pub fn equal(index: impl Into<String>, term: Term) -> Self {
        Self::new(index, vec![TermSpan::equal(term)])
    }
}

/// A page of a query.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct QueryPage {
    /// The rows, ordered by term and then by key.
    pub rows: Vec<(Term, Entry)>,
    /// Token for the next page. Empty on the last page. A page without rows may still have a token.
    pub next_page_token: Bytes,
    /// Revision of the snapshot that was read, or zero if there was no snapshot.
    pub at: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

/// Options for one aggregate query.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct AggregateOptions {
    /// Grouping expressions, in index syntax. Keys with equal terms form one group.
    pub group_by: Vec<String>,
    /// Expressions whose terms are counted and summed in each group.
    pub summarize: Vec<String>,
    /// Key bounds, page token and level.
    pub scan: ScanOptions,
}

/// The keys that share the same `group_by` terms.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Group {
    /// One term per `group_by` expression.
    pub terms: Vec<Option<Term>>,
    /// Number of keys in the group.
    pub keys: u64,
    /// One summary per `summarize` expression.
    pub summaries: Vec<Summary>,
}

/// The partial result of an aggregate, for one page of keys.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct AggregatePage {
    /// The groups in this page. A group may recur in other pages; combine with [`Summary::join`].
    pub groups: Vec<Group>,
    /// Keys of which only the newest of several concurrent values was counted.
    pub keys_with_siblings: u64,
    /// Token for the next page. Empty on the last page.
    pub next_page_token: Bytes,
    /// Revision of the snapshot that was read, or zero if there was no snapshot.
    pub at: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

impl Client {
    /// Reads one page of an index query.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `INDEX_NOT_FOUND`, `INDEX_BUILDING`.
    pub async fn query(&self, options: QueryOptions) -> Result<QueryPage, ClientError> {
        let scan = options.scan;
        if scan.reverse {
            return Err(
                FieldError::new("reverse", "an index can be read only in ascending order").into()
            );
        }
        let request = Request::Query(v1::QueryRequest {
            keyspace: self.keyspace.to_string(),
            index: options.index,
            terms: options.terms.into_iter().map(span_to_wire).collect(),
            prefix: scan.prefix,
            start: scan.start,
            end: scan.end,
            keys_only: scan.keys_only,
            limit: scan.limit,
            bytes_max: scan.bytes_max,
            at_revision: scan.read.at.unwrap_or(Revision::ZERO).0,
            page_token: scan.page_token,
            consistency: scan.read.consistency()?,
            first_values: options.first_values,
            index_id: 0,
        });
        let page = match self.run(request, CallOptions::read(scan.read.timeout)).await? {
            Response::Query(response) => query_page(response),
            _ => None,
        };
        page.ok_or_else(|| ClientError::malformed("a query response"))
    }

    /// Streams all entries of an index query, across pages, at one revision.
    pub fn query_all(
        &self,
        options: QueryOptions,
    ) -> impl Stream<Item = Result<Entry, ClientError>> + Send + 'static {
        let pages = stream::try_unfold(Some((self.clone(), options)), async |next| {
            let Some((client, mut options)) = next else {
                return Ok::<_, ClientError>(None);
            };
            let page = client.query(options.clone()).await?;
            options.scan.page_token = page.next_page_token;
            let next = (!options.scan.page_token.is_empty()).then_some((client, options));
            let entries = page.rows.into_iter().map(|(_, entry)| Ok(entry));
            Ok(Some((stream::iter(entries), next)))
        });
        pages.try_flatten()
    }

    /// Computes one page of an aggregate on the replicas.
    ///
    /// # Errors
    ///
    /// As [`Client::scan`].
    pub async fn aggregate(&self, options: AggregateOptions) -> Result<AggregatePage, ClientError> {
        let scan = options.scan;
        let request = Request::Aggregate(v1::AggregateRequest {
            keyspace: self.keyspace.to_string(),
            group_by: options.group_by,
            summarize: options.summarize,
            prefix: scan.prefix,
            start: scan.start,
            end: scan.end,
            at_revision: scan.read.at.unwrap_or(Revision::ZERO).0,
            page_token: scan.page_token,
            consistency: scan.read.consistency()?,
        });
        let page = match self.run(request, CallOptions::read(scan.read.timeout)).await? {
            Response::Aggregate(response) => aggregate_page(response).ok(),
            _ => None,
        };
        page.ok_or_else(|| ClientError::malformed("an aggregate response"))
    }
}

fn query_page(wire: v1::QueryResponse) -> Option<QueryPage> {
    let rows = wire.terms.into_iter().zip(wire.entries);
    let rows = rows.map(|(term, entry)| Some((term_from_wire(Some(term)).ok()??, entry.into())));
    Some(QueryPage {
        rows: rows.collect::<Option<_>>()?,
        next_page_token: wire.next_page_token,
        at: Revision(wire.at_revision),
        receipt: receipt(wire.receipt),
    })
}

fn aggregate_page(wire: v1::AggregateResponse) -> Result<AggregatePage, FieldError> {
    let groups = wire.groups.into_iter().map(|group| {
        let terms = group.terms.into_iter().map(Some).map(term_from_wire);
        let summaries = group.summaries.into_iter().map(summary_from_wire);
        Ok(Group {
            terms: terms.collect::<Result<_, _>>()?,
            keys: group.keys,
            summaries: summaries.collect::<Result<_, _>>()?,
        })
    });
    Ok(AggregatePage {
        groups: groups.collect::<Result<_, FieldError>>()?,
        keys_with_siblings: wire.keys_with_siblings,
        next_page_token: wire.next_page_token,
        at: Revision(wire.at_revision),
        receipt: receipt(wire.receipt),
    })
}
