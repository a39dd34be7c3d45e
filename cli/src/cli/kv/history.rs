//! `quorate history`.

use std::ffi::OsString;

use clap::Args;
use quorate_client::AuthoredHistory;
use quorate_types::Timestamp;

use super::consistency::LevelArgs;
use super::get;
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::json;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate history greeting
  quorate history greeting --limit 5 --output json")]
pub(in crate::cli) struct HistoryArgs {
    /// Key (used as raw bytes)
    key: OsString,
    /// Maximum number of versions to return
    #[arg(long, value_name = "N", default_value = "0", hide_default_value = true)]
    limit: u32,
    /// Show each version's author before its value [default: on a terminal, if any author is known]
    #[arg(long)]
    authors: bool,
    /// Show the values of secrets
    #[arg(long)]
    reveal: bool,
    #[command(flatten)]
    level: LevelArgs,
}

pub(in crate::cli) async fn run(args: HistoryArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = input::argument(&args.key);
    let AuthoredHistory { mut history, authors, .. } =
        client.history_with_authors(key.clone(), args.limit, args.level.read()?).await?;
    args.level.save_token(&history.receipt)?;
    if history.entries.is_empty() {
        return Err(get::not_found(&key, client.keyspace_name(), None));
    }
    if !args.reveal {
        let secrets = client.secrets().await?;
        for version in
            history.entries.iter_mut().filter(|it| !it.deleted && it.entry.typed.is_none())
        {
            secrets.mask(&key, &mut version.entry.value);
        }
    }
    // Scripts that do not expect authors keep finding the value in the third column.
    let shows_authors = args.authors || output.is_terminal() && authors.iter().any(Option::is_some);
    for (version, author) in history.entries.iter().zip(&authors) {
        if output.is_json() {
            let mut object = json::version(version);
            if let Some(author) = author {
                object.insert("author".to_owned(), author.as_str().into());
            }
            output.object(object, &history.receipt)?;
            continue;
        }
        let revision = version.entry.revision.0;
        let when = Timestamp(revision).to_rfc3339();
        output.bytes(format!("{revision}\t{when}\t").as_bytes())?;
        if shows_authors {
            output.bytes(format!("{}\t", author.as_deref().unwrap_or("-")).as_bytes())?;
        }
        if version.deleted {
            output.bytes(b"(deleted)")?
        } else {
            output.contents(&version.entry)?
        }
        output.bytes(b"\n")?;
    }
    if !output.is_json() {
        if history.floor.0 > 0 {
            let floor = history.floor.0;
            output.notice(&format!("versions superseded up to revision {floor} are collected"));
        }
        output.print_receipt(&history.receipt);
    }
    output.flush()
}
