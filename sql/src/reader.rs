//! All reads of one query, and what makes them one snapshot.
//!
//! A query with one scan takes the revision of its first page. One with more first asks each keyspace
//! for its revision, over all keys that it may come to read: a later scan must not miss what was
//! acknowledged before the query began. Where all answers are linearizable, the last request
//! chooses one snapshot for all keyspaces. Everything after that is read at the revision that was chosen.
//!
//! Calls here block: they are made by the query's own thread.

use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use quorate_client::{
    AggregateOptions, Client, ClientError, Code, Entry, Group, QueryOptions, ReadOptions, Receipt,
    ScanOptions, ScanPage,
};
use quorate_proto::v1;
use quorate_types::limits::SCAN_ROWS_MAX;
use quorate_types::{Ladder, Level, Reason, Revision};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::error::SqlError;
use crate::receipt::{KeyspaceRead, QueryReceipt};
use crate::table::{Plan, Schema, Schemas, Span};

/// Rows of a scan's first page: `LIMIT` often wants no more. Further pages grow eightfold.
const PAGE_FIRST_ROWS: u32 = 128;
/// A node reads a page without a break, and requests behind it wait.
const PAGE_FULL_ROWS: u32 = 1_000;
/// Rows that one query keeps in memory for its joins, bytes.
const KEPT_MAX_BYTES: usize = 64 << 20;

/// Reads for one query.
pub(crate) struct Reader {
    runtime: Handle,
    client: Client,
    keyspaces: Vec<v1::Keyspace>,
    schemas: Arc<Schemas>,
    /// What the query asks for.
    read: ReadOptions,
    cancelled: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// All that SQLite was offered; it names them by their place here.
    plans: Vec<Arc<Plan>>,
    receipt: QueryReceipt,
    kept_bytes: usize,
    /// Why a table failed. SQLite passes on only text.
    failure: Option<SqlError>,
}

/// The pages of one scan. From the second on, the next is fetched while one is used.
pub(crate) struct Pages {
    keyspace: String,
    /// What is still to be asked for; none: nothing.
    span: Option<Span>,
    reverse: bool,
    keys_only: bool,
    rows: u32,
    /// Of a read by an index. Its pages follow each other by tokens, so all are asked for as the first one.
    query: Option<QueryOptions>,
    /// Keys of other keyspaces that the snapshot of the first page must cover.
    snapshot_with: Vec<v1::KeyspaceInterval>,
    coming: Option<JoinHandle<Result<ScanPage, ClientError>>>,
}

impl Reader {
    /// Must be called within a runtime, which then makes the requests.
    pub(crate) async fn open(
        client: Client,
        read: ReadOptions,
        schemas: Arc<Schemas>,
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

    /// Whether the replicas of a keyspace read indexes and aggregate for this query. A level of the log has
    /// them read at a revision, for which they need a history.
    pub(crate) fn serves_queries(&self, name: &str) -> bool {
        let options = self.keyspace(name).options.as_ref();
        options.is_some_and(|options| options.mode == "eventual" || options.history_ms != Some(0))
    }

    pub(crate) fn schema(&self, keyspace: &str) -> Result<Arc<Schema>, SqlError> {
        let found = self
            .schemas
            .of(&self.client, self.keyspace(keyspace), &self.read);
        Ok(self.runtime.block_on(found)?)
    }

    pub(crate) fn cancel(&self) {
        self.cancelled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Keeps an error for [`Reader::failure`], and gives what SQLite takes.
    pub(crate) fn fail(&self, error: SqlError) -> rusqlite::Error {
        let text = error.to_string();
        self.state.lock().failure = Some(error);
        rusqlite::Error::ModuleError(text)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.state.lock().failure.is_some()
    }

    /// Why a table has failed, if one has.
    pub(crate) fn failure(&self) -> Option<SqlError> {
        self.state.lock().failure.take()
    }

    /// Gives a plan its number.
    pub(crate) fn offer(&self, plan: Plan) -> c_int {
        let plans = &mut self.state.lock().plans;
        plans.push(Arc::new(plan));
        c_int::try_from(plans.len() - 1).expect("SQLite bounds its search for a plan")
    }

    /// The plan with a number that [`Reader::offer`] has given.
    pub(crate) fn plan(&self, number: c_int) -> Option<Arc<Plan>> {
        let place = usize::try_from(number).ok()?;
        self.state.lock().plans.get(place).cloned()
    }

    /// Bytes that can still be kept in memory.
    pub(crate) fn room(&self) -> usize {
        KEPT_MAX_BYTES - self.state.lock().kept_bytes
    }

    /// Takes so many bytes of [`Reader::room`].
    pub(crate) fn keep(&self, bytes: usize) {
        self.state.lock().kept_bytes += bytes;
    }

    /// What was delivered so far.
    pub(crate) fn receipt(&self) -> QueryReceipt {
        self.state.lock().receipt.clone()
    }

    /// Chooses the snapshot of a query that will read by these plans, unless its first page can.
    pub(crate) fn choose_snapshot(&self, plans: &[Arc<Plan>]) -> Result<(), SqlError> {
        if self.read.at.is_some() || matches!(plans, [plan] if plan.is_fixed()) {
            return Ok(());
        }
        let mut hulls: BTreeMap<&str, Span> = BTreeMap::new();
        for plan in plans.iter().filter(|plan| !plan.span.is_empty()) {
            let hull = hulls.entry(&plan.keyspace).or_insert(plan.span.clone());
            *hull = hull.clone().hull(plan.span.clone());
        }
        hulls.retain(|keyspace, _| self.keeps_history(keyspace));
        let mut intervals = Vec::new();
        let mut probes = Vec::new();
        for (keyspace, hull) in hulls {
            let Some(scan) = self.scan_options(keyspace, &hull) else {
                continue;
            };
            intervals.push(v1::KeyspaceInterval {
                keyspace: keyspace.to_owned(),
                start: scan.start,
                end: scan.end,
            });
            let mut pages = self.pages(keyspace, hull, false, true);
            pages.rows = 1;
            probes.push(pages);
        }
        let Some(mut last) = probes.pop() else {
            return Ok(());
        };
        intervals.pop();
        probes.iter_mut().try_for_each(|pages| pages.ask(self))?;
        for mut pages in probes {
            pages.wait(self)?;
        }
        let is_linearizable = |read: &KeyspaceRead| read.level == Some(Level::Linearizable);
        if self.state.lock().receipt.reads.iter().all(is_linearizable) {
            last.snapshot_with = intervals;
        }
        last.ask(self)?;
        last.wait(self)?;
        let reads = &mut self.state.lock().receipt.reads;
        // This is the last one, unless the cluster is too old to know `snapshot_with`.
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
        // Without history the levels of the log serve what fits into one page, and no part of it.
        let needs_one = options.is_some_and(|it| it.mode != "eventual" && it.history_ms == Some(0));
        Pages {
            keyspace: keyspace.to_owned(),
            span: Some(span),
            reverse,
            keys_only,
            rows: if needs_one {
                SCAN_ROWS_MAX as u32
            } else {
                PAGE_FIRST_ROWS
            },
            query: None,
            snapshot_with: Vec::new(),
            coming: None,
        }
    }

    /// How a keyspace is read: as the query asks at first, then as the first answer has fixed it.
    fn options(&self, keyspace: &str) -> ReadOptions {
        let receipt = &self.state.lock().receipt;
        let mut options = self.read.clone();
        if let Some(first) = receipt.reads.iter().find(|read| read.keyspace == keyspace) {
            options.at = first.revision;
            if first.revision.is_none() {
                options.ladder = first.level.map(Ladder::from).or(options.ladder);
            } else if let Some(ladder) = &mut options.ladder {
                // Any level of the log shows the same at one revision; the eventual store has none.
                ladder
                    .0
                    .retain(|rung| !matches!(rung.level, Level::Eventual { .. }));
            }
        }
        options
    }

    /// How a span of a keyspace is read; none: no key can lie in it.
    pub(crate) fn scan_options(&self, keyspace: &str, span: &Span) -> Option<ScanOptions> {
        let options = self.keyspace(keyspace).options.as_ref();
        let key_max_bytes = options.and_then(|options| options.key_max_bytes);
        let span = span.shortened(key_max_bytes.map_or(usize::MAX, |bytes| bytes as usize));
        (!span.is_empty()).then(|| ScanOptions {
            start: span.start,
            end: span.end.unwrap_or_default(),
            read: self.options(keyspace),
            ..ScanOptions::default()
        })
    }

    /// The next page of an aggregate. `next` then asks for the one after it, if there is one.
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
        let page = page.map_err(|error| match (&error, error.reason()) {
            // A term is too long to travel, or the cluster is of an older version.
            (_, Some(Reason::FieldInvalid)) => SqlError::NeedsRows,
            (ClientError::Server(error), _) if error.code == Code::Unimplemented => {
                SqlError::NeedsRows
            }
            _ => error.into(),
        })?;
        let rows = (page.groups.len() as u64, page.keys_with_siblings);
        self.count(keyspace, (page.at, &page.receipt), rows);
        options.scan.page_token = page.next_page_token;
        *next = Some(options).filter(|options| !options.scan.page_token.is_empty());
        Ok(page.groups)
    }

    /// Begins anew, before any row was given out.
    pub(crate) fn forget_reads(&self) {
        self.state.lock().receipt = QueryReceipt::default();
    }

    fn count(&self, keyspace: &str, (at, told): (Revision, &Receipt), rows: (u64, u64)) {
        let receipt = &mut self.state.lock().receipt;
        if !receipt.reads.iter().any(|read| read.keyspace == keyspace) {
            let is_eventual = matches!(told.level, Some(Level::Eventual { .. }));
            // Revision 0, of ranges that were never written to, would ask for the newest.
            let revision = at.max(Revision(1));
            let revision = (self.keeps_history(keyspace) && !is_eventual).then_some(revision);
            receipt
                .reads
                .push(KeyspaceRead::new(keyspace, revision, told));
        }
        for read in receipt
            .reads
            .iter_mut()
            .filter(|read| read.keyspace == keyspace)
        {
            read.count(told, rows);
        }
    }
}

impl Pages {
    /// Has them read by an index, in the order of its terms.
    pub(crate) fn by_index(&mut self, mut query: QueryOptions) {
        query.first_values = true;
        self.query = Some(query);
    }

    /// The next rows; none: that was all.
    pub(crate) fn next(&mut self, reader: &Reader) -> Result<Vec<Entry>, SqlError> {
        loop {
            self.ask(reader)?;
            let (is_first, is_over) = (self.rows == PAGE_FIRST_ROWS, self.coming.is_none());
            let rows = self.wait(reader)?;
            self.rows = self.rows.max(PAGE_FULL_ROWS.min(self.rows * 8));
            if !is_first {
                self.ask(reader)?;
            }
            if is_over || !rows.is_empty() {
                return Ok(rows);
            }
        }
    }

    fn ask(&mut self, reader: &Reader) -> Result<(), SqlError> {
        let (Some(span), None) = (&self.span, &self.coming) else {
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
            self.coming = Some(reader.runtime.spawn(page));
            return Ok(());
        };
        if query.scan.page_token.is_empty() {
            query.scan = scan;
        }
        query.scan.limit = self.rows;
        let query = query.clone();
        self.coming = Some(reader.runtime.spawn(async move {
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
        let Some(coming) = self.coming.take() else {
            return Ok(Vec::new());
        };
        let page = match reader.runtime.block_on(coming) {
            Ok(page) if !reader.is_cancelled() => page?,
            // A task ends early only with its runtime.
            Ok(_) | Err(_) => return Err(SqlError::Cancelled),
        };
        let with_siblings = page.entries.iter().filter(|entry| entry.siblings > 0);
        let rows = (page.entries.len() as u64, with_siblings.count() as u64);
        reader.count(&self.keyspace, (page.at, &page.receipt), rows);
        match (&mut self.query, &mut self.span, page.entries.last()) {
            _ if page.next_page_token.is_empty() => self.span = None,
            (Some(query), ..) => query.scan.page_token = page.next_page_token,
            (None, Some(span), Some(last)) => span.pass(&last.key, self.reverse),
            _ => self.span = None,
        }
        Ok(page.entries)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        if let Some(coming) = &self.coming {
            coming.abort();
        }
    }
}
