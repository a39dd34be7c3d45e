//! Exposes the replicas' partial aggregates of a keyspace as a SQLite virtual table, with one row per group
//! per page.

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::fmt::{self, Display};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use quorate_client::{AggregateOptions, Group};
use quorate_types::limits::AGGREGATE_EXPRESSIONS_MAX;
use quorate_types::query::{Expression, Term};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use rusqlite::vtab::{self, Filters, IndexInfo, Module, VTab, VTabConnection, VTabCursor};

use super::schema::{Schema, may_be_rounded, with_term};
use crate::error::SqlError;
use crate::reader::Reader;
use crate::text::{GROUPS_TABLE, Grouping, KEYS_COLUMN, Operand, quote_name};
use crate::value::{Kind, is_exact_as_real};

/// The columns of each summary.
const SUMMARY_COLUMNS: [&str; 4] = ["count", "sum", "min", "max"];

/// An aggregate request to the replicas, and the mapping of their responses to columns.
pub(crate) struct Groups {
    keyspace: String,
    grouping: Grouping,
    group_by: Vec<ReplicaExpression>,
    summarize: Vec<ReplicaExpression>,
    reader: Arc<Reader>,
}

/// An operand as the replicas compute it.
struct ReplicaExpression {
    expression: Expression,
    /// The type of the operand's column.
    kind: Option<Kind>,
    /// The SQL `split_part` function converts invalid UTF-8 lossily, so its results here must match.
    is_lossy: bool,
}

impl Groups {
    /// Returns `None` if there are too many operands, or if the replicas cannot compute one of them.
    pub(crate) fn new(
        (keyspace, schema): (&str, &Schema),
        grouping: Grouping,
        reader: &Arc<Reader>,
    ) -> Option<Groups> {
        let computed = |operand: &Operand| {
            let (expression, kind) = match operand {
                Operand::Field(column) => schema.replica_expression(column)?,
                Operand::KeyPart(expression) => (expression.clone(), None),
            };
            let is_lossy = expression.to_string().to_lowercase().starts_with("split_part");
            Some(ReplicaExpression { expression, kind, is_lossy })
        };
        let summarize = grouping.summarize.iter().map(|(operand, _)| computed(operand));
        let fits = grouping.group_by.len() + grouping.summarize.len() <= AGGREGATE_EXPRESSIONS_MAX;
        fits.then_some(Groups {
            keyspace: keyspace.to_owned(),
            group_by: grouping.group_by.iter().map(computed).collect::<Option<_>>()?,
            summarize: summarize.collect::<Option<_>>()?,
            grouping,
            reader: Arc::clone(reader),
        })
    }

    /// Creates the virtual table and returns the SQL of the query that reads it.
    pub(crate) fn register(self: &Arc<Self>, database: &Connection) -> Result<String, SqlError> {
        const MODULE: Module<Table> = Module::eponymous_only_module();
        database.create_module(GROUPS_TABLE, &MODULE, Some(AssertUnwindSafe(Arc::clone(self))))?;
        Ok(self.grouping.final_query.text())
    }

    fn declaration(&self) -> String {
        let mut columns = vec![quote_name(KEYS_COLUMN)];
        for (index, (operand, computed)) in
            self.grouping.group_by.iter().zip(&self.group_by).enumerate()
        {
            let kind = computed.kind.map_or("", Kind::declaration);
            columns.push(match operand {
                Operand::Field(column) => format!("{} {kind}", quote_name(column)),
                Operand::KeyPart(_) => format!("\"#by{index}\""),
            });
        }
        for index in 0..self.summarize.len() {
            columns.extend(SUMMARY_COLUMNS.map(|name| format!("\"#{name}{index}\"")));
        }
        format!("CREATE TABLE x({})", columns.join(", "))
    }

    fn options(&self) -> AggregateOptions {
        let texts =
            |all: &[ReplicaExpression]| all.iter().map(|it| it.expression.to_string()).collect();
        let mut options = AggregateOptions::default();
        options.group_by = texts(&self.group_by);
        options.summarize = texts(&self.summarize);
        options
    }

    /// Whether the group gives the same result as its rows. Those convert text to numbers for a sum, and fail
    /// on integers that overflow 64 bits.
    fn is_exact(&self, group: &Group) -> bool {
        let extremes = group.summaries.iter().flat_map(|it| [&it.min, &it.max]);
        if group.terms.iter().chain(extremes).flatten().any(may_be_rounded) {
            return false;
        }
        let used = self.grouping.summarize.iter().map(|(_, is_summed)| *is_summed);
        let summaries = group.summaries.iter().zip(&self.summarize).zip(used);
        let mut summed = summaries.filter(|(_, is_summed)| *is_summed);
        summed.all(|((summary, computed), _)| {
            let fits = |integer| computed.kind != Some(Kind::Real) || is_exact_as_real(integer);
            summary.numbers == summary.count
                && match summary.sum() {
                    Some(Term::Integer(integer)) => i64::try_from(integer).is_ok_and(fits),
                    sum => sum.is_some() || summary.count == 0,
                }
        })
    }

    fn cell<T>(&self, group: &Group, column: usize, consume: impl FnOnce(ValueRef<'_>) -> T) -> T {
        let count = |count: u64| Some(Term::Integer(count.into()));
        let (term, computed) = match column.checked_sub(1) {
            None => (count(group.keys), None),
            Some(at) if at < self.group_by.len() => {
                (group.terms[at].clone(), Some(&self.group_by[at]))
            }
            Some(at) => {
                let at = at - self.group_by.len();
                let index = at / SUMMARY_COLUMNS.len();
                let (summary, computed) = (&group.summaries[index], Some(&self.summarize[index]));
                match SUMMARY_COLUMNS[at % SUMMARY_COLUMNS.len()] {
                    "count" => (count(summary.count), None),
                    "sum" => (summary.sum(), computed),
                    "min" => (summary.min.clone(), computed),
                    _ => (summary.max.clone(), computed),
                }
            }
        };
        match (&term, computed) {
            (Some(Term::Text(text)), Some(computed)) if computed.is_lossy => {
                consume(ValueRef::Text(String::from_utf8_lossy(text).as_bytes()))
            }
            _ => with_term(term.as_ref(), computed.and_then(|it| it.kind), consume),
        }
    }
}

/// The description shown by `EXPLAIN`.
impl Display for Groups {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}, counted by the replicas", self.grouping.span)?;
        let summarized = self.grouping.summarize.iter().map(|(operand, _)| operand);
        let lists =
            [("for each", Vec::from_iter(&self.grouping.group_by)), ("with", summarized.collect())];
        for (word, operands) in lists.iter().filter(|(_, operands)| !operands.is_empty()) {
            let names = operands.iter().map(|operand| match operand {
                Operand::Field(column) => column.clone(),
                Operand::KeyPart(expression) => expression.to_string(),
            });
            write!(out, ", {word} {}", names.collect::<Vec<_>>().join(" and "))?;
        }
        Ok(())
    }
}

#[repr(C)]
struct Table {
    base: vtab::sqlite3_vtab,
    groups: Arc<Groups>,
}

#[expect(
    unsafe_code,
    reason = "the pointers in `base` are SQLite's, and move only with its connection"
)]
unsafe impl Send for Table {}

#[expect(unsafe_code, reason = "the trait's contract: `repr(C)`, and `base` comes first")]
unsafe impl VTab for Table {
    type Aux = AssertUnwindSafe<Arc<Groups>>;
    type Cursor<'a> = Cursor<'a>;

    fn connect(
        _: &mut VTabConnection,
        groups: Option<&Self::Aux>,
        _: &str,
        _: &str,
        _: &str,
        _: &[&str],
    ) -> rusqlite::Result<(Cow<'static, CStr>, Self)> {
        let groups = Arc::clone(&groups.expect("the module is registered with its groups").0);
        let declaration = CString::new(groups.declaration())?;
        let base = vtab::sqlite3_vtab::default();
        Ok((Cow::Owned(declaration), Table { base, groups }))
    }

    fn best_index(&self, info: &mut IndexInfo) -> rusqlite::Result<bool> {
        // The cost is the same with or without a constraint, so SQLite scans once even with `OR`.
        info.set_estimated_cost(1.0);
        Ok(true)
    }

    fn open(&self) -> rusqlite::Result<Cursor<'_>> {
        Ok(Cursor {
            base: vtab::sqlite3_vtab_cursor::default(),
            groups: &self.groups,
            next: None,
            page: Vec::new(),
            row_id: 0,
        })
    }
}

#[repr(C)]
struct Cursor<'a> {
    base: vtab::sqlite3_vtab_cursor,
    groups: &'a Groups,
    /// The request for the next page.
    next: Option<AggregateOptions>,
    /// The remaining groups of the page. The last element is the current row.
    page: Vec<Group>,
    row_id: i64,
}

impl Cursor<'_> {
    fn fill(&mut self) -> rusqlite::Result<()> {
        let Groups { reader, keyspace, .. } = self.groups;
        while self.page.is_empty() && self.next.is_some() {
            let page = reader.groups(keyspace, &mut self.next);
            self.page = page.map_err(|error| reader.fail(error))?;
            if !self.page.iter().all(|group| self.groups.is_exact(group)) {
                return Err(reader.fail(SqlError::NeedsRows));
            }
        }
        Ok(())
    }
}

#[expect(unsafe_code, reason = "the trait's contract: `repr(C)`, and `base` comes first")]
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(&mut self, _: c_int, _: Option<&CStr>, _: &Filters<'_>) -> rusqlite::Result<()> {
        let groups = self.groups;
        let scan = groups.reader.scan_options(&groups.keyspace, &groups.grouping.span);
        self.next = scan.map(|scan| {
            let mut options = groups.options();
            options.scan = scan;
            options
        });
        (self.page, self.row_id) = (Vec::new(), 0);
        self.fill()
    }

    fn next(&mut self) -> rusqlite::Result<()> {
        self.page.pop();
        self.row_id += 1;
        self.fill()
    }

    fn eof(&self) -> bool {
        self.page.is_empty()
    }

    fn column(&self, result: &mut vtab::Context, column: c_int) -> rusqlite::Result<()> {
        let (Some(group), Ok(column)) = (self.page.last(), usize::try_from(column)) else {
            return Ok(());
        };
        self.groups.cell(group, column, |cell| result.set_result(cell))
    }

    fn rowid(&self) -> rusqlite::Result<i64> {
        Ok(self.row_id)
    }
}
