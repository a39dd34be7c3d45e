//! Edits a settings file in place: only the text of the settings that differ is replaced.
//!
//! The edits are a guess from the file's outline. A result is returned only if it parses as the wanted document.

use std::collections::BTreeSet;
use std::ops::Range;

use super::outline::{Entry, Outline, outline};
use super::{SettingsForm, dotenv, properties};
use crate::tree::{Form, Kind, Map, Node};
use crate::{json, toml, yaml_writer};

/// An edit of an anchor or a variable also changes the settings that refer to it. The next pass restores those.
const PASSES_MAX: usize = 4;

const YAML: SettingsForm = SettingsForm::Document(Form::Yaml);
const TOML: SettingsForm = SettingsForm::Document(Form::Toml);

pub(super) fn edit(form: SettingsForm, text: &str, wanted: &Node) -> Option<String> {
    let mut text = text.to_owned();
    for _ in 0..PASSES_MAX {
        let current = form.parse(&text).ok()?;
        if json::is_equivalent(&current, wanted) {
            return Some(text);
        }
        let mut editor = Editor { form, text: &text, edits: Vec::new() };
        editor.edit_map(current.as_map()?, wanted.as_map()?, &outline(form, &text)?)?;
        text = editor.apply()?;
    }
    None
}

struct Editor<'a> {
    form: SettingsForm,
    text: &'a str,
    /// Byte ranges and their replacements, whose lines end with `\n`.
    edits: Vec<(Range<usize>, String)>,
}

impl<'a> Editor<'a> {
    /// `None` if edits overlap.
    fn apply(mut self) -> Option<String> {
        let newline = if self.text.contains("\r\n") { "\r\n" } else { "\n" };
        self.edits.sort_by_key(|(span, _)| (span.start, span.end));
        let (mut edited, mut copied) = (String::new(), 0);
        for (span, replacement) in self.edits {
            edited += self.text.get(copied..span.start)?;
            edited += &replacement.replace('\n', newline);
            copied = span.end;
        }
        Some(edited + self.text.get(copied..)?)
    }

    /// Edits a value. `name` is the span of its name, unless it is an item of a list.
    fn edit_value(
        &mut self,
        old: &Node,
        new: &Node,
        at: &Outline,
        name: Option<&Range<usize>>,
    ) -> Option<()> {
        match (old, new) {
            _ if json::is_equivalent(old, new) => Some(()),
            (Node::Map(old), Node::Map(new))
                if at.entries.iter().any(|it| new.contains_key(&it.name) || it.name == "<<") =>
            {
                self.edit_map(old, new, at)
            }
            (Node::List(old), Node::List(new))
                if old.len() == new.len() && new.len() == at.items.len() =>
            {
                let mut items = old.iter().zip(new).zip(&at.items);
                items.try_for_each(|((old, new), at)| self.edit_value(old, new, at, None))
            }
            (Node::Tagged(old), Node::Tagged(new)) if old.tag == new.tag => {
                self.edit_value(&old.node, &new.node, at, name)
            }
            _ => self.replace(old, new, at, name),
        }
    }

    fn replace(
        &mut self,
        old: &Node,
        new: &Node,
        at: &Outline,
        name: Option<&Range<usize>>,
    ) -> Option<()> {
        let written = self.text.get(at.span.clone())?;
        let mut value = match new {
            Node::Scalar(scalar)
                if self.form == YAML
                    && scalar.kind == Kind::Text
                    && written.starts_with(['"', '\'']) =>
            {
                json::quoted(&scalar.text)
            }
            _ => self.inline(new)?,
        };
        let Some(name) = name.filter(|_| self.form == YAML) else {
            self.edits.push((at.span.clone(), value));
            return Some(());
        };
        let before = self.text.get(name.end..at.span.start)?;
        // The span excludes a tag, and the header of a block scalar.
        if !written.is_empty() && !before.contains('\n') && !matches!(old, Node::Tagged(_)) {
            self.edits.push((at.span.clone(), value));
            return Some(());
        }
        value.insert(0, ' ');
        if let (Node::List(items), Some(first), false) = (new, at.items.first(), at.is_flow)
            && !items.is_empty()
        {
            let indentation = self.indentation(first.span.start);
            let line = |item| Some(format!("\n{indentation}- {}", self.inline(item)?));
            value = items.iter().map(line).collect::<Option<String>>()?;
        }
        self.edits.push((name.end..at.span.end, format!(":{value}")));
        Some(())
    }

    fn edit_map(&mut self, old: &Map, new: &Map, at: &Outline) -> Option<()> {
        let is_removed =
            |entry: &Entry| old.contains_key(&entry.name) && !new.contains_key(&entry.name);
        let last_kept = at.entries.iter().rposition(|entry| !is_removed(entry));
        for (index, entry) in at.entries.iter().enumerate() {
            let Entry { name, name_span, value } = entry;
            if let (Some(old), Some(new)) = (old.get(name), new.get(name)) {
                self.edit_value(old, new, value, Some(name_span))?;
            } else if is_removed(entry) {
                let span = if !at.is_flow {
                    self.line_start(name_span.start)..self.next_line(value.span.end)
                } else if index < last_kept? {
                    name_span.start..at.entries[index + 1].name_span.start
                } else {
                    at.entries[index - 1].value.span.end..value.span.end
                };
                self.edits.push((span, String::new()));
            }
        }
        let written: BTreeSet<&String> = at.entries.iter().map(|entry| &entry.name).collect();
        let added = new.iter().filter(|(name, new)| {
            let is_merged = old.get(*name).is_some_and(|old| json::is_equivalent(old, new));
            !is_merged && !written.contains(name)
        });
        let added: Vec<_> = added.collect();
        if added.is_empty() {
            return Some(());
        }
        // In TOML, what follows the header of another table belongs to that table.
        let is_assignment = |entry: &&Entry| {
            self.form != TOML || self.text[entry.name_span.end..].trim_start().starts_with('=')
        };
        let mut kept = at.entries.iter().filter(|entry| !is_removed(entry));
        let last = kept.rfind(is_assignment)?;
        self.append(last, at.is_flow, &added)
    }

    /// Adds entries after the entry `last`.
    fn append(&mut self, last: &Entry, is_flow: bool, added: &[(&String, &Node)]) -> Option<()> {
        let (start, end) = (last.name_span.start, last.value.span.end);
        let indentation = self.indentation(start);
        let column = start - self.line_start(start);
        let position = if is_flow { end } else { self.next_line(end) };
        let mut text = String::new();
        if !is_flow && !self.text[..position].ends_with('\n') {
            text.push('\n');
        }
        for &(name, value) in added {
            if is_flow {
                let has_own_line = column == indentation.len();
                text += &if has_own_line { format!(",\n{indentation}") } else { ", ".to_owned() };
                text += &self.entry(name, value)?;
            } else if self.form == YAML {
                let mut block = String::new();
                let map = Map::from_iter([(name.clone(), value.clone())]);
                yaml_writer::block(&map, 0, true, &mut block);
                text.extend(block.lines().map(|line| format!("{:column$}{line}\n", "")));
            } else {
                text += &format!("{indentation}{}\n", self.entry(name, value)?);
            }
        }
        self.edits.push((position..position, text));
        Some(())
    }

    /// Writes an entry on one line.
    fn entry(&self, name: &str, value: &Node) -> Option<String> {
        let value = self.inline(value)?;
        Some(match self.form {
            SettingsForm::Document(Form::Yaml) => {
                format!("{}: {value}", yaml_writer::format_string(name))
            }
            SettingsForm::Document(Form::Json) => format!("{}: {value}", json::quoted(name)),
            SettingsForm::Document(Form::Toml) => format!("{} = {value}", toml::key(name)),
            SettingsForm::Properties => format!("{}={value}", properties::escape(name, true)),
            SettingsForm::Env => format!("{name}={value}"),
        })
    }

    /// Writes a value on one line. `None` if the format cannot represent it.
    fn inline(&self, value: &Node) -> Option<String> {
        match (self.form, value) {
            (SettingsForm::Document(Form::Yaml), _) => {
                let mut text = String::new();
                yaml_writer::inline(value, true, &mut text);
                Some(text)
            }
            (SettingsForm::Document(Form::Json), _) => Some(json::line(value)),
            (SettingsForm::Document(Form::Toml), _) => toml::inline(value).ok(),
            (SettingsForm::Properties, Node::Scalar(scalar)) => {
                Some(properties::escape(&scalar.text, false))
            }
            (SettingsForm::Env, Node::Scalar(scalar)) => Some(dotenv::quote(&scalar.text)),
            (SettingsForm::Properties | SettingsForm::Env, _) => None,
        }
    }

    fn line_start(&self, offset: usize) -> usize {
        self.text[..offset].rfind('\n').map_or(0, |newline| newline + 1)
    }

    fn next_line(&self, offset: usize) -> usize {
        self.text[offset..].find('\n').map_or(self.text.len(), |length| offset + length + 1)
    }

    /// The blanks at the start of the line that contains an offset.
    fn indentation(&self, offset: usize) -> &'a str {
        let line = &self.text[self.line_start(offset)..];
        &line[..line.len() - line.trim_start_matches([' ', '\t']).len()]
    }
}
