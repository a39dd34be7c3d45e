//! Performs all reads of one query and pins them to one snapshot.
//!
//! A query with one scan uses the revision of its first page. A query with several scans first asks each
//! keyspace for its revision, covering all keys that it might read, because a later scan must not miss writes
//! acknowledged before the query began. If all responses are linearizable, the last request chooses one
//! snapshot for all keyspaces. All further reads use the chosen revision.
//!
//! These calls block: they run on the query's own thread.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_client::{
    AggregateOptions, Client, ClientError, Entry, Group, QueryOptions, ReadOptions, Receipt,
    ScanOptions, ScanPage,
};
use quorate_proto::v1;
use quorate_types::limits::SCAN_ROWS_MAX;
use quorate_types::{Ladder, Level, Reason, Revision};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::error::SqlError;
use crate::receipt::{KeyspaceRead, QueryReceipt};
use crate::table::{Plan, Schema, SchemaCache, Span};

/// Rows in a scan's first page, often enough for a `LIMIT`. Later pages grow eightfold.
const PAGE_FIRST_ROWS: u32 = 128;
/// Rows in a full page. A node reads a page without yielding, so queued requests wait for it.
const PAGE_FULL_ROWS: u32 = 1_000;
/// Maximum size of the rows that one query caches in memory for its joins.
const CACHE_MAX_BYTES: usize = 64 << 20;

/// Reads for one query.
pub(crate) struct Reader {
    runtime: Handle,
    client: Client,
    keyspaces: Vec<v1::Keyspace>,
    schemas: Arc<SchemaCache>,
    /// The read options that the query requested.
    read: ReadOptions,
    cancelled: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// All plans offered to SQLite, which refers to them by their index in this list.
    plans: Vec<Arc<Plan>>,
    receipt: QueryReceipt,
    cached_bytes: usize,
    /// The error that a virtual table failed with. SQLite propagates only its text.
    failure: Option<SqlError>,
}

/// The pages of one scan. From the second page on, the next page is prefetched.
pub(crate) struct Pages {
    keyspace: String,
    /// The keys still to request, or `None` once the scan is complete.
    span: Option<Span>,
    reverse: bool,
    keys_only: bool,
    rows: u32,
    /// Set for an index scan. It pages by token, so every request repeats the first request's options.
    query: Option<QueryOptions>,
    /// Keys of other keyspaces that the snapshot of the first page must cover.
    snapshot_with: Vec<v1::KeyspaceInterval>,
    pending: Option<JoinHandle<Result<ScanPage, ClientError>>>,
}

impl Reader {
    /// Must be called within a Tokio runtime, which then runs the requests.
    pub(crate) async fn open(
        client: Client,
        read: ReadOptions,
        schemas: Arc<SchemaCache>,
    ) -> Result<Reader, SqlError> {
        Ok(Reader {
            runtime: Handle::current(),
            keyspaces: client.admin().list_keyspaces().await?,
            client,
            schemas,
            read,
            cancelled: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    pub(crate) fn keyspaces(&self) -> &[v1::Keyspace] {
        &self.keyspaces
    }

    fn keyspace(&self, name: &str) -> &v1::Keyspace {
        let found = self.keyspaces.iter().find(|keyspace| keyspace.name == name);
        found.expect("each table is one of these keyspaces")
    }

    fn keeps_history(&self, name: &str) -> bool {
        let options = self.keyspace(name).options.as_ref();
        options.is_some_and(|options| options.mode != "eventual" && options.history_ms != Some(0))
    }

    /// Whether the keyspace's replicas can serve index scans and aggregates. At a log-backed level they read
    /// at a revision, which requires MVCC history.
    pub(crate) fn serves_queries(&self, name: &str) -> bool {
        let options = self.keyspace(name).options.as_ref();
        options.is_some_and(|options| options.mode == "eventual" || options.history_ms != Some(0))
    }

    pub(crate) fn schema(&self, keyspace: &str) -> Result<Arc<Schema>, SqlError> {
        let found = self.schemas.get_or_infer(&self.client, self.keyspace(keyspace), &self.read);
        Ok(self.runtime.block_on(found)?)
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Stores an error for [`Reader::take_failure`] and converts it for SQLite.
    pub(crate) fn fail(&self, error: SqlError) -> rusqlite::Error {
        let text = error.to_string();
        self.state.lock().failure = Some(error);
        rusqlite::Error::ModuleError(text)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Takes the error that a virtual table failed with, if any.
    pub(crate) fn take_failure(&self) -> Option<SqlError> {
        self.state.lock().failure.take()
    }

    /// Registers a plan and returns its number.
    pub(crate) fn register_plan(&self, plan: Plan) -> c_int {
        let plans = &mut self.state.lock().plans;
        plans.push(Arc::new(plan));
        c_int::try_from(plans.len() - 1).expect("SQLite bounds its search for a plan")
    }

    /// Looks up a plan by the number that [`Reader::register_plan`] returned.
    pub(crate) fn plan(&self, number: c_int) -> Option<Arc<Plan>> {
        let index = usize::try_from(number).ok()?;
        self.state.lock().plans.get(index).cloned()
    }

    /// The remaining budget for cached rows, in bytes.
    pub(crate) fn cache_capacity(&self) -> usize {
        CACHE_MAX_BYTES - self.state.lock().cached_bytes
    }

    /// Deducts `bytes` from [`Reader::cache_capacity`].
    pub(crate) fn reserve_cache(&self, bytes: usize) {
        self.state.lock().cached_bytes += bytes;
    }

    /// The receipt for the reads so far.
    pub(crate) fn receipt(&self) -> QueryReceipt {
        self.state.lock().receipt.clone()
    }

    /// Chooses the snapshot for a query with these plans, unless its first page can determine it.
    pub(crate) fn choose_snapshot(&self, plans: &[Arc<Plan>]) -> Result<(), SqlError> {
        if self.read.at.is_some() || matches!(plans, [plan] if plan.is_fixed()) {
            return Ok(());
        }
        let mut covering_spans: BTreeMap<&str, Span> = BTreeMap::new();
        for plan in plans.iter().filter(|plan| !plan.span.is_empty()) {
            let covering = covering_spans.entry(&plan.keyspace).or_insert(plan.span.clone());
            *covering = covering.clone().cover(plan.span.clone());
        }
        covering_spans.retain(|keyspace, _| self.keeps_history(keyspace));
        let mut intervals = Vec::new();
        let mut probes = Vec::new();
        for (keyspace, covering) in covering_spans {
            let Some(scan) = self.scan_options(keyspace, &covering) else {
                continue;
            };
            intervals.push(v1::KeyspaceInterval {
                keyspace: keyspace.to_owned(),
                start: scan.start,
                end: scan.end,
            });
            let mut pages = self.pages(keyspace, covering, false, true);
            pages.rows = 1;
            probes.push(pages);
        }
        let Some(mut last) = probes.pop() else {
            return Ok(());
        };
        intervals.pop();
        probes.iter_mut().try_for_each(|pages| pages.request_page(self))?;
        for mut pages in probes {
            pages.wait(self)?;
        }
        let is_linearizable = |read: &KeyspaceRead| read.level == Some(Level::Linearizable);
        if self.state.lock().receipt.reads.iter().all(is_linearizable) {
            last.snapshot_with = intervals;
        }
        last.request_page(self)?;
        last.wait(self)?;
        let reads = &mut self.state.lock().receipt.reads;
        // The newest revision is the last probe's.
        let newest = reads.iter().filter_map(|read| read.revision).max();
        let common = newest.filter(|_| reads.iter().all(is_linearizable));
        for read in reads {
            read.revision = common.or(read.revision);
            (read.rows, read.rows_with_siblings) = (0, 0);
        }
        Ok(())
    }

    pub(crate) fn pages(
        &self,
        keyspace: &str,
        span: Span,
        reverse: bool,
        keys_only: bool,
    ) -> Pages {
        let options = self.keyspace(keyspace).options.as_ref();
        // Without history, log-backed levels serve a scan only if all of it fits in one page.
        let needs_single_page =
            options.is_some_and(|it| it.mode != "eventual" && it.history_ms == Some(0));
        Pages {
            keyspace: keyspace.to_owned(),
            span: Some(span),
            reverse,
            keys_only,
            rows: if needs_single_page { SCAN_ROWS_MAX as u32 } else { PAGE_FIRST_ROWS },
            query: None,
            snapshot_with: Vec::new(),
            pending: None,
        }
    }

    /// Read options for a keyspace: initially the query's, then pinned by the first response.
    fn options(&self, keyspace: &str) -> ReadOptions {
        let receipt = &self.state.lock().receipt;
        let mut options = self.read.clone();
        if let Some(first) = receipt.reads.iter().find(|read| read.keyspace == keyspace) {
            options.at = first.revision;
            if first.revision.is_none() {
                options.ladder = first.level.map(Ladder::from).or(options.ladder);
            } else if let Some(ladder) = &mut options.ladder {
                // At a fixed revision all log-backed levels agree. The eventual store has no revisions.
                ladder.0.retain(|rung| !matches!(rung.level, Level::Eventual { .. }));
            }
        }
        options
    }

    /// Scan options for a span of a keyspace, or `None` if the span cannot contain a key.
    pub(crate) fn scan_options(&self, keyspace: &str, span: &Span) -> Option<ScanOptions> {
        let options = self.keyspace(keyspace).options.as_ref();
        let key_max_bytes = options.and_then(|options| options.key_max_bytes);
        let span = span.truncate_bounds(key_max_bytes.map_or(usize::MAX, |bytes| bytes as usize));
        (!span.is_empty()).then(|| ScanOptions {
            start: span.start,
            end: span.end.unwrap_or_default(),
            read: self.options(keyspace),
            ..ScanOptions::default()
        })
    }

    /// Fetches a page of an aggregate and sets `next` to the request for the following page, if any.
    pub(crate) fn groups(
        &self,
        keyspace: &str,
        next: &mut Option<AggregateOptions>,
    ) -> Result<Vec<Group>, SqlError> {
        let Some(mut options) = next.take().filter(|_| !self.is_cancelled()) else {
            return Err(SqlError::Cancelled);
        };
        let client = self.client.keyspace(keyspace)?;
        let page = self.runtime.block_on(client.aggregate(options.clone()));
        let page = page.map_err(|error| match error.reason() {
            // A term is too long to send.
            Some(Reason::FieldInvalid) => SqlError::NeedsRows,
            _ => error.into(),
        })?;
        let rows = (page.groups.len() as u64, page.keys_with_siblings);
        self.record_read(keyspace, (page.at, &page.receipt), rows);
        options.scan.page_token = page.next_page_token;
        *next = Some(options).filter(|options| !options.scan.page_token.is_empty());
        Ok(page.groups)
    }

    /// Discards the recorded reads so that the query can restart. No row may have been sent yet.
    pub(crate) fn reset_reads(&self) {
        self.state.lock().receipt = QueryReceipt::default();
    }

    fn record_read(
        &self,
        keyspace: &str,
        (at, response_receipt): (Revision, &Receipt),
        rows: (u64, u64),
    ) {
        let receipt = &mut self.state.lock().receipt;
        if !receipt.reads.iter().any(|read| read.keyspace == keyspace) {
            let is_eventual = matches!(response_receipt.level, Some(Level::Eventual { .. }));
            // Ranges that were never written report revision 0, which in a request means "latest".
            let revision = at.max(Revision(1));
            // A weak scan of written ranges reports 0 if they have no revision in common.
            let is_snapshot =
                !is_eventual && (!at.is_none() || response_receipt.revision.is_none());
            let revision = (self.keeps_history(keyspace) && is_snapshot).then_some(revision);
            receipt.reads.push(KeyspaceRead::new(keyspace, revision, response_receipt));
        }
        for read in receipt.reads.iter_mut().filter(|read| read.keyspace == keyspace) {
            read.record(response_receipt, rows);
        }
    }
}

impl Pages {
    /// Reads the pages through an index, in term order.
    pub(crate) fn by_index(&mut self, mut query: QueryOptions) {
        query.first_values = true;
        self.query = Some(query);
    }

    /// Returns the next rows, or an empty list at the end of the scan.
    pub(crate) fn next(&mut self, reader: &Reader) -> Result<Vec<Entry>, SqlError> {
        loop {
            self.request_page(reader)?;
            let (is_first, is_finished) = (self.rows == PAGE_FIRST_ROWS, self.pending.is_none());
            let rows = self.wait(reader)?;
            self.rows = self.rows.max(PAGE_FULL_ROWS.min(self.rows * 8));
            if !is_first {
                self.request_page(reader)?;
            }
            if is_finished || !rows.is_empty() {
                return Ok(rows);
            }
        }
    }

    fn request_page(&mut self, reader: &Reader) -> Result<(), SqlError> {
        let (Some(span), None) = (&self.span, &self.pending) else {
            return Ok(());
        };
        let Some(mut scan) = reader.scan_options(&self.keyspace, span) else {
            return Ok(());
        };
        (scan.reverse, scan.keys_only, scan.limit) = (self.reverse, self.keys_only, self.rows);
        let client = reader.client.keyspace(&self.keyspace)?;
        let Some(query) = &mut self.query else {
            let others = std::mem::take(&mut self.snapshot_with);
            let page = async move { client.scan_in_snapshot_with(scan, others).await };
            self.pending = Some(reader.runtime.spawn(page));
            return Ok(());
        };
        if query.scan.page_token.is_empty() {
            query.scan = scan;
        }
        query.scan.limit = self.rows;
        let query = query.clone();
        self.pending = Some(reader.runtime.spawn(async move {
            let page = client.query(query).await?;
            Ok(ScanPage {
                entries: page.rows.into_iter().map(|(_, entry)| entry).collect(),
                next_page_token: page.next_page_token,
                at: page.at,
                receipt: page.receipt,
            })
        }));
        Ok(())
    }

    fn wait(&mut self, reader: &Reader) -> Result<Vec<Entry>, SqlError> {
        let Some(pending) = self.pending.take() else {
            return Ok(Vec::new());
        };
        let page = match reader.runtime.block_on(pending) {
            Ok(page) if !reader.is_cancelled() => page?,
            // The task ends early only if its runtime shuts down.
            Ok(_) | Err(_) => return Err(SqlError::Cancelled),
        };
        let with_siblings = page.entries.iter().filter(|entry| entry.siblings > 0);
        let rows = (page.entries.len() as u64, with_siblings.count() as u64);
        reader.record_read(&self.keyspace, (page.at, &page.receipt), rows);
        match (&mut self.query, &mut self.span, page.entries.last()) {
            _ if page.next_page_token.is_empty() => self.span = None,
            (Some(query), ..) => query.scan.page_token = page.next_page_token,
            (None, Some(span), Some(last)) => span.advance_past(&last.key, self.reverse),
            _ => self.span = None,
        }
        Ok(page.entries)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if let Some(pending) = &self.pending {
            pending.abort();
        }
    }
}
