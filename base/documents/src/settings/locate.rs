//! Finds the line of an entry for an error message. Trees have no positions, so this parses the text again.

use granit_parser::{Event, Parser};
use toml::de::{DeTable, DeValue};

use crate::text::position_after;

/// An open YAML collection.
enum Parent {
    List,
    /// A map, with the name whose value is being read.
    Map(Option<String>),
}

/// The line of the entry at `path` or, if an alias provides it, of its closest ancestor. `document` restricts
/// the search to the document with that index.
pub(super) fn in_yaml(text: &str, document: Option<usize>, path: &[String]) -> Option<u64> {
    let options = granit_parser::options! { emit_comments: false };
    let mut parents = Vec::new();
    let (mut index, mut line, mut matched) = (0, None, 0);
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event.ok()?;
        let mut name = String::new();
        let is_complete = match event {
            Event::DocumentEnd => {
                index += 1;
                continue;
            }
            Event::MappingStart(..) => {
                parents.push(Parent::Map(None));
                false
            }
            Event::SequenceStart(..) => {
                parents.push(Parent::List);
                false
            }
            Event::MappingEnd | Event::SequenceEnd => parents.pop().is_some(),
            Event::Scalar(text, ..) => {
                name = text.into_owned();
                true
            }
            Event::Alias(_) => true,
            _ => continue,
        };
        // The children of a map alternate between names and values.
        if is_complete && let Some(Parent::Map(current)) = parents.last_mut() {
            *current = current.is_none().then_some(name);
        }
        let common = parents.iter().zip(path).take_while(
            |(parent, wanted)| matches!(parent, Parent::Map(Some(name)) if name == *wanted),
        );
        let common = common.count();
        if document.is_none_or(|wanted| wanted == index) && (line.is_none() || common > matched) {
            (line, matched) = (Some(span.start.line() as u64), common);
        }
    }
    line
}

pub(super) fn in_toml(text: &str, path: &[String]) -> Option<u64> {
    let root = DeTable::parse(text).ok()?;
    let (mut table, mut offset) = (root.get_ref(), 0);
    for wanted in path {
        let (name, value) = table.iter().find(|(name, _)| name.get_ref() == wanted)?;
        offset = name.span().start;
        if let DeValue::Table(inner) = value.get_ref() {
            table = inner;
        }
    }
    Some(position_after(text.get(..offset)?).0)
}

/// The first line of a `.properties` or `.env` file that defines a name.
pub(super) fn in_flat(form: super::SettingsForm, text: &str, name: &str) -> Option<u64> {
    let entry =
        super::outline::outline(form, text)?.entries.into_iter().find(|it| it.name == name)?;
    Some(position_after(text.get(..entry.name_span.start)?).0)
}
