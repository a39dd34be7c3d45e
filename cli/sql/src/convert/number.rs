//! Strict number parsing and checked arithmetic. SQLite reads any text as a number, and rounds integers that
//! overflow.

use std::cmp::Ordering;

use super::invalid;
use crate::error::SqlError;
use crate::value::Cell;

/// Whether the text is an integer of any length, without leading zeros.
pub(crate) fn is_integer(text: &str) -> bool {
    let digits = text.strip_prefix('-').unwrap_or(text);
    text == "0"
        || matches!(digits.as_bytes(), [b'1'..=b'9', rest @ ..] if rest.iter().all(u8::is_ascii_digit))
}

/// Whether the text is an integer outside the range of `i64`.
pub(crate) fn is_long_integer(text: &str) -> bool {
    is_integer(text) && text.parse::<i64>().is_err()
}

/// The error for an operation that would round an integer.
pub(crate) fn too_long(digits: &str) -> SqlError {
    let digits: String = digits.chars().take(40).collect();
    SqlError::Data(format!(
        "the integer {digits} does not fit in 64 bits and would be rounded; \
         value ->> 'name' reads its digits, and ::float8 rounds them"
    ))
}

/// Parses a number. An integer outside the range of `i64` is returned as text.
pub(crate) fn parse(text: &str) -> Option<Cell> {
    let text = text.trim_ascii();
    if let Ok(integer) = text.parse() {
        return Some(Cell::Integer(integer));
    }
    let real = text.parse::<f64>().ok().filter(|real| !real.is_nan())?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = whole.trim_start_matches(['+', '-', '0']);
    let is_exact = real.abs() < (1_u64 << f64::MANTISSA_DIGITS) as f64;
    if is_exact || !is_integer(digits) || fraction.bytes().any(|byte| byte != b'0') {
        return Some(Cell::Real(real));
    }
    let long = |_| Cell::Text(format!("{}{digits}", if real < 0.0 { "-" } else { "" }));
    Some(whole.parse().map_or_else(long, Cell::Integer))
}

/// Converts a cell to NULL, an integer or a real. Fails for text that is not exactly such a number.
pub(crate) fn to_number(cell: Cell) -> Result<Cell, SqlError> {
    match &cell {
        Cell::Null | Cell::Integer(_) | Cell::Real(_) => Ok(cell),
        Cell::Text(text) => match parse(text) {
            Some(Cell::Text(digits)) => Err(too_long(&digits)),
            number => number.ok_or_else(|| invalid(&cell, "number")),
        },
        Cell::Bytes(_) => Err(invalid(&cell, "number")),
    }
}

/// Applies `+`, `-`, `*`, `/` or `%`. As in SQLite, division by zero is NULL.
pub(crate) fn calculate(left: Cell, operator: &str, right: Cell) -> Result<Cell, SqlError> {
    let (left, right) = (to_number(left)?, to_number(right)?);
    let (Some(one), Some(other)) = (as_real(&left), as_real(&right)) else {
        return Ok(Cell::Null);
    };
    if other == 0.0 && matches!(operator, "/" | "%") {
        return Ok(Cell::Null);
    }
    if let (Cell::Integer(one), Cell::Integer(other)) = (left, right) {
        let result = match operator {
            "+" => one.checked_add(other),
            "-" => one.checked_sub(other),
            "*" => one.checked_mul(other),
            "/" => one.checked_div(other),
            _ => Some(one.wrapping_rem(other)),
        };
        let overflow =
            || SqlError::Data(format!("{one} {operator} {other} does not fit in 64 bits"));
        return result.map(Cell::Integer).ok_or_else(overflow);
    }
    Ok(Cell::Real(match operator {
        "+" => one + other,
        "-" => one - other,
        "*" => one * other,
        "/" => one / other,
        _ => one % other,
    }))
}

fn as_real(cell: &Cell) -> Option<f64> {
    match cell {
        Cell::Integer(integer) => Some(*integer as f64),
        Cell::Real(real) => Some(*real),
        _ => None,
    }
}

/// Rounds half away from zero to `scale` decimal places, as Postgres rounds `numeric`.
pub(crate) fn round(cell: Cell, scale: i32) -> Result<Cell, SqlError> {
    let number = to_number(cell)?;
    if matches!(number, Cell::Integer(_)) && scale >= 0 {
        return Ok(number);
    }
    // Shifting the decimal text keeps 1.005 a tie, which multiplying by 100 does not.
    let shift =
        |real: f64, by: i32| format!("{real}e{by}").parse().ok().filter(|it: &f64| it.is_finite());
    let rounded = as_real(&number)
        .and_then(|real| shift(shift(real, scale)?.round(), scale.saturating_neg()));
    Ok(rounded.map_or(number, |real| Cell::Real(real + 0.0)))
}

/// The order of `numeric` values, which are text. Text that is not a number sorts last.
pub(crate) fn compare(one: &str, other: &str) -> Ordering {
    let real = |text: &str| text.parse::<f64>().ok().filter(|real| !real.is_nan());
    let nearest = match (real(one), real(other)) {
        (Some(left), Some(right)) if left == right => left,
        (Some(left), Some(right)) => return left.total_cmp(&right),
        (left, right) => return (left.is_none(), one).cmp(&(right.is_none(), other)),
    };
    let magnitude = |text: &str| {
        let digits =
            if is_integer(text) { text.to_owned() } else { format!("{:.0}", nearest + 0.0) };
        (digits.len(), digits)
    };
    let order = magnitude(one).cmp(&magnitude(other));
    if nearest < 0.0 { order.reverse() } else { order }
}
