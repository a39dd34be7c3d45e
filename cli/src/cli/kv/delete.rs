//! `quorate delete`.

use std::ffi::OsString;

use clap::Args;
use quorate_client::{Client, Fence, WriteOptions};
use quorate_types::Revision;
use serde_json::{Map, json};

use super::context::KeyArgs;
use super::lock::{self, FenceArgs};
use crate::cli::confirm::ConfirmArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate delete greeting
  quorate delete greeting --revision 1762000000000000
  quorate delete job/state --lock job=1795357186552325
  quorate delete --prefix config/
  quorate delete title --level eventual:quorum --context-file title.seen

On a terminal, deleting all keys (--prefix '') asks for confirmation unless --yes is given.")]
pub(in crate::cli) struct DeleteArgs {
    /// Keys to delete (used as raw bytes); missing keys are ignored
    #[arg(required_unless_present = "prefix")]
    keys: Vec<OsString>,
    /// Delete all keys with this prefix, in batches
    #[arg(long, value_name = "PREFIX", conflicts_with = "keys")]
    prefix: Option<OsString>,
    /// Delete only if the key has this revision
    #[arg(long, value_name = "REVISION", conflicts_with = "prefix")]
    revision: Option<u64>,
    /// With --revision: delete all siblings of the key [default: fail if it has any]
    #[arg(long, requires = "revision")]
    replace_siblings: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    consistency: KeyArgs,
}

pub(in crate::cli) async fn run(args: DeleteArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    if args.revision.is_some() && args.keys.len() > 1 {
        return Err(CliError::usage(
            format!("--revision requires one key, but got {}", args.keys.len()),
            "delete them one by one, or use `quorate txn`",
        ));
    }
    if args.consistency.has_context() && (args.keys.len() > 1 || args.prefix.is_some()) {
        return Err(CliError::usage(
            "--context-file requires one key: a context belongs to a single key",
            "delete them one by one",
        ));
    }
    if let Some(fence) = args.fence.fence() {
        delete_fenced(&args, fence, &client, &mut output).await?;
        return output.flush();
    }
    match &args.prefix {
        Some(prefix) => delete_prefix(&args, prefix.clone(), &client, &mut output).await?,
        None => delete_keys(&args, &client, &mut output).await?,
    }
    output.flush()
}

/// Deletes a key if the lock's fencing token is still current.
async fn delete_fenced(
    args: &DeleteArgs,
    fence: &Fence,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let ([key], None, false) = (&args.keys[..], args.revision, args.consistency.has_context())
    else {
        return Err(CliError::usage(
            "--lock requires one key and conflicts with --revision, --prefix and --context-file",
            "use `quorate txn` to compare several keys",
        ));
    };
    let key = input::argument(key);
    let fenced = client.delete_fenced(fence, key.clone(), args.consistency.write()?);
    let done = lock::check_fenced(fence, fenced.await?)?;
    args.consistency.save_state(&done.receipt, output)?;
    super::put::print(output, &key, &done)
}

async fn delete_keys(
    args: &DeleteArgs,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut total = 0;
    for key in &args.keys {
        let key = input::argument(key);
        let options = WriteOptions {
            if_revision: args.revision.map(Revision),
            replace_siblings: args.replace_siblings,
            ..args.consistency.write()?
        };
        let deleted = client.delete_with(key.clone(), options).await?;
        args.consistency.save_state(&deleted.receipt, output)?;
        total += deleted.deleted;
        if output.is_json() {
            let mut object = Map::new();
            put_bytes(&mut object, "key", &key);
            object.insert("deleted".to_owned(), json!(deleted.deleted));
            json::put_write_id(&mut object, deleted.revision, &deleted.dot);
            output.object(object, &deleted.receipt)?;
        } else {
            if !deleted.dot.is_empty() {
                output.line(&deleted.dot)?;
            }
            output.print_receipt(&deleted.receipt);
        }
    }
    if output.is_json() {
        return Ok(());
    }
    output.line(format_args!("deleted {total}"))
}

async fn delete_prefix(
    args: &DeleteArgs,
    prefix: OsString,
    client: &Client,
    output: &mut Output,
) -> Result<(), CliError> {
    let prefix = input::argument(&prefix);
    let question = "Delete every key of the keyspace?";
    if prefix.is_empty() && !args.confirm.confirm(output, question)? {
        return Ok(());
    }
    let mut steps = client.delete_prefix(prefix.clone(), args.consistency.write()?);
    let progress = super::transfer::Spinner::show("deleted");
    while let Some(step) = steps.step().await? {
        args.consistency.save_state(&step.receipt, output)?;
        progress.set(steps.deleted());
    }
    drop(progress);
    if !output.is_json() {
        return output.line(format_args!("deleted {}", steps.deleted()));
    }
    let mut object = Map::new();
    put_bytes(&mut object, "prefix", &prefix);
    object.insert("deleted".to_owned(), json!(steps.deleted()));
    output.json(&object.into())
}
