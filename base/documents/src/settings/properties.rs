//! Parses Java `.properties` files, with the syntax of `java.util.Properties`.

use super::{insert, line_error};
use crate::tree::{DocumentError, Map};

const BLANKS: [char; 3] = [' ', '\t', '\x0c'];
const SEPARATORS: [char; 2] = ['=', ':'];

pub(super) fn parse(text: &str) -> Result<Map, DocumentError> {
    let mut map = Map::new();
    let mut lines = text.lines().map(|line| line.trim_start_matches(BLANKS)).zip(1..);
    while let Some((mut line, number)) = lines.next() {
        if line.is_empty() || line.starts_with(['#', '!']) {
            continue;
        }
        let mut entry = String::new();
        // An odd number of backslashes at the end continues the entry on the next line.
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            entry.push_str(&line[..line.len() - 1]);
            line = lines.next().map_or("", |(line, _)| line);
        }
        entry.push_str(line);
        let (name, value) = split_entry(&entry);
        let (name, value) = unescape(name)
            .zip(unescape(value))
            .ok_or_else(|| line_error(number, r"invalid \uXXXX escape; write a backslash as \\"))?;
        insert(&mut map, name, value, number)?;
    }
    Ok(map)
}

/// Splits an entry at its first unescaped separator or blank.
pub(super) fn split_entry(entry: &str) -> (&str, &str) {
    let mut is_escaped = false;
    let end = entry.find(|next: char| {
        let is_end = !is_escaped && (BLANKS.contains(&next) || SEPARATORS.contains(&next));
        is_escaped = !is_escaped && next == '\\';
        is_end
    });
    let (name, rest) = entry.split_at(end.unwrap_or(entry.len()));
    let rest = rest.trim_start_matches(BLANKS);
    let value = rest.strip_prefix(SEPARATORS).unwrap_or(rest);
    (name, value.trim_start_matches(BLANKS))
}

/// Decodes escapes. `\uXXXX` is a UTF-16 code unit, so a character can take two of them.
fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::new();
    let mut characters = text.chars();
    while let Some(mut next) = characters.next() {
        if next == '\\' {
            next = match characters.next()? {
                'u' => {
                    let add_digit =
                        |unit: u32, _| Some(unit * 16 + characters.next()?.to_digit(16)?);
                    units.push(u16::try_from((0..4).try_fold(0, add_digit)?).ok()?);
                    continue;
                }
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\x0c',
                other => other,
            };
        }
        units.extend_from_slice(next.encode_utf16(&mut [0; 2]));
    }
    String::from_utf16(&units).ok()
}

/// Writes a name or a value in ASCII, which Java reads the same in every encoding.
pub(super) fn escape(text: &str, is_name: bool) -> String {
    let units = text.encode_utf16().enumerate().map(|(index, unit)| {
        match u8::try_from(unit).map(char::from) {
            Ok('\n') => r"\n".to_owned(),
            Ok('\\') => r"\\".to_owned(),
            Ok(next @ (' ' | '=' | ':' | '#' | '!')) if is_name || index == 0 => {
                format!("\\{next}")
            }
            Ok(next @ ' '..='~') => next.to_string(),
            _ => format!("\\u{unit:04X}"),
        }
    });
    units.collect()
}
