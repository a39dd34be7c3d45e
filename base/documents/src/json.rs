//! Reads and writes JSON, preserving numbers as written. `serde_json` validates the syntax, and this module
//! builds the tree.

use serde::de::{DeserializeOwned, IgnoredAny};

use crate::text::{TextError, position_after, text_of};
use crate::tree::{DEPTH_MAX, DocumentError, Form, Kind, Map, Node, Scalar, TOO_DEEP};
use crate::{number, parse as parse_document};

/// Why a file could not be deserialized from JSON.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The file is not text in a supported encoding.
    #[error(transparent)]
    Text(#[from] TextError),
    /// The text is not valid JSON for the type, or has a duplicate key.
    #[error(transparent)]
    Document(#[from] DocumentError),
}

/// Deserializes a JSON file in any encoding that [`text_of`] accepts, rejecting duplicate keys.
///
/// # Errors
///
/// [`ReadError`], with line and column.
pub fn read_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReadError> {
    let text = text_of(bytes)?;
    parse_document(&text, Form::Json)?;
    Ok(serde_json::from_str(&text).map_err(|error| syntax_error(&error))?)
}

fn syntax_error(error: &serde_json::Error) -> DocumentError {
    let problem = error.to_string();
    let location = format!(" at line {} column {}", error.line(), error.column());
    DocumentError::Syntax {
        line: error.line() as u64,
        column: error.column() as u64,
        problem: problem.strip_suffix(&location).unwrap_or(&problem).to_owned(),
    }
}

pub(crate) fn parse(text: &str) -> Result<Node, DocumentError> {
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| syntax_error(&error))?;
    Cursor { text, offset: 0 }.node(0)
}

/// A cursor over text that has already been validated as JSON.
struct Cursor<'a> {
    text: &'a str,
    offset: usize,
}

impl<'a> Cursor<'a> {
    /// Skips whitespace and returns the next byte without consuming it.
    fn peek(&mut self) -> u8 {
        let rest = &self.text.as_bytes()[self.offset..];
        let spaces = rest.iter().take_while(|byte| byte.is_ascii_whitespace());
        self.offset += spaces.count();
        self.text.as_bytes().get(self.offset).copied().unwrap_or_default()
    }

    fn node(&mut self, depth: usize) -> Result<Node, DocumentError> {
        let first = self.peek();
        if depth > DEPTH_MAX {
            return Err(self.syntax_error_at(self.offset, TOO_DEEP));
        }
        Ok(match first {
            b'{' => Node::Map(self.map(depth)?),
            b'[' => Node::List(self.list(depth)?),
            b'"' => Node::text(self.string()?),
            _ => {
                let word = self.word();
                Node::Scalar(Scalar::new(
                    match word {
                        "null" => Kind::Null,
                        "true" | "false" => Kind::Truth,
                        _ => Kind::Number,
                    },
                    word,
                ))
            }
        })
    }

    fn map(&mut self, depth: usize) -> Result<Map, DocumentError> {
        let mut map = Map::new();
        while self.peek() != b'}' {
            self.offset += 1;
            if self.peek() == b'}' {
                break;
            }
            let offset = self.offset;
            let name = self.string()?;
            self.peek();
            self.offset += 1;
            let value = self.node(depth + 1)?;
            if map.contains_key(&name) {
                let (line, column) = position_after(&self.text[..offset]);
                return Err(DocumentError::Twice { line, column, name });
            }
            map.insert(name, value);
        }
        self.offset += 1;
        Ok(map)
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, DocumentError> {
        let mut list = Vec::new();
        while self.peek() != b']' {
            self.offset += 1;
            if self.peek() == b']' {
                break;
            }
            list.push(self.node(depth + 1)?);
        }
        self.offset += 1;
        Ok(list)
    }

    fn string(&mut self) -> Result<String, DocumentError> {
        let start = self.offset;
        let bytes = self.text.as_bytes();
        self.offset += 1;
        while bytes[self.offset] != b'"' {
            self.offset += if bytes[self.offset] == b'\\' { 2 } else { 1 };
        }
        self.offset += 1;
        let text = &self.text[start..self.offset];
        // Fails on an unpaired surrogate, such as "\ud800".
        serde_json::from_str(text)
            .map_err(|_| self.syntax_error_at(start, "an escape sequence is not a valid character"))
    }

    fn word(&mut self) -> &'a str {
        let rest = &self.text[self.offset..];
        let end = rest.find(|one: char| one.is_ascii_whitespace() || ",]}".contains(one));
        let word = &rest[..end.unwrap_or(rest.len())];
        self.offset += word.len();
        word
    }

    fn syntax_error_at(&self, offset: usize, problem: &str) -> DocumentError {
        let (line, column) = position_after(&self.text[..offset]);
        let problem = problem.to_owned();
        DocumentError::Syntax { line, column, problem }
    }
}

/// Encodes text as a JSON string.
pub(crate) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Encodes a scalar as JSON. Numbers that JSON cannot represent become strings.
fn scalar(scalar: &Scalar) -> String {
    match scalar.kind {
        Kind::Null | Kind::Truth => scalar.text.clone(),
        Kind::Number => number::to_json(&scalar.text).unwrap_or_else(|| quoted(&scalar.text)),
        Kind::Text | Kind::Open | Kind::Time => quoted(&scalar.text),
    }
}

/// Whether two documents are equal, ignoring differences in how their formats spell scalars.
pub(crate) fn is_equivalent(one: &Node, two: &Node) -> bool {
    match (one, two) {
        (Node::Scalar(one), Node::Scalar(two)) => {
            let bare = |scalar: &Scalar| scalar.text.replace('.', "").to_ascii_lowercase();
            let are_not_json = [one, two].map(|it| number::to_json(&it.text).is_none());
            let are_numbers = one.kind == Kind::Number && two.kind == Kind::Number;
            // Infinities are `.inf` in YAML, and `inf` in TOML.
            scalar(one) == scalar(two)
                || (are_numbers && are_not_json == [true, true] && bare(one) == bare(two))
        }
        (Node::List(one), Node::List(two)) => {
            one.len() == two.len() && one.iter().zip(two).all(|(one, two)| is_equivalent(one, two))
        }
        (Node::Map(one), Node::Map(two)) => {
            let mut entries = one.iter();
            one.len() == two.len()
                && entries
                    .all(|(name, one)| two.get(name).is_some_and(|two| is_equivalent(one, two)))
        }
        (Node::Tagged(one), Node::Tagged(two)) => {
            one.tag == two.tag && is_equivalent(&one.node, &two.node)
        }
        (_, _) => false,
    }
}

/// How maps and lists are laid out.
#[derive(Clone, Copy)]
enum Layout {
    /// A single line with keys in byte order, so that equal maps produce equal text.
    Line,
    /// One line per value, with keys in document order. Contains the indentation depth.
    Lines(usize),
}

/// Encodes a node as single-line JSON; equal values produce equal text. Tags are dropped, except on scalars.
pub fn line(node: &Node) -> String {
    let mut text = String::new();
    write_node(node, Layout::Line, &mut text);
    text
}

pub(crate) fn pretty(node: &Node) -> String {
    let mut text = String::new();
    write_node(node, Layout::Lines(0), &mut text);
    text
}

fn write_node(node: &Node, layout: Layout, text: &mut String) {
    match node {
        Node::Scalar(one) => text.push_str(&scalar(one)),
        Node::Tagged(tagged) => match &tagged.node {
            Node::Scalar(one) => text.push_str(&quoted(&format!("{} {}", tagged.tag, one.text))),
            node => write_node(node, layout, text),
        },
        Node::List(list) => {
            let entries = list.iter().map(|value| (None, value));
            write_entries(('[', ']'), entries, layout, text);
        }
        Node::Map(map) => {
            let mut entries: Vec<_> = map.iter().collect();
            if matches!(layout, Layout::Line) {
                entries.sort_unstable_by_key(|(name, _)| *name);
            }
            let entries = entries.into_iter().map(|(name, value)| (Some(name), value));
            write_entries(('{', '}'), entries, layout, text);
        }
    }
}

fn write_entries<'a>(
    (open, close): (char, char),
    entries: impl ExactSizeIterator<Item = (Option<&'a String>, &'a Node)>,
    layout: Layout,
    text: &mut String,
) {
    let is_empty = entries.len() == 0;
    let new_line = |depth: usize, text: &mut String| {
        text.push('\n');
        text.push_str(&"  ".repeat(depth));
    };
    text.push(open);
    for (index, (name, value)) in entries.enumerate() {
        if index > 0 {
            text.push(',');
        }
        let inner = match layout {
            Layout::Line => Layout::Line,
            Layout::Lines(depth) => {
                new_line(depth + 1, text);
                Layout::Lines(depth + 1)
            }
        };
        if let Some(name) = name {
            text.push_str(&quoted(name));
            text.push_str(if matches!(layout, Layout::Line) { ":" } else { ": " });
        }
        write_node(value, inner, text);
    }
    if let (Layout::Lines(depth), false) = (layout, is_empty) {
        new_line(depth, text);
    }
    text.push(close);
}
