//! `quorate watch`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::{
    ClientError, Entry, TypedValue, Watch, WatchBatch, WatchEvent, WatchKind, WatchOptions,
    WatchState,
};
use quorate_types::{Reason, Revision};

use super::initial::{self, InitialValues, SnapshotPosition};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::output::json;
use crate::cli::signal::stop_signals;
use crate::value_json::typed_text;

#[derive(Args, Debug)]
#[command(
    after_help = "Prints one line per event, in revision order. The watch survives leader and node
failures: no event is lost or duplicated. Press Ctrl-C to stop.

Revisions are printed by `put` and `get --output json`. With --from, past events
are delivered first, provided that the keyspace still has that history.

With --initial, the current values are printed first, as puts in key order (in JSON
with \"initial\":true). The events that follow are exactly the changes after them.

With --tentative, an eventual write is reported twice: as `tentative` when it
becomes visible on the node that serves the watch, and again with the same dot
when the log commits it (`decided 1.2:34`; a separate `decided` line for a delete
or a write that was already replaced). Tentative events are best effort: they
start now, appear at most once, and never follow the committed event. A slow
reader is told how many were skipped. Eventual keyspaces have no log, so they
produce only tentative events. --tentative implies --per-range.

Example:
  quorate watch config/
  quorate watch config/ --initial
  quorate watch --key config/limits --previous
  quorate watch config/ --from 1762000000000000 --output json
  quorate watch config/ --no-deletes --limit 1     # wait for the next put
  quorate watch config/ --tentative"
)]
pub(in crate::cli) struct WatchArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// As in etcdctl; has no effect, because the argument is always a prefix
    #[arg(long = "prefix", hide = true, requires = "prefix", conflicts_with_all = ["key", "start", "end"])]
    _is_prefix: bool,
    /// Watch a single key
    #[arg(long, value_name = "KEY", conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<OsString>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    end: Option<OsString>,
    /// Start at this revision instead of now
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// Start with the current values
    #[arg(long, conflicts_with_all = ["from", "no_puts", "tentative"])]
    initial: bool,
    /// Omit put events
    #[arg(long, conflicts_with = "no_deletes")]
    no_puts: bool,
    /// Omit delete events
    #[arg(long)]
    no_deletes: bool,
    /// Include the previous value in each event
    #[arg(long)]
    previous: bool,
    /// Also show writes that are visible but not yet committed to the log
    #[arg(long)]
    tentative: bool,
    /// Order events only within each range, so that no range waits for another
    #[arg(long)]
    per_range: bool,
    /// Exit after this many events
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// At this interval, report the revision up to which all events have been delivered
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    progress: Option<Duration>,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    quorate_types::parse_duration(text).map_err(|error| error.to_string())
}

pub(in crate::cli) async fn run(args: WatchArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    // From here on, Ctrl-C stops the watch and the command exits successfully.
    let mut signals = stop_signals()?;
    let bytes = |text: &Option<OsString>| text.as_deref().map(input::argument).unwrap_or_default();
    let mut options = WatchOptions {
        key: bytes(&args.key),
        prefix: bytes(&args.prefix),
        start: bytes(&args.start),
        end: bytes(&args.end),
        from: args.from.map(Revision),
        no_puts: args.no_puts,
        no_deletes: args.no_deletes,
        previous: args.previous,
        tentative: args.tentative,
        progress_interval: args.progress,
        ..WatchOptions::default()
    };
    let opening = async {
        let mut initial = None;
        if args.initial {
            let values =
                InitialValues::start(&client, &options, SnapshotPosition::default()).await?;
            options.from = Some(values.next_revision());
            initial = Some(values);
        }
        let watch = if args.per_range {
            client.watch_per_range(options).await
        } else {
            client.watch(options).await
        };
        Ok::<_, ClientError>((initial, watch?))
    };
    let (initial, mut watch) = tokio::select! {
        opened = opening => opened?,
        () = signals.next() => return Ok(()),
    };
    if output.is_terminal() {
        output.notice("watching; press Ctrl-C to stop");
    }
    tokio::select! {
        ended = follow(&args, initial, &mut watch, &mut output) => ended?,
        () = signals.next() => {}
    }
    output.flush()
}

async fn follow(
    args: &WatchArgs,
    mut initial: Option<InitialValues>,
    watch: &mut Watch,
    output: &mut Output,
) -> Result<(), CliError> {
    let mut remaining = args.limit.unwrap_or(u64::MAX);
    while remaining > 0
        && let Some(values) = &mut initial
        && let Some(events) = values.next_page().await?
    {
        for event in events.iter().take(usize::try_from(remaining).unwrap_or(usize::MAX)) {
            if output.is_json() {
                output.json(&initial::to_json(event))?;
            } else {
                print(output, event)?;
            }
            remaining -= 1;
        }
        output.flush()?;
    }
    let mut last_warning = None;
    while remaining > 0 {
        let batch = watch.next_batch().await?;
        if !batch.events.is_empty() {
            last_warning = None;
        }
        if let Some(error) = watch.take_interruption()
            && matches!(error.reason(), Some(Reason::NoMajority | Reason::NoLeader))
            && last_warning != error.reason()
        {
            output.notice(&format!("warning: the watch was interrupted, and is retrying: {error}"));
            last_warning = error.reason();
        }
        if let Some(revision) = divided_revision(&batch.events, remaining) {
            output.notice(&format!("note: --limit omits some events of revision {revision}; continue with --from {revision}"));
        }
        for event in &batch.events {
            if remaining > 0 {
                print(output, event)?;
                remaining -= 1;
            }
        }
        print_tentative_summary(output, &batch)?;
        if args.progress.is_some() && batch.events.is_empty() {
            print_progress(output, &batch)?;
        }
        // Flush so that readers get each event immediately.
        output.flush()?;
    }
    Ok(())
}

/// The revision of which the first `limit` events include only a part.
fn divided_revision(events: &[WatchEvent], limit: u64) -> Option<Revision> {
    let (printed, omitted) = events.split_at_checked(usize::try_from(limit).ok()?)?;
    let revision = printed.last()?.entry.revision;
    (!revision.is_none() && omitted.first()?.entry.revision == revision).then_some(revision)
}

fn print_progress(output: &mut Output, batch: &WatchBatch) -> Result<(), CliError> {
    let revision = batch.complete.0;
    if output.is_json() {
        return output.json(&serde_json::json!({"type": "progress", "revision": revision}));
    }
    output.line(format_args!("{revision}\tcomplete"))
}

/// Prints which tentative events were committed, and how many were skipped.
fn print_tentative_summary(output: &mut Output, batch: &WatchBatch) -> Result<(), CliError> {
    let (settled, skipped) = (&batch.settled, batch.skipped);
    if output.is_json() {
        if !settled.is_empty() {
            output.json(&serde_json::json!({"type": "decided", "dots": settled}))?;
        }
        if skipped > 0 {
            output.json(&serde_json::json!({"type": "skipped", "tentative": skipped}))?;
        }
        return Ok(());
    }
    if !settled.is_empty() {
        output.line(format_args!("decided\t{}", settled.join(" ")))?;
    }
    if skipped > 0 {
        output.line(format_args!("skipped\t{skipped} tentative"))?;
    }
    Ok(())
}

/// Prints a counter, set or map as JSON, because its text format spans several lines.
fn print_contents(
    output: &mut Output,
    entry: &Entry,
    typed: Option<&TypedValue>,
) -> Result<(), CliError> {
    match typed {
        Some(typed) => output.bytes(typed_text(typed).as_bytes()),
        None => output.contents(entry),
    }
}

fn print(output: &mut Output, event: &WatchEvent) -> Result<(), CliError> {
    if output.is_json() {
        return output.json(&json::event(event).into());
    }
    let kind = match event.kind {
        WatchKind::Put => "put",
        WatchKind::Delete => "delete",
    };
    let is_tentative = event.state == WatchState::Tentative;
    let when = if is_tentative { "tentative".to_owned() } else { event.entry.revision.to_string() };
    output.bytes(format!("{when}\t{kind}\t").as_bytes())?;
    output.bytes(&event.entry.key)?;
    if event.kind == WatchKind::Put {
        output.bytes(b"\t")?;
        print_contents(output, &event.entry, event.typed.as_ref())?;
    }
    if let Some(previous) = &event.previous {
        output.bytes(b"\twas\t")?;
        print_contents(output, previous, previous.typed.as_ref())?;
    } else if event.previous_omitted {
        output.bytes(b"\twas not kept")?;
    }
    if !event.siblings.is_empty() {
        let count = event.siblings.len();
        output.bytes(format!("\tand {count} concurrent").as_bytes())?;
    }
    if !event.dots.is_empty() {
        let word = if is_tentative { "" } else { "decided " };
        output.bytes(format!("\t{word}{}", event.dots.join(" ")).as_bytes())?;
    }
    output.bytes(b"\n")
}
