//! `quorate scan`.

use std::ffi::OsString;
use std::pin::pin;

use clap::Args;
use futures::TryStreamExt;
use quorate_client::{Entry, ReadOptions, Receipt, ScanOptions};
use quorate_types::Revision;
use quorate_types::limits::SCAN_ROWS_MAX;

use super::consistency::LevelArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate scan config/ --limit 10
  quorate scan --keys-only
  quorate scan config/ --at 1762000000000000 --output json")]
pub(in crate::cli) struct ScanArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    end: Option<OsString>,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print keys only, without values
    #[arg(long)]
    keys_only: bool,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
    /// Read at this revision instead of the latest
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    #[command(flatten)]
    level: LevelArgs,
}

pub(in crate::cli) async fn run(args: ScanArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let bytes = |text: &Option<OsString>| text.as_deref().map(input::argument).unwrap_or_default();
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let options = ScanOptions {
        prefix: bytes(&args.prefix),
        start: bytes(&args.start),
        end: bytes(&args.end),
        reverse: args.reverse,
        keys_only: args.keys_only,
        limit: page_rows(remaining),
        read: ReadOptions { at: args.at.map(Revision), ..args.level.read()? },
        ..ScanOptions::default()
    };
    let mut pages = pin!(client.scan_pages(options));
    while remaining > 0
        && let Some(mut page) = pages.try_next().await?
    {
        args.level.save_token(&page.receipt)?;
        page.entries.truncate(remaining.try_into().unwrap_or(usize::MAX));
        remaining -= page.entries.len() as u64;
        print(&mut output, &page.entries, &page.receipt, args.keys_only)?;
        if output.is_terminal() {
            output.flush()?;
        }
    }
    output.flush()
}

/// The page size for the given total number of rows.
pub(in crate::cli) fn page_rows(wanted: u64) -> u32 {
    wanted.min(SCAN_ROWS_MAX as u64) as u32
}

/// Writes the rows of a page.
pub(in crate::cli) fn print<'a>(
    output: &mut Output,
    entries: impl IntoIterator<Item = &'a Entry>,
    receipt: &Receipt,
    keys_only: bool,
) -> Result<(), CliError> {
    for entry in entries {
        if output.is_json() {
            output.object(json::entry(entry, keys_only), receipt)?;
            continue;
        }
        output.bytes(&entry.key)?;
        if !keys_only {
            output.bytes(b"\t")?;
            output.bytes(&entry.value)?;
        }
        // A scan of committed state, whose rows have no dot, prints no extra column: scripts parse it.
        if entry.siblings > 0 && !entry.dot.is_empty() {
            let siblings_note = format!("\t(+{} concurrent, see `get`)", entry.siblings);
            output.bytes(siblings_note.as_bytes())?;
        }
        output.bytes(b"\n")?;
    }
    if !output.is_json() {
        output.print_receipt(receipt);
    }
    Ok(())
}
