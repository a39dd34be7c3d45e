//! `quorate resolve`: shows the concurrent values of a key and replaces them with one value.
//!
//! At `linearizable`, the write is a compare-and-set. At other levels it uses the context of the command's own read, so
//! concurrent writes are kept as siblings. Editor support is in `edit`.

use std::borrow::Cow;
use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use quorate_client::config::merge_values;
use quorate_client::{Client, Entry, Got, MergeRead, ReadOptions, Written};
use quorate_documents::{Form, Node, line, parse, text_of, write_like};
use quorate_transfer::display_key;
use quorate_types::Revision;
use quorate_types::limits::VALUE_MAX_BYTES_CAP;
use serde_json::{Map, json};

use super::consistency::LevelArgs;
use super::edit;
use super::get::{not_found, print};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json::put_write_id;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate resolve title                    # shows the values, numbered
  quorate resolve title --pick 2           # keeps the second one
  quorate resolve title --value 'A and B'  # replaces them with this value
  quorate resolve title --edit             # opens them all in $EDITOR
  quorate resolve app.json --merge         # merges maps field by field
  quorate resolve app.json --merge --base 1762000000000000

--merge parses values as JSON, or as YAML or TOML if the key ends in .yaml, .yml or .toml, and
writes the same format. Comments are lost, except for YAML comments on unchanged fields. With
--base, values are compared with their common ancestor, and a change made by only one of them is
accepted. If two values change a field differently, the conflicts are listed, nothing is written,
and the exit code is 4.

A picked value keeps its expiry and its lease. Any other result expires with the last of the values,
and keeps the lease of any of them. An eventual level cannot keep a lease.

At linearizable, the command fails with exit code 4 if the key changes while it runs; the result of
--edit is then printed. Numbers can change between two commands, so scripts should pick by dot.

Prints the revision, or the dot at eventual levels. If there is nothing to resolve, the command
reports that and exits with 0.")]
pub(in crate::cli) struct ResolveArgs {
    /// Key (used as raw bytes)
    key: OsString,
    #[command(flatten)]
    choice: ChoiceArgs,
    /// Revision of the common ancestor, for --merge
    #[arg(long, value_name = "REVISION", requires = "merge")]
    base: Option<u64>,
    #[command(flatten)]
    level: LevelArgs,
}

/// The replacement for the siblings. If none is given, they are only printed.
#[derive(Args, Debug)]
#[group(required = false, multiple = false)]
struct ChoiceArgs {
    /// Keep this value, identified by its number or dot
    #[arg(long, value_name = "N|DOT")]
    pick: Option<String>,
    /// Replace the values with this one
    #[arg(long, value_name = "VALUE")]
    value: Option<OsString>,
    /// Replace the values with this file's contents; `-` for standard input
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Merge the values in $VISUAL or $EDITOR, using conflict markers
    #[arg(long)]
    edit: bool,
    /// Delete the key
    #[arg(long)]
    delete: bool,
    /// Merge the values as maps, combining their changes
    #[arg(long)]
    merge: bool,
}

/// What a resolution writes.
enum Choice<'a> {
    /// One of the siblings.
    Picked(&'a Entry),
    Value(Bytes),
    Delete,
}

impl ChoiceArgs {
    /// Returns the chosen resolution; `None` to only print the siblings.
    fn to_choice<'a>(&self, siblings: &[&'a Entry]) -> Result<Option<Choice<'a>>, CliError> {
        Ok(Some(if let Some(wanted) = &self.pick {
            Choice::Picked(pick_sibling(siblings, wanted)?)
        } else if let Some(value) = &self.value {
            Choice::Value(input::argument(value))
        } else if let Some(file) = &self.file {
            let value = input::read_file_or_stdin(file, VALUE_MAX_BYTES_CAP as u64)?;
            Choice::Value(value.into())
        } else if self.edit {
            Choice::Value(edit::merge_in_editor(siblings)?)
        } else if self.delete {
            Choice::Delete
        } else {
            return Ok(None);
        }))
    }
}

fn pick_sibling<'a>(siblings: &[&'a Entry], wanted: &str) -> Result<&'a Entry, CliError> {
    let by_number = wanted.parse::<usize>().ok().and_then(|number| {
        let index = number.checked_sub(1)?;
        siblings.get(index).copied()
    });
    let by_dot = || siblings.iter().copied().find(|one| one.dot == wanted);
    match by_number.or_else(by_dot) {
        Some(one) => Ok(one),
        None => Err(CliError::usage(
            format!(
                "--pick {wanted}: expected a number from 1 to {} or the dot of a value",
                siblings.len()
            ),
            "`quorate resolve KEY` shows them",
        )),
    }
}

pub(in crate::cli) async fn run(args: ResolveArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let read = client.read_for_merge(key.clone(), args.level.write()?).await?;
    let got = read.got();
    args.level.save_token(&got.receipt)?;
    let Some(first) = &got.entry else {
        return Err(not_found(&key, client.keyspace_name(), None));
    };
    if got.siblings.is_empty() {
        return nothing_to_do(&mut output, &key, got);
    }
    let siblings = got.values_by_dot();
    let choice = if args.choice.merge {
        Some(merged(&client, &args, &siblings, &mut output).await?)
    } else {
        args.choice.to_choice(&siblings)?
    };
    let Some(choice) = choice else {
        print(&mut output, first, got, false)?;
        output.flush()?;
        if !output.is_json() {
            output
                .notice("hint: resolve them with --pick N, --value V, --merge, --edit or --delete");
        }
        return Ok(());
    };
    write_resolution(&read, &mut output, &key, choice, &args).await
}

/// Merges all siblings into one value, or prints the conflicts and fails.
async fn merged(
    client: &Client,
    args: &ResolveArgs,
    siblings: &[&Entry],
    output: &mut Output,
) -> Result<Choice<'static>, CliError> {
    let form = format_for_key(&args.key);
    let base = match args.base {
        Some(revision) => {
            let read = ReadOptions { at: Some(Revision(revision)), ..ReadOptions::default() };
            let got = client.get_with(input::argument(&args.key), read).await?;
            got.entry.map(|entry| parse_document("the base", form, &entry.value)).transpose()?
        }
        None => None,
    };
    let mut values = Vec::new();
    for (at, sibling) in siblings.iter().enumerate() {
        values.push(parse_document(&format!("value {}", at + 1), form, &sibling.value)?);
    }
    let mut values = values.into_iter();
    let mut combined = values.next();
    let mut conflicts = Vec::new();
    for value in values {
        let merged = merge_values(base.as_ref(), combined.as_ref(), Some(&value));
        combined = merged.value;
        conflicts.extend(merged.conflicts);
    }
    if conflicts.is_empty() {
        let texts = siblings.iter().filter_map(|one| text_of(&one.value).ok());
        let texts: Vec<_> = texts.collect();
        return Ok(Choice::Value(written(form, combined.as_ref(), &texts)?.into()));
    }
    for one in &conflicts {
        let path = if one.path.is_empty() { "/" } else { &one.path };
        if output.is_json() {
            let shown = |value: &Option<Node>| value.as_ref().map_or("null".to_owned(), line);
            let (base, ours, theirs) = (shown(&one.base), shown(&one.ours), shown(&one.theirs));
            output.line(format_args!(
                r#"{{"base":{base},"conflict":{},"ours":{ours},"theirs":{theirs}}}"#,
                json!(path)
            ))?;
        } else {
            let shown = |value: &Option<Node>| value.as_ref().map_or("removed".to_owned(), line);
            let (ours, theirs) = (shown(&one.ours), shown(&one.theirs));
            output.line(format_args!("{path}: {ours} or {theirs}"))?;
        }
    }
    output.finish(Err(CliError::refused(
        Exit::Condition,
        format!("{} field(s) have conflicting changes", conflicts.len()),
        "nothing was written; resolve them with `--edit` or `--value`",
    )))
}

/// The format of a key's values, by its file extension. Defaults to JSON.
fn format_for_key(key: &OsString) -> Form {
    Form::of_name(key.as_encoded_bytes()).unwrap_or(Form::Json)
}

fn parse_document(label: &str, form: Form, value: &Bytes) -> Result<Node, CliError> {
    let not_text = |error| unresolved(format!("{label} is not text and cannot be merged: {error}"));
    let text = text_of(value).map_err(not_text)?;
    let not_document = |error| unresolved(format!("{label} cannot be merged: {error}"));
    parse(&text, form).map_err(not_document)
}

/// Serializes the merged value in the style of its siblings. JSON is written on one line.
fn written(
    form: Form,
    merged: Option<&Node>,
    siblings: &[Cow<'_, str>],
) -> Result<String, CliError> {
    let texts: Vec<&str> = siblings.iter().map(AsRef::as_ref).collect();
    match (form, merged) {
        (_, None) => Ok(String::new()),
        (Form::Json, Some(value)) => Ok(line(value)),
        (Form::Yaml | Form::Toml, Some(value)) => {
            write_like(value, form, &texts).map_err(|error| unresolved(error.to_string()))
        }
    }
}

async fn write_resolution(
    read: &MergeRead<'_>,
    output: &mut Output,
    key: &[u8],
    choice: Choice<'_>,
    args: &ResolveArgs,
) -> Result<(), CliError> {
    let fields = |it: Written| (it.revision, it.dot, it.receipt);
    let written = match (&choice, read.is_atomic()) {
        (Choice::Picked(sibling), true) => read.compare_and_keep(sibling).await?.map(fields),
        (Choice::Picked(sibling), false) => Some(fields(read.keep(sibling).await?)),
        (Choice::Value(value), true) => read.compare_and_set(value.clone()).await?.map(fields),
        (Choice::Value(value), false) => Some(fields(read.put(value.clone()).await?)),
        (Choice::Delete, _) => {
            Some(read.delete().await.map(|it| (it.revision, it.dot, it.receipt))?)
        }
    };
    let Some((revision, dot, receipt)) = written else {
        if let (Choice::Value(edited), true) = (&choice, args.choice.edit && !output.is_json()) {
            output.line(String::from_utf8_lossy(edited))?;
        }
        return output.finish(Err(CliError::refused(
            Exit::Condition,
            format!("key {:?} has changed or expired since it was read", display_key(key)),
            "nothing was written; run the command again",
        )));
    };
    args.level.save_token(&receipt)?;
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        object.insert("resolved".to_owned(), json!(true));
        object.insert("dot".to_owned(), json!(dot));
        put_write_id(&mut object, revision, &dot);
        output.object(object, &receipt)?;
        return output.flush();
    }
    match dot.as_str() {
        "" => output.line(revision)?,
        dot => output.line(dot)?,
    }
    if let Choice::Picked(sibling) = choice {
        output.notice(&format!("kept the value with dot {}", sibling.dot));
    }
    if receipt.siblings > 0 {
        output.notice(&format!(
            "{} more value(s) were written concurrently: resolve again",
            receipt.siblings
        ));
    }
    output.print_receipt(&receipt);
    output.flush()
}

fn nothing_to_do(output: &mut Output, key: &[u8], got: &Got) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        object.insert("resolved".to_owned(), json!(false));
        object.insert("siblings".to_owned(), json!([]));
        output.object(object, &got.receipt)?;
        return output.flush();
    }
    let why = match &got.typed {
        Some(_) => "counters, sets and maps merge automatically",
        None => "it has one value",
    };
    output.line(format_args!("nothing to resolve for {:?}: {why}", display_key(key)))?;
    output.flush()
}

/// The error for a failed or incomplete edit or merge. Nothing was written.
pub(in crate::cli) fn unresolved(message: impl Into<String>) -> CliError {
    CliError::refused(
        Exit::Failed,
        message,
        "nothing was written; you can also pass the merged value with `--value` or `-f FILE`",
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_sibling_is_picked_by_number_or_dot() {
        let entry = |value: &'static str, dot: &str| Entry {
            key: "k".into(),
            value: value.into(),
            revision: Revision(1),
            expires_at: None,
            dot: dot.to_owned(),
            siblings: 0,
            typed: None,
            lease: None,
        };
        let (a, b) = (entry("a", "1.1.7"), entry("b", "2.1.1"));
        let siblings = [&a, &b];
        assert_eq!(pick_sibling(&siblings, "2").unwrap().value, "b");
        assert_eq!(pick_sibling(&siblings, "1.1.7").unwrap().value, "a");
        for wanted in ["0", "3", "9.9.9", ""] {
            let error = pick_sibling(&siblings, wanted).unwrap_err();
            assert_eq!(error.exit(), Exit::Usage, "{wanted}");
        }
    }
}
