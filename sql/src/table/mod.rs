//! Exposes a keyspace as a SQLite virtual table. The rows come from the query's `Reader`.

mod fields;
mod groups;
mod indexed;
mod kept;
mod plan;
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

use self::fields::Found;
pub(crate) use self::groups::Groups;
use self::kept::Kept;
pub(crate) use self::plan::Plan;
use self::schema::KEY;
pub(crate) use self::schema::{Schema, Schemas};
pub(crate) use self::span::{Comparison, Span};
use crate::error::SqlError;
use crate::reader::{Pages, Reader};

/// Distinguishes keyspace plans from those of other virtual tables in SQLite's `EXPLAIN` output.
pub(crate) const PLAN_NAME: &str = "keyspace";
/// After this many reads of single keys or spans, the table tries to cache all of a plan's rows.
const REQUESTS_BEFORE_KEEPING: u32 = 500;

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
    repeats: Mutex<HashMap<c_int, Repeats>>,
}

#[expect(
    unsafe_code,
    reason = "the pointers in `base` are SQLite's, and move only with its connection"
)]
unsafe impl Send for Table {}

/// How often a plan has been read, or the outcome of trying to cache its rows.
enum Repeats {
    Counted(u32),
    Kept(Arc<Kept>),
    TooLarge,
}

#[expect(
    unsafe_code,
    reason = "the trait's contract: `repr(C)`, and `base` comes first"
)]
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
        let schema = reader
            .schema(keyspace)
            .map_err(|error| reader.fail(error))?;
        let declaration = CString::new(schema.declaration())?;
        let table = Table {
            base: vtab::sqlite3_vtab::default(),
            keyspace: keyspace.to_owned(),
            schema,
            reader: Arc::clone(reader),
            repeats: Mutex::default(),
        };
        Ok((Cow::Owned(declaration), table))
    }

    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        let schema = self
            .reader
            .serves_queries(&self.keyspace)
            .then_some(&*self.schema);
        let plan = Plan::choose(&self.keyspace, schema, info)?;
        info.set_idx_num(self.reader.offer(plan));
        info.set_idx_str(PLAN_NAME)?;
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor {
            base: vtab::sqlite3_vtab_cursor::default(),
            table: self,
            source: Source::Nothing,
            at: 0,
            found: RefCell::default(),
        })
    }
}

impl Table {
    fn source(&self, number: c_int, values: &[ValueRef<'_>]) -> Result<Source, SqlError> {
        let plan = self
            .reader
            .plan(number)
            .expect("SQLite uses a plan that was offered");
        let mut span = plan.span.clone();
        for (comparison, value) in plan.comparisons.iter().zip(values) {
            span.narrow(*comparison, *value);
        }
        if span.is_empty() {
            return Ok(Source::Nothing);
        }
        let by_key = plan
            .comparisons
            .iter()
            .position(|it| *it == Comparison::Equal);
        let lookup = by_key
            .map(|at| (KEY, at))
            .or(plan.lookup.map(|column| (column, 0)));
        let column = lookup.map(|(column, _)| column);
        let by_index = plan.by_index.as_ref();
        let terms = by_index.and_then(|it| Some((it.name.clone(), it.spans(values)?)));
        // Prefer the index: without a lookup column, each call would scan all cached rows.
        let kept = match (&terms, lookup) {
            (Some(_), None) => None,
            _ => self.kept(number, &plan, column, span == plan.span && terms.is_none())?,
        };
        let Some(kept) = kept else {
            let mut pages = self
                .reader
                .pages(&self.keyspace, span, plan.reverse, plan.keys_only);
            if let Some((index, terms)) = terms {
                pages.by_index(QueryOptions::new(index, terms));
            }
            let page = pages.next(&self.reader)?;
            return Ok(Source::Cluster(Box::new(pages), page));
        };
        let mut places = match lookup {
            Some((_, at)) => kept.equal(values[at]),
            None => kept.within(&span),
        };
        if plan.reverse {
            places.reverse();
        }
        Ok(Source::Memory(kept, places))
    }

    /// Returns the plan's cached rows, once they have been requested often enough and if they fit.
    fn kept(
        &self,
        number: c_int,
        plan: &Plan,
        column: Option<usize>,
        reads_all: bool,
    ) -> Result<Option<Arc<Kept>>, SqlError> {
        let mut all = self.repeats.lock();
        let repeats = all.entry(number).or_insert(Repeats::Counted(0));
        if let Repeats::Counted(count) = repeats {
            if *count < REQUESTS_BEFORE_KEEPING {
                *count += if reads_all {
                    REQUESTS_BEFORE_KEEPING
                } else {
                    1
                };
                return Ok(None);
            }
            let keep = |rows| Repeats::Kept(Arc::new(Kept::new(rows, &self.schema, column)));
            *repeats = self.read_all(plan)?.map_or(Repeats::TooLarge, keep);
        }
        Ok(match repeats {
            Repeats::Kept(kept) => Some(Arc::clone(kept)),
            Repeats::Counted(_) | Repeats::TooLarge => None,
        })
    }

    fn read_all(&self, plan: &Plan) -> Result<Option<Vec<Entry>>, SqlError> {
        let span = plan.span.clone();
        let mut pages = self
            .reader
            .pages(&self.keyspace, span, false, plan.keys_only);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        loop {
            let page = pages.next(&self.reader)?;
            if page.is_empty() {
                self.reader.keep(bytes);
                return Ok(Some(rows));
            }
            bytes += page.iter().map(Kept::size).sum::<usize>();
            if bytes > self.reader.room() {
                return Ok(None);
            }
            rows.extend(page);
        }
    }
}

/// Where a cursor's rows come from.
enum Source {
    Nothing,
    /// The remaining pages and the current page.
    Cluster(Box<Pages>, Vec<Entry>),
    /// Cached rows and the positions of the selected ones.
    Memory(Arc<Kept>, Vec<usize>),
}

#[repr(C)]
struct Cursor<'a> {
    base: vtab::sqlite3_vtab_cursor,
    table: &'a Table,
    source: Source,
    at: usize,
    /// The current row's field locations, computed on first use.
    found: RefCell<Found>,
}

impl Cursor<'_> {
    fn row(&self) -> Option<&Entry> {
        match &self.source {
            Source::Nothing => None,
            Source::Cluster(_, page) => page.get(self.at),
            Source::Memory(kept, places) => places.get(self.at).map(|place| &kept.rows[*place]),
        }
    }
}

#[expect(
    unsafe_code,
    reason = "the trait's contract: `repr(C)`, and `base` comes first"
)]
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
        self.found.get_mut().clear();
        Ok(())
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.at += 1;
        self.found.get_mut().clear();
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
        let found = &mut self.found.borrow_mut();
        self.table
            .schema
            .cell(row, column, found, |cell| result.set_result(cell))
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Err(rusqlite::Error::ModuleError(
            "a keyspace has no rowid".to_owned(),
        ))
    }
}
