//! Many keys of an etcd keyspace, read page by page as of one revision: nobody holds them all. A
//! page ends at a number of rows or of bytes, whichever comes first.

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use quorate_proto::internal::etcd_call::Call;
use quorate_raft::machine::etcd::RangeAnswer;
use tokio::time::Instant;
use tonic::Status;

use super::EtcdStore;
use super::responses::hold_range;
use super::steps::Steps;
use crate::request::response::detached;

/// Rows of one page. Its bytes: see what serves it (`replica`).
const PAGE_ROWS: i64 = 1_000;

/// A range in the order of its keys, of which pages are asked for when they are wanted.
#[derive(Debug)]
pub(super) struct Pages {
    next: Option<RangeRequest>,
    /// As of which revision all of it is read. 0: not known yet.
    pub(super) revision: i64,
    /// Rows of all pages; 0: all there are.
    limit: i64,
    sent: i64,
}

/// One page.
#[derive(Debug)]
pub(super) struct Page {
    /// As etcd answers a range; what it counts are the rows of all pages so far and, in the last
    /// one, those behind the limit.
    pub(super) response: RangeResponse,
    /// Nothing follows.
    pub(super) is_last: bool,
}

impl Pages {
    /// What a request asks for. Its limit is one over all pages.
    pub(super) fn new(request: RangeRequest) -> Pages {
        Pages {
            revision: request.revision.max(0),
            limit: request.limit.max(0),
            next: Some(request),
            sent: 0,
        }
    }

    /// All rows of a store; revision 0: the newest.
    pub(super) fn all(revision: i64, serializable: bool) -> Pages {
        Pages::new(RangeRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            revision,
            serializable,
            ..RangeRequest::default()
        })
    }

    /// Rows that are still allowed; none: all.
    fn left(&self) -> Option<i64> {
        (self.limit > 0).then(|| self.limit - self.sent)
    }

    /// The next page; none: the last one was there.
    ///
    /// # Errors
    ///
    /// As etcd's `Range`: also that what is read was compacted meanwhile.
    pub(super) async fn next(
        &mut self,
        store: &EtcdStore,
        steps: Steps,
    ) -> Result<Option<Page>, Status> {
        let Some(mut request) = self.next.take() else {
            return Ok(None);
        };
        request.limit = self.left().unwrap_or(PAGE_ROWS).min(PAGE_ROWS);
        let call = Call::Page(request.clone());
        let mut response = store.read(call, steps.next()).await?;
        if self.revision == 0 {
            // The others are read as of the same moment.
            self.revision = response.header.as_ref().map_or(0, |header| header.revision);
        }
        if request.count_only {
            return Ok(Some(Page {
                response,
                is_last: true,
            }));
        }
        self.sent += response.kvs.len() as i64;
        response.count = self.sent;
        let is_full = self.left() == Some(0);
        if let (true, Some(last)) = (response.more, response.kvs.last()) {
            request.key = Bytes::from([&last.key[..], &[0]].concat());
            request.revision = self.revision;
            if is_full {
                let behind = count(store, request, steps.next()).await?;
                response.count += behind;
                // A page that was full by its bytes only guessed.
                response.more = behind > 0;
            } else {
                self.next = Some(request);
            }
        }
        Ok(Some(Page {
            response,
            is_last: self.next.is_none(),
        }))
    }
}

/// Whether a range's rows are answered as they come: all of them, in the order of their keys.
fn is_plain(request: &RangeRequest) -> bool {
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
    /// Reads a range of which there is no replica here, page by page: what nodes tell each other at
    /// a time is limited, what a client asks for is not.
    pub(super) async fn range_afar(
        &self,
        request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        let _admitted = self.gateway.admit_etcd(request.encoded_len(), true)?;
        let mut pages = Pages::new(if is_plain(&request) {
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
        let (mut header, mut answer) = (None, RangeAnswer::new(&request));
        let (mut count, mut more) = (0, false);
        let mut assembling = self.gateway.admission().assembling();
        while let Some(page) = pages.next(self, Steps::until(deadline)).await? {
            header = header.or(page.response.header);
            (count, more) = (page.response.count, page.response.more);
            for row in page.response.kvs {
                // A row that a filter or a sort keeps must not keep its whole page in memory.
                answer.take(if is_plain(&request) {
                    row
                } else {
                    detached(row)
                });
            }
            hold_range(&mut assembling, answer.held_bytes())?;
        }
        let mut response = answer.finish(0);
        if is_plain(&request) {
            (response.count, response.more) = (count, more);
        }
        response.header = header;
        self.make_room(&mut response)?;
        Ok(response)
    }
}

/// How many rows there are.
async fn count(store: &EtcdStore, request: RangeRequest, deadline: Instant) -> Result<i64, Status> {
    let counting = Call::Page(RangeRequest {
        count_only: true,
        ..request
    });
    Ok(store.read(counting, deadline).await?.count)
}
