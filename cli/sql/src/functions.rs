//! SQL functions that SQLite lacks, including those that `text::translate` emits for Postgres operators and
//! casts.

use regex_lite::Regex;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error};

use crate::convert::{cast, invalid, json, number};
use crate::error::{DATA_MARK, SqlError};
use crate::value::{Cell, Kind};

/// Flags for functions whose result depends only on their arguments.
pub(crate) const PURE: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_DETERMINISTIC)
    .union(FunctionFlags::SQLITE_INNOCUOUS);

pub(crate) fn register(database: &Connection) -> rusqlite::Result<()> {
    register_conversions(database)?;
    database.create_collation("by_value", number::compare)?;
    database.create_scalar_function("calculate", 3, PURE, |call| {
        let operator = call.get_raw(1).as_str()?;
        output(number::calculate(call.get_raw(0).into(), operator, call.get_raw(2).into()))
    })?;
    // SQLite's `round` ignores a negative scale, and loses digits of large integers.
    let round = |cell, scale| cast(number::round(cell, scale)?, Kind::Numeric);
    unary(database, "round", move |cell| round(cell, 0))?;
    database.create_scalar_function("round", 2, PURE, move |call| {
        let scale: Option<i32> = call.get(1)?;
        output(scale.map_or(Ok(Cell::Null), |scale| round(call.get_raw(0).into(), scale)))
    })?;
    unary(database, "trunc", |cell| {
        Ok(match number::to_number(cell)? {
            Cell::Real(real) => Cell::Real(real.trunc()),
            other => other,
        })
    })?;
    // SQLite's `lower` and `upper` change only ASCII letters.
    for (name, change) in [("lower", lower as fn(char) -> char), ("upper", upper)] {
        database.create_scalar_function(name, 1, PURE, move |call| {
            Ok(text(call, 0).map(|text| text.chars().map(change).collect::<String>()))
        })?;
    }
    database.create_scalar_function("regexp", 2, PURE, |call| matches(call, false))?;
    database.create_scalar_function("regexp_ignoring_case", 2, PURE, |call| matches(call, true))?;
    database.create_scalar_function("split_part", 3, PURE, split_part)
}

fn register_conversions(database: &Connection) -> rusqlite::Result<()> {
    for kind in Kind::ALL {
        unary(database, &format!("cast_{}", kind.postgres().name()), move |cell| cast(cell, kind))?;
    }
    unary(database, "to_number", number::to_number)?;
    unary(database, "number_if_valid", |cell| {
        Ok(match &cell {
            Cell::Text(text) => number::parse(text).unwrap_or(cell),
            _ => cell,
        })
    })?;
    unary(database, "to_truth", |cell| {
        number::to_number(cell.clone()).or_else(|_| cast(cell, Kind::Boolean))
    })?;
    unary(database, "boolean_text", |cell| {
        Ok(match cell {
            Cell::Integer(0) => "false".into(),
            Cell::Integer(1) => "true".into(),
            other => cast(other, Kind::Text)?,
        })
    })?;
    unary(database, "json_scalar", |cell| Ok(json::scalar(&cell.to_string())))?;
    unary(database, "json_text", |cell| {
        Ok(match &cell {
            Cell::Text(json) if json.starts_with(['"', 'n']) => json::scalar(json),
            _ => cell,
        })
    })?;
    unary(database, "numeric_text", |cell| {
        Ok(match cell {
            Cell::Real(real) if real.fract() == 0.0 => Cell::Text(format!("{:.0}", real + 0.0)),
            other => other,
        })
    })?;
    unary(database, "json_exact", |cell| match json::find_long_integer(&cell.to_string()) {
        Some(digits) => Err(number::too_long(digits)),
        None => Ok(cell),
    })?;
    unary(database, "json_canonical", |cell| {
        json::canonical(&cell.to_string())
            .map(Cell::Text)
            .ok_or_else(|| invalid(&cell, "JSON value; ->> reads a member as text"))
    })
}

/// Registers a function of one argument that maps NULL to NULL.
fn unary(
    database: &Connection,
    name: &str,
    function: impl Fn(Cell) -> Result<Cell, SqlError> + Send + 'static,
) -> rusqlite::Result<()> {
    database.create_scalar_function(name, 1, PURE, move |call| match call.get_raw(0) {
        ValueRef::Null => Ok(Value::Null),
        value => output(function(value.into())),
    })
}

fn output(result: Result<Cell, SqlError>) -> rusqlite::Result<Value> {
    result.map(Value::from).map_err(|error| function_error(error.to_string()))
}

fn lower(c: char) -> char {
    c.to_lowercase().next().unwrap_or(c)
}

/// As in Postgres, a letter without a single uppercase form, such as `ß`, is unchanged.
fn upper(c: char) -> char {
    let mut upper = c.to_uppercase();
    upper.next().filter(|_| upper.len() == 0).unwrap_or(c)
}

/// The nth part of a string, counting from 1, or from the end if negative. Empty if there are too few parts.
fn split_part(call: &mut Context<'_>) -> rusqlite::Result<Value> {
    let (Some(whole), Some(separator), Some(number)) =
        (text(call, 0), text(call, 1), call.get::<Option<i64>>(2)?)
    else {
        return Ok(Value::Null);
    };
    if number == 0 || separator.is_empty() {
        return Err(function_error("split_part needs a separator, and counts from 1"));
    }
    let part = quorate_types::query::split_part(whole.as_bytes(), separator.as_bytes(), number);
    Ok(Value::Text(String::from_utf8_lossy(part).into_owned()))
}

/// Whether the second argument matches the regular expression in the first.
fn matches(call: &mut Context<'_>, ignores_case: bool) -> rusqlite::Result<Option<bool>> {
    let (Some(mut pattern), Some(mut subject)) = (text(call, 0), text(call, 1)) else {
        return Ok(None);
    };
    if ignores_case {
        // The flag covers only ASCII letters.
        let fold = |text: &str| -> String {
            text.chars().map(|c| if c.is_ascii() { c } else { lower(c) }).collect()
        };
        (pattern, subject) = (format!("(?i){}", fold(&pattern)), fold(&subject));
    }
    let regex = call.get_or_create_aux(0, |_| Regex::new(&format!("(?s){pattern}")))?;
    Ok(Some(regex.is_match(&subject)))
}

fn text(call: &Context<'_>, argument: usize) -> Option<String> {
    match call.get_raw(argument) {
        ValueRef::Null => None,
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
            Some(String::from_utf8_lossy(bytes).into())
        }
        number => Some(Cell::from(number).to_string()),
    }
}

fn function_error(text: impl Into<String>) -> Error {
    Error::UserFunctionError(format!("{DATA_MARK}{}", text.into()).into())
}
