//! Comparisons, `IN`, `ANY` and pattern matching. SQLite orders all numbers before all text, so both sides are
//! converted to one type first.

use super::expressions::Precedence;
use super::scope::{Attribute, Relation};
use super::select::Select;
use super::types::{Expr, Form, JSON, TEXT, TIMESTAMPTZ, Type, UUID, joined};
use super::{Result, Translator};
use crate::convert::number;
use crate::convert::time::Time;
use crate::error::SqlError;
use crate::value::{Cell, Kind};

fn condition(sql: String) -> Expr {
    Expr::new(sql, Type::Condition)
}

/// The number that an untyped constant stands for, if `subject` can be either a number or text.
fn numeric_alternative(subject: &Expr, constant: &Expr) -> Option<Cell> {
    if subject.ty != Type::Dynamic && (subject.ty != Type::Mixed || constant.parameter.is_none()) {
        return None;
    }
    match constant.untyped_text()? {
        "true" | "TRUE" => Some(Cell::Integer(1)),
        "false" | "FALSE" => Some(Cell::Integer(0)),
        text => number::parse(text),
    }
}

/// Whether the parameter is a time with a numeric offset, as JDBC and node-postgres send without a type.
fn is_driver_time(expr: &Expr) -> bool {
    let text = expr.untyped_text().filter(|text| {
        expr.parameter.is_some() && text.contains([' ', 'T']) && !text.ends_with('Z')
    });
    text.and_then(Time::parse).is_some_and(|time| time.offset.is_some())
}

fn is_stored(expr: &Expr) -> bool {
    expr.as_column().is_some_and(|it| it.is_stored)
}

fn is_key(expr: &Expr) -> bool {
    expr.as_column().is_some_and(|it| it.is_stored && it.name == "key")
}

impl Translator<'_> {
    /// Translates the rest of a predicate, after its left operand and the first word of its operator.
    pub(super) fn predicate(
        &mut self,
        mut left: Expr,
        operator: &str,
        level: Precedence,
    ) -> Result<Expr> {
        let (not, operator) = match operator {
            "not" => ("NOT", self.input.next()?.name()),
            "!~" | "!~*" => ("NOT", operator[1..].to_owned()),
            "operator" => ("", self.input.expect("( pg_catalog . ~ )").map(|()| "~".to_owned())?),
            _ => ("", operator.to_owned()),
        };
        match operator.as_str() {
            "isnull" | "notnull" | "null" => {
                Ok(condition(format!("{} {not} {operator}", left.sql)))
            }
            "like" | "ilike" | "match" | "glob" | "regexp" | "~" | "~*" => {
                self.pattern(left, not, &operator)
            }
            "between" => {
                let low = self.above(Precedence::And)?;
                self.input.expect("and")?;
                let mut ends = [low, self.above(level)?];
                self.make_comparable(&mut left, "<", &mut ends)?;
                Ok(condition(format!(
                    "{} {not} BETWEEN {} AND {}",
                    left.sql, ends[0].sql, ends[1].sql
                )))
            }
            "in" if !self.input.take("(") => {
                let mut table = Relation::default();
                let sql = format!("SELECT * FROM {}", self.named_table(&mut table)?);
                self.in_query(left, not, Select { sql, columns: table.columns })
            }
            "in" if self.input.is_at_query() => self.in_subquery(left, not),
            "in" => {
                let list = self.expressions_until(")")?;
                self.in_list(left, not, list)
            }
            _ if !not.is_empty() => Err(self.input.error()),
            "is" => {
                let is_negated = self.input.take("not") != self.input.take("distinct from");
                if self.input.is_at("true") || self.input.is_at("false") {
                    self.require_boolean(&mut left)?;
                }
                self.comparison(left, if is_negated { "IS NOT" } else { "IS" }, level)
            }
            _ => match self.input.take_any(&["any (", "some (", "all ("]) {
                Some(quantifier) => self.quantified(left, &operator, quantifier == "all ("),
                None => self.comparison(left, &operator, level),
            },
        }
    }

    fn comparison(&mut self, mut left: Expr, operator: &str, level: Precedence) -> Result<Expr> {
        let mut right = self.above(level)?;
        let is_uuid = right.ty == UUID && matches!(right.form, Form::Constant(_));
        if operator == "=" && (is_uuid || numeric_alternative(&left, &right).is_some()) {
            return self.in_list(left, "", vec![right]);
        }
        self.make_comparable(&mut left, operator, std::slice::from_mut(&mut right))?;
        Ok(condition(format!("{} {operator} {}", left.sql, right.sql)))
    }

    /// Converts `subject` and the values that it is compared with, so that SQLite compares them by meaning.
    pub(super) fn make_comparable(
        &mut self,
        subject: &mut Expr,
        operator: &str,
        others: &mut [Expr],
    ) -> Result<()> {
        if let Form::Row(fields) = &mut subject.form {
            for other in others {
                if let Form::Row(values) = &mut other.form {
                    for (field, value) in fields.iter_mut().zip(values.iter_mut()) {
                        self.make_comparable(field, operator, std::slice::from_mut(value))?;
                    }
                    other.sql = format!("({})", joined(values));
                }
            }
            subject.sql = format!("({})", joined(fields));
            return Ok(());
        }
        for other in others.iter_mut() {
            self.adapt_constant(other, subject)?;
            self.adapt_constant(subject, other)?;
        }
        let common = others.iter().map(|it| it.ty).fold(subject.ty, Type::common);
        let is_ordering = matches!(operator, "<" | "<=" | ">" | ">=");
        for other in others.iter_mut().filter(|it| it.ty != Type::Null) {
            self.encode(subject, common)?;
            self.encode(other, common)?;
            self.adapt_text(subject, other, is_ordering)?;
            self.adapt_text(other, subject, is_ordering)?;
        }
        Ok(())
    }

    /// Gives an untyped constant the type of the expression that it is compared with.
    fn adapt_constant(&mut self, constant: &mut Expr, subject: &Expr) -> Result<()> {
        if let Form::Constant(Cell::Text(text)) = &mut constant.form
            && subject.as_column().is_some_and(|it| it.is_lowercase)
        {
            text.make_ascii_lowercase();
            constant.sql.make_ascii_lowercase();
        }
        if let Some(number) = numeric_alternative(subject, constant) {
            let sql = format!(
                "iif(typeof({}) = 'text', {}, {})",
                subject.sql,
                constant.sql,
                number.literal()
            );
            *constant = Expr::new(sql, Type::Dynamic);
            return self.charge(constant.sql.len());
        }
        let is_time = is_driver_time(constant) && !subject.ty.is_time() && !is_key(subject);
        self.resolve(constant, if is_time { TIMESTAMPTZ } else { subject.ty })
    }

    /// Converts text that is compared with a number, a boolean or JSON.
    fn adapt_text(&mut self, text: &mut Expr, other: &mut Expr, is_ordering: bool) -> Result<()> {
        if text.ty == JSON && other.ty == JSON {
            if is_ordering {
                return Err(SqlError::unsupported(
                    "< or > between JSON values",
                    "use ->> instead of ->",
                ));
            }
            *text = text.call("json_canonical", JSON);
            return self.charge(text.sql.len());
        }
        if !other.ty.is_number() {
            return Ok(());
        }
        // SQLite converts by a stored column's affinity, which keeps keys and indexes usable.
        let has_affinity = is_stored(other) || is_key(text) || (is_stored(text) && !is_ordering);
        match text.ty {
            TEXT | JSON if other.ty.is_boolean() => {
                *text = self.cast(text.clone(), Kind::Boolean)?
            }
            TEXT if is_ordering && matches!(text.form, Form::Constant(_)) => {
                *text = self.cast(text.clone(), Kind::Numeric)?
            }
            TEXT | JSON if !has_affinity => *text = text.call("to_number", Type::Number),
            // Gives a computed number the affinity of a column, so that `07` and `7` both equal 7.0.
            TEXT if !is_stored(other)
                && !matches!(other.form, Form::Constant(Cell::Integer(_) | Cell::Null)) =>
            {
                *other = Expr::new(format!("CAST({} AS NUMERIC)", other.sql), other.ty)
            }
            Type::Dynamic if !is_stored(text) => {
                *text = text.call("number_if_valid", Type::Mixed);
            }
            _ => {}
        }
        Ok(())
    }

    /// Translates `IN (…)`. A constant is listed in each form in which it may be stored, so that the left side
    /// needs no conversion and an index stays usable.
    fn in_list(&mut self, mut left: Expr, not: &str, list: Vec<Expr>) -> Result<Expr> {
        let (mut values, mut alternatives) = (Vec::new(), Vec::new());
        for mut value in list {
            let alternative = match &value.form {
                Form::Constant(Cell::Text(uuid)) if value.ty == UUID && is_stored(&left) => {
                    Some(Cell::Text(uuid.to_uppercase()))
                }
                _ => numeric_alternative(&left, &value),
            };
            if let Some(alternative) = alternative {
                value.ty = left.ty;
                alternatives.push(Expr::constant(alternative, left.ty));
            }
            values.push(value);
        }
        // The columns in a list have no affinity.
        values.iter_mut().for_each(|it| it.column = None);
        self.make_comparable(&mut left, "=", &mut values)?;
        values.append(&mut alternatives);
        Ok(condition(format!("{} {not} IN ({})", left.sql, joined(&values))))
    }

    fn in_subquery(&mut self, left: Expr, not: &str) -> Result<Expr> {
        let query = self.query(None)?;
        self.input.expect(")")?;
        self.in_query(left, not, query)
    }

    /// Translates `IN (SELECT …)`. When SQLite looks up each value in a virtual table, it rechecks the rows
    /// with the affinity of the left side alone, and so loses or repeats rows if the sides differ in type.
    /// A unary `+` on a value removes its affinity, and on the whole predicate prevents the lookups.
    fn in_query(&mut self, mut left: Expr, not: &str, query: Select) -> Result<Expr> {
        let value = |(at, column): (usize, Attribute)| Expr {
            column: Some(Box::new(column.clone())),
            ..Expr::new(format!("c{at}"), column.ty).with_form(Form::Column)
        };
        let values: Vec<Expr> = query.columns.into_iter().enumerate().map(value).collect();
        if values.is_empty() {
            return Ok(condition(format!("+({} {not} IN ({}))", left.sql, query.sql)));
        }
        let table = format!("WITH \"#in\"({}) AS ({})", joined(&values), query.sql);
        let mut right = <[Expr; 1]>::try_from(values).unwrap_or_else(|values| [Expr::row(values)]);
        self.make_comparable(&mut left, "=", &mut right)?;
        let [right] = right;
        let is_text = left.ty == TEXT && matches!(right.ty, TEXT | Type::Dynamic);
        let (guard, items) = match &right.form {
            Form::Row(values) => ("+", joined(values)),
            _ if is_stored(&left) && (is_text || left.ty.is_number()) => {
                ("", format!("+{}", right.sql))
            }
            _ => ("+", right.sql),
        };
        Ok(condition(format!(
            "{guard}({} {not} IN ({table} SELECT {items} FROM \"#in\"))",
            left.sql
        )))
    }

    fn quantified(&mut self, left: Expr, operator: &str, is_all: bool) -> Result<Expr> {
        let not = match (operator, is_all) {
            ("=", false) => "",
            ("<>" | "!=", true) => "NOT",
            _ => {
                let feature = format!("{operator} {}", if is_all { "ALL" } else { "ANY" });
                return Err(SqlError::unsupported(feature, "use = ANY, <> ALL or EXISTS"));
            }
        };
        if self.input.is_at_query() {
            return self.in_subquery(left, not);
        }
        let array = self.expression()?;
        self.input.expect(")")?;
        let elements = self.elements(array, left.ty.kind().unwrap_or(Kind::Text))?;
        self.in_list(
            left,
            not,
            elements.unwrap_or_else(|| vec![Expr::constant(Cell::Null, Type::Null)]),
        )
    }

    fn pattern(&mut self, left: Expr, not: &str, operator: &str) -> Result<Expr> {
        let mut pattern = self.above(Precedence::Equality)?;
        self.resolve(&mut pattern, TEXT)?;
        if matches!(operator, "like" | "glob") {
            self.adapt_constant(&mut pattern, &left)?;
        }
        // JDBC escapes `_` in the names that it looks up, and relies on Postgres' default escape character.
        let is_catalog_name = left.as_column().is_some_and(|it| {
            !it.is_stored && ["nspname", "relname", "attname"].contains(&&*it.name)
        });
        let (left, pattern) = (left.spelled().sql, pattern.sql);
        let mut sql = match operator {
            "ilike" | "match" => format!("lower({left}) {not} LIKE lower({pattern})"),
            "~" => format!("{left} {not} REGEXP {pattern}"),
            "~*" => format!("({not} regexp_ignoring_case({pattern}, {left}))"),
            _ => format!("{left} {not} {operator} {pattern}"),
        };
        if self.input.take("escape") {
            let escape = self.above(Precedence::Order)?.sql;
            sql += &format!(" ESCAPE {}({escape})", if operator == "ilike" { "lower" } else { "" });
        } else if is_catalog_name && operator == "like" {
            sql += r" ESCAPE '\'";
        }
        Ok(condition(sql))
    }
}
