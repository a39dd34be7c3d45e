//! Prints a plan as a text diff or as JSON.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::config::{Change, Plan};
use quorate_client::secrets::MASK;
use quorate_documents::LineChange;
use quorate_transfer::display_key;
use serde_json::{Map, Value};

use super::super::error::CliError;
use super::super::output::Output;
use crate::cli::output::colour::Paint;
use crate::value_json::put_bytes;

/// Maximum diff lines shown per key. The remaining lines are only counted.
const LINES_SHOWN_MAX: usize = 40;
/// Longer lines are truncated.
const LINE_SHOWN_CHARACTERS: usize = 160;
/// If more keys than this change, only their names are shown.
const KEYS_WITH_LINES_MAX: usize = 50;

/// Prints each key that a plan would change, followed by its diff.
pub(super) fn print(output: &mut Output, plan: &Plan) -> Result<(), CliError> {
    let with_lines = plan.changes.len() <= KEYS_WITH_LINES_MAX;
    print_changes(output, &plan.changes, |key| plan.is_masked(key), with_lines)?;
    if output.is_json() { Ok(()) } else { output.line(summary(plan)) }
}

/// Prints each changed key and, in JSON or with `with_lines`, the diff of its value.
pub(super) fn print_changes(
    output: &mut Output,
    changes: &BTreeMap<Bytes, Change>,
    is_masked: impl Fn(&Bytes) -> bool,
    with_lines: bool,
) -> Result<(), CliError> {
    if output.is_json() {
        for (key, change) in changes {
            output.json(&as_json(key, change, is_masked(key)))?;
        }
        return Ok(());
    }
    let paint = Paint::for_output(output);
    for (key, change) in changes {
        let name = display_key(key);
        match change {
            Change::Add { .. } => output.painted_line(paint.added(format_args!("+ {name}")))?,
            Change::Replace { .. } => {
                output.painted_line(paint.changed(format_args!("~ {name}")))?
            }
            Change::Remove { .. } => {
                output.painted_line(paint.removed(format_args!("- {name}")))?
            }
        }
        if with_lines && is_masked(key) {
            output.painted_line(paint.faint(format_args!("    {MASK}")))?;
        } else if with_lines {
            print_lines(output, paint, change)?;
        }
    }
    Ok(())
}

/// A one-line summary of a plan's changes.
pub(super) fn summary(plan: &Plan) -> String {
    let (added, changed, removed) = plan.counts();
    let (unchanged, kept) = (plan.unchanged.len(), plan.kept.len());
    let mut text = format!(
        "{added} to add, {changed} to change, {removed} to remove, {unchanged} as they are"
    );
    if kept > 0 {
        text.push_str(&format!(", {kept} kept (not in the bundle)"));
    }
    text
}

fn print_lines(output: &mut Output, paint: Paint, change: &Change) -> Result<(), CliError> {
    let changes = match change.lines() {
        Ok(changes) => changes,
        Err(note) => return output.painted_line(paint.faint(format_args!("    {note}"))),
    };
    for change in changes.iter().take(LINES_SHOWN_MAX) {
        output.painted_line(match change {
            LineChange::Same(line) => paint.faint(format_args!("      {}", sanitize_line(line))),
            LineChange::Gone(line) => paint.removed(format_args!("    - {}", sanitize_line(line))),
            LineChange::New(line) => paint.added(format_args!("    + {}", sanitize_line(line))),
            LineChange::Skipped(count) => paint.faint(format_args!("      … {count} line(s)")),
        })?;
    }
    match changes.len().checked_sub(LINES_SHOWN_MAX) {
        Some(more @ 1..) => output.painted_line(paint.faint(format_args!("      … {more} more"))),
        Some(0) | None => Ok(()),
    }
}

/// Truncates a line and replaces its control characters.
fn sanitize_line(line: &str) -> String {
    let visible = |c: char| {
        if c.is_control() && c != '\t' { '\u{fffd}' } else { c }
    };
    let mut text: String = line.chars().take(LINE_SHOWN_CHARACTERS).map(visible).collect();
    if line.chars().nth(LINE_SHOWN_CHARACTERS).is_some() {
        text.push('…');
    }
    text
}

fn as_json(key: &[u8], change: &Change, is_masked: bool) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    let kind = match change {
        Change::Add { .. } => "add",
        Change::Replace { .. } => "replace",
        Change::Remove { .. } => "remove",
    };
    object.insert("change".to_owned(), kind.into());
    if is_masked {
        object.insert("secret".to_owned(), true.into());
        return object.into();
    }
    if let Some(before) = change.before() {
        put_bytes(&mut object, "before", before);
    }
    if let Some(after) = change.after() {
        put_bytes(&mut object, "after", after);
    }
    object.into()
}
