//! `quorate put`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::{WriteOptions, Written};
use quorate_types::limits::VALUE_MAX_BYTES_CAP;
use quorate_types::{LeaseId, parse_duration};
use serde_json::Map;

use super::consistency::EMPTY_SESSION_TOKEN;
use super::context::KeyArgs;
use super::converge::{self, AwaitLevel};
use super::lock::{self, FenceArgs};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate put greeting hello
  quorate put logo -f logo.png
  date | quorate put now -
  quorate put session open --ttl 30s
  quorate put workers/7 here --lease 00000000000000c7
  quorate put job/state done --lock job=1795357186552325
  quorate put title draft --level eventual:one --context-file title.seen
  quorate put title draft --level eventual:one --await committed

Prints the revision, or the dot (the write's unique ID) at eventual levels.")]
pub(in crate::cli) struct PutArgs {
    /// Key (used as raw bytes)
    key: OsString,
    #[command(flatten)]
    value: ValueArgs,
    /// Time to live of the key [default: the keyspace's TTL]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Keep the expiry and lease of an existing key; a missing key needs --ttl, which applies only to it (linearizable only)
    #[arg(long, conflicts_with = "demanded")]
    keep_ttl: bool,
    /// Attach the key to this lease [default: no lease]
    #[arg(long, value_name = "ID")]
    lease: Option<LeaseId>,
    #[command(flatten)]
    fence: FenceArgs,
    /// Wait until the write reaches this state
    #[arg(long = "await", value_name = "STATE")]
    await_level: Option<AwaitLevel>,
    #[command(flatten)]
    consistency: KeyArgs,
}

/// The source of a value. Not a required group, because the usage line would show it before the key.
#[derive(Args, Debug)]
pub(in crate::cli) struct ValueArgs {
    /// Value, unless --file is given; `-` for standard input
    #[arg(allow_negative_numbers = true, required_unless_present = "file")]
    value: Option<OsString>,
    /// Read the value from this file
    #[arg(short, long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
}

impl ValueArgs {
    /// Reads the value, up to the largest size that any keyspace accepts.
    pub(in crate::cli) fn read(&self) -> Result<Bytes, CliError> {
        let path = match (&self.value, &self.file) {
            (_, Some(file)) => file.as_path(),
            (Some(value), None) if value == "-" => Path::new("-"),
            (Some(value), None) => return Ok(input::argument(value)),
            (None, None) => return Ok(Bytes::new()),
        };
        input::read_file_or_stdin(path, VALUE_MAX_BYTES_CAP as u64).map(Bytes::from)
    }
}

pub(in crate::cli) async fn run(args: PutArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let mut options =
        WriteOptions { ttl: args.ttl, lease: args.lease, ..args.consistency.write()? };
    if args.await_level.is_some() && options.token.is_empty() {
        // Awaiting needs a session token, so start a session that contains only this write.
        options.token = Bytes::from_static(EMPTY_SESSION_TOKEN);
    }
    if let Some(fence) = args.fence.fence() {
        check_fence_options(&args)?;
        let fenced = client.put_fenced(fence, key.clone(), args.value.read()?, options);
        let written = lock::check_fenced(fence, fenced.await?)?;
        args.consistency.save_state(&written.receipt, &output)?;
        return print(&mut output, &key, &written);
    }
    let value = args.value.read()?;
    let written = if args.keep_ttl {
        client.put_keeping_ttl(key.clone(), value, options).await?
    } else {
        client.put_with(key.clone(), value, options).await?
    };
    args.consistency.save_state(&written.receipt, &output)?;
    if let Some(AwaitLevel::Committed) = args.await_level {
        converge::wait(&client, &written.receipt.session_token).await?;
    }
    print(&mut output, &key, &written)
}

/// Rejects eventual-store options on a fenced write, which only the log can commit.
fn check_fence_options(args: &PutArgs) -> Result<(), CliError> {
    if args.await_level.is_some() || args.consistency.has_context() {
        return Err(CliError::usage(
            "--lock cannot be used with --await or --context-file: locks exist only in the log",
            "omit them, and use a keyspace of mode strong",
        ));
    }
    Ok(())
}

/// Prints the result of a successful write.
pub(in crate::cli) fn print(
    output: &mut Output,
    key: &[u8],
    written: &Written,
) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "key", key);
        json::put_write_id(&mut object, written.revision, &written.dot);
        output.object(object, &written.receipt)?;
    } else {
        match written.dot.as_str() {
            "" => output.line(written.revision)?,
            dot => output.line(dot)?,
        }
        output.print_receipt(&written.receipt);
    }
    output.flush()
}
