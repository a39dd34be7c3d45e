//! Lossless parsing of numbers of any size, with or without a fraction.
//!
//! Checkers compare values, so two numbers must be equal exactly when they have the same numeric value.
//! Integers that fit are stored as `i64`; all other numbers are stored as text in a canonical form.

use crate::value::Value;

/// Maximum zeros written at the end of a number or after its decimal point. More use an exponent.
const ZEROS_WRITTEN_MAX: i64 = 30;

/// Parses a JSON number, or an EDN number without its suffix: `-12`, `1.50`, `6.02e23`. Returns `None`
/// if the text is not a number or its exponent exceeds 32 bits.
pub(crate) fn decimal(text: &str) -> Option<Value> {
    let (negative, unsigned) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text),
    };
    let (mantissa, exponent) = match unsigned.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, i64::from(exponent.parse::<i32>().ok()?)),
        None => (unsigned, 0),
    };
    let (whole, fraction) = match mantissa.split_once('.') {
        Some((whole, fraction)) => (whole, Some(fraction)),
        None => (mantissa, None),
    };
    let is_number = is_integer(whole) && fraction.is_none_or(is_digits);
    if !is_number {
        return None;
    }
    if let (None, 0, Ok(number)) = (fraction, exponent, text.parse()) {
        return Some(Value::Int(number));
    }
    let fraction = fraction.unwrap_or_default();
    let digits = format!("{whole}{fraction}");
    let digits = digits.trim_start_matches('0');
    let significant = digits.trim_end_matches('0');
    let dropped = (digits.len() - significant.len()) as i64;
    let exponent = exponent - fraction.len() as i64 + dropped;
    if significant.is_empty() {
        return Some(Value::Int(0));
    }
    let sign = if negative { "-" } else { "" };
    let canonical = format!("{sign}{}", canonical(significant, exponent));
    Some(match canonical.parse() {
        Ok(number) => Value::Int(number),
        Err(_) => Value::Number(canonical.into()),
    })
}

/// Formats `digits` times ten to the `exponent` in canonical form.
fn canonical(digits: &str, exponent: i64) -> String {
    if (0..=ZEROS_WRITTEN_MAX).contains(&exponent) {
        return format!("{digits}{}", "0".repeat(exponent as usize));
    }
    let point = digits.len() as i64 + exponent;
    if exponent < 0 && point > 0 {
        let (whole, fraction) = digits.split_at(point as usize);
        return format!("{whole}.{fraction}");
    }
    if exponent < 0 && point >= -ZEROS_WRITTEN_MAX {
        return format!("0.{}{digits}", "0".repeat(-point as usize));
    }
    format!("{digits}e{exponent}")
}

/// Parses a hexadecimal integer such as `0x1f`, which Clojure uses for object addresses.
pub(crate) fn hexadecimal(text: &str) -> Option<Value> {
    let digits = text.strip_prefix("0x")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    decimal(&number.to_string())
}

/// Parses a Clojure ratio such as `1/3`.
pub(crate) fn ratio(text: &str) -> Option<Value> {
    let (numerator, denominator) = text.split_once('/')?;
    let whole = is_integer(numerator.strip_prefix('-').unwrap_or(numerator));
    (whole && is_integer(denominator) && denominator != "0").then(|| Value::Number(text.into()))
}

/// Whether `text` is digits without a leading zero, which some parsers read as octal and others ignore.
fn is_integer(text: &str) -> bool {
    is_digits(text) && (text == "0" || !text.starts_with('0'))
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, expected: &str) {
        let number = decimal(text).map(|number| number.to_string());
        assert_eq!(number.as_deref(), Some(expected), "{text}");
    }

    #[test]
    fn numerically_equal_values_are_equal() {
        for (one, other) in [
            ("1", "1.0"),
            ("100", "1e2"),
            ("-0", "0"),
            ("0.10", "1E-1"),
            ("9223372036854775808", "9223372036854775808.0"),
            ("1e21", "1000000000000000000000"),
            ("1.5e300", "15e299"),
            ("1e-300", "0.1E-299"),
        ] {
            assert_eq!(decimal(one), decimal(other), "{one} and {other}");
            assert!(decimal(one).is_some(), "{one}");
        }
    }

    #[test]
    fn numbers_that_differ_by_one_differ() {
        for (one, other) in [
            ("9223372036854775807", "9223372036854775808"),
            ("9223372036854775808", "9223372036854775809"),
            ("100000000000000000001", "100000000000000000002"),
            ("-9223372036854775809", "-9223372036854775810"),
            ("0.1", "0.1000000000000000000001"),
            ("1e400", "1e401"),
            ("1", "-1"),
        ] {
            assert_ne!(decimal(one), decimal(other), "{one} and {other}");
        }
    }

    #[test]
    fn numbers_display_in_canonical_form() {
        check("12345678901234567890", "12345678901234567890");
        check("-12.50", "-12.5");
        check("0.001", "0.001");
        check("1e3", "1000");
        check("6.02e123", "602e121");
    }

    #[test]
    fn invalid_numbers_are_rejected() {
        for text in ["", "-", "+1", "01", "1.", ".5", "1e", "0x10", "1_000", "--1", "1e99999999999"]
        {
            assert_eq!(decimal(text), None, "{text}");
        }
        assert_eq!(ratio("1/0"), None);
        assert!(ratio("-1/3").is_some());
    }
}
