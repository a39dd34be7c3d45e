//! Converts between the Postgres binary and text formats of values. No I/O.

use bytes::Buf;
use chrono::TimeDelta;

use crate::convert::time::{EPOCH, Time};
use crate::convert::{ARRAY_MAX_ELEMENTS, format_uuid, parse_uuid};
use crate::text::kind_of_type;
use crate::value::{Cell, Kind};

/// The sign field of a negative `numeric`.
const NEGATIVE: i16 = 0x4000;
/// Maximum weight of a `numeric` parameter, in groups of four digits. Larger ones exceed a double's range.
const WEIGHT_MAX: u16 = 80;

/// Converts a binary value of the named type to text. Returns `None` if it is invalid or unsupported.
pub(super) fn to_text(bytes: &[u8], type_name: &str) -> Option<String> {
    let time = |since: TimeDelta| {
        let local = EPOCH.checked_add_signed(since)?;
        Time { local, offset: None }.format(kind_of_type(type_name)?)
    };
    Some(match type_name {
        "bool" => (u8::from_be_bytes(bytes.try_into().ok()?) != 0).to_string(),
        "int2" => i16::from_be_bytes(bytes.try_into().ok()?).to_string(),
        "int4" => i32::from_be_bytes(bytes.try_into().ok()?).to_string(),
        "oid" => u32::from_be_bytes(bytes.try_into().ok()?).to_string(),
        "int8" => i64::from_be_bytes(bytes.try_into().ok()?).to_string(),
        "float4" => Cell::Real(f32::from_be_bytes(bytes.try_into().ok()?).into()).to_string(),
        "float8" => Cell::Real(f64::from_be_bytes(bytes.try_into().ok()?)).to_string(),
        "numeric" => numeric_to_text(bytes)?,
        "bytea" => Cell::Bytes(bytes.to_vec()).to_string(),
        "uuid" => format_uuid(u128::from_be_bytes(bytes.try_into().ok()?)),
        "date" => time(TimeDelta::try_days(i32::from_be_bytes(bytes.try_into().ok()?).into())?)?,
        "timestamp" | "timestamptz" => {
            time(TimeDelta::microseconds(i64::from_be_bytes(bytes.try_into().ok()?)))?
        }
        "jsonb" => to_text(bytes.strip_prefix(&[1])?, "json")?,
        "text" | "varchar" | "bpchar" | "name" | "json" => str::from_utf8(bytes).ok()?.to_owned(),
        _ => array_to_text(bytes, type_name.strip_prefix('_')?)?,
    })
}

/// A `numeric` has a header and digits in base 10,000, of which the first has the exponent `weight`.
fn numeric_to_text(mut bytes: &[u8]) -> Option<String> {
    let mut next = || bytes.try_get_i16().ok();
    let (count, weight, sign, _scale) = (next()?, next()?, next()?, next()?);
    let digits = (0..count).map(|_| next().filter(|it| (0..10_000).contains(it)));
    let digits: Vec<i16> = digits.collect::<Option<_>>()?;
    if !matches!(sign, 0 | NEGATIVE) || weight.unsigned_abs() > WEIGHT_MAX {
        return None;
    }
    let mut text = String::from(if sign == NEGATIVE { "-" } else { "" });
    let (count, weight) = (i32::from(count), i32::from(weight));
    for at in weight.min(0)..count.max(weight + 1) {
        let digit = usize::try_from(at).ok().and_then(|at| digits.get(at));
        text += &format!("{}{:04}", if at == weight + 1 { "." } else { "" }, digit.unwrap_or(&0));
    }
    Some(text)
}

fn array_to_text(mut bytes: &[u8], element_type: &str) -> Option<String> {
    let mut next = || bytes.try_get_u32().ok();
    let (dimensions, _has_nulls, _element_oid) = (next()?, next()?, next()?);
    let (count, _lower_bound) = match dimensions {
        0 => (0, 1),
        1 => (next()? as usize, next()?),
        _ => return None,
    };
    let mut elements = Vec::new();
    // The parser of the text reports an array that is too long.
    for _ in 0..count.min(ARRAY_MAX_ELEMENTS + 1) {
        let Ok(length) = usize::try_from(bytes.try_get_i32().ok()?) else {
            elements.push("NULL".to_owned());
            continue;
        };
        let text = to_text(bytes.split_off(..length)?, element_type)?;
        elements.push(format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")));
    }
    Some(format!("{{{}}}", elements.join(",")))
}

/// Converts text that is valid for `kind` to the binary format. Returns `None` if it is out of range.
pub(super) fn from_text(text: &str, kind: Kind) -> Option<Vec<u8>> {
    let since_epoch = || Some(Time::parse(text)?.local - EPOCH);
    Some(match kind {
        Kind::Uuid => parse_uuid(text)?.to_be_bytes().into(),
        Kind::Date => i32::try_from(since_epoch()?.num_days()).ok()?.to_be_bytes().into(),
        Kind::Timestamp | Kind::TimestampTz => {
            since_epoch()?.num_microseconds()?.to_be_bytes().into()
        }
        Kind::Numeric => {
            let groups = text.trim_start_matches('-').as_bytes().rchunks(4).rev();
            let count = i16::try_from(groups.len()).ok()?;
            let header = [count, count - 1, if text.starts_with('-') { NEGATIVE } else { 0 }, 0];
            let digits = groups
                .map(|group| group.iter().fold(0, |sum, digit| sum * 10 + i16::from(digit - b'0')));
            header.into_iter().chain(digits).flat_map(i16::to_be_bytes).collect()
        }
        _ => text.into(),
    })
}
