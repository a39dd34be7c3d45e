//! A streaming JSON parser (RFC 8259) that reads one value at a time. It is custom for the same reasons
//! as `edn`.

use std::io::Read;

use super::cursor::{Cursor, decode_utf8};
use super::error::{Problem, ReadError};
use crate::number::decimal;
use crate::value::Value;

/// Skips whitespace.
pub(super) fn skip_whitespace<R: Read>(cursor: &mut Cursor<R>) -> Result<(), ReadError> {
    while let Some(b' ' | b'\t' | b'\r' | b'\n') = cursor.peek()? {
        cursor.skip();
    }
    Ok(())
}

/// Parses the next value, or returns `None` at the end of the file.
pub(super) fn value<R: Read>(
    cursor: &mut Cursor<R>,
    levels: usize,
) -> Result<Option<Value>, ReadError> {
    skip_whitespace(cursor)?;
    let line = cursor.line();
    let Some(byte) = cursor.peek()? else {
        return Ok(None);
    };
    if levels == 0 {
        return Err(ReadError::syntax(line, "values are nested too deeply"));
    }
    let value = match byte {
        b'[' => array(cursor, levels)?,
        b'{' => object(cursor, levels)?,
        b'"' => Value::Text(string(cursor)?.into()),
        b'-' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => word(cursor)?,
        _ => return Err(unexpected(cursor)?),
    };
    Ok(Some(value))
}

fn required_value<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    let value = value(cursor, levels - 1)?;
    value.ok_or_else(|| ReadError::new(cursor.line(), Problem::Truncated("a value")))
}

/// Builds the error for an unexpected byte or end of file.
pub(super) fn unexpected<R: Read>(cursor: &mut Cursor<R>) -> Result<ReadError, ReadError> {
    let line = cursor.line();
    Ok(match cursor.peek()? {
        None => ReadError::new(line, Problem::Truncated("a value")),
        Some(byte) if byte.is_ascii_graphic() => {
            ReadError::syntax(line, format!("unexpected character `{}`", char::from(byte)))
        }
        Some(byte) => ReadError::syntax(line, format!("unexpected byte {byte:#04x}")),
    })
}

/// Skips whitespace, then consumes `expected` if it is next. Returns whether it was.
pub(super) fn consume_if<R: Read>(cursor: &mut Cursor<R>, expected: u8) -> Result<bool, ReadError> {
    skip_whitespace(cursor)?;
    let matched = cursor.peek()? == Some(expected);
    if matched {
        cursor.skip();
    }
    Ok(matched)
}

fn array<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    let mut values = Vec::new();
    cursor.skip();
    if consume_if(cursor, b']')? {
        return Ok(Value::List([].into()));
    }
    loop {
        values.push(required_value(cursor, levels)?);
        if consume_if(cursor, b']')? {
            return Ok(Value::List(values.into()));
        }
        if !consume_if(cursor, b',')? {
            return Err(unexpected(cursor)?);
        }
    }
}

fn object<R: Read>(cursor: &mut Cursor<R>, levels: usize) -> Result<Value, ReadError> {
    let line = cursor.line();
    let mut entries = Vec::new();
    cursor.skip();
    if consume_if(cursor, b'}')? {
        return Ok(Value::Map([].into()));
    }
    loop {
        skip_whitespace(cursor)?;
        if cursor.peek()? != Some(b'"') {
            return Err(unexpected(cursor)?);
        }
        let key = Value::Text(string(cursor)?.into());
        if !consume_if(cursor, b':')? {
            return Err(unexpected(cursor)?);
        }
        entries.push((key, required_value(cursor, levels)?));
        if consume_if(cursor, b'}')? {
            return Value::map(entries).map_err(|key| ReadError::duplicate_key(line, &key));
        }
        if !consume_if(cursor, b',')? {
            return Err(unexpected(cursor)?);
        }
    }
}

fn string<R: Read>(cursor: &mut Cursor<R>) -> Result<String, ReadError> {
    let line = cursor.line();
    let truncated = || ReadError::new(line, Problem::Truncated("a string"));
    let mut bytes = Vec::new();
    cursor.skip();
    loop {
        match cursor.next()?.ok_or_else(truncated)? {
            b'"' => return decode_utf8(bytes, line),
            b'\\' => escape(cursor, &mut bytes, line)?,
            b'\n' => {
                return Err(ReadError::syntax(line, "unterminated string at end of line"));
            }
            byte => bytes.push(byte),
        }
    }
}

/// Parses the escape sequence after a backslash in a string. EDN has the same escapes.
pub(super) fn escape<R: Read>(
    cursor: &mut Cursor<R>,
    bytes: &mut Vec<u8>,
    line: u64,
) -> Result<(), ReadError> {
    let escaped = cursor.next()?;
    match escaped.ok_or_else(|| ReadError::new(line, Problem::Truncated("a string")))? {
        b'n' => bytes.push(b'\n'),
        b't' => bytes.push(b'\t'),
        b'r' => bytes.push(b'\r'),
        b'b' => bytes.push(0x08),
        b'f' => bytes.push(0x0c),
        byte @ (b'"' | b'\\' | b'/') => bytes.push(byte),
        b'u' => {
            let character = unicode(cursor, line)?;
            bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        other => {
            let message = format!("invalid escape `\\{}` in a string", char::from(other));
            return Err(ReadError::syntax(line, message));
        }
    }
    Ok(())
}

/// Decodes `\uXXXX`, including surrogate pairs.
fn unicode<R: Read>(cursor: &mut Cursor<R>, line: u64) -> Result<char, ReadError> {
    let unpaired = || ReadError::syntax(line, "unpaired surrogate in a string");
    let high = hexadecimal(cursor, line)?;
    if !(0xd800..0xdc00).contains(&high) {
        return char::from_u32(high).ok_or_else(unpaired);
    }
    if cursor.next()? != Some(b'\\') || cursor.next()? != Some(b'u') {
        return Err(unpaired());
    }
    let low = hexadecimal(cursor, line)?;
    let low = low.checked_sub(0xdc00).filter(|low| *low < 0x400);
    let code = low.map(|low| 0x1_0000 + ((high - 0xd800) << 10) + low);
    code.and_then(char::from_u32).ok_or_else(unpaired)
}

fn hexadecimal<R: Read>(cursor: &mut Cursor<R>, line: u64) -> Result<u32, ReadError> {
    let mut code = 0;
    for _ in 0..4 {
        let digit = cursor.next()?.and_then(|byte| char::from(byte).to_digit(16));
        let digit = digit
            .ok_or_else(|| ReadError::syntax(line, "`\\u` must be followed by four hex digits"))?;
        code = code * 16 + digit;
    }
    Ok(code)
}

/// Parses a number, `null`, `true` or `false`.
fn word<R: Read>(cursor: &mut Cursor<R>) -> Result<Value, ReadError> {
    let line = cursor.line();
    let mut bytes = Vec::new();
    while let Some(byte) = cursor.peek()? {
        if !byte.is_ascii_alphanumeric() && !b"+-.".contains(&byte) {
            break;
        }
        bytes.push(byte);
        cursor.skip();
    }
    let token = decode_utf8(bytes, line)?;
    Ok(match token.as_str() {
        "null" => Value::Nil,
        "true" => Value::Bool(true),
        "false" => Value::Bool(false),
        _ => decimal(&token)
            .ok_or_else(|| ReadError::syntax(line, format!("`{token}` is not valid JSON")))?,
    })
}
