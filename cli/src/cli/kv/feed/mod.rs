//! `quorate feed`: a change feed for other systems, which resumes after a restart. Changes are delivered in
//! batches that end with a checkpoint line, and the cursor is saved after each delivery.

mod cursor;
mod endpoint;
mod file;
mod pipe;
mod saved;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::{Client, WatchOptions};
use quorate_types::{Revision, parse_duration};
use serde_json::Value;
use tokio::time::Instant;

use self::cursor::{Cursor, FeedScope};
use self::endpoint::{Endpoint, EndpointArgs};
use self::file::{FeedFile, Rotation};
use self::pipe::{Pipe, WrittenBatch};
use self::saved::CursorFile;
use super::initial::{self, InitialValues, SnapshotPosition};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::cli::signal::stop_signals;

/// A batch is delivered once it reaches this size, or at the interval below.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate feed orders/ --to orders.jsonl
  quorate feed orders/ --initial --to http://127.0.0.1:8080/changes
  quorate feed --to https://example.org/changes --to-header-file auth.txt --cursor all.cursor
  quorate feed --from 1762000000000000 | jq .

Each change is a line of JSON, in order per key. A `resolved` line gives the revision up to which
all changes have been delivered. Running the same command again resumes a feed to a file or a URL,
or one with --cursor, as long as the keyspace still has the necessary history.

In a pipe, --cursor passes a change once the reader has read it from the pipe and is still running.
The feed cannot know whether the reader has processed it. To lose nothing when the reader fails, let
it store the cursor of each `resolved` line with its results, and pass that to --from.")]
pub(in crate::cli) struct FeedArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// File to append to, or http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH to post to [default: standard output]
    #[arg(long, value_name = "FILE|URL")]
    to: Option<String>,
    /// File in which to save the feed's position, and from which to resume [default: next to the file, or for a URL in ~/.quorate/feeds]
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Start a new feed after the cursor of a `resolved` line, or at a revision [default: now]
    #[arg(long, value_name = "CURSOR|REVISION", value_parser = parse_start)]
    from: Option<Start>,
    /// Start a new feed with the current values
    #[arg(long, conflicts_with = "from")]
    initial: bool,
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

    fn default_cursor_file(&self, keys: &FeedScope) -> Result<CursorFile, CliError> {
        match self {
            Sink::Output => Ok(CursorFile::None),
            Sink::File(_, file) => {
                Ok(file.fallback_cursor_path().map_or(CursorFile::None, CursorFile::NextToFile))
            }
            Sink::Endpoint(endpoint) => CursorFile::for_url(&endpoint.address(), keys),
        }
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
            Sink::Endpoint(endpoint) => endpoint.deliver(&changes, checkpoint, output).await,
        }
    }
}

/// Delivers batches, and saves the cursor as far as they are known to have arrived.
struct Delivery {
    sink: Sink,
    cursor_file: CursorFile,
    /// Set if the sink is a pipe and the cursor is saved.
    pipe: Option<Pipe>,
    output: Output,
}

impl Delivery {
    /// Delivers the first batch, which is empty. Its checkpoint marks the point from which no change is missed.
    async fn start(&mut self, cursor: Cursor) -> Result<(), CliError> {
        // The feed may be stopped before its sink accepts anything.
        self.cursor_file.save(&cursor, &self.output)?;
        self.send(String::new(), cursor).await
    }

    async fn send(&mut self, changes: String, cursor: Cursor) -> Result<(), CliError> {
        let (checkpoint, change_bytes) = (cursor.to_checkpoint(), changes.len());
        let read_bytes = self.pipe.as_ref().map_or(0, Pipe::read_bytes);
        self.sink.deliver(changes, &checkpoint, &mut self.output).await?;
        let arrived = match &mut self.pipe {
            Some(pipe) => pipe.record(
                WrittenBatch { change_bytes, checkpoint_bytes: checkpoint.len(), cursor },
                read_bytes,
            ),
            None => Some(cursor),
        };
        arrived.map_or(Ok(()), |cursor| self.cursor_file.save(&cursor, &self.output))
    }
}

pub(in crate::cli) async fn run(args: FeedArgs, session: Session) -> Result<(), CliError> {
    let mut signals = stop_signals()?;
    tokio::select! {
        failed = feed(args, session) => failed,
        () = signals.next() => Ok(()),
    }
}

async fn feed(args: FeedArgs, Session { client, output }: Session) -> Result<(), CliError> {
    let keys = feed_scope(&client, &args).await?;
    let (sink, sink_cursor) = Sink::open(&args)?;
    let cursor_file = match args.cursor {
        Some(path) => CursorFile::Named(path),
        None => sink.default_cursor_file(&keys)?,
    };
    let saved = cursor_file.load(&keys, sink_cursor.is_some() || args.from.is_some(), &output)?;
    let start = sink_cursor.or(saved).map(Start::After).or(args.from);
    let snapshot = match &start {
        Some(Start::After(cursor)) => cursor.snapshot_position(),
        Some(Start::At(_)) | None => args.initial.then(SnapshotPosition::default),
    };
    let (mut options, mut resolved) = initial_watch(&keys, start)?;
    let mut initial = None;
    if let Some(position) = snapshot {
        let values = InitialValues::start(&client, &options, position.clone()).await?;
        (options.from, resolved) = (Some(values.next_revision()), values.revision());
        initial = Some((values, position.last_key));
    }
    let mut watch =
        client.watch_per_range(WatchOptions { previous: args.previous, ..options }).await?;
    let is_saved_output = matches!((&sink, &cursor_file), (Sink::Output, CursorFile::Named(_)));
    let pipe = Pipe::new(std::io::stdout()).filter(|_| is_saved_output);
    let mut delivery = Delivery { sink, cursor_file, pipe, output };
    let first = Cursor::new(keys.clone(), resolved, watch.positions());
    match initial {
        Some((mut values, last_key)) => {
            let cursor_after = |key| Cursor::in_snapshot(keys.clone(), resolved, key);
            delivery.start(cursor_after(last_key)).await?;
            while let Some(events) = values.next_page().await? {
                let Some(last) = events.last() else { continue };
                let mut lines = String::new();
                lines.extend(events.iter().map(|event| format!("{}\n", initial::to_json(event))));
                delivery.send(lines, cursor_after(last.entry.key.clone())).await?;
            }
            delivery.send(String::new(), first).await?;
        }
        None => delivery.start(first).await?,
    }
    loop {
        let (delivered, mut changes) = (Instant::now(), String::new());
        loop {
            let batch = watch.next_batch().await?;
            resolved = resolved.max(batch.complete);
            changes.extend(
                batch.events.iter().map(|event| format!("{}\n", Value::from(json::event(event)))),
            );
            let is_idle =
                changes.is_empty() && !delivery.pipe.as_ref().is_some_and(Pipe::can_advance);
            let interval = if is_idle { args.resolved } else { BATCH_INTERVAL };
            if changes.len() >= BATCH_BYTES || delivered.elapsed() >= interval {
                break;
            }
        }
        delivery.send(changes, Cursor::new(keys.clone(), resolved, watch.positions())).await?;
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
    let prefix = args.prefix.as_deref().map(input::argument).unwrap_or_default();
    let incarnation = client.keyspace_incarnation(prefix.clone()).await?;
    Ok(FeedScope { keyspace: keyspace.name, id: keyspace.id, prefix, incarnation })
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
        Some(Start::After(cursor)) => match cursor.keys.mismatch(keys) {
            None => {
                Ok((WatchOptions { positions: cursor.positions(), ..options }, cursor.resolved))
            }
            Some(problem) => Err(CliError::usage(
                problem,
                "check --endpoints, --keyspace and the prefix. To start a new feed, use other files, or \
                 delete this feed's file and its cursor (--cursor, .NAME.cursor next to the file, or \
                 the one in ~/.quorate/feeds)",
            )),
        },
    }
}
