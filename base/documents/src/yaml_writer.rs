//! Writes a tree as YAML: maps in block style, lists in flow style, and scalars as originally written.

use crate::json;
use crate::settings::SettingsForm;
use crate::tree::{DocumentError, Form, Kind, Map, Node, Scalar};
use crate::yaml::{self, resolve_plain};

/// Writes a document.
pub(crate) fn write(document: &Node) -> Result<String, DocumentError> {
    let text = write_document(document, true);
    if round_trips(&text, document) {
        return Ok(text);
    }
    // A scalar's original spelling may mean something else in its new position.
    let text = write_document(document, false);
    if round_trips(&text, document) {
        Ok(text)
    } else {
        Err(DocumentError::Unwritable {
            form: Form::Yaml.name(),
            problem: "the output would parse as a different document".to_owned(),
        })
    }
}

/// Writes a document, copying each top-level entry from the first of `texts` in which it has the same value.
/// Returns `None` if the document cannot be assembled from their lines.
pub(crate) fn write_like(document: &Node, texts: &[&str]) -> Option<String> {
    let map = document.as_map()?;
    let sources = texts.iter().map(|text| {
        let entries = yaml::top_level_entries(text)?;
        Some((yaml::parse(text).ok()?, entries))
    });
    let sources: Vec<(Node, Vec<(String, &str)>)> = sources.collect::<Option<_>>()?;
    let (_, entries) = sources.first()?;
    let mut text = String::new();
    let mut put = |name: &str, value: &Node| {
        let same = sources.iter().find_map(|(source, entries)| {
            let is_unchanged = source.as_map()?.get(name)? == value;
            let mut entries = entries.iter().filter(|_| is_unchanged);
            entries.find(|(other, _)| other == name)
        });
        match same {
            Some((_, lines)) => text.push_str(lines),
            None => {
                block(&[(name.to_owned(), value.clone())].into_iter().collect(), 0, true, &mut text)
            }
        }
        if !text.ends_with('\n') {
            text.push('\n');
        }
    };
    for (name, _) in entries {
        if let Some(value) = map.get(name) {
            put(name, value);
        }
    }
    for (name, value) in map {
        if !entries.iter().any(|(other, _)| other == name) {
            put(name, value);
        }
    }
    let header = texts.first()?;
    let header =
        &header[..header.len() - entries.iter().map(|(_, lines)| lines.len()).sum::<usize>()];
    text.insert_str(0, header);
    round_trips(&text, document).then_some(text)
}

fn round_trips(text: &str, document: &Node) -> bool {
    let is_same = |parsed: Node| json::is_equivalent(&parsed, document);
    // Only a settings file reads a blank value as the empty string.
    yaml::parse(text).is_ok_and(is_same)
        || SettingsForm::Document(Form::Yaml).parse(text).is_ok_and(is_same)
}

fn write_document(document: &Node, as_written: bool) -> String {
    let mut text = String::new();
    match document {
        Node::Map(map) if !map.is_empty() => block(map, 0, as_written, &mut text),
        other => {
            inline(other, as_written, &mut text);
            text.push('\n');
        }
    }
    text
}

/// Writes the entries of a map in block style, indented by `depth` levels.
pub(crate) fn block(map: &Map, depth: usize, as_written: bool, text: &mut String) {
    for (name, value) in map {
        text.push_str(&"  ".repeat(depth));
        text.push_str(&format_string(name));
        text.push(':');
        match value {
            Node::Map(inner) if !inner.is_empty() => {
                text.push('\n');
                block(inner, depth + 1, as_written, text);
                continue;
            }
            Node::Scalar(scalar) if scalar.is_omitted() => {}
            Node::Scalar(Scalar { written: Some(written), .. }) if as_written => {
                text.push(' ');
                text.push_str(written);
            }
            Node::Tagged(tagged) if as_written => {
                text.push_str(&format!(" {} ", tagged.tag));
                match &tagged.node {
                    Node::Scalar(Scalar { written: Some(written), .. }) => text.push_str(written),
                    node => inline(node, as_written, text),
                }
            }
            other => {
                text.push(' ');
                inline(other, as_written, text);
            }
        }
        text.push('\n');
    }
}

/// Writes a node in flow style, where a comma ends a plain scalar.
pub(crate) fn inline(node: &Node, as_written: bool, text: &mut String) {
    match node {
        Node::Scalar(one) => text.push_str(&scalar(one, as_written)),
        Node::Tagged(tagged) => {
            text.push_str(&tagged.tag);
            text.push(' ');
            inline(&tagged.node, as_written, text);
        }
        Node::List(list) => {
            text.push('[');
            for (at, value) in list.iter().enumerate() {
                if at > 0 {
                    text.push_str(", ");
                }
                inline(value, as_written, text);
            }
            text.push(']');
        }
        Node::Map(map) => {
            text.push('{');
            for (at, (name, value)) in map.iter().enumerate() {
                if at > 0 {
                    text.push_str(", ");
                }
                text.push_str(&format_string(name));
                text.push_str(": ");
                inline(value, as_written, text);
            }
            text.push('}');
        }
    }
}

fn scalar(scalar: &Scalar, as_written: bool) -> String {
    if let (Some(written), true) = (&scalar.written, as_written)
        && !written.contains([',', '[', ']', '{', '}', ':', '#'])
    {
        return written.to_string();
    }
    match scalar.kind {
        Kind::Null | Kind::Truth => scalar.text.clone(),
        Kind::Number => match scalar.text.as_str() {
            "inf" | "+inf" | "-inf" => scalar.text.replace("inf", ".inf"),
            "nan" | "+nan" | "-nan" => ".nan".to_owned(),
            text => text.to_owned(),
        },
        Kind::Open | Kind::Time => scalar.text.clone(),
        Kind::Text => format_string(&scalar.text),
    }
}

/// Writes a string, unquoted only if every YAML version reads it as a string.
pub(crate) fn format_string(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|one| one.is_ascii_alphanumeric() || "_-./".contains(one))
        && resolve_plain(text).kind == Kind::Text;
    if is_plain { text.to_owned() } else { json::quoted(text) }
}
