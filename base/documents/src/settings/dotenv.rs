//! Parses `.env` files. The format has no standard: this accepts what common readers agree on. Unlike them,
//! it never reads the process environment, so a file gives the same settings on every machine.

use std::collections::BTreeSet;

use super::{Reference, insert, line_error};
use crate::tree::{DocumentError, Map, Node};

/// Maximum bytes that `${NAME}` references may add to a file.
const EXPANSION_MAX_BYTES: usize = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];
const UNKNOWN_REFERENCE: &str = "ambiguous `$`: only `${NAME}` of an earlier line is expanded; put the \
                                 value in single quotes to keep it as written";

/// Returns the settings, and the references among them.
pub(super) fn parse(text: &str) -> Result<(Map, Vec<Reference>), DocumentError> {
    let mut references = Vec::new();
    let mut reader =
        Reader { rest: text, map: Map::new(), expanded_bytes: 0, referenced: BTreeSet::new() };
    let mut line = 1;
    while !reader.rest.is_empty() {
        let start = reader.rest;
        if let Some((name, value)) = reader.entry().map_err(|problem| line_error(line, problem))? {
            insert(&mut reader.map, name.to_owned(), value, line)?;
            let sources = std::mem::take(&mut reader.referenced).into_iter();
            references.extend(sources.map(|source| Reference { name: name.to_owned(), source }));
        }
        line += start[..start.len() - reader.rest.len()].matches('\n').count() as u64;
    }
    Ok((reader.map, references))
}

struct Reader<'a> {
    rest: &'a str,
    map: Map,
    expanded_bytes: usize,
    /// The names that the current entry refers to.
    referenced: BTreeSet<String>,
}

impl<'a> Reader<'a> {
    fn take_line(&mut self) -> &'a str {
        let (line, rest) = self.rest.split_once('\n').unwrap_or((self.rest, ""));
        self.rest = rest;
        line
    }

    /// Reads a name and its value, or skips a line that has none.
    fn entry(&mut self) -> Result<Option<(&'a str, String)>, &'static str> {
        let start = self.rest;
        let line = self.take_line();
        if is_blank_or_comment(line) {
            return Ok(None);
        }
        let (name, value) = line.split_once('=').ok_or("expected NAME=VALUE")?;
        let from_value = start[name.len() + 1..].trim_start_matches(BLANKS);
        let name = name.trim();
        let name = name.strip_prefix("export ").unwrap_or(name).trim_start();
        if !name.chars().all(is_name_character) {
            return Err("a name may contain only letters, digits, `_`, `.` and `-`");
        }
        let value = match from_value.chars().next() {
            Some(quote @ ('"' | '\'')) => self.quoted(&from_value[1..], quote)?,
            _ => {
                let mut hashes = value.match_indices('#').map(|(offset, _)| &value[..offset]);
                let value = hashes.find(|before| before.ends_with(BLANKS)).unwrap_or(value);
                self.expand(value.trim_matches(BLANKS), false)?
            }
        };
        Ok(Some((name, value)))
    }

    /// Reads a value, which may span lines, from the text after its opening quote.
    fn quoted(&mut self, text: &'a str, quote: char) -> Result<String, &'static str> {
        let (has_escapes, mut is_escaped) = (quote == '"', false);
        let end = text.find(|next: char| {
            let is_end = !is_escaped && next == quote;
            is_escaped = has_escapes && !is_escaped && next == '\\';
            is_end
        });
        let end = end.ok_or("the closing quote is missing")?;
        self.rest = &text[end + 1..];
        if !is_blank_or_comment(self.take_line()) {
            return Err("unexpected text after the closing quote");
        }
        if has_escapes { self.expand(&text[..end], true) } else { Ok(text[..end].to_owned()) }
    }

    /// Replaces references and, with `has_escapes`, backslash escapes.
    fn expand(&mut self, text: &str, has_escapes: bool) -> Result<String, &'static str> {
        let starts_reference = |next: char| next.is_ascii_alphabetic() || "_{(".contains(next);
        let mut value = String::new();
        let mut characters = text.chars();
        while let Some(next) = characters.next() {
            match next {
                '\\' if has_escapes => match characters.next() {
                    Some('n') => value.push('\n'),
                    Some('r') => value.push('\r'),
                    Some('t') => value.push('\t'),
                    Some(literal @ ('\\' | '"' | '$' | '`')) => value.push(literal),
                    other => value.extend(['\\'].into_iter().chain(other)),
                },
                '$' if characters.as_str().starts_with(starts_reference) => {
                    let reference = characters.as_str().strip_prefix('{');
                    let reference = reference.and_then(|rest| rest.split_once('}'));
                    let (name, rest) = reference.ok_or(UNKNOWN_REFERENCE)?;
                    let Some(Node::Scalar(earlier)) = self.map.get(name) else {
                        return Err(UNKNOWN_REFERENCE);
                    };
                    self.expanded_bytes += earlier.text.len();
                    if self.expanded_bytes > EXPANSION_MAX_BYTES {
                        return Err("references expand beyond the size limit");
                    }
                    value.push_str(&earlier.text);
                    self.referenced.insert(name.to_owned());
                    characters = rest.chars();
                }
                other => value.push(other),
            }
        }
        Ok(value)
    }
}

fn is_blank_or_comment(text: &str) -> bool {
    matches!(text.trim_start().chars().next(), None | Some('#'))
}

pub(super) fn is_name_character(next: char) -> bool {
    next.is_alphanumeric() || "_.-".contains(next)
}

/// Writes a value so that [`parse`] returns it unchanged.
pub(super) fn quote(value: &str) -> String {
    if value.chars().all(|next| is_name_character(next) || "/:@,+=%".contains(next)) {
        return value.to_owned();
    }
    if !value.contains(['\'', '\r']) {
        return format!("'{value}'");
    }
    let escaped = value.replace('\\', r"\\").replace('"', "\\\"").replace('$', r"\$");
    format!("\"{}\"", escaped.replace('`', r"\`").replace('\r', r"\r"))
}
