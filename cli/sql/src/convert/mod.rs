//! Conversions between types. A value that has no equivalent in the target type is an error. No I/O.

pub(crate) mod json;
pub(crate) mod number;
pub(crate) mod time;

use self::time::Time;
use crate::error::SqlError;
use crate::value::{Cell, Kind, is_exact_as_real, parse_boolean, parse_bytea};

/// 2^63, the smallest real above the range of `i64`.
pub(crate) const INTEGER_END: f64 = -(i64::MIN as f64);

/// The error for a value that is not valid for a type.
pub(crate) fn invalid(cell: &Cell, expected: &str) -> SqlError {
    let excerpt: String = cell.to_string().chars().take(60).collect();
    SqlError::Data(format!("`{}` is not a {expected}", excerpt.escape_debug()))
}

/// Casts a cell as Postgres does. `numeric` gives a real, unless that would round an integer.
pub(crate) fn cast(cell: Cell, kind: Kind) -> Result<Cell, SqlError> {
    let converted = match (kind, &cell) {
        (_, Cell::Null)
        | (Kind::Text, Cell::Text(_))
        | (Kind::Integer, Cell::Integer(_))
        | (Kind::Real | Kind::Numeric, Cell::Real(_))
        | (Kind::Blob, Cell::Bytes(_)) => return Ok(cell),
        (Kind::Text, _) => Some(Cell::Text(cell.to_string())),
        (Kind::Boolean, Cell::Integer(integer)) => Some(Cell::Integer((*integer != 0).into())),
        (Kind::Boolean, Cell::Text(text)) => {
            parse_boolean(text.trim()).map(|it| Cell::Integer(it.into()))
        }
        (Kind::Integer, Cell::Real(real)) => {
            (real.abs() < INTEGER_END).then(|| Cell::Integer(real.round_ties_even() as i64))
        }
        (Kind::Integer | Kind::Numeric, Cell::Text(_)) => {
            return cast(number::to_number(cell)?, kind);
        }
        (Kind::Numeric, Cell::Integer(integer)) if !is_exact_as_real(*integer) => return Ok(cell),
        (Kind::Real | Kind::Numeric, Cell::Integer(integer)) => Some(Cell::Real(*integer as f64)),
        (Kind::Real, Cell::Text(text)) => {
            text.trim().parse().ok().filter(|real: &f64| !real.is_nan()).map(Cell::Real)
        }
        (Kind::Blob, Cell::Text(text)) => {
            Some(Cell::Bytes(parse_bytea(text).unwrap_or_else(|| text.clone().into_bytes())))
        }
        (Kind::Uuid, Cell::Text(text)) => parse_uuid(text).map(|it| Cell::Text(format_uuid(it))),
        (_, Cell::Text(text)) if kind.is_time() => {
            Time::parse(text).and_then(|time| time.format(kind)).map(Cell::Text)
        }
        _ => None,
    };
    converted.ok_or_else(|| {
        let format = if kind.is_time() { " in ISO 8601 format" } else { "" };
        invalid(&cell, &format!("{}{format}", kind.name()))
    })
}

/// Parses 32 hexadecimal digits, with optional hyphens and braces.
pub(crate) fn parse_uuid(text: &str) -> Option<u128> {
    let digits = text.trim_matches(['{', '}']).replace('-', "");
    u128::from_str_radix(&digits, 16)
        .ok()
        .filter(|_| digits.len() == 32 && !digits.starts_with('+'))
}

pub(crate) fn format_uuid(uuid: u128) -> String {
    let hex = format!("{uuid:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Maximum number of elements in an array constant or parameter.
pub(crate) const ARRAY_MAX_ELEMENTS: usize = 100_000;

/// Parses a one-dimensional Postgres array, such as `{1,NULL,"a b"}`, into texts and NULLs.
pub(crate) fn parse_array(text: &str) -> Option<Vec<Cell>> {
    let mut rest = text.trim().strip_prefix('{')?.strip_suffix('}')?.trim_ascii();
    let mut elements = Vec::new();
    while !rest.is_empty() && elements.len() < ARRAY_MAX_ELEMENTS {
        if !elements.is_empty() {
            rest = rest.strip_prefix(',')?.trim_ascii();
        }
        if let Some(quoted) = rest.strip_prefix('"') {
            let (mut chars, mut element) = (quoted.chars(), String::new());
            loop {
                match chars.next()? {
                    '"' => break,
                    '\\' => element.push(chars.next()?),
                    other => element.push(other),
                }
            }
            elements.push(Cell::Text(element));
            rest = chars.as_str().trim_ascii();
        } else {
            let (element, after) =
                rest.split_at(rest.find([',', '{', '"', '\\']).unwrap_or(rest.len()));
            elements.push(match element.trim_ascii() {
                "" => return None,
                word if word.eq_ignore_ascii_case("null") => Cell::Null,
                word => word.into(),
            });
            rest = after;
        }
    }
    rest.is_empty().then_some(elements)
}
