//! Parses the fields of an import line: those written by an export, or by `scan` and `get` with
//! `--output json`. Unknown fields are rejected by name.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use quorate_client::{FieldValue, TypedValue};
use quorate_types::Timestamp;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::content::{Content, StoredValue};
use super::jsonl::{LineError, field, text_of, utf8};
use super::parts::{Leaf, flatten};

/// The year 2001 in microseconds since 1970. A smaller value must be in the wrong unit.
const EXPIRES_AT_MIN: u64 = 978_307_200_000_000;

/// A parsed line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedLine {
    /// The key, without the import prefix.
    pub key: Bytes,
    /// The key's full content.
    pub content: Content,
    /// Siblings that the line counts but does not include, because a scan returns only one value.
    pub left_out: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<Box<RawValue>>,
    value_base64: Option<String>,
    expires_at: Option<u64>,
    siblings: Option<Vec<Sibling>>,
    siblings_count: Option<u32>,
    counter: Option<i64>,
    set: Option<Vec<String>>,
    set_base64: Option<Vec<String>>,
    map: Option<OrderedFields<Field>>,
    map_base64: Option<OrderedFields<Field>>,
    expiring: Option<Vec<ExpiringParts>>,
    /// A scan shows a lease without its TTL, so the line is refused.
    lease: Option<IgnoredAny>,
    /// Read before the import; see `marks`.
    #[serde(rename = "secret")]
    _secret: Option<Vec<String>>,
    // Metadata of the original read, which is meaningless to another cluster.
    #[serde(rename = "revision")]
    _revision: Option<IgnoredAny>,
    #[serde(rename = "dot")]
    _dot: Option<IgnoredAny>,
    #[serde(rename = "context")]
    _context: Option<IgnoredAny>,
    #[serde(rename = "partial")]
    _partial: Option<IgnoredAny>,
    #[serde(rename = "receipt")]
    _receipt: Option<IgnoredAny>,
}

/// The parts of a counter, set or map that expire at one time.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExpiringParts {
    expires_at: u64,
    counter: Option<i64>,
    set: Option<Vec<String>>,
    set_base64: Option<Vec<String>>,
    map: Option<OrderedFields<Field>>,
    map_base64: Option<OrderedFields<Field>>,
}

/// A concurrent value.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sibling {
    value: Option<String>,
    value_base64: Option<String>,
    expires_at: Option<u64>,
    #[serde(rename = "key")]
    _key: Option<IgnoredAny>,
    #[serde(rename = "key_base64")]
    _key_base64: Option<IgnoredAny>,
    #[serde(rename = "revision")]
    _revision: Option<IgnoredAny>,
    #[serde(rename = "dot")]
    _dot: Option<IgnoredAny>,
}

/// A field of a map.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Field {
    value: Option<String>,
    value_base64: Option<String>,
    siblings: Option<Vec<Sibling>>,
    counter: Option<i64>,
    set: Option<Vec<String>>,
    set_base64: Option<Vec<String>>,
    map: Option<OrderedFields<Field>>,
    map_base64: Option<OrderedFields<Field>>,
}

/// Parses one line.
///
/// # Errors
///
/// [`LineError`], naming the field.
pub fn parse(line: &[u8]) -> Result<ParsedLine, LineError> {
    let fields: Fields = serde_json::from_str(utf8(line)?).map_err(LineError::json)?;
    let key = field("key", fields.key, fields.key_base64)?;
    if fields.lease.is_some() {
        return Err(LineError::Field(
            "the key has a lease, which an import cannot keep; use `quorate export` in the lease's \
             cluster, or remove `lease` to make the key permanent"
                .to_owned(),
        ));
    }
    let elements = elements(fields.set, fields.set_base64)?;
    let typed = typed(fields.counter, elements, map(fields.map, fields.map_base64)?)?;
    let siblings = fields.siblings.unwrap_or_default();
    let expiring = fields.expiring.unwrap_or_default();
    // A scan repeats a counter's sum as its value.
    let sum = fields.counter.map(|sum| format!("\"{sum}\""));
    let is_sum = |json: &RawValue| Some(json.get()) == sum.as_deref();
    let has_value =
        fields.value.as_deref().is_some_and(|it| !is_sum(it)) || fields.value_base64.is_some();
    let content = match typed {
        Some(typed) if !has_value && siblings.is_empty() => {
            with_expiries(typed, fields.expires_at, expiring)?
        }
        Some(_) => return Err(LineError::Mixed),
        None if !expiring.is_empty() => return Err(unknown_part()),
        None => {
            let first = Sibling {
                value: fields.value.map(|json| text_of(json.get())).transpose()?,
                value_base64: fields.value_base64,
                expires_at: fields.expires_at,
                ..Sibling::default()
            };
            let values = [first].into_iter().chain(siblings).map(stored_value);
            Content::Values(values.collect::<Result<_, _>>()?)
        }
    };
    let included = match &content {
        Content::Values(values) => values.len() - 1,
        Content::Typed(_) | Content::Expiring(_) => 0,
    };
    let counted = fields.siblings_count.unwrap_or(0);
    Ok(ParsedLine {
        key,
        content,
        left_out: counted.saturating_sub(u32::try_from(included).unwrap_or(u32::MAX)),
    })
}

fn typed(
    counter: Option<i64>,
    elements: Option<Vec<Bytes>>,
    map: Option<MapFields>,
) -> Result<Option<TypedValue>, LineError> {
    let given =
        [counter.map(TypedValue::Counter), elements.map(TypedValue::Set), map.map(TypedValue::Map)];
    let mut given = given.into_iter().flatten();
    match (given.next(), given.next()) {
        (typed, None) => Ok(typed),
        (_, Some(_)) => Err(LineError::Mixed),
    }
}

fn unknown_part() -> LineError {
    LineError::Field(
        "`expiring` may list only parts of the line's `counter`, `set` or `map`".to_owned(),
    )
}

/// Gives each part of `value` the expiry under which `expiring` lists it, or else `expires_at`.
fn with_expiries(
    value: TypedValue,
    expires_at: Option<u64>,
    expiring: Vec<ExpiringParts>,
) -> Result<Content, LineError> {
    if expires_at.is_none() && expiring.is_empty() {
        return Ok(Content::Typed(value));
    }
    let mut listed: BTreeMap<(Vec<Bytes>, Leaf), Vec<Timestamp>> = BTreeMap::new();
    for group in expiring {
        let at = expiry(group.expires_at)?;
        let elements = elements(group.set, group.set_base64)?;
        let parts = typed(group.counter, elements, map(group.map, group.map_base64)?)?;
        for part in flatten(&parts.ok_or_else(unknown_part)?) {
            listed.entry((part.path, part.leaf)).or_default().push(at);
        }
    }
    let (mut parts, default) = (flatten(&value), expires_at.map(expiry).transpose()?);
    for part in &mut parts {
        let times = listed.get_mut(&(part.path.clone(), part.leaf.clone()));
        part.expires_at = times.and_then(Vec::pop).or(default);
    }
    if listed.values().any(|times| !times.is_empty()) {
        return Err(unknown_part());
    }
    Ok(Content::Expiring(parts))
}

fn expiry(micros: u64) -> Result<Timestamp, LineError> {
    if micros < EXPIRES_AT_MIN {
        return Err(LineError::ExpiresAt(micros));
    }
    Ok(Timestamp(micros))
}

fn stored_value(sibling: Sibling) -> Result<StoredValue, LineError> {
    let expires_at = sibling.expires_at.map(expiry).transpose()?;
    let value = field("value", sibling.value, sibling.value_base64)?;
    Ok(StoredValue { value, expires_at })
}

fn bytes(text: String, is_base64: bool, name: &'static str) -> Result<Bytes, LineError> {
    if is_base64 { field(name, None, Some(text)) } else { Ok(Bytes::from(text)) }
}

/// Decodes set elements and sorts them in byte order, as a read returns them.
fn elements(
    texts: Option<Vec<String>>,
    encoded: Option<Vec<String>>,
) -> Result<Option<Vec<Bytes>>, LineError> {
    if texts.is_none() && encoded.is_none() {
        return Ok(None);
    }
    let texts = texts.into_iter().flatten().map(|text| (text, false));
    let encoded = encoded.into_iter().flatten().map(|text| (text, true));
    let elements = texts.chain(encoded);
    let elements = elements.map(|(text, is_base64)| bytes(text, is_base64, "set"));
    let mut elements = elements.collect::<Result<Vec<_>, _>>()?;
    elements.sort_unstable();
    elements.dedup();
    Ok(Some(elements))
}

type MapFields = Vec<(Bytes, FieldValue)>;

fn map(
    texts: Option<OrderedFields<Field>>,
    encoded: Option<OrderedFields<Field>>,
) -> Result<Option<MapFields>, LineError> {
    if texts.is_none() && encoded.is_none() {
        return Ok(None);
    }
    let named =
        |fields: Option<OrderedFields<Field>>| fields.map_or_else(Vec::new, |fields| fields.0);
    let texts = named(texts).into_iter().map(|entry| (entry, false));
    let encoded = named(encoded).into_iter().map(|entry| (entry, true));
    let fields = texts.chain(encoded).map(|((name, value), is_base64)| {
        Ok((bytes(name, is_base64, "map")?, field_value(value)?))
    });
    let mut fields = fields.collect::<Result<MapFields, LineError>>()?;
    fields.sort_unstable_by(|(entry, _), (other, _)| entry.cmp(other));
    Ok(Some(fields))
}

fn field_value(wire: Field) -> Result<FieldValue, LineError> {
    let first = match (&wire.value, &wire.value_base64) {
        (None, None) => None,
        _ => Some(field("value", wire.value, wire.value_base64)?),
    };
    let siblings = wire.siblings.into_iter().flatten();
    let siblings =
        siblings.map(|sibling| stored_value(sibling).map(|stored_value| stored_value.value));
    Ok(FieldValue {
        values: first.into_iter().map(Ok).chain(siblings).collect::<Result<_, _>>()?,
        counter: wire.counter,
        elements: elements(wire.set, wire.set_base64)?.unwrap_or_default(),
        fields: map(wire.map, wire.map_base64)?.unwrap_or_default(),
    })
}

/// An object's fields in their original order. Duplicate names are rejected.
struct OrderedFields<T>(Vec<(String, T)>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OrderedFields<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = OrderedFields<T>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(
                self,
                mut map: A,
            ) -> Result<OrderedFields<T>, A::Error> {
                let mut seen = HashSet::new();
                let mut fields = Vec::new();
                while let Some((name, value)) = map.next_entry::<String, T>()? {
                    if !seen.insert(name.clone()) {
                        let problem = format!("duplicate field `{name}`");
                        return Err(serde::de::Error::custom(problem));
                    }
                    fields.push((name, value));
                }
                Ok(OrderedFields(fields))
            }
        }

        deserializer.deserialize_map(Fields(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn parses_scan_output() {
        let line = br#"{"dot":"1.1:2","expires_at":1797617768650026,"key":"t","revision":7,
            "receipt":{"node":1},"siblings_count":2,"value":"v"}"#;
        let parsed = parse(line).unwrap();
        let stored_value = StoredValue {
            value: Bytes::from_static(b"v"),
            expires_at: Some(Timestamp(1_797_617_768_650_026)),
        };
        assert_eq!(parsed.content, Content::Values(vec![stored_value]));
        assert_eq!((&parsed.key[..], parsed.left_out), (&b"t"[..], 2));
    }

    #[test]
    fn parses_get_output() {
        let line = br#"{"context":"AA==","dot":"1.1:1","key":"s","revision":7,"partial":true,
            "siblings":[{"dot":"1.1:2","key":"s","revision":7,"value_base64":"/w=="}],"value":"1"}"#;
        match parse(line).unwrap().content {
            Content::Values(values) => assert_eq!(values[1].value, &b"\xff"[..]),
            other @ (Content::Typed(_) | Content::Expiring(_)) => panic!("{other:?}"),
        }
        let line = br#"{"context":null,"counter":-5,"key":"c","siblings":[]}"#;
        let counter = Content::Typed(TypedValue::Counter(-5));
        assert_eq!(parse(line).unwrap().content, counter);
        assert_eq!(parse(br#"{"key":"c","value":"-5","counter":-5}"#).unwrap().content, counter);
    }

    #[test]
    fn another_encoding_is_named() {
        let error = parse(b"{\"key\":\"caf\xe9\",\"value\":\"\"}").unwrap_err();
        assert!(error.to_string().starts_with("byte 12: 0xE9 is not UTF-8"), "{error}");
    }

    #[test]
    fn unsupported_fields_are_rejected_by_name() {
        for (line, expected) in [
            (r#"{"key":"a","flags":0,"value":"x"}"#, "unknown field `flags`"),
            (r#"{"key":"a","value":"x","lease":"00000000000000c7"}"#, "has a lease"),
            (r#"{"key":"a","value":"x","ttl":"1s"}"#, "unknown field `ttl`"),
            (r#"{"key":"a","value":"x","value":"y"}"#, "duplicate field `value`"),
            (r#"{"key":"a","map":{"f":{},"f":{}}}"#, "duplicate field `f`"),
            (r#"{"key":"a","map":{"f":"v"}}"#, "column"),
            (r#"{"key":"a","value":"x","counter":1}"#, "one of"),
            (r#"{"key":"a","counter":1.5}"#, "column"),
            (r#"{"key":"a","counter":1,"expires_at":7}"#, "microseconds"),
            (
                r#"{"key":"a","set":["x"],"expiring":[{"expires_at":1797617768650026,"set":["y"]}]}"#,
                "`expiring` may list only",
            ),
            (r#"{"key":"a","value":"x","expires_at":1797617768}"#, "microseconds"),
            (r#"{"key":"a","siblings":[{"value":"x"}]}"#, "neither `value`"),
        ] {
            let error = parse(line.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
