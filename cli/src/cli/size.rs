//! Parses human-readable sizes.

/// Parses a byte count from an integer with an optional unit: `KiB` to `TiB`, or `Ki` to `Ti` as in kubectl.
/// `kB` to `TB` are powers of 1,000.
///
/// # Errors
///
/// The text is malformed, or the value does not fit in `T`.
pub(super) fn parse<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let number = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = text[number.len()..].to_ascii_lowercase();
    let (prefix, base) = match unit.strip_suffix("ib").or(unit.strip_suffix('i')) {
        Some(prefix) if !prefix.is_empty() => (Some(prefix), 1024_u64),
        _ if unit.is_empty() => (Some(""), 1),
        _ => (unit.strip_suffix('b'), 1000),
    };
    let mut powers = (0..).zip(["", "k", "m", "g", "t"]);
    let power = powers.find(|(_, known)| Some(*known) == prefix);
    let (Ok(number), Some((power, _))) = (number.trim_end().parse::<u64>(), power) else {
        return Err("expected bytes, or an integer with a unit, such as 512MiB or 2GB".to_owned());
    };
    let bytes = number.checked_mul(base.pow(power));
    let bytes = bytes.and_then(|bytes| T::try_from(bytes).ok());
    bytes.ok_or_else(|| "size is too large".to_owned())
}

/// Like [`parse`], with a minimum of `MIN_BYTES`.
///
/// # Errors
///
/// As [`parse`], or if the value is below the minimum.
pub(super) fn parse_at_least<const MIN_BYTES: u64>(text: &str) -> Result<u64, String> {
    let bytes = Some(parse(text)?).filter(|bytes| *bytes >= MIN_BYTES);
    bytes
        .ok_or_else(|| format!("size is less than {}", crate::cli::output::table::bytes(MIN_BYTES)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_rejects_ambiguous_sizes() {
        let sizes = [
            ("0", 0),
            ("7B", 7),
            ("2kB", 2_000),
            ("3 MiB", 3 << 20),
            ("1Gi", 1 << 30),
            ("5gb", 5_000_000_000),
        ];
        for (text, bytes) in sizes {
            assert_eq!(parse::<u64>(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "1G", "1i", "1.5GB", "-1", "1PB", "20000000TiB"] {
            assert!(parse::<u64>(text).is_err(), "{text}");
        }
        assert!(parse::<u32>("4GiB").is_err() && parse_at_least::<1>("0kB").is_err());
    }
}
