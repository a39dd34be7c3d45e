//! Reads the keys of a file: JSON lines as an export writes them, records in CSV, TSV or NDJSON, or the
//! dump of another store.

mod columns;
mod delimited;
mod dump;
mod json_stream;
mod table;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::io::{self, BufRead};
use std::path::Path;

use bytes::Bytes;
use quorate_types::query::json::members;

use super::error::TransferError;
use super::fields::{ParsedLine, parse};
use super::input::Input;
use super::jsonl::{self, LineError};
use json_stream::JsonStream;

/// How records become keys and values.
#[derive(Clone, Debug, Default)]
pub struct RecordOptions {
    /// The field that holds each record's key, or its path in JSON, such as `_id.$oid`. The whole record is then the value.
    pub key_field: Option<String>,
    /// Columns of a table that stay text, even if they look like numbers.
    pub text_fields: Vec<String>,
    /// The decimal separator in a table, `.` or `,`. The other character then groups thousands.
    pub decimal_separator: Option<char>,
    /// Whether quotes enclose the cells of a table, or are text. `None`: they enclose cells, but a cell that looks
    /// like several rows is an error in TSV, and is reported in CSV.
    pub quoting: Option<Quoting>,
    /// How the values in a JSON list of keys and values are written. `None`: in base64 if the entry has Consul's
    /// `flags`; any other entry with a value is an error.
    pub value_encoding: Option<ValueEncoding>,
}

/// What a quote in a table means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quoting {
    /// Quotes enclose a cell, within which a quote is doubled.
    On,
    /// Quotes are text.
    Off,
    /// Like `On`, but a backslash also escapes a quote, a backslash or a delimiter, as in Cassandra's exports.
    Backslash,
}

/// How a JSON string represents a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueEncoding {
    /// The string is the value in base64.
    Base64,
    /// The string is the value.
    Text,
}

impl RecordOptions {
    fn has_table_options(&self) -> bool {
        !self.text_fields.is_empty() || self.decimal_separator.is_some() || self.quoting.is_some()
    }
}

/// One key of a file, or the reason why it cannot be read.
pub(super) struct Record {
    /// The line on which the record starts, or its number in a dump, counted from 1.
    pub line: u64,
    pub parsed: Result<ParsedLine, LineError>,
}

/// An open file.
pub(super) struct Records {
    pub records: Box<dyn Iterator<Item = Record> + Send>,
    /// Decisions about the file that the user should know.
    pub notices: Vec<String>,
    /// What [`Record::line`] counts, for messages.
    pub unit: &'static str,
    /// Whether a key that ends in a slash and has an empty value stands for a directory, as in Consul.
    pub has_directory_keys: bool,
}

/// The kinds of files.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Table,
    JsonLines,
    Dump(dump::Format),
}

impl Format {
    /// Recognizes a file by its extension, or else by its content. A pipe has no extension, so it is a table
    /// unless it starts like JSON.
    pub(super) fn of(input: &Input, options: &RecordOptions) -> Result<Self, TransferError> {
        let extension = input.extension();
        let is_unnamed = extension.is_empty() && input.is_copy();
        match extension.as_str() {
            "csv" | "tsv" => return Ok(Self::Table),
            "jsonl" | "ndjson" => return Ok(Self::JsonLines),
            _ => {}
        }
        let start = JsonStream::new(input.text()?).peek();
        let start = start.map_err(|error| invalid(input.name(), error.to_string()))?;
        match (dump::Format::detect(input)?, start) {
            // A record can start with the same field as etcd's response.
            (_, Some(b'{')) if is_unnamed && options.key_field.is_some() => Ok(Self::JsonLines),
            (Some(format), _) => Ok(Self::Dump(format)),
            (None, Some(b'{')) if is_unnamed || options.key_field.is_some() => Ok(Self::JsonLines),
            (None, _) if is_unnamed => Ok(Self::Table),
            (None, _) => Err(TransferError::NotImportable { path: input.name().to_owned() }),
        }
    }
}

/// Opens a file. A table or dump is validated completely before its first record is returned.
pub(super) fn open(input: &Input, options: &RecordOptions) -> Result<Records, TransferError> {
    let format = Format::of(input, options)?;
    if options.value_encoding.is_some() && format != Format::Dump(dump::Format::Consul) {
        let problem = "--value-encoding applies only to a JSON list of keys and values";
        return Err(invalid(input.name(), problem));
    }
    match format {
        Format::Table => table::open(input, options).map_err(|error| match error {
            TransferError::InvalidRecords { path, problem } if input.extension().is_empty() => {
                invalid(&path, format!("it does not start like JSON, and as a table: {problem}"))
            }
            other => other,
        }),
        Format::JsonLines if options.has_table_options() => Err(invalid(
            input.name(),
            "--text-field, --quoting and --decimal-separator apply only to CSV and TSV",
        )),
        Format::JsonLines => json_lines(input, options.key_field.clone()),
        Format::Dump(format) => dump::open(input, format, options),
    }
}

pub(super) fn invalid(path: &Path, problem: impl Into<String>) -> TransferError {
    TransferError::InvalidRecords { path: path.to_owned(), problem: problem.into() }
}

fn read_error(error: io::Error) -> LineError {
    LineError::Field(format!("{error}; the rest of the file was not read"))
}

fn json_lines(input: &Input, key_field: Option<String>) -> Result<Records, TransferError> {
    let mut text = input.text()?;
    // An unknown encoding concerns the whole file, not its first line.
    text.fill_buf().map_err(|error| invalid(input.name(), error.to_string()))?;
    let mut reader = Some(text);
    let lines = std::iter::from_fn(move || match jsonl::read_line(reader.as_mut()?) {
        Ok(line) => line.map(|line| line.text),
        Err(error) => reader.take().map(|_| Err(read_error(error))),
    });
    let lines = lines
        .zip(1..)
        .filter(|(text, _)| !text.as_ref().is_ok_and(|it| it.trim_ascii().is_empty()));
    let records = lines.map(move |(text, line)| {
        let parsed = text.and_then(|text| match &key_field {
            Some(field) => json_record(text.trim_ascii(), field),
            None => parse(&text).map_err(|error| match error {
                LineError::Field(problem) if problem.contains("unknown field") => LineError::Field(
                    format!("{problem}; to store whole records, use --key-field NAME"),
                ),
                other => other,
            }),
        });
        Record { line, parsed }
    });
    Ok(Records {
        records: Box::new(records),
        notices: Vec::new(),
        unit: "line",
        has_directory_keys: false,
    })
}

/// Stores a JSON object as written, under the text or the digits of one of its members.
fn json_record(line: &[u8], key_field: &str) -> Result<ParsedLine, LineError> {
    let line = jsonl::utf8(line)?.trim_start_matches('\u{feff}');
    let (mut names, mut duplicate) = (HashSet::new(), None);
    let is_object = members(line.as_bytes(), |name, _| {
        duplicate = names.replace(name).or(duplicate.take());
    });
    let problem = match (field_of(line, key_field), duplicate) {
        _ if !is_object => "expected one complete JSON object per line".to_owned(),
        (_, Some(name)) => format!("duplicate field `{name}`"),
        (None, _) => format!("the record has no field `{key_field}`"),
        (Some(json), _) if json.starts_with(['{', '[', 'n', 't', 'f']) => {
            let mut advice = String::new();
            members(json.as_bytes(), |name, _| {
                advice =
                    format!("; name a field within it, as in --key-field '{key_field}.{name}'");
            });
            format!("the key field `{key_field}` must be a string or a number{advice}")
        }
        (Some("\"\""), _) => format!("the key field `{key_field}` is empty"),
        (Some(json), _) => return Ok(plain(jsonl::text_of(json)?, line.to_owned())),
    };
    Err(LineError::Field(problem))
}

/// The JSON of an object's member with this name, or else of a nested one with this dotted path.
fn field_of<'a>(object: &'a str, path: &str) -> Option<&'a str> {
    let (mut named, mut nested) = (None, None);
    members(object.as_bytes(), |name, json| match path.strip_prefix(&*name) {
        Some("") => named = Some(json),
        Some(rest) if rest.starts_with('.') => nested = nested.or(field_of(json, &rest[1..])),
        Some(_) | None => {}
    });
    named.or(nested)
}

fn plain(key: String, value: String) -> ParsedLine {
    ParsedLine { key: key.into(), content: Bytes::from(value).into(), left_out: 0 }
}
