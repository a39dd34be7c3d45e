//! Parses YAML into a tree. Aliases and merge keys are expanded, tags are kept, and plain scalars are
//! resolved by the YAML 1.2 core schema. A scalar that YAML 1.1 reads differently is kept as written.

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use granit_parser::{Event, Parser, ScalarStyle, ScanError, Span, StructureStyle, Tag};

use crate::number;
use crate::tree::{DEPTH_MAX, DocumentError, Kind, Map, Node, Scalar, TOO_DEEP, Tagged};

/// Maximum size that aliases may add to a document. A few lines of aliases could otherwise exhaust memory.
const ALIASES_MAX_BYTES: usize = 64 << 20;
/// Below that maximum, the aliases of a text may add this much, plus an amount per byte of the text.
const ALIASES_BASE_BYTES: usize = 8 << 20;
const ALIASES_BYTES_PER_TEXT_BYTE: usize = 256;
/// Maximum length of the prefix that a `%TAG` directive defines. The parser copies it for each use.
const TAG_PREFIX_MAX_BYTES: usize = 256;
/// Estimated memory overhead of a node, excluding its strings.
const NODE_BYTES: usize = 64;

/// The namespace of standard tags such as `!!str`.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

/// Parses a text with at most one document. A text without a document yields null.
pub(crate) fn parse(text: &str) -> Result<Node, DocumentError> {
    let mut reader = Reader::new(text);
    let document = reader.document()?;
    if reader.document()?.is_some() {
        let problem = "a second document starts here; expected only one";
        return Err(syntax_error(&reader.document_start, problem));
    }
    Ok(document.unwrap_or_else(|| Node::Scalar(Scalar::new(Kind::Null, "null"))))
}

/// Parses all documents of a text.
///
/// # Errors
///
/// [`DocumentError::Syntax`] and [`DocumentError::Twice`].
pub fn parse_all(text: &str) -> Result<Vec<Node>, DocumentError> {
    let mut reader = Reader::new(text);
    let mut documents = Vec::new();
    while let Some(document) = reader.document()? {
        documents.push(document);
    }
    Ok(documents)
}

fn syntax_error(at: &Span, problem: impl Into<String>) -> DocumentError {
    DocumentError::Syntax {
        line: at.start.line() as u64,
        column: at.start.col() as u64 + 1,
        problem: problem.into(),
    }
}

fn scan_error(error: &ScanError) -> DocumentError {
    let info = error.info();
    DocumentError::Syntax {
        line: error.marker().line() as u64,
        column: error.marker().col() as u64 + 1,
        problem: info.lines().next().unwrap_or("cannot be read").to_owned(),
    }
}

/// Splits an unindented top-level block mapping into entries: each key with its source lines, up to the next
/// key. Returns `None` for any other document.
pub(crate) fn top_level_entries(text: &str) -> Option<Vec<(String, &str)>> {
    let options = granit_parser::options! { emit_comments: false };
    let mut starts: Vec<(String, usize)> = Vec::new();
    let (mut depth, mut is_name) = (0, true);
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event.ok()?;
        let previous_depth = depth;
        match event {
            Event::MappingStart(StructureStyle::Flow, ..) | Event::SequenceStart(..)
                if depth == 0 =>
            {
                return None;
            }
            Event::MappingStart(..) | Event::SequenceStart(..) => depth += 1,
            Event::MappingEnd | Event::SequenceEnd => depth -= 1,
            Event::Scalar(name, ..) if depth == 1 && is_name => {
                if span.start.col() > 0 {
                    return None;
                }
                starts.push((name.into_owned(), span.start.byte_offset()?));
            }
            Event::Scalar(..) | Event::Alias(_) => {}
            _ => continue,
        }
        // The direct children of the top-level mapping alternate between keys and values.
        is_name = match (previous_depth, depth) {
            (0, _) => true,
            (1, 1) | (2, 1) => !is_name,
            (_, _) => is_name,
        };
    }
    let ends = starts.iter().skip(1).map(|(_, start)| *start);
    let ends: Vec<usize> = ends.chain([text.len()]).collect();
    let entries = starts.into_iter().zip(ends);
    Some(entries.map(|((name, start), end)| (name, &text[start..end])).collect())
}

/// The node that an anchor names.
struct Anchored {
    node: Node,
    size_bytes: usize,
    /// Levels of nesting below the node.
    height: usize,
}

struct Reader<'a> {
    text: &'a str,
    events: Parser<'a, granit_parser::StrInput<'a>>,
    anchors: HashMap<usize, Anchored>,
    /// Total bytes copied for anchors and aliases.
    copied: usize,
    /// Where the last document began.
    document_start: Span,
}

impl<'a> Reader<'a> {
    fn new(text: &'a str) -> Self {
        let options = granit_parser::options! { emit_comments: false };
        Self {
            text,
            events: Parser::new_from_str_with_options(text, options),
            anchors: HashMap::new(),
            copied: 0,
            document_start: Span::default(),
        }
    }

    fn next(&mut self) -> Result<(Event<'a>, Span), DocumentError> {
        match self.events.next_event() {
            Some(Ok((event, span))) => match event.tag() {
                Some(tag) if tag.handle().len() > TAG_PREFIX_MAX_BYTES => {
                    let problem = format!("a tag prefix exceeds {TAG_PREFIX_MAX_BYTES} bytes");
                    Err(syntax_error(&span, problem))
                }
                Some(_) | None => Ok((event, span)),
            },
            Some(Err(error)) => Err(scan_error(&error)),
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    /// Parses the next document, or returns `None` at the end of the text.
    fn document(&mut self) -> Result<Option<Node>, DocumentError> {
        loop {
            match self.next()? {
                (Event::DocumentStart(..), span) => {
                    self.document_start = span;
                    self.anchors.clear();
                    let first = self.next()?;
                    return self.node(first, 0).map(Some);
                }
                (Event::StreamEnd, _) => return Ok(None),
                _ => {}
            }
        }
    }

    fn node(
        &mut self,
        (event, span): (Event<'a>, Span),
        depth: usize,
    ) -> Result<Node, DocumentError> {
        if depth > DEPTH_MAX {
            return Err(syntax_error(&span, TOO_DEEP));
        }
        let (anchor, tag, node) = match event {
            Event::Alias(anchor) => return self.alias(anchor, depth, &span),
            Event::Scalar(text, style, anchor, tag) => {
                let written = span.slice(self.text).filter(|written| {
                    let one_line = !matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
                    one_line && !written.contains(['\n', '\r']) && !written.is_empty()
                });
                let scalar = scalar(&text, style, tag.as_deref(), &span)?;
                let written = written.map(Into::into);
                (anchor, tag, Node::Scalar(Scalar { written, ..scalar }))
            }
            Event::SequenceStart(_, anchor, tag) => (anchor, tag, Node::List(self.list(depth)?)),
            Event::MappingStart(_, anchor, tag) => (anchor, tag, Node::Map(self.map(depth)?)),
            _ => return Err(syntax_error(&span, "expected a value")),
        };
        let node = match tag {
            Some(tag) if is_custom_tag(&tag) => Node::Tagged(Box::new(Tagged {
                tag: tag.original(),
                line: span.tag_start.unwrap_or(span.start).line() as u64,
                node,
            })),
            Some(_) | None => node,
        };
        if anchor > 0 {
            let size_bytes = size(&node);
            self.charge_copy(size_bytes, &span)?;
            let anchored = Anchored { node: node.clone(), size_bytes, height: height(&node) };
            self.anchors.insert(anchor, anchored);
        }
        Ok(node)
    }

    fn charge_copy(&mut self, size: usize, span: &Span) -> Result<(), DocumentError> {
        self.copied += size;
        let proportional = self.text.len().saturating_mul(ALIASES_BYTES_PER_TEXT_BYTE);
        if self.copied > ALIASES_MAX_BYTES.min(proportional.saturating_add(ALIASES_BASE_BYTES)) {
            Err(syntax_error(span, "aliases expand beyond the size limit"))
        } else {
            Ok(())
        }
    }

    /// Copies an anchored node to a position at `depth`.
    fn alias(&mut self, anchor: usize, depth: usize, span: &Span) -> Result<Node, DocumentError> {
        let Some(anchored) = self.anchors.get(&anchor) else {
            return Err(syntax_error(span, "an alias refers to a node that contains it"));
        };
        if depth + anchored.height > DEPTH_MAX {
            return Err(syntax_error(span, TOO_DEEP));
        }
        self.charge_copy(anchored.size_bytes, span)?;
        Ok(self.anchors[&anchor].node.clone())
    }

    fn list(&mut self, depth: usize) -> Result<Vec<Node>, DocumentError> {
        let mut list = Vec::new();
        loop {
            match self.next()? {
                (Event::SequenceEnd, _) => return Ok(list),
                next => list.push(self.node(next, depth + 1)?),
            }
        }
    }

    fn map(&mut self, depth: usize) -> Result<Map, DocumentError> {
        let mut map = Map::new();
        let mut merged = Vec::new();
        loop {
            let (event, span) = self.next()?;
            let name = match event {
                Event::MappingEnd => break,
                Event::Scalar(text, ScalarStyle::Plain, ..) if text == "<<" => {
                    let next = self.next()?;
                    let value = self.node(next, depth + 1)?;
                    merged.extend(merge_sources(value).ok_or_else(|| {
                        syntax_error(&span, "`<<` takes a map, or a list of maps")
                    })?);
                    continue;
                }
                Event::Scalar(text, ..) => text.into_owned(),
                Event::Alias(anchor) => match self.alias(anchor, depth, &span)? {
                    Node::Scalar(scalar) => scalar.text,
                    _ => return Err(syntax_error(&span, "a key must be a string")),
                },
                _ => {
                    return Err(syntax_error(&span, "a key must be a string, not a list or a map"));
                }
            };
            let next = self.next()?;
            let value = self.node(next, depth + 1)?;
            if map.contains_key(&name) {
                return Err(DocumentError::Twice {
                    line: span.start.line() as u64,
                    column: span.start.col() as u64 + 1,
                    name,
                });
            }
            map.insert(name, value);
        }
        // A map's own entries override merged ones, and earlier merged maps override later ones.
        for (name, value) in merged.into_iter().flatten() {
            map.entry(name).or_insert(value);
        }
        Ok(map)
    }
}

fn merge_sources(value: Node) -> Option<Vec<Map>> {
    match value {
        Node::Map(map) => Some(vec![map]),
        Node::List(list) => {
            let maps = list.into_iter().map(|one| match one {
                Node::Map(map) => Some(map),
                Node::Scalar(_) | Node::List(_) | Node::Tagged(_) => None,
            });
            maps.collect()
        }
        Node::Scalar(_) | Node::Tagged(_) => None,
    }
}

/// Estimates a node's size in memory, in bytes.
fn size(node: &Node) -> usize {
    NODE_BYTES
        + match node {
            Node::Scalar(scalar) => {
                scalar.text.len() + scalar.written.as_deref().map_or(0, str::len)
            }
            Node::List(list) => list.iter().map(size).sum(),
            Node::Map(map) => map.iter().map(|(name, value)| name.len() + size(value)).sum(),
            Node::Tagged(tagged) => tagged.tag.len() + size(&tagged.node),
        }
}

/// The number of levels of nesting below a node.
fn height(node: &Node) -> usize {
    let highest_child = match node {
        Node::Scalar(_) => None,
        Node::List(list) => list.iter().map(height).max(),
        Node::Map(map) => map.values().map(height).max(),
        Node::Tagged(tagged) => return height(&tagged.node),
    };
    highest_child.map_or(0, |height| height + 1)
}

/// Whether a tag is custom rather than defined by YAML.
fn is_custom_tag(tag: &Tag) -> bool {
    tag.suffix_in_namespace(STANDARD_TAGS).is_none() && tag.original() != "!"
}

fn scalar(
    text: &str,
    style: ScalarStyle,
    tag: Option<&Tag>,
    span: &Span,
) -> Result<Scalar, DocumentError> {
    let standard = tag.and_then(|tag| tag.suffix_in_namespace(STANDARD_TAGS));
    let is_text = match standard.as_deref() {
        Some("binary") => {
            let digits: String = text.split_whitespace().collect();
            let bytes = STANDARD.decode(digits).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            let text =
                text.ok_or_else(|| syntax_error(span, "`!!binary` is not base64-encoded text"))?;
            return Ok(Scalar::new(Kind::Text, text));
        }
        Some("int" | "float" | "bool" | "null") => false,
        Some(_) => true,
        None => tag.is_some() || style != ScalarStyle::Plain,
    };
    Ok(if is_text { Scalar::new(Kind::Text, text) } else { resolve_plain(text) })
}

/// Resolves the type of a plain (unquoted) scalar.
pub(crate) fn resolve_plain(text: &str) -> Scalar {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Scalar::new(Kind::Null, "null"),
        "true" | "True" | "TRUE" => Scalar::new(Kind::Truth, "true"),
        "false" | "False" | "FALSE" => Scalar::new(Kind::Truth, "false"),
        text if number::is_yaml(text) => Scalar::new(Kind::Number, text),
        text if other_reading(text).is_some() || is_time(text) => Scalar::new(Kind::Open, text),
        text => Scalar::new(Kind::Text, text),
    }
}

/// The boolean or number (in JSON syntax) that some YAML parsers read this plain scalar as, if any.
pub fn other_reading(text: &str) -> Option<Scalar> {
    const TRUE: [&str; 3] = ["yes", "on", "y"];
    const FALSE: [&str; 3] = ["no", "off", "n"];
    let lower = text.to_ascii_lowercase();
    // Mixed case such as `yEs` is an ordinary string.
    let capital = text.starts_with(|first: char| first.is_ascii_uppercase());
    let is_word =
        text == lower || text == text.to_ascii_uppercase() || (capital && text[1..] == lower[1..]);
    if is_word && TRUE.contains(&lower.as_str()) {
        return Some(Scalar::new(Kind::Truth, "true"));
    }
    if is_word && FALSE.contains(&lower.as_str()) {
        return Some(Scalar::new(Kind::Truth, "false"));
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }
    let bare: String = text.chars().filter(|one| *one != '_').collect();
    let (sign, digits) = match bare.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", bare.strip_prefix('+').unwrap_or(&bare)),
    };
    if let Some(number) = sexagesimal(digits) {
        return Some(Scalar::new(Kind::Number, format!("{sign}{number}")));
    }
    let digits = match digits.trim_start_matches('0') {
        rest if rest.starts_with(|one: char| one.is_ascii_digit()) => rest,
        rest if rest.is_empty() && !digits.is_empty() => "0",
        _ => digits,
    };
    let number = number::to_json(digits)?;
    Some(Scalar::new(Kind::Number, format!("{sign}{number}")))
}

/// Parses a YAML 1.1 base-60 integer, such as `1:20`.
fn sexagesimal(text: &str) -> Option<u64> {
    let mut parts = text.split(':');
    let first = parts.next()?;
    let mut value: u64 = first.parse().ok()?;
    let mut has_more = false;
    for part in parts {
        let part: u64 = part.parse().ok().filter(|part| *part < 60)?;
        value = value.checked_mul(60)?.checked_add(part)?;
        has_more = true;
    }
    has_more.then_some(value)
}

/// Whether the text starts with a date such as `2024-02-29`.
fn is_time(text: &str) -> bool {
    let mut parts = text.splitn(3, '-');
    let mut next = |lengths: &[usize]| {
        let digits =
            parts.next().map_or(0, |part| part.bytes().take_while(u8::is_ascii_digit).count());
        lengths.contains(&digits)
    };
    next(&[4]) && next(&[1, 2]) && next(&[1, 2])
}
