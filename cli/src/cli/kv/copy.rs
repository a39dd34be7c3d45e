//! `quorate cp` and `quorate mv`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use quorate_client::{CopyError, CopyOptions};
use serde_json::Map;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;

/// The help of both commands.
pub(in crate::cli) const EXAMPLE: &str = "Example:
  quorate cp app/db/host app/db/replica
  quorate cp app/staging/ app/prod/ --force
  quorate mv app/old-name app/new-name
  quorate mv --prefix legacy_ app/

All keys are written, and with `mv` deleted, in one transaction of at most 5,000 keys and 20 MiB.
A copy keeps the expiry and the lease of its source. Nothing is changed if a destination exists
(exit code 4), if a secret would land under a prefix that is not marked, or if a key has siblings
or is a counter, set or map.";

#[derive(Args, Debug)]
pub(in crate::cli) struct CopyArgs {
    /// Source key; with a trailing slash, a prefix
    source: OsString,
    /// Destination key or prefix; with a trailing slash, a single key keeps its last segment
    destination: OsString,
    /// Treat SOURCE and DESTINATION as prefixes; `app` means `app/`, unless it ends in punctuation
    #[arg(long, short_alias = 'r', alias = "recursive")]
    prefix: bool,
    /// Overwrite destination keys that exist
    #[arg(long, short)]
    force: bool,
}

/// Adds a `/` unless the prefix ends with a separator, so that `app` does not include `apple`.
fn as_prefix(text: Bytes) -> Bytes {
    if text.last().is_none_or(u8::is_ascii_punctuation) {
        return text;
    }
    [&text[..], b"/"].concat().into()
}

pub(in crate::cli) async fn run(
    args: CopyArgs,
    moves: bool,
    session: Session,
) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (mut from, mut to) = (input::argument(&args.source), input::argument(&args.destination));
    let is_prefix = args.prefix || from.ends_with(b"/");
    if is_prefix {
        (from, to) = (as_prefix(from), as_prefix(to));
    } else if to.ends_with(b"/") {
        let name = from.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        to = [&to[..], name].concat().into();
    }
    let options = CopyOptions { is_prefix, moves, overwrites: args.force };
    let done =
        client.copy(from, to, options).await.map_err(|error| copy_error(error, is_prefix))?;
    let verb = if moves { "moved" } else { "copied" };
    if output.is_json() {
        let mut object = Map::new();
        object.insert(verb.to_owned(), done.keys.into());
        object.insert("revision".to_owned(), done.revision.0.into());
        output.object(object, &done.receipt)?;
    } else {
        output.line(format_args!("{verb} {}", done.keys))?;
        output.print_receipt(&done.receipt);
    }
    output.flush()
}

fn copy_error(error: CopyError, is_prefix: bool) -> CliError {
    let (exit, hint) = match error {
        CopyError::Client(error) => return error.into(),
        CopyError::NotFound { .. } if is_prefix => {
            (Exit::NotFound, "`quorate ls` lists the prefixes")
        }
        CopyError::NotFound { .. } => {
            (Exit::NotFound, "for a prefix, end it with `/` or add --prefix")
        }
        CopyError::Same | CopyError::Reserved { .. } => (Exit::Usage, ""),
        CopyError::Exists { .. } => (Exit::Condition, "--force overwrites it"),
        CopyError::Changed => (Exit::Condition, "try again"),
        CopyError::Siblings { .. } => {
            (Exit::Condition, "`quorate resolve KEY` replaces them with one value")
        }
        CopyError::Typed { .. } | CopyError::TooLarge { .. } => {
            (Exit::Usage, "`quorate export` and `import` copy any keys, but not atomically")
        }
        CopyError::DefaultTtl { .. } => {
            (Exit::Usage, "`quorate touch KEY --ttl DURATION` gives it an expiry")
        }
        CopyError::Secret { .. } => {
            (Exit::Usage, "`quorate config secret mark PREFIX` marks the destination")
        }
    };
    CliError::refused(exit, format!("{error}; nothing was changed"), hint)
}
