//! `quorate query`: looks up keys by a secondary index.

use std::ffi::OsString;

use clap::Args;
use quorate_client::{QueryOptions, ReadOptions, ScanOptions};
use quorate_types::Revision;
use quorate_types::query::{Term, TermSpan};

use super::consistency::LevelArgs;
use super::scan;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate query --index users-by-mail --equals ada@example.com --keyspace users
  quorate query --index by-age --from 30 --to 39 --keyspace users --level stale --receipt

42 matches both the number and the string; '\"42\"' matches only the string. Keys are sorted by
term, numbers first.")]
pub(in crate::cli) struct QueryArgs {
    /// Index name (see `quorate index list`)
    #[arg(long, value_name = "NAME")]
    index: String,
    /// Match this term; repeat to match any of several
    #[arg(long, value_name = "TERM", allow_negative_numbers = true, conflicts_with_all = ["from", "to"])]
    equals: Vec<OsString>,
    /// Match terms greater than or equal to this one
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    from: Option<OsString>,
    /// Match terms less than or equal to this one
    #[arg(long, value_name = "TERM", allow_negative_numbers = true)]
    to: Option<OsString>,
    /// Return only keys with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Maximum number of keys to return
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print keys only, without values
    #[arg(long)]
    keys_only: bool,
    /// Read at this revision instead of the latest
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    #[command(flatten)]
    level: LevelArgs,
}

/// Interprets an argument as a number, if possible, and as a string.
fn parse_term(argument: &OsString) -> (Option<Term>, Term) {
    let bytes = input::argument(argument);
    let number = match str::from_utf8(&bytes) {
        Ok("true") => Some(Term::Integer(1)),
        Ok("false") => Some(Term::Integer(0)),
        text => text.ok().and_then(Term::number),
    };
    let unquoted = serde_json::from_slice::<String>(&bytes).ok();
    (number, unquoted.map_or(Term::Text(bytes), Term::text))
}

/// The span of strings between two arguments, plus the span of numbers if both are numeric.
fn spans(from: Option<&OsString>, to: Option<&OsString>) -> Vec<TermSpan> {
    let ends = [from, to].map(|end| end.map(parse_term));
    let [from, to] = ends.clone().map(|end| end.map(|(_, text)| text));
    let mut spans = vec![TermSpan { from, to }];
    if ends.iter().flatten().all(|(number, _)| number.is_some()) {
        let [from, to] = ends.map(|end| end.and_then(|(number, _)| number));
        spans.push(TermSpan { from, to });
    }
    spans
}

pub(in crate::cli) async fn run(args: QueryArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let terms = match &args.equals[..] {
        [] => spans(args.from.as_ref(), args.to.as_ref()),
        all => all.iter().flat_map(|term| spans(Some(term), Some(term))).collect(),
    };
    let mut options = QueryOptions::new(&args.index, terms);
    options.scan = ScanOptions {
        prefix: args.prefix.as_deref().map(input::argument).unwrap_or_default(),
        keys_only: args.keys_only,
        read: ReadOptions { at: args.at.map(Revision), ..args.level.read()? },
        ..ScanOptions::default()
    };
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    while remaining > 0 {
        options.scan.limit = scan::page_rows(remaining);
        let page = client.query(options.clone()).await?;
        args.level.save_token(&page.receipt)?;
        remaining = remaining.saturating_sub(page.rows.len() as u64);
        let entries = page.rows.iter().map(|(_, entry)| entry);
        scan::print(&mut output, entries, &page.receipt, args.keys_only)?;
        output.flush()?;
        if page.next_page_token.is_empty() {
            break;
        }
        options.scan.page_token = page.next_page_token;
    }
    // The nodes lowercase only single terms, and only if all of the expression is lowercase.
    let unmatched = args.equals.iter().filter(|_| remaining == args.limit.unwrap_or(u64::MAX));
    let mut unchanged = unmatched.chain(&args.from).chain(&args.to);
    if unchanged.any(|term| term.as_encoded_bytes().iter().any(u8::is_ascii_uppercase))
        && let Ok(Some(keyspace)) = client.admin().keyspace(client.keyspace_name()).await
        && let Some(index) = keyspace.indexes.iter().find(|it| it.name == args.index)
        && index.on.to_ascii_lowercase().replace(' ', "").contains("lower(")
    {
        output.notice(&format!("a term has capital letters, but the index is on {}", index.on));
    }
    Ok(())
}
