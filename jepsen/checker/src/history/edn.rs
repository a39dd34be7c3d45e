//! A streaming EDN parser that reads one value at a time: <https://github.com/edn-format/edn>.
//!
//! It is custom because it must report line numbers, must not load the whole file, and needs no
//! serializer. It also accepts Clojure's extensions: metadata, namespaced maps, ratios and objects.

use std::io::Read;

use super::cursor::{Cursor, decode_utf8};
use super::error::{Problem, ReadError};
use super::json;
use crate::number::{decimal, hexadecimal, ratio};
use crate::value::Value;

/// Maximum nesting depth of collections.
pub(super) const NESTING_MAX_LEVELS: usize = 64;
/// The tag of an object that is printed as an address instead of a value.
const OBJECT: &str = "object";
/// Prefixes of tags to ignore: Jepsen's operation records and key-value pairs.
const IGNORED_TAGS: [&str; 4] = ["jepsen.", "knossos.", "elle.", "clojure.lang.MapEntry"];

/// The next item in a file or collection.
pub(super) enum Item {
    /// A value, and the line where it begins.
    Value(Value, u64),
    /// The collection's closing delimiter.
    Closed,
    /// The end of the file.
    End,
}

/// Skips whitespace, commas and comments.
pub(super) fn skip_whitespace<R: Read>(cursor: &mut Cursor<R>) -> Result<(), ReadError> {
    while let Some(byte) = cursor.peek()? {
        match byte {
            b';' => while cursor.next()?.is_some_and(|byte| byte != b'\n') {},
            b' ' | b'\t' | b'\r' | b'\n' | b',' | 0x0b | 0x0c => cursor.skip(),
            _ => break,
        }
    }
    Ok(())
}

/// Parses the next top-level value, or returns `None` at the end of the file.
pub(super) fn value<R: Read>(cursor: &mut Cursor<R>) -> Result<Option<Value>, ReadError> {
    match item(cursor, None, NESTING_MAX_LEVELS)? {
        Item::Value(value, _) => Ok(Some(value)),
        Item::Closed | Item::End => Ok(None),
    }
}

/// Parses the next value or the closing delimiter `close`. Skips discarded values, metadata and comments.
pub(super) fn item<R: Read>(
    cursor: &mut Cursor<R>,
    close: Option<u8>,
    levels: usize,
) -> Result<Item, ReadError> {
    loop {
        skip_whitespace(cursor)?;
        let line = cursor.line();
        let Some(byte) = cursor.peek()? else {
            return Ok(Item::End);
        };
        if Some(byte) == close {
            cursor.skip();
            return Ok(Item::Closed);
        }
        if levels == 0 {
            return Err(ReadError::syntax(line, "collections are nested too deeply"));
        }
        let value = match byte {
            b'[' => Value::list(collection(cursor, b']', levels)?),
            b'(' => Value::list(collection(cursor, b')', levels)?),
            b'{' => map(cursor, levels)?,
            b'"' => Value::Text(string(cursor)?.into()),
            b'\\' => character(cursor)?,
            b'^' => {
                cursor.skip();
                required_value(cursor, levels)?;
                continue;
            }
            b'#' => {
                cursor.skip();
                match parse_dispatch(cursor, levels)? {
                    Some(value) => value,
                    None => continue,
                }
            }
            b']' | b')' | b'}' => {
                let close = char::from(byte);
                return Err(ReadError::syntax(line, format!("unmatched `{close}`")));
            }
            _ => atom(cursor)?,
        };
        return Ok(Item::Value(value, line));
    }
}

/// Parses a required value: one that follows a tag, or one to discard.
fn required_value<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    match item(cursor, None, levels - 1)? {
        Item::Value(value, _) => Ok(value),
        Item::Closed | Item::End => Err(truncated(cursor)),
    }
}

fn truncated<R: Read>(cursor: &Cursor<R>) -> ReadError {
    ReadError::new(cursor.line(), Problem::Truncated("a collection"))
}

/// Parses the form after `#`: a set, a discarded value (`None`), or a tagged value.
fn parse_dispatch<R: Read>(
    cursor: &mut Cursor<R>,
    levels: usize,
) -> Result<Option<Value>, ReadError> {
    let line = cursor.line();
    match cursor.peek()? {
        Some(b'{') => {
            let set = Value::set(collection(cursor, b'}', levels)?);
            let duplicate =
                |value: Value| format!("duplicate element `{}` in a set", value.shortened());
            set.map(Some).map_err(|value| ReadError::syntax(line, duplicate(value)))
        }
        Some(b'_') => {
            cursor.skip();
            required_value(cursor, levels)?;
            Ok(None)
        }
        Some(b'<') => unreadable(cursor).map(Some),
        _ => tagged(cursor, levels).map(Some),
    }
}

/// An object as Clojure printed it before 1.7: `#<Object java.lang.Object@1f>`.
fn unreadable<R: Read>(cursor: &mut Cursor<R>) -> Result<Value, ReadError> {
    let line = cursor.line();
    let mut bytes = Vec::new();
    let mut depth = 0;
    loop {
        let byte = cursor.next()?.filter(|byte| *byte != b'\n');
        let byte = byte.ok_or_else(|| ReadError::syntax(line, "`#<` without a closing `>`"))?;
        bytes.push(byte);
        depth += i32::from(byte == b'<') - i32::from(byte == b'>');
        if depth == 0 {
            let shown = Value::Text(decode_utf8(bytes, line)?.into());
            return Ok(Value::Tagged(Box::new((OBJECT.into(), shown))));
        }
    }
}

fn tagged<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    let line = cursor.line();
    let tag = token(cursor)?;
    // `##Inf` and variables (`#'name`) are complete tokens: no value follows.
    if tag.starts_with(['#', '\'']) {
        return Ok(Value::Name(format!("#{tag}").into()));
    }
    if tag.is_empty() && cursor.peek()? != Some(b'"') {
        let message = "`#` without a tag: the value was truncated when it was printed";
        return Err(ReadError::syntax(line, message));
    }
    let value = required_value(cursor, levels)?;
    if let Some(namespace) = tag.strip_prefix(':') {
        return Ok(in_namespace(namespace, value));
    }
    if IGNORED_TAGS.iter().any(|own| tag.starts_with(own)) {
        return Ok(value);
    }
    Ok(Value::Tagged(Box::new((tag.into(), value))))
}

/// `#:a{:b 1}` is `{:a/b 1}`.
fn in_namespace(namespace: &str, value: Value) -> Value {
    let Value::Map(entries) = value else {
        return value;
    };
    let qualify = |key: Value| match &key {
        Value::Name(name) => match name.strip_prefix(':') {
            Some(name) if !name.contains('/') => Value::Name(format!(":{namespace}/{name}").into()),
            Some(name) if name.starts_with("_/") => Value::Name(format!(":{}", &name[2..]).into()),
            _ => key,
        },
        _ => key,
    };
    let entries = entries.into_iter().map(|(key, value)| (qualify(key), value));
    let mut entries: Vec<(Value, Value)> = entries.collect();
    entries.sort_unstable();
    Value::Map(entries.into())
}

fn collection<R: Read>(
    cursor: &mut Cursor<R>,
    close: u8,
    levels: usize,
) -> Result<Vec<Value>, ReadError> {
    let mut values = Vec::new();
    cursor.skip();
    loop {
        match item(cursor, Some(close), levels - 1)? {
            Item::Value(value, _) => values.push(value),
            Item::Closed => return Ok(values),
            Item::End => return Err(truncated(cursor)),
        }
    }
}

fn map<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    let line = cursor.line();
    let mut entries = Vec::new();
    cursor.skip();
    loop {
        let key = match item(cursor, Some(b'}'), levels - 1)? {
            Item::Value(key, _) => key,
            Item::Closed => break,
            Item::End => return Err(truncated(cursor)),
        };
        match item(cursor, Some(b'}'), levels - 1)? {
            Item::Value(value, _) => entries.push((key, value)),
            Item::Closed => {
                let message = format!("the map ends after the key `{key}`, which has no value");
                return Err(ReadError::syntax(cursor.line(), message));
            }
            Item::End => return Err(truncated(cursor)),
        }
    }
    Value::map(entries).map_err(|key| ReadError::duplicate_key(line, &key))
}

fn string<R: Read>(cursor: &mut Cursor<R>) -> Result<String, ReadError> {
    let line = cursor.line();
    let truncated = || ReadError::new(line, Problem::Truncated("a string"));
    let mut bytes = Vec::new();
    cursor.skip();
    loop {
        match cursor.next()?.ok_or_else(truncated)? {
            b'"' => return decode_utf8(bytes, line),
            b'\\' => json::escape(cursor, &mut bytes, line)?,
            byte => bytes.push(byte),
        }
    }
}

/// Parses `\a`, `\newline` or `\u0041` as a one-character string.
fn character<R: Read>(cursor: &mut Cursor<R>) -> Result<Value, ReadError> {
    let line = cursor.line();
    cursor.skip();
    let mut bytes: Vec<u8> = cursor.next()?.into_iter().collect();
    rest_of_token(cursor, &mut bytes)?;
    let name = decode_utf8(bytes, line)?;
    let code = name.strip_prefix('u').filter(|code| code.len() == 4);
    let code = code.and_then(|code| u32::from_str_radix(code, 16).ok());
    Ok(Value::text(match name.as_str() {
        "newline" => "\n",
        "return" => "\r",
        "space" => " ",
        "tab" => "\t",
        "formfeed" => "\u{c}",
        "backspace" => "\u{8}",
        _ => match code.and_then(char::from_u32) {
            Some(character) => return Ok(Value::text(character.encode_utf8(&mut [0; 4]))),
            None => &name,
        },
    }))
}

fn token<R: Read>(cursor: &mut Cursor<R>) -> Result<String, ReadError> {
    let line = cursor.line();
    let mut bytes = Vec::new();
    rest_of_token(cursor, &mut bytes)?;
    decode_utf8(bytes, line)
}

fn rest_of_token<R: Read>(cursor: &mut Cursor<R>, bytes: &mut Vec<u8>) -> Result<(), ReadError> {
    while let Some(byte) = cursor.peek()? {
        match byte {
            b' ' | b'\t' | b'\r' | b'\n' | b',' | b';' | b'"' | b'[' | b']' | b'(' | b')'
            | b'{' | b'}' | 0x0c => break,
            _ => bytes.push(byte),
        }
        cursor.skip();
    }
    Ok(())
}

/// Parses a number, keyword, symbol, `nil`, `true` or `false`.
fn atom<R: Read>(cursor: &mut Cursor<R>) -> Result<Value, ReadError> {
    let line = cursor.line();
    let token = token(cursor)?;
    Ok(match token.as_str() {
        "nil" => Value::Nil,
        "true" => Value::Bool(true),
        "false" => Value::Bool(false),
        ":" => return Err(ReadError::syntax(line, "`:` without a name")),
        _ => match numeric(&token) {
            Some(digits) => {
                let number =
                    decimal(digits).or_else(|| ratio(digits)).or_else(|| hexadecimal(digits));
                let message = || format!("`{token}` is not a valid EDN number");
                number.ok_or_else(|| ReadError::syntax(line, message()))?
            }
            None => Value::Name(token.into()),
        },
    })
}

/// If the token starts like a number, returns it without a leading `+` and an `N` or `M` suffix.
fn numeric(token: &str) -> Option<&str> {
    let positive = token.strip_prefix('+').unwrap_or(token);
    let digits = positive.strip_prefix('-').unwrap_or(positive);
    let exact = positive.strip_suffix(['N', 'M']);
    digits.starts_with(|first: char| first.is_ascii_digit()).then(|| exact.unwrap_or(positive))
}
