//! Reads and writes TOML, preserving numbers and datetimes as written.

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::json;
use crate::number;
use crate::text::position_after;
use crate::tree::{DEPTH_MAX, DocumentError, Form, Kind, Map, Node, Scalar, TOO_DEEP};

/// Maximum size of a written document. Each table header repeats the names of all its parents.
const WRITTEN_MAX_BYTES: usize = 64 << 20;

pub(crate) fn parse(text: &str) -> Result<Node, DocumentError> {
    // The parser would keep the CRLF of a line end inside a multi-line string.
    let text = text.replace("\r\n", "\n");
    let text = text.as_str();
    let syntax_error = |offset: usize, problem: &str| {
        let (line, column) = position_after(text.get(..offset.min(text.len())).unwrap_or_default());
        DocumentError::Syntax { line, column, problem: problem.to_owned() }
    };
    // Unlike `parse`, this also returns an invalid document, so that it can be dropped safely.
    let (table, errors) = DeTable::parse_recoverable(text);
    let table = table.into_inner();
    let error = match errors.first() {
        Some(error) => {
            let offset = error.span().map_or(0, |span| span.start);
            Some(syntax_error(offset, error.message()))
        }
        None => find_too_deep(&table).map(|offset| syntax_error(offset, TOO_DEEP)),
    };
    match error {
        Some(error) => {
            drop_iteratively(table);
            Err(error)
        }
        None => Ok(Node::Map(map(table, text))),
    }
}

/// Returns the byte offset of a value below [`DEPTH_MAX`] levels. The parser limits dotted keys and
/// inline tables separately, so their combination can be thousands of levels deep.
fn find_too_deep(table: &DeTable<'_>) -> Option<usize> {
    let mut pending: Vec<_> = table.values().map(|value| (value, 1)).collect();
    while let Some((value, depth)) = pending.pop() {
        match value.get_ref() {
            _ if depth > DEPTH_MAX => return Some(value.span().start),
            DeValue::Array(list) => pending.extend(list.iter().map(|item| (item, depth + 1))),
            DeValue::Table(table) => pending.extend(table.values().map(|item| (item, depth + 1))),
            _ => {}
        }
    }
    None
}

/// Drops a table of any depth without recursion.
fn drop_iteratively(table: DeTable<'_>) {
    let mut pending = vec![DeValue::Table(table)];
    while let Some(value) = pending.pop() {
        match value {
            DeValue::Array(list) => pending.extend(list.into_iter().map(Spanned::into_inner)),
            DeValue::Table(table) => {
                pending.extend(table.into_iter().map(|(_, item)| item.into_inner()));
            }
            _ => {}
        }
    }
}

fn map(table: DeTable<'_>, source: &str) -> Map {
    let mut entries: Vec<_> = table.into_iter().collect();
    entries.sort_by_key(|(name, _)| name.span().start);
    let entries = entries.into_iter();
    entries.map(|(name, value)| (name.into_inner().into_owned(), node(value, source))).collect()
}

fn node(value: Spanned<DeValue<'_>>, source: &str) -> Node {
    let written = source.get(value.span()).unwrap_or_default().trim();
    let (kind, text) = match value.into_inner() {
        DeValue::Array(list) => {
            return Node::List(list.into_iter().map(|one| node(one, source)).collect());
        }
        DeValue::Table(table) => return Node::Map(map(table, source)),
        DeValue::String(text) => (Kind::Text, text.into_owned()),
        // Underscores are only digit separators.
        DeValue::Integer(number) => (Kind::Number, number.to_string()),
        DeValue::Float(number) => (Kind::Number, number.to_string()),
        DeValue::Boolean(boolean) => (Kind::Truth, boolean.to_string()),
        DeValue::Datetime(time) if written.is_empty() => (Kind::Time, time.to_string()),
        DeValue::Datetime(_) => (Kind::Time, written.to_owned()),
    };
    Node::Scalar(Scalar::new(kind, text))
}

pub(crate) fn write(document: &Node) -> Result<String, DocumentError> {
    let unwritable = |problem: &str| DocumentError::Unwritable {
        form: Form::Toml.name(),
        problem: problem.to_owned(),
    };
    let Node::Map(map) = document else {
        return Err(unwritable("the top level is not a map"));
    };
    let mut text = String::new();
    table(map, "", &mut text).map_err(|problem| unwritable(&problem))?;
    match parse(&text) {
        Ok(reparsed) if json::is_equivalent(&reparsed, document) => Ok(text),
        Ok(_) => Err(unwritable("the output would parse as a different document")),
        Err(error) => Err(unwritable(&error.to_string())),
    }
}

/// Writes a table's body: inline values first, then subtables.
fn table(map: &Map, path: &str, text: &mut String) -> Result<(), String> {
    if text.len() > WRITTEN_MAX_BYTES {
        return Err(format!("it exceeds {WRITTEN_MAX_BYTES} bytes"));
    }
    let is_table = |value: &Node| match value {
        Node::Map(_) => true,
        Node::List(list) => !list.is_empty() && list.iter().all(|one| one.as_map().is_some()),
        Node::Scalar(_) | Node::Tagged(_) => false,
    };
    for (name, value) in map.iter().filter(|(_, value)| !is_table(value)) {
        let value = inline(value).map_err(|problem| format!("{name:?}: {problem}"))?;
        text.push_str(&format!("{} = {value}\n", key(name)));
    }
    for (name, value) in map.iter().filter(|(_, value)| is_table(value)) {
        let path = match path {
            "" => key(name),
            path => format!("{path}.{}", key(name)),
        };
        let heading = |open: &str, close: &str, text: &mut String| {
            if !text.is_empty() {
                text.push('\n');
            }
            text.push_str(&format!("{open}{path}{close}\n"));
        };
        match value {
            Node::Map(inner) => {
                heading("[", "]", text);
                table(inner, &path, text)?;
            }
            Node::List(list) => {
                for inner in list.iter().filter_map(Node::as_map) {
                    heading("[[", "]]", text);
                    table(inner, &path, text)?;
                }
            }
            Node::Scalar(_) | Node::Tagged(_) => {}
        }
    }
    Ok(())
}

/// Writes a value on one line, or returns why TOML cannot represent it.
pub(crate) fn inline(node: &Node) -> Result<String, String> {
    Ok(match node {
        Node::Tagged(_) => return Err("tags are not supported".to_owned()),
        Node::List(list) => {
            let values: Result<Vec<_>, _> = list.iter().map(inline).collect();
            format!("[{}]", values?.join(", "))
        }
        Node::Map(map) => {
            let entry = |(name, value): (&String, &Node)| {
                inline(value).map(|value| format!("{} = {value}", key(name)))
            };
            let entries: Result<Vec<_>, _> = map.iter().map(entry).collect();
            format!("{{ {} }}", entries?.join(", "))
        }
        Node::Scalar(scalar) => match scalar.kind {
            Kind::Null => return Err("`null` is not supported".to_owned()),
            Kind::Truth | Kind::Time => scalar.text.clone(),
            Kind::Text | Kind::Open => quoted(&scalar.text),
            Kind::Number => format_number(&scalar.text),
        },
    })
}

fn format_number(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    match (number::to_json(text), lower.trim_start_matches(['+', '-'])) {
        (Some(_), _) if text.starts_with("0x") => text.to_owned(),
        (Some(number), _) => number,
        (None, ".inf") => lower.replace('.', ""),
        (None, ".nan") => "nan".to_owned(),
        (None, _) => text.to_owned(),
    }
}

/// Encodes a TOML string. TOML uses JSON's escapes, but also requires DEL to be escaped.
fn quoted(text: &str) -> String {
    json::quoted(text).replace('\u{7f}', "\\u007f")
}

/// Writes a name, quoted if necessary.
pub(crate) fn key(name: &str) -> String {
    let is_bare = !name.is_empty()
        && name.bytes().all(|one| one.is_ascii_alphanumeric() || one == b'_' || one == b'-');
    if is_bare { name.to_owned() } else { quoted(name) }
}
