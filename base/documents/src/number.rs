//! Numbers as text: recognizes each format's number syntax and converts it to JSON's. Nothing is rounded,
//! however many digits there are.

/// Maximum number of hexadecimal, octal or binary digits that are converted to decimal. The
/// conversion takes quadratic time; a longer number has no JSON form.
const RADIX_DIGITS_MAX: usize = 1024;

/// Whether the text is a valid JSON number.
pub fn is_json(text: &str) -> bool {
    let rest = text.strip_prefix('-').unwrap_or(text);
    let integer_part = digits(rest);
    let no_zeros = integer_part == 1 || !rest.starts_with('0');
    integer_part > 0 && no_zeros && is_rest_of_float(&rest[integer_part..], 1)
}

fn digits(text: &str) -> usize {
    text.bytes().take_while(u8::is_ascii_digit).count()
}

/// Whether `rest` may follow the integer digits: an optional fraction of at least `fraction_min` digits, then
/// an optional exponent.
fn is_rest_of_float(rest: &str, fraction_min: usize) -> bool {
    let rest = match rest.strip_prefix('.') {
        Some(fraction) if digits(fraction) < fraction_min => return false,
        Some(fraction) => &fraction[digits(fraction)..],
        None => rest,
    };
    let Some(exponent) = rest.strip_prefix(['e', 'E']) else {
        return rest.is_empty();
    };
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    !exponent.is_empty() && digits(exponent) == exponent.len()
}

/// Whether YAML 1.2 reads a plain scalar as a number, and YAML 1.1 does not read it as a different number.
pub(crate) fn is_yaml(text: &str) -> bool {
    if is_infinite(text) || hexadecimal(text).is_some() {
        return true;
    }
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    let integer_part = digits(rest);
    let has_digits = integer_part > 0 || rest.strip_prefix('.').is_some_and(|it| digits(it) > 0);
    has_digits
        && (integer_part == 1 || !rest.starts_with('0'))
        && is_rest_of_float(&rest[integer_part..], 0)
}

fn is_infinite(text: &str) -> bool {
    let rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    matches!(rest, ".inf" | ".Inf" | ".INF") || matches!(text, ".nan" | ".NaN" | ".NAN")
}

fn hexadecimal(text: &str) -> Option<&str> {
    let hex = text.strip_prefix("0x")?;
    let all = !hex.is_empty() && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    all.then_some(hex)
}

/// Converts a YAML or TOML number to JSON syntax. Returns `None` if JSON cannot represent it (`.inf`) or the
/// text is not a number.
pub fn to_json(text: &str) -> Option<String> {
    if is_json(text) {
        return Some(text.to_owned());
    }
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2)] {
        if let Some(digits) = text.strip_prefix(prefix) {
            return decimal(digits, radix);
        }
    }
    let (sign, rest) = match text.strip_prefix('-') {
        Some(rest) => ("-", rest),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    if !rest.trim_start_matches('.').starts_with(|one: char| one.is_ascii_digit()) {
        return None;
    }
    let (integer_part, rest) = rest.split_at(digits(rest));
    let integer_part = if integer_part.is_empty() { "0" } else { integer_part };
    let rest = match rest.strip_prefix('.') {
        Some(fraction) if digits(fraction) == 0 => format!(".0{fraction}"),
        Some(_) | None => rest.to_owned(),
    };
    Some(format!("{sign}{integer_part}{rest}")).filter(|text| is_json(text))
}

/// Converts digits of another radix to decimal. Returns `None` above [`RADIX_DIGITS_MAX`] digits.
fn decimal(digits: &str, radix: u32) -> Option<String> {
    /// A limb holds nine decimal digits, so a limb times seven hexadecimal digits fits 64 bits.
    const LIMB: u64 = 1_000_000_000;
    if digits.len() > RADIX_DIGITS_MAX {
        return None;
    }
    // The least significant limb comes first.
    let mut limbs: Vec<u64> = vec![0];
    for chunk in digits.as_bytes().chunks(7) {
        let (mut factor, mut carry) = (1, 0);
        for digit in chunk {
            factor *= u64::from(radix);
            carry = carry * u64::from(radix) + u64::from(char::from(*digit).to_digit(radix)?);
        }
        for limb in &mut limbs {
            let value = *limb * factor + carry;
            (*limb, carry) = (value % LIMB, value / LIMB);
        }
        if carry > 0 {
            limbs.push(carry);
        }
    }
    let highest = limbs.pop()?.to_string();
    let lower = limbs.iter().rev().map(|limb| format!("{limb:09}"));
    Some(std::iter::once(highest).chain(lower).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_all_their_digits() {
        for (text, expected) in [
            ("0", Some("0")),
            ("-0", Some("-0")),
            ("1.20", Some("1.20")),
            ("1e10", Some("1e10")),
            ("100000000000000000000000000001", Some("100000000000000000000000000001")),
            ("+12", Some("12")),
            (".5", Some("0.5")),
            ("-1.", Some("-1.0")),
            ("1.e3", Some("1.0e3")),
            ("0x1F", Some("31")),
            ("0xffffffffffffffffffff", Some("1208925819614629174706175")),
            ("0x3b9aca00", Some("1000000000")),
            ("0x000000000", Some("0")),
            ("0o17", Some("15")),
            (".inf", None),
            ("-.inf", None),
            (".nan", None),
            ("", None),
            (".", None),
            ("-", None),
            ("1a", None),
        ] {
            assert_eq!(to_json(text).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn plain_scalar_is_a_number_only_if_yaml_versions_agree() {
        for text in
            ["0", "5432", "-1", "+1", "1.20", "0.5", ".5", "1.", "1e10", "0x1F", ".inf", ".NaN"]
        {
            assert!(is_yaml(text), "{text}");
        }
        for text in [
            "01234", "0640", "00", "-007", "0o17", "1_000", "1:20", "0b1", "1.2.3", "", ".", "+",
            "e3", "0x", "1e", "12e",
        ] {
            assert!(!is_yaml(text), "{text}");
        }
    }
}
