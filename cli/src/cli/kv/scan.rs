//! `quorate scan` and `quorate ls`.

use std::ffi::OsString;

use clap::Args;
use quorate_client::{Entry, Listing, ReadOptions, Receipt, ScanOptions};
use quorate_types::limits::SCAN_ROWS_MAX;
use quorate_types::{RESERVED_PREFIX, Revision};
use serde_json::Map;

use super::consistency::LevelArgs;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::value_json::put_bytes;

#[derive(Args, Debug, Default)]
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
    /// List one level: print keys that contain this text after the prefix as one sub-prefix
    #[arg(long, value_name = "TEXT")]
    delimiter: Option<OsString>,
    /// Scan in descending key order
    #[arg(long)]
    reverse: bool,
    /// Read at this revision instead of the latest
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    #[command(flatten)]
    level: LevelArgs,
    /// Whether to omit the sub-prefix of Quorate's own keys.
    #[arg(skip)]
    hides_reserved: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate ls
  quorate ls config/

Sub-prefixes end with a slash. For all keys below them, use `quorate scan --keys-only`.")]
pub(in crate::cli) struct LsArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// Also list .quorate/, which holds Quorate's own keys
    #[arg(long, short)]
    all: bool,
    #[command(flatten)]
    level: LevelArgs,
}

impl From<LsArgs> for ScanArgs {
    fn from(LsArgs { prefix, all, level }: LsArgs) -> Self {
        let hides_reserved = !all && prefix.as_ref().is_none_or(|prefix| prefix.is_empty());
        let delimiter = Some("/".into());
        Self { prefix, level, hides_reserved, keys_only: true, delimiter, ..Self::default() }
    }
}

pub(in crate::cli) async fn run(args: ScanArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let bytes = |text: &Option<OsString>| text.as_deref().map(input::argument).unwrap_or_default();
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    let mut options = ScanOptions {
        prefix: bytes(&args.prefix),
        start: bytes(&args.start),
        end: bytes(&args.end),
        reverse: args.reverse,
        keys_only: args.keys_only,
        limit: page_rows(remaining),
        read: ReadOptions { at: args.at.map(Revision), ..args.level.read()? },
        ..ScanOptions::default()
    };
    while remaining > 0 {
        let Listing { mut page, prefixes, .. } =
            client.list(options.clone(), bytes(&args.delimiter)).await?;
        args.level.save_token(&page.receipt)?;
        remaining = remaining.saturating_sub((page.entries.len() + prefixes.len()) as u64);
        for prefix in prefixes {
            let preceding = page.entries.partition_point(|it| (it.key < prefix) != args.reverse);
            for entry in page.entries.drain(..preceding) {
                print_entry(&mut output, &entry, &page.receipt, args.keys_only)?;
            }
            if !args.hides_reserved || prefix != RESERVED_PREFIX {
                print_prefix(&mut output, &prefix, &page.receipt)?;
            }
        }
        print(&mut output, &page.entries, &page.receipt, args.keys_only)?;
        if page.next_page_token.is_empty() {
            break;
        }
        (options.page_token, options.limit) = (page.next_page_token, page_rows(remaining));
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
        print_entry(output, entry, receipt, keys_only)?;
    }
    if !output.is_json() {
        output.print_receipt(receipt);
    }
    Ok(())
}

fn print_entry(
    output: &mut Output,
    entry: &Entry,
    receipt: &Receipt,
    keys_only: bool,
) -> Result<(), CliError> {
    if output.is_json() {
        return output.object(json::entry(entry, keys_only), receipt);
    }
    output.bytes(&entry.key)?;
    if !keys_only {
        output.bytes(b"\t")?;
        output.contents(entry)?;
    }
    output.bytes(b"\n")
}

fn print_prefix(output: &mut Output, prefix: &[u8], receipt: &Receipt) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        put_bytes(&mut object, "prefix", prefix);
        return output.object(object, receipt);
    }
    output.bytes(prefix)?;
    output.bytes(b"\n")
}
