//! `quorate get`.

use std::ffi::OsString;

use clap::Args;
use quorate_client::{Entry, Got, ReadOptions};
use quorate_transfer::display_key;
use quorate_types::Revision;

use super::context::KeyArgs;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::{json, typed};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate get greeting
  quorate get logo --raw > logo.png
  quorate get greeting --level stale --output json --receipt
  quorate get greeting --at 1762000000000000
  quorate get title --level eventual:one --context-file title.seen

Concurrent values are all printed, each under a header line; `quorate resolve` replaces them with
one. A counter is printed as a number, a set as one element per line, and a map as a tree.")]
pub(in crate::cli) struct GetArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Print the value's exact bytes, without a trailing newline, even to a terminal; fails if the key has siblings
    #[arg(long)]
    raw: bool,
    /// Read at this revision instead of the latest
    #[arg(long, alias = "rev", value_name = "REVISION")]
    at: Option<u64>,
    /// As in etcdctl; has no effect, because the key is never printed
    #[arg(long = "print-value-only", hide = true)]
    _print_value_only: bool,
    #[command(flatten)]
    consistency: KeyArgs,
}

pub(in crate::cli) async fn run(args: GetArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let options = ReadOptions { at: args.at.map(Revision), ..args.consistency.read()? };
    // Without the lease, an import of the output would make the key permanent. An eventual read must not wait for it.
    let mut rungs = options.ladder.iter().flat_map(|it| it.rungs());
    let got = if output.is_json() && !rungs.any(|it| it.level.is_eventual()) {
        client.get_with_lease(key.clone(), options).await?
    } else {
        client.get_with(key.clone(), options).await?
    };
    // Before the context is saved, which would cover the values that are not printed.
    if args.raw && !output.is_json() {
        refuse_siblings(&key, &got)?;
    }
    args.consistency.save_state(&got.receipt, &output)?;
    let Some(entry) = &got.entry else {
        output.print_receipt(&got.receipt);
        return Err(not_found(&key, client.keyspace_name(), args.at));
    };
    print(&mut output, entry, &got, args.raw)?;
    output.flush()
}

/// Prints an entry with all its siblings, in the order that `resolve --pick` counts.
pub(in crate::cli) fn print(
    output: &mut Output,
    entry: &Entry,
    got: &Got,
    raw: bool,
) -> Result<(), CliError> {
    if output.is_json() {
        let mut values = got.values_by_dot().into_iter();
        let first = values.next().unwrap_or(entry);
        let siblings = values.cloned().collect();
        let object = json::got(first, &Got { siblings, ..got.clone() });
        return output.object(object, &got.receipt);
    }
    if got.partial {
        output.notice("partial: no primary was queried, so the result may be incomplete");
    }
    let write = if raw { Output::raw_bytes } else { Output::bytes };
    if let Some(typed) = &got.typed {
        let text = typed::text(typed);
        let end = text.len() - usize::from(raw && !text.is_empty());
        write(output, &text[..end])?;
        output.print_receipt(&got.receipt);
        return Ok(());
    }
    let newline: &[u8] = if raw { b"" } else { b"\n" };
    let count = got.siblings.len() + 1;
    for (number, sibling) in got.values_by_dot().into_iter().enumerate() {
        if count > 1 {
            let name = match sibling.dot.as_str() {
                "" => format!("revision {}", sibling.revision),
                dot => format!("dot {dot}"),
            };
            output.line(format_args!("--- value {} of {count}, {name}", number + 1))?;
        }
        write(output, &sibling.value)?;
        output.bytes(newline)?;
    }
    output.print_receipt(&got.receipt);
    Ok(())
}

/// Fails if the key has several values, for a command that can handle only one.
pub(in crate::cli) fn refuse_siblings(key: &[u8], got: &Got) -> Result<(), CliError> {
    if got.siblings.is_empty() {
        return Ok(());
    }
    Err(CliError::refused(
        Exit::Condition,
        format!("key {:?} has {} concurrent values", display_key(key), got.siblings.len() + 1),
        "`quorate resolve KEY` shows the values and replaces them with one",
    ))
}

/// The error for a missing key.
pub(in crate::cli) fn not_found(key: &[u8], keyspace: &str, at: Option<u64>) -> CliError {
    let when = at.map_or_else(String::new, |revision| format!(" at revision {revision}"));
    CliError::refused(
        Exit::NotFound,
        format!("no key {:?} in keyspace {keyspace}{when}", display_key(key)),
        "",
    )
}
