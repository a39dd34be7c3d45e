//! `quorate config schema`: JSON Schemas for the values under a prefix.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_client::config::ConfigPrefix;
use quorate_client::secrets::MARK_PREFIX;
use quorate_client::{Admin, Client, KeyspaceChange};
use quorate_documents::{Form, Node, line, parse, text_of, write};
use quorate_types::limits::SCHEMA_MAX_BYTES;
use serde_json::json;

use super::super::all_nodes::AllNodesArgs;
use super::super::error::CliError;
use super::super::exit::Exit;
use super::super::global::Session;
use super::super::input;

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
  quorate config schema set app/services service.json
with service.json:
  {"type": "object", "required": ["port"],
   "properties": {"port": {"type": "integer", "minimum": 1, "maximum": 65535}}}

A put, compare-and-set, transaction or batch with an invalid value is rejected, with the path in
the value and the reason. Existing values are not checked. A value is parsed as JSON if possible
and is a string otherwise: 5432 is a number, web is a string. If the key ends in .yaml or .yml,
the value must be a YAML document. A value must match the schemas of all prefixes of its key.
Remote schemas are never fetched, so a schema that references one by URL is rejected."#)]
pub(in crate::cli) struct SetArgs {
    /// Key prefix
    prefix: OsString,
    /// JSON Schema file, or `-` for standard input
    file: PathBuf,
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

async fn schemas(client: &Client) -> Result<Vec<(String, String)>, CliError> {
    let name = client.keyspace_name();
    let keyspace = client.admin().keyspace(name).await?;
    let keyspace = keyspace.ok_or_else(|| {
        let hint = "`quorate keyspace list` shows all keyspaces";
        CliError::refused(Exit::NotFound, format!("no keyspace `{name}`"), hint)
    })?;
    let schemas = keyspace.options.unwrap_or_default().schemas.into_iter();
    let schemas = schemas.filter(|entry| !entry.prefix.starts_with(MARK_PREFIX));
    Ok(schemas.map(|entry| (entry.prefix, entry.schema)).collect())
}

async fn change(
    admin: &Admin,
    client: &Client,
    prefix: String,
    schema: String,
) -> Result<(), CliError> {
    let change = KeyspaceChange { schemas: vec![(prefix, schema)], ..KeyspaceChange::default() };
    admin.alter_keyspace(client.keyspace_name(), change).await?;
    Ok(())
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
    let schema = parse(&text, Form::Json).map_err(|error| invalid_json(error.to_string()))?;
    let schema = line(&schema);
    change(&args.wait.admin(&client), &client, prefix.clone(), schema.clone()).await?;
    if output.is_json() {
        output.line(as_json(&prefix, &schema))?;
    } else {
        output.line(format_args!("values under {prefix:?} must now match {name}"))?;
    }
    output.flush()
}

async fn show(args: ShowArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let filter = args.prefix.as_ref().map(prefix_of).transpose()?;
    let mut schemas = schemas(&client).await?;
    schemas.retain(|(prefix, _)| filter.as_ref().is_none_or(|filter| filter == prefix));
    if let (Some(filter), true) = (&filter, schemas.is_empty()) {
        return Err(no_schema(filter));
    }
    for (prefix, schema) in schemas {
        let document = parse(&schema, Form::Json).unwrap_or_else(|_| Node::text(schema));
        if output.is_json() {
            output.line(as_json(&prefix, &line(&document)))?;
        } else {
            let schema = write(&document, Form::Json).unwrap_or_default();
            output.line(format_args!("{prefix:?}:\n{}", schema.trim_end()))?;
        }
    }
    output.flush()
}

/// Formats one line of JSON, preserving the schema's numbers exactly.
fn as_json(prefix: &str, schema: &str) -> String {
    format!(r#"{{"prefix":{},"schema":{schema}}}"#, json!(prefix))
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
    let existing = schemas(&client).await?;
    if !existing.iter().any(|(known, _)| *known == prefix) {
        return Err(no_schema(&prefix));
    }
    change(&client.admin(), &client, prefix.clone(), String::new()).await?;
    if output.is_json() {
        output.json(&json!({"prefix": prefix}))?;
    } else {
        output.line(format_args!("values under {prefix:?} are no longer validated"))?;
    }
    output.flush()
}
