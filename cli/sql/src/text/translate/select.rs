//! Queries: `WITH`, `SELECT`, `VALUES`, set operations, `ORDER BY` and `LIMIT`.

use super::scope::{Attribute, Relation, Scope, quoted, size_bytes};
use super::types::{Expr, Form, INTEGER, TEXT, Type, joined};
use super::{Result, Translator};
use crate::error::SqlError;
use crate::text::{quote_name, read_only_error};
use crate::value::Cell;

/// Maximum number of columns in a result, as in SQLite.
const COLUMNS_MAX: usize = 2000;

/// A translated query.
pub(super) struct Select {
    pub(super) sql: String,
    pub(super) columns: Vec<Attribute>,
}

/// The name and optional column names of a view or a common table expression.
pub(super) struct Heading {
    name: String,
    columns: Vec<String>,
}

impl Heading {
    pub(super) fn sql(&self) -> String {
        match &self.columns[..] {
            [] => format!("{} AS", quote_name(&self.name)),
            columns => format!("{}({}) AS", quote_name(&self.name), quoted(columns, ", ")),
        }
    }

    pub(super) fn rename(&self, mut columns: Vec<Attribute>) -> Vec<Attribute> {
        for (column, name) in columns.iter_mut().zip(&self.columns) {
            *column = Attribute::new(name, column.ty);
        }
        columns
    }

    fn relation(&self, columns: Vec<Attribute>) -> Relation {
        Relation { name: self.name.clone(), columns: self.rename(columns), merged: Vec::new() }
    }
}

impl Translator<'_> {
    pub(super) fn heading(&mut self) -> Result<Heading> {
        let (name, columns) = (self.input.name()?, self.names()?);
        self.input.expect("as").map(|()| Heading { name, columns })
    }

    /// Translates a query. If it defines `cte`, it can refer to itself after its first `SELECT`.
    pub(super) fn query(&mut self, cte: Option<&Heading>) -> Result<Select> {
        self.nested(|this| {
            let outer_ctes = this.ctes.len();
            let mut sql = String::new();
            if let Some(with) = this.input.take_any(&["with recursive", "with"]) {
                sql = format!("{with} {} ", this.list(Self::cte)?.join(", "));
            }
            this.scopes.push(Scope::default());
            let Select { sql: first, mut columns } = this.select(&[])?;
            sql += &first;
            this.ctes.extend(cte.map(|it| it.relation(columns.clone())));
            sql += &this.set_operations(&mut columns)?;
            if this.input.take("order by") {
                sql += &this.order_by(&columns)?;
            }
            sql += &this.limit()?;
            this.scopes.pop();
            this.ctes.truncate(outer_ctes);
            for column in columns.iter_mut().filter(|it| it.ty == Type::Untyped) {
                column.ty = TEXT;
            }
            this.charge(sql.len())?;
            Ok(Select { sql, columns })
        })
    }

    fn cte(&mut self) -> Result<String> {
        let heading = self.heading()?;
        let option = self.input.take_any(&["materialized", "not materialized"]).unwrap_or_default();
        self.input.expect("(")?;
        let query = self.query(Some(&heading))?;
        self.input.expect(")")?;
        self.ctes.push(heading.relation(query.columns));
        Ok(format!("{} {option} ({})", heading.sql(), query.sql))
    }

    fn set_operations(&mut self, columns: &mut [Attribute]) -> Result<String> {
        let (mut sql, mut previous) = (String::new(), "intersect");
        while let Some(operator) =
            self.input.take_any(&["union all", "union", "intersect", "except"])
        {
            if operator == "intersect" && previous != operator {
                let hint = "SQLite and Postgres group them differently: use a subquery";
                return Err(SqlError::unsupported("INTERSECT after UNION or EXCEPT", hint));
            }
            previous = operator;
            *self.scope() = Scope::default();
            let next = self.select(columns)?;
            for (column, other) in columns.iter_mut().zip(&next.columns) {
                let common = column.ty.common(other.ty);
                let needs_cast = |ty| match ty {
                    Type::Untyped if common.is_number() => true,
                    _ => common.is_encoded() && ty != common && ty != Type::Null,
                };
                if needs_cast(column.ty) || needs_cast(other.ty) {
                    let feature = format!(
                        "{} of different types in column {}",
                        operator.to_uppercase(),
                        column.name
                    );
                    return Err(SqlError::unsupported(feature, "cast both sides to one type"));
                }
                (column.ty, column.is_stored, column.is_lowercase) = (common, false, false);
            }
            sql += &format!(" {operator} {}", next.sql);
        }
        Ok(sql)
    }

    /// Translates one `SELECT` or `VALUES`. Untyped items take the types of `expected`.
    fn select(&mut self, expected: &[Attribute]) -> Result<Select> {
        if self.input.take("values") {
            return self.values();
        }
        if self.input.take_any(&["insert", "update", "delete", "replace"]).is_some() {
            return Err(read_only_error("tables may not be modified: a query that writes"));
        }
        self.input.expect("select")?;
        let quantifier = self.input.take_any(&["distinct", "all"]).unwrap_or_default();
        // The tables come first, because they determine the types of the items.
        let (start, end) = (self.input.position, self.input.end_of_select_list());
        self.input.position = end;
        let from = self.input.take("from").then(|| self.joins()).transpose()?;
        let after_from = std::mem::replace(&mut self.input.position, start);
        let mut columns = Vec::new();
        let items = self.list(|this| this.item(&mut columns, expected))?;
        let mut sql = format!("SELECT {quantifier} {}", items.join(", "));
        if let Some(from) = from {
            if self.input.position != end {
                return Err(self.input.error());
            }
            self.input.position = after_from;
            sql += &format!(" FROM {from}");
        }
        self.charge(size_bytes(&columns))?;
        self.scope().outputs = columns.clone();
        if self.input.take("where") {
            sql += &format!(" WHERE {}", self.condition()?.sql);
        }
        if self.input.take("group by") {
            sql += &format!(" GROUP BY {}", self.list(Self::term)?.join(", "));
        }
        if self.input.take("having") {
            sql += &format!(" HAVING {}", self.condition()?.sql);
        }
        if self.input.take("window") {
            let windows = self.list(|this| {
                let name = &this.input.next()?.text;
                this.input.expect("as")?;
                Ok(format!("{name} AS {}", this.window()?))
            })?;
            sql += &format!(" WINDOW {}", windows.join(", "));
        }
        Ok(Select { sql, columns })
    }

    fn values(&mut self) -> Result<Select> {
        let mut rows = self.list(|this| {
            this.input.expect("(")?;
            this.expressions_until(")")
        })?;
        let mut columns = Vec::new();
        for at in 0..rows.iter().map(Vec::len).min().unwrap_or(0) {
            let ty = self.unify(rows.iter_mut().map(|row| &mut row[at]))?;
            columns.push(Attribute::new(&format!("column{}", at + 1), ty));
        }
        let rows: Vec<String> = rows.iter().map(|row| format!("({})", joined(row))).collect();
        Ok(Select { sql: format!("VALUES {}", rows.join(", ")), columns })
    }

    /// Translates an item of the `SELECT` list, and appends its columns.
    fn item(&mut self, columns: &mut Vec<Attribute>, expected: &[Attribute]) -> Result<String> {
        if columns.len() >= COLUMNS_MAX {
            return Err(SqlError::Invalid(format!(
                "a result may have at most {COLUMNS_MAX} columns"
            )));
        }
        let start = self.input.position;
        if self.input.take("*") {
            columns.extend(self.scope().star(None));
            return Ok("*".to_owned());
        }
        if let Ok(path) = self.input.path()
            && self.input.take(". *")
        {
            columns.extend(self.scope().star(path.last().map(String::as_str)));
            return Ok(format!("{}.*", quoted(&path, ".")));
        }
        self.input.position = start;
        let mut expr = self.expression()?;
        if let Some(expected) = expected.get(columns.len()) {
            self.resolve(&mut expr, expected.ty)?;
        }
        let (source, alias) = (self.input.source(start), self.input.alias()?);
        let is_column = expr.as_column().is_some();
        let mut needs_alias = alias.is_some() || (!is_column && source != expr.sql);
        let mut column = expr.column.map_or_else(|| Attribute::new(&source, expr.ty), |it| *it);
        if let Some(alias) = alias {
            (column.name, column.spelling, column.title) = (alias.clone(), alias, None);
        }
        while columns
            .iter()
            .any(|it| it.name.eq_ignore_ascii_case(&column.name) && it.spelling != column.spelling)
        {
            self.charge(columns.len() * column.name.len())?;
            column.title.get_or_insert_with(|| column.name.clone());
            column.name.push('_');
            needs_alias = true;
        }
        let is_string = expr.ty == Type::Untyped && expr.parameter.is_none();
        (column.ty, column.is_hidden) = (if is_string { TEXT } else { expr.ty }, false);
        column.is_stored &= is_column;
        if needs_alias {
            expr.sql += &format!(" AS {}", quote_name(&column.name));
        }
        columns.push(column);
        Ok(expr.sql)
    }

    /// Translates a term of `GROUP BY` or `ORDER BY`, where a parameter is not a column's position.
    fn term(&mut self) -> Result<String> {
        let Expr { sql, parameter, .. } = self.expression()?;
        Ok(if parameter.is_some() { format!("coalesce({sql}, NULL)") } else { sql })
    }

    /// Translates the terms after `ORDER BY`. A name alone refers to one of `outputs`, if it can.
    pub(super) fn order_by(&mut self, outputs: &[Attribute]) -> Result<String> {
        let terms = self.list(|this| {
            let (start, first) = (this.input.position, this.input.peek(0));
            let mut sql = this.term()?;
            let name = first
                .filter(|it| it.is_name() && this.input.position == start + 1)
                .map(|it| it.unquoted());
            if let Some(at) = outputs.iter().position(|it| Some(&it.spelling) == name.as_ref()) {
                sql = (at + 1).to_string();
            }
            let direction = this.input.take_any(&["asc", "desc"]).unwrap_or_default();
            let nulls = this.input.take_any(&["nulls first", "nulls last"]).unwrap_or_default();
            Ok(format!("{sql} {direction} {nulls}"))
        })?;
        Ok(format!(" ORDER BY {}", terms.join(", ")))
    }

    fn limit(&mut self) -> Result<String> {
        let (mut limit, mut offset) = (None, None);
        loop {
            if limit.is_none() && self.input.take("limit") {
                limit = Some(self.row_count()?);
                if self.input.take(",") {
                    offset = limit.replace(self.row_count()?);
                }
            } else if offset.is_none() && self.input.take("offset") {
                offset = Some(self.row_count()?);
            } else {
                return Ok(match (limit, offset) {
                    (None, None) => String::new(),
                    (Some(limit), None) => format!(" LIMIT {limit}"),
                    (limit, Some(offset)) => {
                        format!(" LIMIT {} OFFSET {offset}", limit.as_deref().unwrap_or("-1"))
                    }
                });
            }
        }
    }

    /// SQLite ignores a negative count, as Postgres ignores `ALL` and NULL.
    fn row_count(&mut self) -> Result<String> {
        if self.input.take("all") {
            return Ok("-1".to_owned());
        }
        let mut count = self.expression()?;
        self.resolve(&mut count, INTEGER)?;
        Ok(if matches!(count.form, Form::Constant(Cell::Null)) {
            "-1".to_owned()
        } else {
            count.sql
        })
    }
}
