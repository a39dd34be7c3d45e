//! The byte ranges of the names and values of a settings file, so that it can be edited in place.

use std::ops::Range;

use granit_parser::{Event, Parser, ScalarStyle, Span, StructureStyle};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::{SettingsForm, json_comments, properties};
use crate::tree::Form;

/// A value as it is written. An alias has no parts, and a map lacks the entries that it merges.
#[derive(Default)]
pub(super) struct Outline {
    /// Empty if the value was left blank.
    pub span: Range<usize>,
    /// Whether it is a list or map in brackets.
    pub is_flow: bool,
    pub items: Vec<Outline>,
    pub entries: Vec<Entry>,
}

/// An entry of a map.
pub(super) struct Entry {
    pub name: String,
    pub name_span: Range<usize>,
    pub value: Outline,
}

/// Outlines a text that [`SettingsForm::parse`] accepts, which bounds its depth.
pub(super) fn outline(form: SettingsForm, text: &str) -> Option<Outline> {
    match form {
        SettingsForm::Document(Form::Yaml) => of_yaml(text),
        // JSON is YAML, unless it is indented with tabs.
        SettingsForm::Document(Form::Json) => {
            of_yaml(&json_comments::strip(text).json.replace('\t', " "))
        }
        SettingsForm::Document(Form::Toml) => {
            Some(of_toml_table(DeTable::parse(text).ok()?.get_ref(), 0..0, text))
        }
        SettingsForm::Properties | SettingsForm::Env => Some(of_lines(form, text)),
    }
}

/// The entries of all documents form one map.
fn of_yaml(text: &str) -> Option<Outline> {
    let options = granit_parser::options! { emit_comments: false };
    let mut events = Parser::new_from_str_with_options(text, options).map_while(Result::ok);
    let mut root = Outline::default();
    while let Some((event, span)) = events.next() {
        if matches!(event, Event::MappingStart(..)) {
            let mut document = of_yaml_node(event, span, &mut events, text)?;
            root.entries.append(&mut document.entries);
            root = Outline { entries: root.entries, ..document };
        }
    }
    Some(root)
}

fn of_yaml_node<'a>(
    event: Event<'a>,
    span: Span,
    events: &mut impl Iterator<Item = (Event<'a>, Span)>,
    text: &str,
) -> Option<Outline> {
    let start = span.start.byte_offset()?;
    let (style, is_map) = match event {
        Event::MappingStart(style, ..) => (style, true),
        Event::SequenceStart(style, ..) => (style, false),
        _ => {
            let length = span.slice(text)?.trim_end().len();
            return Some(Outline { span: start..start + length, ..Outline::default() });
        }
    };
    let is_flow = matches!(style, StructureStyle::Flow);
    let mut outline = Outline { span: start..start, is_flow, ..Outline::default() };
    loop {
        let (event, span) = events.next()?;
        let name = match &event {
            Event::MappingEnd | Event::SequenceEnd => {
                if is_flow {
                    outline.span.end = span.start.byte_offset()? + 1;
                }
                return Some(outline);
            }
            Event::Scalar(name, ..) => name.to_string(),
            _ => String::new(),
        };
        let first = of_yaml_node(event, span, events, text)?;
        if !is_map {
            outline.span.end = first.span.end;
            outline.items.push(first);
            continue;
        }
        let (event, span) = events.next()?;
        let is_blank = matches!(&event, Event::Scalar(value, ScalarStyle::Plain, ..)
            if value.is_empty() || (value == "~" && span.slice(text) != Some("~")));
        let mut value = of_yaml_node(event, span, events, text)?;
        if is_blank {
            let after = &text[first.span.end..];
            let colon = after.trim_start_matches(' ').strip_prefix(':').unwrap_or(after);
            value.span = text.len() - colon.len()..text.len() - colon.len();
        }
        outline.span.end = value.span.end;
        outline.entries.push(Entry { name, name_span: first.span, value });
    }
}

fn of_toml_table(table: &DeTable<'_>, mut span: Range<usize>, text: &str) -> Outline {
    let entries = table.iter().map(|(name, value)| Entry {
        name: name.get_ref().to_string(),
        name_span: name.span(),
        value: of_toml_value(value, text),
    });
    let mut entries: Vec<Entry> = entries.collect();
    entries.sort_by_key(|entry| entry.name_span.start);
    let is_flow = text.get(span.clone()).is_some_and(|written| written.starts_with('{'));
    span.end = entries.iter().map(|entry| entry.value.span.end).fold(span.end, usize::max);
    Outline { span, is_flow, entries, items: Vec::new() }
}

fn of_toml_value(value: &Spanned<DeValue<'_>>, text: &str) -> Outline {
    let mut span = value.span();
    match value.get_ref() {
        DeValue::Table(table) => of_toml_table(table, span, text),
        DeValue::Array(list) => {
            let items: Vec<_> = list.iter().map(|item| of_toml_value(item, text)).collect();
            span.end = items.iter().map(|item| item.span.end).fold(span.end, usize::max);
            Outline { span, items, is_flow: true, entries: Vec::new() }
        }
        _ => Outline { span, ..Outline::default() },
    }
}

/// Takes each line for one entry. A value that continues on the next line is therefore not edited.
fn of_lines(form: SettingsForm, text: &str) -> Outline {
    let (mut entries, mut next_line) = (Vec::new(), 0);
    for line in text.split_inclusive('\n') {
        let end = next_line + line.trim_end_matches(['\r', '\n']).len();
        let start = next_line;
        next_line += line.len();
        let line = text[start..end].trim_start();
        let parts = if form == SettingsForm::Env {
            let entry = line.split_once('=').filter(|_| !line.starts_with('#'));
            entry.map(|(name, value)| {
                let length = value.find(" #").filter(|_| !value.contains(['"', '\'']));
                let name = name.strip_prefix("export ").unwrap_or(name).trim();
                let start = end - value.len();
                (name.to_owned(), start..length.map_or(end, |length| start + length))
            })
        } else {
            let name = properties::parse(line).ok().and_then(|map| map.into_keys().next());
            name.map(|name| (name, end - properties::split_entry(line).1.len()..end))
        };
        entries.extend(parts.map(|(name, span)| Entry {
            name,
            name_span: end - line.len()..span.start,
            value: Outline { span, ..Outline::default() },
        }));
    }
    Outline { entries, ..Outline::default() }
}
