//! Exposes a keyspace as a SQLite virtual table. The rows come from the query's `Reader`.

mod fields;
mod groups;
mod indexed;
mod plan;
mod row_cache;
mod schema;
mod span;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::ffi::{CStr, CString, c_int};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_client::{Entry, QueryOptions};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use rusqlite::vtab::{self, Filters, IndexInfo, Module, VTab, VTabConnection, VTabCursor};

use self::fields::FieldRanges;
pub(crate) use self::groups::Groups;
pub(crate) use self::plan::Plan;
use self::row_cache::RowCache;
use self::schema::KEY;
pub(crate) use self::schema::{Schema, SchemaCache};
pub(crate) use self::span::{Comparison, Span};
use crate::error::SqlError;
use crate::reader::{Pages, Reader};

/// Distinguishes keyspace plans from those of other virtual tables in SQLite's `EXPLAIN` output.
pub(crate) const PLAN_NAME: &str = "keyspace";
/// After this many reads of single keys or spans, the table tries to cache all of a plan's rows.
const REQUESTS_BEFORE_CACHING: u32 = 500;

/// Registers each keyspace as a table. Its columns are inferred when a query first refers to it.
pub(crate) fn register(database: &Connection, reader: &Arc<Reader>) -> rusqlite::Result<()> {
    const MODULE: Module<Table> = Module::eponymous_only_module().without_rowid();
    for keyspace in reader.keyspaces() {
        let reader = AssertUnwindSafe(Arc::clone(reader));
        database.create_module(keyspace.name.as_str(), &MODULE, Some(reader))?;
    }
    Ok(())
}

#[repr(C)]
struct Table {
    base: vtab::sqlite3_vtab,
    keyspace: String,
    schema: Arc<Schema>,
    reader: Arc<Reader>,
    /// Keyed by plan number. Not stored in the cursor, because a subquery opens a new one on each run.
    cache_state: Mutex<HashMap<c_int, CacheState>>,
}

#[expect(
    unsafe_code,
    reason = "the pointers in `base` are SQLite's, and move only with its connection"
)]
unsafe impl Send for Table {}

/// How often a plan has been read, or the outcome of trying to cache its rows.
enum CacheState {
    Counted(u32),
    Cached(Arc<RowCache>),
    TooLarge,
}

#[expect(unsafe_code, reason = "the trait's contract: `repr(C)`, and `base` comes first")]
unsafe impl VTab for Table {
    type Aux = AssertUnwindSafe<Arc<Reader>>;
    type Cursor<'a> = Cursor<'a>;

    fn connect(
        _: &mut VTabConnection,
        reader: Option<&Self::Aux>,
        keyspace: &str,
        _: &str,
        _: &str,
        _: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Self)> {
        let reader = &reader.expect("each module is registered with the reader").0;
        let schema = reader.schema(keyspace).map_err(|error| reader.fail(error))?;
        let declaration = CString::new(schema.declaration())?;
        let table = Table {
            base: vtab::sqlite3_vtab::default(),
            keyspace: keyspace.to_owned(),
            schema,
            reader: Arc::clone(reader),
            cache_state: Mutex::default(),
        };
        Ok((Cow::Owned(declaration), table))
    }

    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        let schema = self.reader.serves_queries(&self.keyspace).then_some(&*self.schema);
        let plan = Plan::choose(&self.keyspace, schema, info)?;
        info.set_idx_num(self.reader.register_plan(plan));
        info.set_idx_str(PLAN_NAME)?;
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor {
            base: vtab::sqlite3_vtab_cursor::default(),
            table: self,
            source: Source::Empty,
            at: 0,
            field_ranges: RefCell::default(),
        })
    }
}

impl Table {
    fn source(&self, number: c_int, values: &[ValueRef<'_>]) -> Result<Source, SqlError> {
        let plan = self.reader.plan(number).expect("SQLite uses a plan that was offered");
        let mut span = plan.span.clone();
        for (comparison, value) in plan.comparisons.iter().zip(values) {
            span.narrow(*comparison, *value);
        }
        if span.is_empty() {
            return Ok(Source::Empty);
        }
        let by_key = plan.comparisons.iter().position(|it| *it == Comparison::Equal);
        let lookup = by_key.map(|at| (KEY, at)).or(plan.lookup.map(|column| (column, 0)));
        let column = lookup.map(|(column, _)| column);
        let by_index = plan.by_index.as_ref();
        let terms = by_index.and_then(|it| Some((it.name.clone(), it.spans(values)?)));
        // Prefer the index: without a lookup column, each call would scan all cached rows.
        let cached = match (&terms, lookup) {
            (Some(_), None) => None,
            _ => self.cached(number, &plan, column, span == plan.span && terms.is_none())?,
        };
        let Some(cached) = cached else {
            let mut pages = self.reader.pages(&self.keyspace, span, plan.reverse, plan.keys_only);
            if let Some((index, terms)) = terms {
                pages.by_index(QueryOptions::new(index, terms));
            }
            let page = pages.next(&self.reader)?;
            return Ok(Source::Cluster(Box::new(pages), page));
        };
        let mut positions = match lookup {
            Some((_, at)) => cached.equal(values[at]),
            None => cached.within(&span),
        };
        if plan.reverse {
            positions.reverse();
        }
        Ok(Source::Memory(cached, positions))
    }

    /// Returns the plan's cached rows, once they have been requested often enough and if they fit.
    fn cached(
        &self,
        number: c_int,
        plan: &Plan,
        column: Option<usize>,
        reads_all: bool,
    ) -> Result<Option<Arc<RowCache>>, SqlError> {
        let mut all = self.cache_state.lock();
        let cache_state = all.entry(number).or_insert(CacheState::Counted(0));
        if let CacheState::Counted(count) = cache_state {
            if *count < REQUESTS_BEFORE_CACHING {
                *count += if reads_all { REQUESTS_BEFORE_CACHING } else { 1 };
                return Ok(None);
            }
            *cache_state = match self.read_all(plan)? {
                Some(rows) => {
                    CacheState::Cached(Arc::new(RowCache::new(rows, &self.schema, column)?))
                }
                None => CacheState::TooLarge,
            };
        }
        Ok(match cache_state {
            CacheState::Cached(cached) => Some(Arc::clone(cached)),
            CacheState::Counted(_) | CacheState::TooLarge => None,
        })
    }

    fn read_all(&self, plan: &Plan) -> Result<Option<Vec<Entry>>, SqlError> {
        let span = plan.span.clone();
        let mut pages = self.reader.pages(&self.keyspace, span, false, plan.keys_only);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        loop {
            let page = pages.next(&self.reader)?;
            if page.is_empty() {
                self.reader.reserve_cache(bytes);
                return Ok(Some(rows));
            }
            bytes += page.iter().map(RowCache::size).sum::<usize>();
            if bytes > self.reader.cache_capacity() {
                return Ok(None);
            }
            rows.extend(page);
        }
    }
}

/// Where a cursor's rows come from.
enum Source {
    Empty,
    /// The remaining pages and the current page.
    Cluster(Box<Pages>, Vec<Entry>),
    /// Cached rows and the positions of the selected ones.
    Memory(Arc<RowCache>, Vec<usize>),
}

#[repr(C)]
struct Cursor<'a> {
    base: vtab::sqlite3_vtab_cursor,
    table: &'a Table,
    source: Source,
    at: usize,
    /// The current row's field locations, computed on first use.
    field_ranges: RefCell<FieldRanges>,
}

impl Cursor<'_> {
    fn row(&self) -> Option<&Entry> {
        match &self.source {
            Source::Empty => None,
            Source::Cluster(_, page) => page.get(self.at),
            Source::Memory(cached, positions) => {
                positions.get(self.at).map(|position| &cached.rows[*position])
            }
        }
    }
}

#[expect(unsafe_code, reason = "the trait's contract: `repr(C)`, and `base` comes first")]
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(
        &mut self,
        plan: c_int,
        _: Option<&CStr>,
        values: &Filters<'_>,
    ) -> rusqlite::Result<()> {
        let values: Vec<ValueRef<'_>> = values.iter().collect();
        let source = self.table.source(plan, &values);
        self.source = source.map_err(|error| self.table.reader.fail(error))?;
        self.at = 0;
        self.field_ranges.get_mut().clear();
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.at += 1;
        self.field_ranges.get_mut().clear();
        if let Source::Cluster(pages, page) = &mut self.source
            && self.at == page.len()
        {
            let reader = &self.table.reader;
            *page = pages.next(reader).map_err(|error| reader.fail(error))?;
            self.at = 0;
        }
        Ok(())
    }

    fn eof(&self) -> bool {
        self.row().is_none()
    }

    fn column(&self, result: &mut vtab::Context, column: c_int) -> rusqlite::Result<()> {
        let (Some(row), Ok(column)) = (self.row(), usize::try_from(column)) else {
            return Ok(());
        };
        let field_ranges = &mut self.field_ranges.borrow_mut();
        self.table
            .schema
            .cell(row, column, field_ranges, |cell| result.set_result(cell))
            .map_err(|error| self.table.reader.fail(error))?
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Err(rusqlite::Error::ModuleError("a keyspace has no rowid".to_owned()))
    }
}
