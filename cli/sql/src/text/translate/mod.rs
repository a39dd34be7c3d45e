//! Translates a query for SQLite and infers its types, in one recursive descent.
//!
//! The input is SQLite's `SELECT` grammar with Postgres' parameters, casts, arrays and pattern operators.
//! SQLite has no static types, but Postgres clients need them before a query runs, and a parameter sent as
//! text must take the type of its context. Names that do not resolve pass through, for SQLite to report.

mod calls;
mod casts;
mod comparisons;
mod cursor;
mod expressions;
mod operands;
mod scope;
mod select;
#[cfg(test)]
mod tests;
mod types;

use pgwire::api::Type as PgType;

pub(crate) use self::casts::kind_of_type;
use self::cursor::Cursor;
pub(crate) use self::scope::Attribute;
use self::scope::{Relation, Scope};
pub(crate) use self::types::Type;
use super::Statement;
use crate::error::SqlError;

/// Maximum nesting of expressions and subqueries.
const DEPTH_MAX: usize = 200;
/// Maximum work for one translation: the bytes of SQL written and of columns examined, at every level.
const WORK_MAX_BYTES: usize = 256 << 20;

type Result<T> = std::result::Result<T, SqlError>;

/// The value of `$1`, `$2` and so on.
#[derive(Clone, Debug, Default)]
pub struct Parameter {
    /// The value in the Postgres text format, or `None` for NULL.
    pub text: Option<String>,
    /// The type that the client declared. Without one, the context determines it.
    pub declared: Option<PgType>,
}

/// Returns the columns of a table or view by its lowercase name, or none if it is unknown.
pub(crate) type Tables<'a> = &'a dyn Fn(&str) -> Result<Vec<Attribute>>;

/// A query in SQLite's dialect, with its parameters inlined so that the planner sees them.
pub(crate) struct Translation {
    pub(crate) sql: String,
    pub(crate) columns: Vec<Attribute>,
    /// The type that the context gives each parameter.
    pub(crate) parameters: Vec<Option<PgType>>,
    /// Whether Postgres would consult the session's time zone.
    pub(crate) uses_time_zone: bool,
}

struct Translator<'a> {
    input: Cursor<'a>,
    tables: Tables<'a>,
    parameters: &'a [Parameter],
    inferred: Vec<Option<PgType>>,
    /// The common table expressions in scope, innermost last.
    ctes: Vec<Relation>,
    /// The enclosing `SELECT`s, innermost last.
    scopes: Vec<Scope>,
    depth: usize,
    work_bytes: usize,
    uses_time_zone: bool,
}

impl Statement {
    /// Translates a query. Fails on invalid syntax, an invalid constant, or an unsupported construct.
    pub(crate) fn translate(
        &self,
        parameters: &[Parameter],
        tables: Tables<'_>,
    ) -> Result<Translation> {
        let mut translator = Translator::new(self, parameters, tables);
        let query = translator.query(None)?;
        translator.finish(query.sql, query.columns)
    }

    /// Translates `name (columns) AS query`.
    pub(crate) fn translate_view(&self, tables: Tables<'_>) -> Result<Translation> {
        let mut translator = Translator::new(self, &[], tables);
        let heading = translator.heading()?;
        let query = translator.query(None)?;
        translator.finish(format!("{} {}", heading.sql(), query.sql), heading.rename(query.columns))
    }
}

impl<'a> Translator<'a> {
    fn new(statement: &'a Statement, parameters: &'a [Parameter], tables: Tables<'a>) -> Self {
        Self {
            input: Cursor::new(&statement.tokens),
            tables,
            parameters,
            inferred: vec![None; parameters.len()],
            ctes: Vec::new(),
            scopes: Vec::new(),
            depth: 0,
            work_bytes: 0,
            uses_time_zone: false,
        }
    }

    fn finish(self, sql: String, columns: Vec<Attribute>) -> Result<Translation> {
        if self.input.peek(0).is_some() {
            return Err(self.input.error());
        }
        Ok(Translation {
            sql,
            columns,
            parameters: self.inferred,
            uses_time_zone: self.uses_time_zone,
        })
    }

    /// Runs a recursive step, within [`DEPTH_MAX`].
    fn nested<T>(&mut self, step: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.depth == DEPTH_MAX {
            return Err(SqlError::Invalid(format!(
                "a query may be nested at most {DEPTH_MAX} levels deep"
            )));
        }
        self.depth += 1;
        let result = step(self);
        self.depth -= 1;
        result
    }

    /// Counts work against [`WORK_MAX_BYTES`].
    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.work_bytes += bytes;
        if self.work_bytes > WORK_MAX_BYTES {
            let message = "the query is too large with its parameters, counting each use; split it";
            return Err(SqlError::Invalid(message.to_owned()));
        }
        Ok(())
    }

    /// Parses one or more items separated by commas.
    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.input.take(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }
}
