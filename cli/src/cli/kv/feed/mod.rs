//! `quorate feed`: a change feed for other systems, which resumes after a restart. Changes are delivered in
//! batches that end with a checkpoint line, and the cursor is saved after each delivery.

mod cursor;
mod endpoint;
mod file;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::{Client, WatchOptions};
use quorate_documents::into_text;
use quorate_types::{Revision, chain, parse_duration};
use serde_json::Value;
use tokio::time::Instant;

use self::cursor::{Cursor, FeedScope};
use self::endpoint::{Endpoint, EndpointArgs};
use self::file::{FeedFile, Rotation};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::json;
use crate::cli::output::{Output, write_file};
use crate::cli::signal::stop_signals;

/// A batch is delivered once it reaches this size, or at the interval below.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_INTERVAL: Duration = Duration::from_millis(200);
const CURSOR_MAX_BYTES: u64 = 64 << 20;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate feed orders/ --to orders.jsonl
  quorate feed orders/ --to http://127.0.0.1:8080/changes --cursor orders.cursor
  quorate feed --to https://example.org/changes --to-header-file auth.txt --cursor all.cursor
  quorate feed --from 1762000000000000 | jq .

Each change is a line of JSON, in order per key. A `resolved` line gives the revision up to which
all changes have been delivered. Running the same command again resumes the feed, as long as the
keyspace still has the necessary history.")]
pub(in crate::cli) struct FeedArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// File to append to, or http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH to post to [default: standard output]
    #[arg(long, value_name = "FILE|URL")]
    to: Option<String>,
    /// File in which to save the feed's position, and from which to resume
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Start a new feed after the cursor of a `resolved` line, or at a revision [default: now]
    #[arg(long, value_name = "CURSOR|REVISION", value_parser = parse_start)]
    from: Option<Start>,
    /// Interval between `resolved` lines while there are no changes
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_duration)]
    resolved: Duration,
    /// Include the previous value with each change
    #[arg(long)]
    previous: bool,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

#[derive(Clone, Debug)]
enum Start {
    At(Revision),
    After(Cursor),
}

fn parse_start(text: &str) -> Result<Start, &'static str> {
    match text.parse() {
        Ok(0) => Err("the first revision is 1"),
        Ok(revision) => Ok(Start::At(Revision(revision))),
        Err(_) => text.parse().map(Start::After),
    }
}

/// The destination of a feed.
enum Sink {
    Output,
    File(PathBuf, FeedFile),
    Endpoint(Box<Endpoint>),
}

impl Sink {
    /// Opens the sink, and returns its cursor if it stores one.
    fn open(args: &FeedArgs) -> Result<(Sink, Option<Cursor>), CliError> {
        Ok(match args.to.as_deref() {
            Some(address) if address.contains("://") => {
                (Sink::Endpoint(Endpoint::new(address, &args.endpoint)?.into()), None)
            }
            _ if args.endpoint.is_set() => {
                let hint = "specify an http:// or https:// URL in --to";
                return Err(CliError::usage("headers and certificates require a URL", hint));
            }
            None | Some("-") => (Sink::Output, None),
            Some(path) => {
                let path = Path::new(path);
                let (file, cursor) =
                    FeedFile::open(path).map_err(|error| CliError::file("write", path, error))?;
                (Sink::File(path.to_owned(), file), cursor)
            }
        })
    }

    async fn deliver(
        &mut self,
        changes: String,
        checkpoint: &str,
        output: &mut Output,
    ) -> Result<(), CliError> {
        match self {
            Sink::Output => {
                output.bytes((changes + checkpoint).as_bytes())?;
                output.flush()
            }
            Sink::File(path, file) => {
                let rotation = file
                    .append(&changes, checkpoint)
                    .map_err(|error| CliError::file("write", path.as_path(), error))?;
                if rotation == Some(Rotation::Truncated) {
                    output.notice(&format!(
                        "warning: {} was truncated; changes are missing unless its copy ends with the \
                         `resolved` line that now starts the file. Rotate it by renaming instead",
                        path.display()
                    ));
                }
                Ok(())
            }
            Sink::Endpoint(endpoint) => endpoint.post((changes + checkpoint).into(), output).await,
        }
    }
}

pub(in crate::cli) async fn run(args: FeedArgs, session: Session) -> Result<(), CliError> {
    let mut signals = stop_signals()?;
    tokio::select! {
        failed = feed(args, session) => failed,
        () = signals.next() => Ok(()),
    }
}

async fn feed(args: FeedArgs, Session { client, mut output }: Session) -> Result<(), CliError> {
    let keys = feed_scope(&client, &args).await?;
    let (mut sink, saved_cursor) = Sink::open(&args)?;
    let saved_cursor = saved_cursor.or(load_cursor(args.cursor.as_deref())?);
    let mut fallback_path = match &sink {
        Sink::File(_, file) if args.cursor.is_none() => file.fallback_cursor_path(),
        _ => None,
    };
    let start = match saved_cursor.map(Start::After).or(args.from) {
        Some(start) => Some(start),
        None => load_fallback_cursor(fallback_path.as_deref(), &keys, &output)?.map(Start::After),
    };
    let (options, mut resolved) = initial_watch(&keys, start)?;
    let mut watch =
        client.watch_per_range(WatchOptions { previous: args.previous, ..options }).await?;
    // The first batch is empty. Its checkpoint marks the point from which no change is missed.
    let mut changes = String::new();
    loop {
        let cursor = Cursor::new(keys.clone(), resolved, watch.positions());
        sink.deliver(std::mem::take(&mut changes), &cursor.to_checkpoint(), &mut output).await?;
        if let Some(path) = &args.cursor {
            write_file(path, format!("{cursor}\n").as_bytes())?;
        }
        if let Some(path) = &fallback_path
            && let Err(error) = write_file(path, format!("{cursor}\n").as_bytes())
        {
            output.notice(&format!(
                "warning: {}; without --cursor, the feed cannot resume if its file is rotated while it is stopped",
                chain(&error)
            ));
            fallback_path = None;
        }
        let delivered = Instant::now();
        loop {
            let batch = watch.next_batch().await?;
            resolved = resolved.max(batch.complete);
            changes.extend(
                batch.events.iter().map(|event| format!("{}\n", Value::from(json::event(event)))),
            );
            let interval = if changes.is_empty() { args.resolved } else { BATCH_INTERVAL };
            if changes.len() >= BATCH_BYTES || delivered.elapsed() >= interval {
                break;
            }
        }
    }
}

async fn feed_scope(client: &Client, args: &FeedArgs) -> Result<FeedScope, CliError> {
    let name = client.keyspace_name();
    let Some(keyspace) = client.admin().keyspace(name).await? else {
        return Err(CliError::refused(
            Exit::NotFound,
            format!("no keyspace {name}"),
            "`quorate keyspace list` shows all keyspaces",
        ));
    };
    Ok(FeedScope {
        keyspace: keyspace.name,
        id: keyspace.id,
        prefix: args.prefix.as_deref().map(input::argument).unwrap_or_default(),
    })
}

/// Loads the cursor file, or returns `None` if it does not exist yet.
fn load_cursor(path: Option<&Path>) -> Result<Option<Cursor>, CliError> {
    let Some(path) = path.filter(|path| !matches!(path.try_exists(), Ok(false))) else {
        return Ok(None);
    };
    let text = into_text(input::read_file(path, CURSOR_MAX_BYTES)?).unwrap_or_default();
    let invalid = |reason| {
        CliError::usage(
            format!("{}: {reason}", path.display()),
            "delete the file to start a new feed",
        )
    };
    text.parse().map(Some).map_err(invalid)
}

/// Loads the cursor of a feed whose file was rotated while it was stopped, if it is for the same keys.
fn load_fallback_cursor(
    path: Option<&Path>,
    keys: &FeedScope,
    output: &Output,
) -> Result<Option<Cursor>, CliError> {
    let cursor = load_cursor(path)?.filter(|cursor| cursor.keys == *keys);
    if let (Some(path), Some(_)) = (path, &cursor) {
        output.notice(&format!(
            "resuming after the feed's previous file; to start a new feed instead, delete {}",
            path.display()
        ));
    }
    Ok(cursor)
}

/// Returns the options of the feed's watch and the initial resolved revision.
fn initial_watch(
    keys: &FeedScope,
    start: Option<Start>,
) -> Result<(WatchOptions, Revision), CliError> {
    let options = WatchOptions {
        progress_interval: Some(BATCH_INTERVAL),
        ..WatchOptions::prefix(keys.prefix.clone())
    };
    match start {
        None => Ok((options, Revision::ZERO)),
        Some(Start::At(revision)) => Ok((options.from(revision), Revision::ZERO)),
        Some(Start::After(cursor)) if cursor.keys == *keys => {
            Ok((WatchOptions { positions: cursor.positions(), ..options }, cursor.resolved))
        }
        Some(Start::After(cursor)) => {
            let FeedScope { keyspace, id, prefix } = cursor.keys;
            let prefix = prefix.escape_ascii();
            let problem = format!(
                "the cursor belongs to other keys: `{prefix}` in keyspace {keyspace} (id {id})"
            );
            Err(CliError::usage(problem, "use separate files for each feed"))
        }
    }
}
