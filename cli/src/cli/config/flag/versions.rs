//! `quorate flag delete` and `flag history`.

use clap::Args;
use quorate_client::ReadOptions;
use quorate_client::flags::Flag;
use quorate_types::Timestamp;
use serde_json::json;

use super::{FlagPrefix, flag_not_found, format_full_precision, parse_stored, single_entry_map};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag delete new-checkout

Applications then use their own default. Exits with 3 if the flag does not exist.")]
pub(in crate::cli) struct DeleteArgs {
    /// Flag name
    name: String,
    #[command(flatten)]
    at: FlagPrefix,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag history new-checkout

Old definitions are kept for as long as the keyspace keeps old versions of its keys.")]
pub(in crate::cli) struct HistoryArgs {
    /// Flag name
    name: String,
    /// Maximum number of versions to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u32,
    #[command(flatten)]
    at: FlagPrefix,
}

pub(super) async fn delete(args: DeleteArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let deleted = client.delete(args.at.key(&args.name)).await?;
    if deleted.deleted == 0 {
        return Err(flag_not_found(&args.name));
    }
    super::print_revision(&mut output, args.name, deleted.revision, &deleted.receipt)
}

pub(super) async fn history(args: HistoryArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let key = args.at.key(&args.name);
    let found = client.history_with_authors(key, args.limit, ReadOptions::default()).await?;
    if found.history.entries.is_empty() {
        return Err(flag_not_found(&args.name));
    }
    let mut rows = Vec::new();
    for (version, author) in found.history.entries.iter().zip(found.authors) {
        let revision = version.entry.revision.0;
        let time = Timestamp(revision).to_rfc3339();
        let source = parse_stored(&version.entry.value);
        let mut object = json!({
            "flag": args.name, "revision": revision, "time": time, "author": author, "deleted": version.deleted,
        });
        let definition = match Flag::parse(&version.entry.value) {
            _ if version.deleted => "deleted".to_owned(),
            Ok(flag) => {
                object["definition"] = json!(flag);
                format_full_precision(&object["definition"], source.as_ref())
            }
            Err(error) => {
                object["problem"] = error.to_string().into();
                format!("invalid flag: {error}")
            }
        };
        if output.is_json() {
            let source = source.map(|node| single_entry_map("definition", node));
            output.line(format_full_precision(&object, source.as_ref()))?;
        } else {
            rows.push([
                revision.to_string(),
                time,
                author.unwrap_or_else(|| "-".to_owned()),
                definition,
            ]);
        }
    }
    if !output.is_json() {
        output.line(table(&["revision", "time", "author", "definition"], rows))?;
    }
    output.flush()
}
