//! `quorate incr`, `set-add`, `set-remove`, `map-put`, `map-remove`: update counters, sets and maps in
//! keyspaces with the matching conflict policy.
//!
//! The server merges concurrent updates. Output formatting is in `typed`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use quorate_client::{Change, TypedValue};
use serde_json::{Map, json};

use super::context::KeyArgs;
use super::put::ValueArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::typed;
use crate::value_json::{put_bytes, put_typed};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create visits --conflict counter --mode eventual
  quorate incr front-page --keyspace visits
  quorate incr front-page -5 --keyspace visits

Prints the counter's value as seen by the node that served the request. An increment is never sent
twice: if the response is lost, the exit code is 6.")]
pub(in crate::cli) struct IncrArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Amount to add; negative to subtract
    #[arg(value_name = "N", default_value = "1", allow_negative_numbers = true)]
    amount: i64,
    #[command(flatten)]
    consistency: KeyArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create tags --conflict set --mode eventual
  quorate set-add article-7 red green --keyspace tags

Prints the write's dot (its unique ID). An add wins over a concurrent remove.")]
pub(in crate::cli) struct SetAddArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Elements to add
    #[arg(value_name = "ELEMENT", required = true)]
    elements: Vec<OsString>,
    #[command(flatten)]
    consistency: KeyArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate set-remove article-7 red --keyspace tags

Only observed adds are removed: an add unknown to both --context-file and the node is kept.")]
pub(in crate::cli) struct SetRemoveArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Elements to remove; missing elements are ignored
    #[arg(value_name = "ELEMENT", required = true)]
    elements: Vec<OsString>,
    #[command(flatten)]
    consistency: KeyArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate keyspace create people --conflict map --mode eventual
  quorate map-put ada email ada@example.org --keyspace people
  quorate map-put ada picture -f ada.png --keyspace people

Other fields are unchanged. Prints the write's dot (its unique ID).")]
pub(in crate::cli) struct MapPutArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Field name (used as raw bytes)
    field: OsString,
    #[command(flatten)]
    value: ValueArgs,
    #[command(flatten)]
    consistency: KeyArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate map-remove ada picture --keyspace people

Only the observed state of each field is removed: concurrent writes to it are kept.")]
pub(in crate::cli) struct MapRemoveArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Fields to remove; missing fields are ignored
    #[arg(value_name = "FIELD", required = true)]
    fields: Vec<OsString>,
    #[command(flatten)]
    consistency: KeyArgs,
}

/// What to print after an update in text format.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PrintMode {
    /// The key's new value.
    Value,
    /// The write's dot.
    Dot,
}

fn to_bytes(arguments: &[OsString]) -> Vec<Bytes> {
    let bytes = arguments.iter().map(|argument| input::argument(argument));
    bytes.collect()
}

pub(in crate::cli) async fn incr(args: IncrArgs, session: Session) -> Result<(), CliError> {
    let change = Change::Increment(args.amount);
    run(args.key, change, args.consistency, session, PrintMode::Value).await
}

pub(in crate::cli) async fn set_add(args: SetAddArgs, session: Session) -> Result<(), CliError> {
    let change = Change::Add(to_bytes(&args.elements));
    run(args.key, change, args.consistency, session, PrintMode::Dot).await
}

pub(in crate::cli) async fn set_remove(
    args: SetRemoveArgs,
    session: Session,
) -> Result<(), CliError> {
    let change = Change::Remove(to_bytes(&args.elements));
    run(args.key, change, args.consistency, session, PrintMode::Dot).await
}

pub(in crate::cli) async fn map_put(args: MapPutArgs, session: Session) -> Result<(), CliError> {
    let field = (input::argument(&args.field), Change::Put(args.value.read()?));
    let change = Change::Fields(vec![field]);
    run(args.key, change, args.consistency, session, PrintMode::Dot).await
}

pub(in crate::cli) async fn map_remove(
    args: MapRemoveArgs,
    session: Session,
) -> Result<(), CliError> {
    let fields = to_bytes(&args.fields);
    let change = Change::Fields(fields.into_iter().map(|field| (field, Change::Delete)).collect());
    run(args.key, change, args.consistency, session, PrintMode::Dot).await
}

async fn run(
    key: OsString,
    change: Change,
    consistency: KeyArgs,
    session: Session,
    print_mode: PrintMode,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&key);
    let updated = client.update(key.clone(), change, consistency.write()?).await?;
    consistency.save_state(&updated.receipt, &output)?;
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "key", &key);
        object.insert("dot".to_owned(), json!(updated.dot));
        if let Some(typed) = &updated.typed {
            put_typed(&mut object, typed);
        }
        output.object(object, &updated.receipt)?;
        return output.flush();
    }
    match &updated.typed {
        Some(value @ TypedValue::Counter(_)) if print_mode == PrintMode::Value => {
            output.bytes(&typed::text(value))?;
        }
        Some(TypedValue::Counter(_) | TypedValue::Set(_) | TypedValue::Map(_)) | None => {
            output.line(&updated.dot)?;
        }
    }
    output.print_receipt(&updated.receipt);
    output.flush()
}
