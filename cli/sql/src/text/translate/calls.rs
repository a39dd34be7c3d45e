//! Function calls: the types of arguments and results, `FILTER` and windows.

use super::expressions::{Precedence, arithmetic_type};
use super::types::{Expr, INTEGER, JSON, NUMERIC, REAL, TEXT, TIMESTAMPTZ, Type, joined};
use super::{Result, Translator};
use crate::text::quote_name;
use crate::value::Kind;

/// The keywords of a window frame.
const FRAME_WORDS: [&str; 14] = [
    "rows",
    "range",
    "groups",
    "between",
    "and",
    "unbounded",
    "preceding",
    "following",
    "current row",
    "exclude",
    "no",
    "others",
    "group",
    "ties",
];

/// The SQLite equivalent of a Postgres function.
fn sqlite_name(name: &str) -> &str {
    match name {
        "array_agg" | "json_agg" => "json_group_array",
        "json_build_object" => "json_object",
        "bool_and" => "min",
        "bool_or" => "max",
        other => other,
    }
}

/// The result type of a function, where it does not depend on the arguments.
fn result_type(name: &str) -> Type {
    match name {
        "count"
        | "length"
        | "octet_length"
        | "instr"
        | "unicode"
        | "unixepoch"
        | "random"
        | "sign"
        | "row_number"
        | "rank"
        | "dense_rank"
        | "ntile"
        | "json_array_length"
        | "json_valid"
        | "json_error_position"
        | "like"
        | "glob" => INTEGER,
        "avg" | "total" | "round" | "julianday" | "percent_rank" | "cume_dist" => REAL,
        "lower" | "upper" | "trim" | "ltrim" | "rtrim" | "replace" | "substr" | "substring"
        | "split_part" | "concat" | "concat_ws" | "group_concat" | "string_agg" | "printf"
        | "format" | "hex" | "quote" | "char" | "typeof" | "json_type" | "date" | "time"
        | "datetime" | "strftime" => TEXT,
        "zeroblob" | "randomblob" | "unhex" => Type::Of(Kind::Blob),
        _ => Type::Dynamic,
    }
}

/// The type that an untyped argument takes at a position.
fn argument_type(name: &str, position: usize) -> Type {
    match (name, position) {
        ("substr" | "substring", 1..)
        | ("split_part", 2)
        | ("round" | "lag" | "lead" | "nth_value", 1)
        | ("ntile" | "char" | "zeroblob" | "randomblob", _) => INTEGER,
        ("abs" | "sign" | "round" | "trunc" | "sum" | "avg" | "total", 0) => Type::Number,
        _ => Type::Dynamic,
    }
}

impl Translator<'_> {
    /// Translates the rest of a call, after its opening parenthesis.
    pub(super) fn call(&mut self, name: &str) -> Result<Expr> {
        let prefix = self.input.take_any(&["distinct", "all", "*"]).unwrap_or_default();
        let mut arguments =
            if self.input.is_at(")") { Vec::new() } else { self.list(Self::expression)? };
        let order = if self.input.take("order by") { self.order_by(&[])? } else { String::new() };
        self.input.expect(")")?;
        if name == "current_schemas" {
            let implicit = arguments
                .iter()
                .filter(|it| it.sql.eq_ignore_ascii_case("true"))
                .map(|_| "pg_catalog");
            return Ok(Expr::array(
                implicit.chain(["public"]).map(|it| Expr::constant(it.into(), TEXT)).collect(),
            ));
        }
        let ty = self.signature(name, &mut arguments)?;
        let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let name = if is_word { sqlite_name(name).to_owned() } else { quote_name(name) };
        let mut sql = format!("{name}({prefix} {}{order})", joined(&arguments));
        if self.input.take("filter ( where") {
            sql += &format!(" FILTER (WHERE {})", self.condition()?.sql);
            self.input.expect(")")?;
        }
        if self.input.take("over") {
            sql += &format!(" OVER {}", self.window()?);
        }
        Ok(Expr::new(sql, ty).collated())
    }

    /// Converts the arguments of a function, and returns the type of its result.
    pub(super) fn signature(&mut self, name: &str, arguments: &mut [Expr]) -> Result<Type> {
        for (position, argument) in arguments.iter_mut().enumerate() {
            let expected = argument_type(name, position);
            self.resolve(argument, expected)?;
            *argument = match (sqlite_name(name), argument.ty) {
                (_, ty) if expected == Type::Number => {
                    argument.call("to_number", arithmetic_type(ty))
                }
                (
                    "date" | "time" | "datetime" | "julianday" | "unixepoch" | "strftime",
                    TIMESTAMPTZ,
                ) => self.cast(argument.clone(), Kind::Timestamp)?,
                ("json_extract" | "json_each" | "json_tree", ty) if position == 0 => {
                    argument.call("json_exact", ty)
                }
                ("json_group_array" | "json_object", ty)
                    if name != sqlite_name(name)
                        && (ty.is_boolean() || matches!(ty, JSON | NUMERIC)) =>
                {
                    self.cast(argument.clone(), Kind::Json)?
                }
                _ => continue,
            };
        }
        Ok(match (name, arguments) {
            ("coalesce" | "ifnull" | "min" | "max", all) => self.unify(all)?,
            ("nullif", [first, second])
                if first.ty == Type::Dynamic && second.ty == Type::Untyped =>
            {
                self.make_comparable(first, "=", std::slice::from_mut(second))?;
                first.ty
            }
            ("nullif", all) => self.unify(all)?,
            ("iif" | "if", [test, results @ ..]) if results.len() <= 2 => {
                self.require_boolean(test)?;
                self.unify(results)?
            }
            ("bool_and" | "bool_or", [test]) => {
                self.require_boolean(test).map(|()| Type::Condition)?
            }
            ("lag" | "lead", [value, _, default]) => self.unify([value, default])?,
            (
                "sum" | "abs" | "trunc" | "lag" | "lead" | "first_value" | "last_value"
                | "nth_value" | "likely" | "unlikely",
                [first, ..],
            ) => self.unify([first])?,
            ("substr" | "substring", [first, ..]) if first.ty == Type::Of(Kind::Blob) => first.ty,
            _ => result_type(name),
        })
    }

    /// Translates a window's name or definition.
    pub(super) fn window(&mut self) -> Result<String> {
        if !self.input.take("(") {
            return Ok(self.input.next()?.text.clone());
        }
        let base = self.input.next_if(|it| {
            it.is_name() && !it.is_any(&["partition", "order", "rows", "range", "groups"])
        });
        let mut sql = base.map(|it| it.text.clone()).unwrap_or_default();
        if self.input.take("partition by") {
            sql += &format!(" PARTITION BY {}", joined(&self.list(Self::expression)?));
        }
        if self.input.take("order by") {
            sql += &self.order_by(&[])?;
        }
        while !self.input.take(")") {
            sql.push(' ');
            if let Some(word) = self.input.take_any(&FRAME_WORDS) {
                sql += word;
            } else {
                let mut offset = self.above(Precedence::And)?;
                self.resolve(&mut offset, INTEGER)?;
                sql += &offset.sql;
            }
        }
        Ok(format!("({sql})"))
    }
}
