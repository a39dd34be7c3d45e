//! One key as a line of JSON: `{"key":…,"value":…}`, with `key_base64` and `value_base64` for bytes that are
//! not UTF-8. Expiring values have `expires_at`, concurrent values are in `siblings`, and `counter`, `set` or
//! `map` can replace the value. If their parts expire at different times, `expiring` lists the parts of each.
//!
//! `fields` parses and validates the fields of a line.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};

use base64::engine::general_purpose::STANDARD;
use base64::{DecodeError, Engine};
use bytes::Bytes;
use serde_json::error::Category;
use serde_json::{Map, Value, json};
use thiserror::Error;

use super::content::{Content, StoredValue};
use super::parts::{Part, assemble};
use quorate_client::value_json::{put_bytes, put_typed};

/// Maximum line length: the largest value with every byte as a six-character escape.
pub const LINE_MAX_BYTES: u64 = 100 << 20;

/// A text that is not padded standard base64 (RFC 4648, section 4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Base64Error {
    /// The length is not a multiple of four.
    #[error("invalid base64: length {0} is not a multiple of 4 (pad with `=`)")]
    Length(usize),
    /// An invalid character at this zero-based offset.
    #[error("invalid base64: unexpected character at offset {0}")]
    Character(usize),
}

/// An error parsing a line.
#[derive(Debug, Error)]
pub enum LineError {
    /// Longer than `LINE_MAX_BYTES`.
    #[error("the line is longer than {LINE_MAX_BYTES} bytes")]
    TooLong,
    /// A byte that is not UTF-8, and its one-based position.
    #[error(
        "byte {0}: 0x{1:02X} is not UTF-8: the file is in another encoding, such as Windows-1252; \
         save it as UTF-8"
    )]
    NotUtf8(usize, u8),
    /// The line is not valid JSON.
    #[error("not a JSON object with a key and a value: {0}")]
    Json(String),
    /// A field is unknown, duplicated, or of the wrong type.
    #[error("{0}")]
    Field(String),
    /// The line has more than one kind of content.
    #[error("a key can have only one of `value`, `counter`, `set` and `map`")]
    Mixed,
    /// The expiry is in the wrong unit, such as seconds.
    #[error("invalid `expires_at` {0}: expected microseconds since 1970")]
    ExpiresAt(u64),
    /// A required field is missing.
    #[error("neither `{0}` nor `{0}_base64` is set")]
    Missing(&'static str),
    /// A field is given both as text and as base64.
    #[error("`{0}` and `{0}_base64` are both set")]
    BothEncodings(&'static str),
    /// A field is not valid base64.
    #[error("`{0}_base64`: {1}")]
    Base64(&'static str, Base64Error),
}

impl LineError {
    /// Converts a JSON error, dropping its line number, which only the file's reader knows.
    pub(super) fn json(error: serde_json::Error) -> Self {
        let text = error.to_string();
        let problem = text.rsplit_once(" at line ").map_or(&*text, |(text, _)| text);
        let problem = format!("column {}: {problem}", error.column());
        match error.classify() {
            Category::Data => Self::Field(problem),
            Category::Syntax | Category::Eof | Category::Io => Self::Json(problem),
        }
    }
}

/// A raw line of input.
#[derive(Debug)]
pub struct Line {
    /// The line, including its newline if it has one.
    pub text: Result<Vec<u8>, LineError>,
    /// The number of bytes consumed from the reader.
    pub consumed_bytes: u64,
}

pub(super) fn utf8(bytes: &[u8]) -> Result<&str, LineError> {
    str::from_utf8(bytes)
        .map_err(|error| LineError::NotUtf8(error.valid_up_to() + 1, bytes[error.valid_up_to()]))
}

/// The text of a JSON string, or any other JSON value as written.
pub(super) fn text_of(json: &str) -> Result<String, LineError> {
    if json.starts_with('"') {
        serde_json::from_str(json).map_err(LineError::json)
    } else {
        Ok(json.to_owned())
    }
}

/// Decodes a field that is given either as text or as base64.
pub fn field(
    name: &'static str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Bytes, LineError> {
    match (text, encoded) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(encoded)) => {
            decode(&encoded).map(Bytes::from).map_err(|error| LineError::Base64(name, error))
        }
        (None, None) => Err(LineError::Missing(name)),
        (Some(_), Some(_)) => Err(LineError::BothEncodings(name)),
    }
}

fn decode(text: &str) -> Result<Vec<u8>, Base64Error> {
    if !text.len().is_multiple_of(4) {
        return Err(Base64Error::Length(text.len()));
    }
    STANDARD.decode(text).map_err(|error| match error {
        DecodeError::InvalidByte(at, _) | DecodeError::InvalidLastSymbol(at, _) => {
            Base64Error::Character(at)
        }
        DecodeError::InvalidLength(_) => Base64Error::Length(text.len()),
        DecodeError::InvalidPadding => Base64Error::Character(text.trim_end_matches('=').len()),
    })
}

/// Writes one line.
///
/// # Errors
///
/// Any error of the writer.
pub fn write(writer: &mut impl Write, key: &[u8], content: &Content) -> io::Result<()> {
    // Most keys have one text value, which needs no intermediate object.
    if let Content::Values(values) = content
        && let [StoredValue { value, expires_at: None }] = &values[..]
        && let (Ok(key), Ok(value)) = (str::from_utf8(key), str::from_utf8(value))
    {
        writer.write_all(b"{\"key\":")?;
        serde_json::to_writer(&mut *writer, key)?;
        writer.write_all(b",\"value\":")?;
        serde_json::to_writer(&mut *writer, value)?;
        return writer.write_all(b"}\n");
    }
    writeln!(writer, "{}", Value::Object(object(key, content)))
}

/// Builds the JSON object of a line.
pub fn object(key: &[u8], content: &Content) -> Map<String, Value> {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    match content {
        Content::Typed(typed) => put_typed(&mut object, typed),
        Content::Expiring(parts) => put_expiring(&mut object, parts),
        Content::Values(values) => {
            let mut values = values.iter();
            if let Some(first) = values.next() {
                put_stored_value(&mut object, first);
            }
            let sibling = |stored| {
                let mut object = Map::new();
                put_stored_value(&mut object, stored);
                Value::Object(object)
            };
            let siblings: Vec<Value> = values.map(sibling).collect();
            if !siblings.is_empty() {
                object.insert("siblings".to_owned(), Value::Array(siblings));
            }
        }
    }
    object
}

fn put_expiring(object: &mut Map<String, Value>, parts: &[Part]) {
    put_typed(object, &assemble(parts));
    let mut groups: BTreeMap<u64, Vec<&Part>> = BTreeMap::new();
    for part in parts {
        if let Some(at) = part.expires_at {
            groups.entry(at.0).or_default().push(part);
        }
    }
    if let Some((at, _)) = groups.iter().find(|(_, group)| group.len() == parts.len()) {
        object.insert("expires_at".to_owned(), json!(at));
        return;
    }
    let groups = groups.into_iter().map(|(at, group)| {
        let mut object = Map::from_iter([("expires_at".to_owned(), json!(at))]);
        put_typed(&mut object, &assemble(group));
        Value::Object(object)
    });
    object.insert("expiring".to_owned(), groups.collect());
}

fn put_stored_value(object: &mut Map<String, Value>, stored: &StoredValue) {
    put_bytes(object, "value", &stored.value);
    if let Some(at) = stored.expires_at {
        object.insert("expires_at".to_owned(), json!(at.0));
    }
}

/// Reads the next line, or `None` at the end. An overlong line is skipped and reported as an error.
///
/// # Errors
///
/// Any error of the reader.
pub fn read_line(reader: &mut impl BufRead) -> io::Result<Option<Line>> {
    let mut line = Vec::new();
    let consumed = reader.by_ref().take(LINE_MAX_BYTES + 1).read_until(b'\n', &mut line)? as u64;
    if consumed == 0 {
        return Ok(None);
    }
    if consumed > LINE_MAX_BYTES && line.last() != Some(&b'\n') {
        let rest = reader.skip_until(b'\n')? as u64;
        return Ok(Some(Line { text: Err(LineError::TooLong), consumed_bytes: consumed + rest }));
    }
    Ok(Some(Line { text: Ok(line), consumed_bytes: consumed }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::fields::parse;
    use super::*;
    use proptest::prelude::*;
    use quorate_client::{FieldValue, TypedValue};
    use quorate_types::Timestamp;

    fn value(text: &'static [u8]) -> Content {
        Content::from(Bytes::from_static(text))
    }

    #[test]
    fn lines_parse_as_text_and_base64() {
        let parsed = parse(br#"{"key":"a","value":"1","revision":7}"#).unwrap();
        assert_eq!((&parsed.key[..], parsed.content), (&b"a"[..], value(b"1")));
        let parsed = parse(br#"{"key_base64":"/w==","value":""}"#).unwrap();
        assert_eq!((&parsed.key[..], parsed.content), (&b"\xff"[..], value(b"")));
    }

    #[test]
    fn what_is_not_base64_is_refused() {
        assert_eq!(decode("Zg="), Err(Base64Error::Length(3)));
        assert_eq!(decode("Zg==Zg=="), Err(Base64Error::Character(2)));
        assert_eq!(decode("Z g="), Err(Base64Error::Character(1)));
        assert_eq!(decode("Zh=="), Err(Base64Error::Character(1)));
        assert_eq!(decode("===="), Err(Base64Error::Character(0)));
    }

    #[test]
    fn wrong_lines_name_the_field() {
        for (line, expected) in [
            (r#"{"key":"a"}"#, "neither `value` nor `value_base64`"),
            (r#"{"key":"a","key_base64":"","value":""}"#, "both set"),
            (r#"{"key_base64":"!!!!","value":""}"#, "`key_base64`"),
            (r#"{"key":1,"value":""}"#, "column 8: invalid type"),
            ("garbage", "not a JSON object"),
        ] {
            let error = parse(line.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    #[test]
    fn lines_end_with_the_file_too() {
        let mut reader = io::Cursor::new(b"one\ntwo".to_vec());
        for (text, consumed_bytes) in [(&b"one\n"[..], 4), (b"two", 3)] {
            let line = read_line(&mut reader).unwrap().unwrap();
            assert_eq!(line.text.unwrap(), text);
            assert_eq!(line.consumed_bytes, consumed_bytes);
        }
        assert!(read_line(&mut reader).unwrap().is_none());
    }

    fn some_bytes() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
    }

    fn names() -> impl Strategy<Value = Vec<Bytes>> {
        let names = proptest::collection::btree_set(some_bytes(), 0..4);
        names.prop_map(|names| names.into_iter().collect())
    }

    fn contents() -> impl Strategy<Value = Content> {
        let times = proptest::option::of(1_000_000_000_000_000..u64::MAX);
        let stored = (some_bytes(), times)
            .prop_map(|(value, at)| StoredValue { value, expires_at: at.map(Timestamp) });
        let values = || proptest::collection::vec(some_bytes(), 0..3);
        let field = (values(), any::<Option<i64>>(), names(), names());
        let field = field.prop_map(|(values, counter, elements, names)| {
            let inner = |name| (name, FieldValue { counter: Some(7), ..FieldValue::default() });
            let fields = names.into_iter().map(inner).collect();
            FieldValue { values, counter, elements, fields }
        });
        let map = proptest::collection::btree_map(some_bytes(), field, 0..4);
        prop_oneof![
            proptest::collection::vec(stored, 1..4).prop_map(Content::Values),
            any::<i64>().prop_map(|sum| Content::Typed(TypedValue::Counter(sum))),
            names().prop_map(|elements| Content::Typed(TypedValue::Set(elements))),
            map.prop_map(|map| Content::Typed(TypedValue::Map(map.into_iter().collect()))),
        ]
    }

    /// Gives the parts of a typed key these expiries, in rotation.
    fn with_expiries(content: Content, expiries: &[Option<u64>]) -> Content {
        let Content::Typed(typed) = &content else {
            return content;
        };
        let mut parts = super::super::parts::flatten(typed);
        for (part, at) in parts.iter_mut().zip(expiries.iter().cycle()) {
            part.expires_at = at.map(Timestamp);
        }
        // Equal values of one field cannot be told apart.
        let is_repeated = |(index, part): (usize, &Part)| {
            let mut earlier = parts[..index].iter();
            earlier.any(|other| (&other.path, &other.leaf) == (&part.path, &part.leaf))
        };
        if parts.iter().all(|it| it.expires_at.is_none())
            || parts.iter().enumerate().any(is_repeated)
        {
            return content;
        }
        Content::Expiring(parts)
    }

    proptest! {
        #[test]
        fn lines_round_trip(
            key in proptest::collection::vec(any::<u8>(), 0..40),
            content in contents(),
            expiries in proptest::collection::vec(proptest::option::of(1_000_000_000_000_000..u64::MAX), 0..4),
        ) {
            let content = with_expiries(content, &expiries);
            let mut line = Vec::new();
            write(&mut line, &key, &content).unwrap();
            let back = parse(&line).unwrap();
            prop_assert_eq!(&back.key[..], &key[..]);
            prop_assert_eq!(back.content, content);
        }
    }
}
