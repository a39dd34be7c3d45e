//! Reads keys from a replica's applied state, at one revision and without blocking its state machine.

use bytes::Bytes;
use quorate_gateway::request::admission::{Admission, AssemblyReservation};
use quorate_proto::etcd::etcdserverpb::{Compare, RangeRequest, RangeResponse};
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_raft::Group;
use quorate_raft::machine::etcd::{
    EtcdRefusal, RangeResponseBuilder, Revisions, Span, compare_matches, compare_matches_missing,
    key_value,
};
use quorate_storage::engine::{EngineError, ScanRequest};
use quorate_types::Revision;
use tokio::time::Instant;
use tonic::Status;

use super::errors;
use super::responses::reserve_range_memory;
use super::unserved::Unserved;

/// Maximum rows per page.
pub(super) const PAGE_ROWS: usize = 1_000;
/// The size in bytes at which a page ends.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// Why a [`Reader`] has no result.
#[derive(Debug)]
pub(super) enum ReadFailure {
    /// The revision was compacted during the read. A new reader resolves the requested revisions again.
    Compacted,
    Unserved(Unserved),
}

impl From<EngineError> for ReadFailure {
    fn from(error: EngineError) -> ReadFailure {
        match error {
            EngineError::BelowFloor { .. } => ReadFailure::Compacted,
            error => ReadFailure::Unserved(error.into()),
        }
    }
}

impl From<Status> for ReadFailure {
    fn from(status: Status) -> ReadFailure {
        ReadFailure::Unserved(status.into())
    }
}

/// The reads of one call. They see the store as it was when the reader was created.
pub(super) struct Reader<'a> {
    group: &'a Group,
    prefix: &'a Bytes,
    deadline: Instant,
    revision: i64,
    log_revision: Revision,
    assembling: AssemblyReservation,
    /// The size of the rows in the ranges that have been read.
    held_bytes: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(
        admission: &Admission,
        group: &'a Group,
        prefix: &'a Bytes,
        deadline: Instant,
    ) -> Reader<'a> {
        let (revision, log_revision) = group.etcd(|it| (it.current(), it.log_revision()));
        let assembling = admission.start_assembly();
        Reader { group, prefix, deadline, revision, log_revision, assembling, held_bytes: 0 }
    }

    /// The etcd revision that the reader sees.
    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    /// Serves a `Range` call.
    pub(super) async fn range(
        &mut self,
        request: &RangeRequest,
    ) -> Result<RangeResponse, ReadFailure> {
        let at = self.resolve(request.revision.max(0))?;
        self.read(request, at, false).await
    }

    /// Like [`Reader::range`], but the response ends, with `more` set, once its rows reach [`PAGE_BYTES`].
    pub(super) async fn page(
        &mut self,
        request: &RangeRequest,
    ) -> Result<RangeResponse, ReadFailure> {
        let at = self.resolve(request.revision.max(0))?;
        self.read(request, at, true).await
    }

    /// Serves a range within a transaction.
    pub(super) async fn range_in_txn(
        &mut self,
        request: &RangeRequest,
    ) -> Result<RangeResponse, ReadFailure> {
        self.between_operations().await?;
        let at = self.resolve(request.revision)?;
        self.read(request, at, false).await
    }

    /// Whether a compare holds for all keys of its span.
    pub(super) async fn compare(&self, compare: &Compare) -> Result<bool, ReadFailure> {
        self.between_operations().await?;
        if compare.range_end.is_empty() {
            return Ok(match self.get(&compare.key, self.log_revision)? {
                Some(row) => compare_matches(compare, &row),
                None => compare_matches_missing(compare),
            });
        }
        let span = Span::from_request(&compare.key, &compare.range_end);
        let (mut scan, mut has_rows) = (self.scan(&span, self.log_revision), false);
        while scan.next.is_some() {
            let rows = scan.next_rows(PAGE_ROWS)?;
            if !rows.iter().all(|row| compare_matches(compare, row)) {
                return Ok(false);
            }
            has_rows |= !rows.is_empty();
            self.between_pages().await?;
        }
        Ok(has_rows || compare_matches_missing(compare))
    }

    /// The log revision at which to read a requested etcd revision.
    fn resolve(&self, requested: i64) -> Result<Revision, Status> {
        let resolved = match requested {
            0 => Ok(None),
            _ if requested > self.revision => {
                Err(EtcdRefusal::Future { requested, current: self.revision })
            }
            _ => self.group.etcd(|revisions| revisions.for_range_in_txn(requested)),
        };
        Ok(resolved.map_err(errors::refusal_status)?.unwrap_or(self.log_revision))
    }

    async fn read(
        &mut self,
        request: &RangeRequest,
        at: Revision,
        is_page: bool,
    ) -> Result<RangeResponse, ReadFailure> {
        let mut answer = if is_page {
            RangeResponseBuilder::page(request)
        } else {
            RangeResponseBuilder::new(request)
        };
        let mut is_complete = true;
        if !request.range_end.is_empty() {
            is_complete = Box::pin(self.read_span(request, at, &mut answer, is_page)).await?;
        } else if let Some(row) = self.get(&request.key, at)? {
            answer.push(row);
        }
        if !is_page {
            self.held_bytes += answer.buffered_bytes();
            reserve_range_memory(&mut self.assembling, self.held_bytes)?;
        }
        let response = answer.finish(self.revision);
        Ok(RangeResponse { more: response.more || !is_complete, ..response })
    }

    /// Adds the rows of a span to `answer`. Returns false if a page has reached its size first.
    async fn read_span(
        &mut self,
        request: &RangeRequest,
        at: Revision,
        answer: &mut RangeResponseBuilder<'_>,
        is_page: bool,
    ) -> Result<bool, ReadFailure> {
        self.group.count_request(None);
        let span = Span::from_request(&request.key, &request.range_end);
        let (mut scan, mut bytes) = (self.scan(&span, at), 0);
        let (start, end) = span.stored(self.prefix);
        let mut counter = self.group.count_keys(start..end, at);
        loop {
            if answer.rows_needed() > 0 {
                for row in scan.next_rows(answer.rows_needed().min(PAGE_ROWS))? {
                    bytes += row.key.len() + if request.keys_only { 0 } else { row.value.len() };
                    answer.push(row);
                }
            }
            // Pages skip this accounting: their size is bounded, and their stream was admitted as a whole.
            if !is_page {
                let held_bytes = self.held_bytes + answer.buffered_bytes();
                reserve_range_memory(&mut self.assembling, held_bytes)?;
            }
            if scan.next.is_none() {
                return Ok(true);
            }
            if answer.rows_needed() == 0 {
                if !answer.counts_all() {
                    return Ok(true);
                }
                if let Some(count) = counter.step()? {
                    answer.set_count(count);
                    return Ok(true);
                }
            }
            if is_page && bytes >= PAGE_BYTES {
                return Ok(false);
            }
            self.between_pages().await?;
        }
    }

    /// Looks up one key. A scan would also load its neighbours, which may be large.
    fn get(&self, key: &Bytes, at: Revision) -> Result<Option<KeyValue>, EngineError> {
        let stored = [&self.prefix[..], &key[..]].concat();
        self.group.count_request(Some(&stored));
        let mut version = self.group.table().get(&stored)?;
        // The history is searched only if the store has changed since `at`. This takes the state machine's
        // lock, so it sees every write that apply has made visible.
        if self.group.etcd(Revisions::log_revision) != at {
            // The store is empty before its first change.
            let is_empty = at == Revision::ZERO;
            version = if is_empty { None } else { self.group.table().get_at(&stored, at.0)? };
        }
        version.map(|version| key_value(key.clone(), version)).transpose()
    }

    fn scan(&self, span: &Span, at: Revision) -> Scan<'a> {
        let (start, end) = span.stored(self.prefix);
        // The store is empty before its first change.
        let next = (!span.is_empty() && at > Revision::ZERO).then_some(start);
        Scan { group: self.group, prefix_bytes: self.prefix.len(), next, end, at }
    }

    async fn between_pages(&self) -> Result<(), Status> {
        tokio::task::yield_now().await;
        self.check_deadline()
    }

    /// Most operations are short, so other tasks run only after many of them.
    async fn between_operations(&self) -> Result<(), Status> {
        tokio::task::coop::consume_budget().await;
        self.check_deadline()
    }

    fn check_deadline(&self) -> Result<(), Status> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(errors::timed_out()) }
    }
}

/// A page-by-page scan of a span at one log revision.
struct Scan<'a> {
    group: &'a Group,
    prefix_bytes: usize,
    /// The stored key at which the next page starts, or `None` after the last page.
    next: Option<Bytes>,
    end: Bytes,
    at: Revision,
}

impl Scan<'_> {
    fn next_rows(&mut self, rows_max: usize) -> Result<Vec<KeyValue>, EngineError> {
        let Some(start) = self.next.take() else {
            return Ok(Vec::new());
        };
        let page = self.group.table().scan(&ScanRequest {
            start,
            end: self.end.clone(),
            reverse: false,
            at: Some(self.at.0),
            rows_max,
            bytes_max: PAGE_BYTES,
            keys_only: false,
        })?;
        self.next = page.resume;
        let rows = page.rows.into_iter();
        rows.map(|(key, row)| key_value(key.slice(self.prefix_bytes.min(key.len())..), row))
            .collect()
    }
}
