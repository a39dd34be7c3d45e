//! SQL functions that SQLite lacks, including those that `text::dialect` emits for Postgres operators and
//! casts.

use regex_lite::Regex;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, Error};

use crate::value::{Cell, parse_boolean, parse_bytea};

/// Flags for functions whose result depends only on their arguments.
pub(crate) const PURE: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_DETERMINISTIC)
    .union(FunctionFlags::SQLITE_INNOCUOUS);

pub(crate) fn register(database: &Connection) -> rusqlite::Result<()> {
    database.create_scalar_function("regexp", 2, PURE, |call| matches(call, str::to_owned))?;
    database.create_scalar_function("match", 2, PURE, ilike)?;
    database.create_scalar_function("to_boolean", 1, PURE, |call| {
        let text = text(call, 0);
        text.map(|text| {
            parse_boolean(&text).ok_or_else(|| function_error(format!("`{text}` is not a boolean")))
        })
        .transpose()
    })?;
    database.create_scalar_function("to_bytea", 1, PURE, |call| {
        Ok(match call.get_raw(0) {
            ValueRef::Null => None,
            ValueRef::Blob(bytes) => Some(bytes.to_vec()),
            ValueRef::Text(bytes) => {
                let hex = str::from_utf8(bytes).ok().and_then(parse_bytea);
                Some(hex.unwrap_or_else(|| bytes.to_vec()))
            }
            ValueRef::Integer(_) | ValueRef::Real(_) => {
                return Err(function_error("cannot cast a number to bytea"));
            }
        })
    })?;
    database.create_scalar_function("split_part", 3, PURE, split_part)
}

/// The nth part of a string, counting from 1, or from the end if negative. Empty if there are too few parts.
fn split_part(call: &mut Context<'_>) -> rusqlite::Result<Value> {
    let (Some(whole), Some(separator), Some(number)) =
        (text(call, 0), text(call, 1), call.get::<Option<i64>>(2)?)
    else {
        return Ok(Value::Null);
    };
    if number == 0 || separator.is_empty() {
        return Err(function_error(
            "split_part needs a separator, and counts from 1",
        ));
    }
    let part = quorate_types::query::split_part(whole.as_bytes(), separator.as_bytes(), number);
    Ok(Value::Text(String::from_utf8_lossy(part).into_owned()))
}

/// `LIKE`, but case-insensitive for ASCII letters.
fn ilike(call: &mut Context<'_>) -> rusqlite::Result<Option<bool>> {
    matches(call, |pattern| {
        let parts = pattern.chars().map(|c| match c {
            '%' => ".*".to_owned(),
            '_' => ".".to_owned(),
            _ => regex_lite::escape(&c.to_string()),
        });
        format!("(?is)^{}$", parts.collect::<String>())
    })
}

/// Whether the second argument matches the regular expression that `expression` builds from the first.
fn matches(
    call: &mut Context<'_>,
    expression: fn(&str) -> String,
) -> rusqlite::Result<Option<bool>> {
    let (Some(pattern), Some(subject)) = (text(call, 0), text(call, 1)) else {
        return Ok(None);
    };
    let regex = call.get_or_create_aux(0, |_| Regex::new(&expression(&pattern)))?;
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
    Error::UserFunctionError(text.into().into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::text::Statement;

    fn check(expression: &str, expected: &str) {
        let database = Connection::open_in_memory().unwrap();
        register(&database).unwrap();
        let sql = Statement::generated(&format!("SELECT {expression}"))
            .sql(&[])
            .unwrap();
        let found = database.query_row(&sql, [], |row| Ok(Cell::from(row.get_ref(0)?).to_string()));
        assert_eq!(
            found.unwrap_or_else(|error| error.to_string()),
            expected,
            "{expression}"
        );
    }

    #[test]
    fn operators_and_casts_match_postgres() {
        check("'Anna.B' ILIKE 'an_a.%'", "1");
        check("'Annaxb' ILIKE 'an_a.%'", "0");
        check("'host-12' ~ '-[0-9]+$'", "1");
        check("'ABC' ~* 'b'", "1");
        check("NULL !~ 'b'", "");
        check("'Yes'::boolean", "1");
        check("'maybe'::boolean", "`maybe` is not a boolean");
        check(r"'\x00ff'::bytea", r"\x00ff");
        check(
            "split_part('a/b/c', '/', 2) || split_part('a/b/c', '/', -1)",
            "bc",
        );
        check("split_part('a', '/', 2)", "");
    }
}
