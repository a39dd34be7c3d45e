//! `quorate config schema`: JSON Schemas for the settings under a prefix, together or one by one.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_client::config::ConfigPrefix;
use quorate_client::secrets::MARK_PREFIX;
use quorate_client::{Client, KeyspaceChange};
use quorate_documents::{Form, Node, line, parse, text_of, write};
use quorate_schema::DocumentSchema;
use quorate_types::config_keys::DOCUMENT_SCHEMA_PREFIX;
use quorate_types::limits::SCHEMA_MAX_BYTES;
use serde_json::json;

use super::super::all_nodes::AllNodesArgs;
use super::super::error::CliError;
use super::super::exit::Exit;
use super::super::global::Session;
use super::super::input;
use super::super::output::Output;
use super::schema_report::SchemaReport;

/// The advice for a value schema that looks like a document schema.
pub(super) const DOCUMENT_HINT: &str = "this schema applies to each value; if it describes the whole file, set \
                                        it with `quorate config schema set PREFIX FILE --document`";

/// Whether a value schema's problem is that it expects a map where a bundle has stored a setting.
pub(super) fn is_meant_for_document(problem: &str) -> bool {
    (problem.starts_with("/: ") || problem.contains("`: /: "))
        && problem.ends_with(r#"is not of type "object""#)
}

/// Subcommands of `quorate config schema`.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum SchemaCommand {
    /// Validate all writes under a prefix against a JSON Schema
    Set(SetArgs),
    /// Show the schema of a prefix, or all schemas
    Show(ShowArgs),
    /// Remove the schema of a prefix
    Drop(DropArgs),
}

#[derive(Args, Debug)]
#[command(after_help = r#"Example:
  quorate config schema set app app.schema.json --document
  quorate config schema set app app.schema.json --layers base,env/staging --layers base,env/prod
  quorate config schema set app/services service.json
with service.json:
  {"type": "object", "required": ["port"],
   "properties": {"port": {"type": "integer", "minimum": 1, "maximum": 65535}}}

With --document, the schema describes all settings under the prefix as the file that they come from.
With --layers, it describes the merged result of each stack. Every write is rejected if its result
would not match. Writes that cannot be checked are rejected too: eventual writes, batches, prefix
deletes, and writes with a TTL or a lease.

Otherwise it describes each value under the prefix, and that of the key PREFIX itself. A value is
parsed as JSON if possible and is a string otherwise: 5432 is a number, web is a string. If the key
ends in .yaml or .yml, the value must be a YAML document.

The schema replaces the prefix's previous one, and applies in addition to those of other prefixes.
Stored values that violate it are listed, and stay as they are. Remote schemas are never fetched, so
a schema that references one by URL is rejected."#)]
pub(in crate::cli) struct SetArgs {
    /// Key prefix
    prefix: OsString,
    /// JSON Schema file, or `-` for standard input
    file: PathBuf,
    /// Check all settings under the prefix together, as one document
    #[arg(long)]
    document: bool,
    /// Check the document that these subdirectories merge into; repeat it for each environment
    #[arg(long, value_name = "LAYER,…")]
    layers: Vec<String>,
    #[command(flatten)]
    wait: AllNodesArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config schema show
  quorate config schema show app/services")]
pub(in crate::cli) struct ShowArgs {
    /// Key prefix [default: all schemas of the keyspace]
    prefix: Option<OsString>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config schema drop app/services")]
pub(in crate::cli) struct DropArgs {
    /// Key prefix
    prefix: OsString,
}

pub(super) async fn run(command: SchemaCommand, session: Session) -> Result<(), CliError> {
    match command {
        SchemaCommand::Set(args) => set(args, session).await,
        SchemaCommand::Show(args) => show(args, session).await,
        SchemaCommand::Drop(args) => remove(args, session).await,
    }
}

pub(super) fn prefix_of(text: &OsString) -> Result<String, CliError> {
    let text = text.to_str();
    let text = text.ok_or_else(|| CliError::usage("the prefix is not valid UTF-8", ""))?;
    let prefix = ConfigPrefix::new(text).map_err(|error| CliError::usage(error.to_string(), ""))?;
    Ok(prefix.as_str().to_owned())
}

/// A schema of either kind.
struct Schema {
    prefix: String,
    /// The JSON Schema.
    text: String,
    /// The layer stacks of a document schema; `None` for a value schema.
    layers: Option<Vec<Vec<String>>>,
}

impl Schema {
    /// Parses an entry of the keyspace's `schemas` option.
    fn from_entry(name: String, text: String) -> Schema {
        let Some(prefix) = name.strip_prefix(DOCUMENT_SCHEMA_PREFIX) else {
            return Schema { prefix: name, text, layers: None };
        };
        let (layers, text) = match DocumentSchema::decode(&text) {
            Ok(document) => (document.layers, document.schema),
            Err(_) => (Vec::new(), text),
        };
        Schema { prefix: prefix.to_owned(), text, layers: Some(layers) }
    }

    fn entry_name(&self) -> String {
        let kind = if self.layers.is_some() { DOCUMENT_SCHEMA_PREFIX } else { "" };
        format!("{kind}{}", self.prefix)
    }

    fn document(&self) -> Option<DocumentSchema> {
        Some(DocumentSchema { layers: self.layers.clone()?, schema: self.text.clone() })
    }

    /// What must match the schema.
    fn subject(&self) -> String {
        let prefix = &self.prefix;
        match self.layers.as_deref() {
            None => format!("values under {prefix:?}"),
            Some([]) => format!("the document under {prefix:?}"),
            Some(stacks) => {
                let stacks: Vec<_> = stacks.iter().map(|layers| layers.join(",")).collect();
                format!("the layers {} under {prefix:?}", stacks.join(" and "))
            }
        }
    }

    /// Formats one line of JSON, preserving the schema's numbers exactly. `more` has further fields.
    fn as_json(&self, more: &str) -> String {
        let kind =
            self.layers.as_ref().map(|it| format!(r#","document":true,"layers":{}"#, json!(it)));
        let (prefix, kind) = (json!(self.prefix), kind.unwrap_or_default());
        format!(r#"{{"prefix":{prefix},"schema":{}{kind}{more}}}"#, self.text)
    }
}

/// The schemas of the keyspace, or of one prefix.
async fn schemas(client: &Client, prefix: Option<&str>) -> Result<Vec<Schema>, CliError> {
    let name = client.keyspace_name();
    let keyspace = client.admin().keyspace(name).await?;
    let keyspace = keyspace.ok_or_else(|| {
        let hint = "`quorate keyspace list` shows all keyspaces";
        CliError::refused(Exit::NotFound, format!("no keyspace `{name}`"), hint)
    })?;
    let entries = keyspace.options.unwrap_or_default().schemas.into_iter();
    let entries = entries.filter(|entry| !entry.prefix.starts_with(MARK_PREFIX));
    let schemas = entries.map(|entry| Schema::from_entry(entry.prefix, entry.schema));
    Ok(schemas.filter(|schema| prefix.is_none_or(|prefix| prefix == schema.prefix)).collect())
}

/// The change that removes schemas.
fn removal(schemas: &[Schema]) -> KeyspaceChange {
    let schemas = schemas.iter().map(|schema| (schema.entry_name(), String::new()));
    KeyspaceChange { schemas: schemas.collect(), ..KeyspaceChange::default() }
}

async fn set(args: SetArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let prefix = prefix_of(&args.prefix)?;
    let text = input::read_file_or_stdin(&args.file, SCHEMA_MAX_BYTES as u64)?;
    let name = args.file.display();
    let invalid_json =
        |error: String| CliError::usage(format!("{name} is not valid JSON: {error}"), "");
    // Parse locally to report syntax errors with line and column. The cluster validates the schema itself.
    let text = text_of(&text).map_err(|error| invalid_json(error.to_string()))?;
    let text = line(&parse(&text, Form::Json).map_err(|error| invalid_json(error.to_string()))?);
    let stacks = args.layers.iter().map(|stack| stack.split(',').map(str::to_owned).collect());
    let layers = (args.document || !args.layers.is_empty()).then(|| stacks.collect());
    let schema = Schema { prefix, text, layers };
    let document = schema.document();

    let mut replaced = schemas(&client, Some(&schema.prefix)).await?;
    replaced.retain(|other| other.entry_name() != schema.entry_name());
    let mut change = removal(&replaced);
    let stored = document.as_ref().map_or_else(|| schema.text.clone(), DocumentSchema::encode);
    change.schemas.push((schema.entry_name(), stored));
    args.wait.admin(&client).alter_keyspace(client.keyspace_name(), change).await?;

    let report = match &document {
        Some(document) => SchemaReport::of_document(&client, &schema.prefix, document).await,
        None => SchemaReport::of_values(&client, &schema.prefix, &schema.text).await,
    };
    let report = report.unwrap_or_else(|error| {
        output.notice(&format!("the schema is set, but stored values were not checked: {error}"));
        SchemaReport::default()
    });
    for layer in &report.empty_layers {
        output.notice(&format!("the layer {layer} has no keys under {:?}", schema.prefix));
    }
    if output.is_json() {
        let listed =
            report.listed.iter().map(|(at, problem)| json!({"at": at, "problem": problem}));
        let (listed, count) = (json!(Vec::from_iter(listed)), report.count);
        output.line(
            schema.as_json(&format!(r#","violations":{listed},"violation_count":{count}"#)),
        )?;
    } else {
        output.line(format_args!("{} must now match {name}", schema.subject()))?;
        print_violations(&mut output, &report)?;
    }
    output.flush()
}

fn print_violations(output: &mut Output, report: &SchemaReport) -> Result<(), CliError> {
    if report.count == 0 {
        return Ok(());
    }
    output.line(format_args!("warning: {} violation(s) in the stored values:", report.count))?;
    for (subject, problem) in &report.listed {
        output.line(format_args!("  {subject}: {problem}"))?;
    }
    if report.count > report.listed.len() {
        output.line(format_args!("  … {} more", report.count - report.listed.len()))?;
    }
    if report.listed.iter().any(|(_, problem)| is_meant_for_document(problem)) {
        output.line(format_args!("hint: {DOCUMENT_HINT}"))?;
    }
    Ok(())
}

async fn show(args: ShowArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let filter = args.prefix.as_ref().map(prefix_of).transpose()?;
    let schemas = schemas(&client, filter.as_deref()).await?;
    if let (Some(filter), true) = (&filter, schemas.is_empty()) {
        return Err(no_schema(filter));
    }
    for schema in schemas {
        let parsed = parse(&schema.text, Form::Json).unwrap_or_else(|_| Node::text(&schema.text));
        if output.is_json() {
            output.line(Schema { text: line(&parsed), ..schema }.as_json(""))?;
        } else {
            let text = write(&parsed, Form::Json).unwrap_or_default();
            let title = match schema.layers {
                Some(_) => schema.subject(),
                None => format!("{:?}", schema.prefix),
            };
            output.line(format_args!("{title}:\n{}", text.trim_end()))?;
        }
    }
    output.flush()
}

fn no_schema(prefix: &str) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no schema for {prefix:?}"),
        "`quorate config schema show` lists all schemas",
    )
}

async fn remove(args: DropArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let prefix = prefix_of(&args.prefix)?;
    let existing = schemas(&client, Some(&prefix)).await?;
    if existing.is_empty() {
        return Err(no_schema(&prefix));
    }
    client.admin().alter_keyspace(client.keyspace_name(), removal(&existing)).await?;
    if output.is_json() {
        output.json(&json!({"prefix": prefix}))?;
    } else {
        output.line(format_args!("values under {prefix:?} are no longer validated"))?;
    }
    output.flush()
}
