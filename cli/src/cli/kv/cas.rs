//! `quorate cas`: compare-and-set on a single key.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::{CasOutcome, Entry, Expect, Receipt, WriteOptions, Written};
use quorate_transfer::display_key;
use quorate_types::{LeaseId, Revision, parse_duration};
use serde_json::{Map, Value, json};

use super::consistency::LevelArgs;
use super::put;
use super::put::ValueArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cas leader me --absent
  quorate cas leader you --revision 1762000000000000
  quorate cas leader you --expect me")]
pub(in crate::cli) struct CasArgs {
    /// Key (used as raw bytes)
    key: OsString,
    #[command(flatten)]
    value: ValueArgs,
    #[command(flatten)]
    expected: ExpectArgs,
    /// With --revision: the value merges all siblings of the key, and replaces them [default: fail if it has any]
    #[arg(long, conflicts_with_all = ["absent", "expect"])]
    replace_siblings: bool,
    /// Time to live of the key [default: the keyspace's TTL]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Keep the expiry and lease of an existing key; a missing key needs --ttl, which applies only to it (linearizable only)
    #[arg(long)]
    keep_ttl: bool,
    /// Attach the key to this lease [default: no lease]
    #[arg(long, value_name = "ID")]
    lease: Option<LeaseId>,
    /// Before comparing, commit all eventual writes acknowledged by a majority of the key's primaries (mixed
    /// keyspaces)
    #[arg(long)]
    fence: bool,
    #[command(flatten)]
    level: LevelArgs,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct ExpectArgs {
    /// Write only if the key has this revision
    #[arg(long, value_name = "REVISION")]
    revision: Option<u64>,
    /// Write only if the key does not exist
    #[arg(long)]
    absent: bool,
    /// Write only if the key has this value
    #[arg(long, value_name = "VALUE")]
    expect: Option<OsString>,
}

impl ExpectArgs {
    fn state(&self) -> Expect {
        match (self.revision, &self.expect) {
            (Some(revision), _) => Expect::Revision(Revision(revision)),
            (None, Some(value)) => Expect::Value(input::argument(value)),
            (None, None) => Expect::Absent,
        }
    }
}

pub(in crate::cli) async fn run(args: CasArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let options = WriteOptions {
        ttl: args.ttl,
        lease: args.lease,
        fence: args.fence,
        replace_siblings: args.replace_siblings,
        ..args.level.write()?
    };
    let (expected, value) = (args.expected.state(), args.value.read()?);
    let outcome = if args.keep_ttl {
        client.compare_and_set_keeping_ttl(key.clone(), expected, value, options).await?
    } else {
        client.compare_and_set(key.clone(), expected, value, options).await?
    };
    match outcome {
        CasOutcome::Done(written) => {
            args.level.save_token(&written.receipt)?;
            print_success(&mut output, &key, &written)
        }
        CasOutcome::Refused { current, receipt } => {
            args.level.save_token(&receipt)?;
            print_mismatch(&mut output, &key, current.as_ref(), &receipt)?;
            Err(mismatch_error(&key, current.as_ref()))
        }
    }
}

fn print_success(output: &mut Output, key: &[u8], written: &Written) -> Result<(), CliError> {
    if !output.is_json() {
        return put::print(output, key, written);
    }
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("succeeded".to_owned(), json!(true));
    object.insert("revision".to_owned(), json!(written.revision.0));
    output.object(object, &written.receipt)?;
    output.flush()
}

fn print_mismatch(
    output: &mut Output,
    key: &[u8],
    current: Option<&Entry>,
    receipt: &Receipt,
) -> Result<(), CliError> {
    if !output.is_json() {
        output.print_receipt(receipt);
        return Ok(());
    }
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object.insert("succeeded".to_owned(), json!(false));
    let current_json = current.map_or(Value::Null, |entry| json::entry(entry, false).into());
    object.insert("current".to_owned(), current_json);
    output.object(object, receipt)?;
    output.flush()
}

fn mismatch_error(key: &[u8], current: Option<&Entry>) -> CliError {
    let key = display_key(key);
    let detail = match current {
        Some(entry) if entry.siblings > 0 => format!(
            "it has {} concurrent values at revision {}; `quorate resolve` merges them",
            entry.siblings + 1,
            entry.revision.0
        ),
        Some(entry) => format!("it has revision {}", entry.revision.0),
        None => "it does not exist".to_owned(),
    };
    CliError::refused(
        Exit::Condition,
        format!("key {key:?} is not as expected: {detail}"),
        "read the key again and retry based on its current state",
    )
}
