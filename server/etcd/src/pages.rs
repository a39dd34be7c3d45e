//! Paginated reads of an etcd keyspace at one revision, so that no node has to hold all rows in memory. A
//! page ends at a row limit or a byte limit, whichever is reached first.

use bytes::Bytes;
use prost::Message;
use quorate_gateway::request::response::detached;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use quorate_proto::internal::etcd_call::Call;
use quorate_raft::machine::etcd::RangeResponseBuilder;
use quorate_types::boxed_future;
use tokio::time::Instant;
use tonic::Status;

use super::EtcdStore;
use super::responses::reserve_range_memory;
use super::steps::StepDeadlines;
use crate::admission::admit_etcd;

const PAGE_ROWS: i64 = super::reader::PAGE_ROWS as i64;

/// A read of a key range in key order, whose pages are fetched on demand.
#[derive(Debug)]
pub(super) struct Pages {
    next: Option<RangeRequest>,
    /// The revision at which all pages are read, or 0 if it is not known yet.
    pub(super) revision: i64,
    /// The row limit across all pages, or 0 for no limit.
    limit: i64,
    sent: i64,
}

/// One page of a paginated read.
#[derive(Debug)]
pub(super) struct Page {
    /// The page as an etcd range response. `count` is the number of rows in all pages so far. In the last
    /// page it also includes the rows beyond the limit.
    pub(super) response: RangeResponse,
    /// Whether this is the last page.
    pub(super) is_last: bool,
}

impl Pages {
    /// Starts a paginated read. The request's limit applies to all pages together.
    pub(super) fn new(request: RangeRequest) -> Pages {
        Pages {
            revision: request.revision.max(0),
            limit: request.limit.max(0),
            next: Some(request),
            sent: 0,
        }
    }

    /// Starts a read of all rows at a revision (0 for the latest).
    pub(super) fn all(revision: i64, serializable: bool) -> Pages {
        Pages::new(RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            revision,
            serializable,
            ..RangeRequest::default()
        })
    }

    /// Returns how many more rows the limit allows, or `None` if there is no limit.
    fn remaining(&self) -> Option<i64> {
        (self.limit > 0).then(|| self.limit - self.sent)
    }

    /// Fetches the next page. Returns `None` after the last one.
    ///
    /// # Errors
    ///
    /// The errors of etcd's `Range`, including compaction of the revision during the read.
    pub(super) async fn next(
        &mut self,
        store: &EtcdStore,
        steps: StepDeadlines,
    ) -> Result<Option<Page>, Status> {
        let Some(mut request) = self.next.take() else {
            return Ok(None);
        };
        request.limit = self.remaining().unwrap_or(PAGE_ROWS).min(PAGE_ROWS);
        let call = Call::Page(request.clone());
        let mut response = store.read(call, steps.next()).await?;
        if self.revision == 0 {
            // Read the remaining pages at the same revision.
            self.revision = response.header.as_ref().map_or(0, |header| header.revision);
        }
        if request.count_only {
            return Ok(Some(Page { response, is_last: true }));
        }
        self.sent += response.kvs.len() as i64;
        response.count = self.sent;
        let is_full = self.remaining() == Some(0);
        if let (true, Some(last)) = (response.more, response.kvs.last()) {
            request.key = Bytes::from([&last.key[..], &[0]].concat());
            request.revision = self.revision;
            if is_full {
                let rows_beyond = count(store, request, steps.next()).await?;
                response.count += rows_beyond;
                // A page that ended at the byte limit sets `more` without knowing whether rows follow.
                response.more = rows_beyond > 0;
            } else {
                self.next = Some(request);
            }
        }
        Ok(Some(Page { response, is_last: self.next.is_none() }))
    }
}

/// Whether rows can be returned as they are read: unfiltered and in ascending key order.
pub(super) fn is_streamable(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    request.sort_target == i32::from(SortTarget::Key)
        && request.sort_order != i32::from(SortOrder::Descend)
        && filters.into_iter().all(|filter| filter == 0)
}

impl EtcdStore {
    /// Reads a range page by page on a node without a replica. Messages between nodes are limited in size,
    /// and a client's range may exceed that.
    #[boxed_future]
    pub(super) async fn range_remote(
        &self,
        request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        let _admitted = admit_etcd(&self.gateway, request.encoded_len(), true)?;
        let mut pages = Pages::new(if is_streamable(&request) {
            request.clone()
        } else {
            RangeRequest {
                key: request.key.clone(),
                range_end: request.range_end.clone(),
                revision: request.revision,
                serializable: request.serializable,
                keys_only: request.keys_only && request.sort_target != i32::from(SortTarget::Value),
                ..RangeRequest::default()
            }
        });
        let (mut header, mut answer) = (None, RangeResponseBuilder::new(&request));
        let (mut count, mut more) = (0, false);
        let mut assembling = self.gateway.admission().start_assembly();
        while let Some(page) = pages.next(self, StepDeadlines::until(deadline)).await? {
            header = header.or(page.response.header);
            (count, more) = (page.response.count, page.response.more);
            for row in page.response.kvs {
                // A row that a filter or a sort keeps must not keep its whole page in memory.
                answer.push(if is_streamable(&request) { row } else { detached(row) });
            }
            reserve_range_memory(&mut assembling, answer.buffered_bytes())?;
        }
        let mut response = answer.finish(0);
        if is_streamable(&request) {
            (response.count, response.more) = (count, more);
        }
        response.header = header;
        self.reserve_range_response(&mut response)?;
        Ok(response)
    }
}

/// Counts the rows that match a request.
async fn count(store: &EtcdStore, request: RangeRequest, deadline: Instant) -> Result<i64, Status> {
    let counting = Call::Page(RangeRequest { count_only: true, ..request });
    Ok(store.read(counting, deadline).await?.count)
}
