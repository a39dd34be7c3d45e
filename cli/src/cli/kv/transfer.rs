//! `quorate import` and `quorate export`: arguments, progress and summaries; the work itself
//! is in `quorate_transfer`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use quorate_client::secrets::MARK_PREFIX;
use quorate_client::{Client, ReadOptions, ScanOptions};
use quorate_proto::options::from_wire;
use quorate_transfer::{
    self as transfer, ImportOptions, ImportSummary, Input, Levels, Observer, PipelinedStore,
    Quoting, RecordOptions, SkipKind, Target, TransferError, ValueEncoding,
};
use quorate_types::config_keys::CONFIG_FOLDERS;
use quorate_types::{ConflictPolicy, KeyspaceOptions, Mode, Reason, Revision, format_duration};
use serde_json::{Value, json};

use super::consistency::LevelArgs;
use super::transfer_failures::Failures;
use crate::cli::cluster::backup::from_etcd;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::terminal::write_stderr;
use crate::cli::output::{Output, table};
use crate::cli::signal::stop_signals;

/// Interval between redraws of a progress bar.
pub(in crate::cli) const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of skipped items to list by name, per kind. The rest are only counted.
const SKIPPED_LISTED_MAX: u64 = 5;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate import /etc --prefix etc/
  quorate import keys.jsonl
  quorate import users.csv --key-field id --prefix user/
  consul kv export | quorate import -
  quorate import snapshot.db
  quorate import --from-etcd 10.0.0.5:2379

A directory is imported as one key per file, named by its relative path. A JSON Lines file has one
key per line: {\"key\":…,\"value\":…}, with key_base64 and value_base64 for bytes that are not
UTF-8. The output of `quorate export`, and of `scan` and `get` with --output json, is accepted with
all its fields: expires_at (microseconds since 1970), siblings, counter, set, map, expiring. Unknown
fields are rejected, and so is a key with a lease. Unchanged keys are not rewritten, so an import
can be interrupted and run again.

With --key-field, each record of a .csv, .tsv, .ndjson or .jsonl file is stored as a JSON object.
A table needs a header row. Without --key-field, the key is in its column `key`; if its only other
column is `value`, that is stored as it is.

The output of `consul kv export` and `etcdctl get -w json` is recognized by its content. Flags,
revisions, leased keys and Consul's directory keys are not imported. An etcd snapshot, which may be
in a .zip, keeps its leases and revisions, and is imported into the keyspace `etcd`.

Any file may be compressed with gzip, or come from a pipe. It is then copied to $TMPDIR first.")]
pub(in crate::cli) struct ImportArgs {
    /// Directory, etcd snapshot, JSON from Consul or etcdctl, or .jsonl, .ndjson, .csv or .tsv file to import; `-` for standard input
    #[arg(required_unless_present = "from_etcd", conflicts_with = "from_etcd")]
    path: Option<PathBuf>,
    /// Prefix to prepend to each key
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,
    /// Field or column that holds each record's key; in JSON also a path, such as '_id.$oid'
    #[arg(long, value_name = "NAME", conflicts_with = "from_etcd")]
    key_field: Option<String>,
    /// Column of a table to store as text even if it looks like numbers; repeatable
    #[arg(long, value_name = "NAME", conflicts_with = "from_etcd")]
    text_field: Vec<String>,
    /// Decimal separator of a table's numbers, which may then group thousands
    #[arg(long, value_name = "CHAR", value_parser = [".", ","], conflicts_with = "from_etcd")]
    decimal_separator: Option<String>,
    /// Whether quotes enclose the cells of a table (on), do so and are escaped as \" (backslash), or are text (off) [default: on, unless that is ambiguous]
    #[arg(long, value_name = "MODE", value_parser = ["on", "backslash", "off"], conflicts_with = "from_etcd")]
    quoting: Option<String>,
    /// How the values in a JSON list of keys and values are written [default: base64 if the entries have Consul's `flags`]
    #[arg(long, value_name = "ENCODING", value_parser = ["base64", "text"], conflicts_with = "from_etcd")]
    value_encoding: Option<String>,
    /// Follow symbolic links instead of skipping them
    #[arg(long)]
    follow_links: bool,
    /// Store exported secrets unencrypted, instead of marking their prefixes first
    #[arg(long, conflicts_with = "from_etcd")]
    plain_secrets: bool,
    #[command(flatten)]
    level: LevelArgs,
    #[command(flatten)]
    etcd: from_etcd::EtcdArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate export etc/ --to etc-copy
  quorate export --to keys.jsonl

In a directory, each file is named after its key without the prefix. All keys are read at one
revision, except in eventual keyspaces, which have no revisions. The export gets its final name
only once it is complete.

JSON Lines preserves TTLs, concurrent values, counters, sets and maps, and `quorate import`
restores them. A leased value expires when its lease would without a renewal. In a directory, each
file holds one permanent value, so other keys fail the export. Neither format includes keyspace
options or history, or values whose lease is in a linked cluster.")]
pub(in crate::cli) struct ExportArgs {
    /// Key prefix [default: all keys]
    prefix: Option<OsString>,
    /// Directory or .jsonl file to create; must not exist
    #[arg(long, value_name = "PATH")]
    to: PathBuf,
    /// Read at this revision instead of the latest
    #[arg(long, value_name = "REVISION")]
    at: Option<u64>,
    /// In a directory, omit concurrent values, TTLs and leases instead of failing
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    level: LevelArgs,
}

/// Creates the store that an import writes to.
async fn store(client: &Client, level: &LevelArgs) -> Result<PipelinedStore, CliError> {
    // If the keyspace does not exist, the first write reports it.
    let keyspace = keyspace_options(client).await?.unwrap_or_default();
    let levels = Levels {
        merged: level.resolve()?,
        read: level.read_back(),
        write: level.write()?,
        keeps_concurrent: level.is_eventual_or_none(),
    };
    Ok(PipelinedStore::new(client, &keyspace, levels))
}

/// The keyspace's options; `None` if it does not exist.
async fn keyspace_options(client: &Client) -> Result<Option<KeyspaceOptions>, CliError> {
    let keyspace = client.admin().keyspace(client.keyspace_name()).await;
    let wire = match keyspace {
        Ok(keyspace) => keyspace.and_then(|keyspace| keyspace.options),
        Err(error) if error.reason() == Some(Reason::KeyspaceNotFound) => None,
        Err(error) => return Err(error.into()),
    };
    // Options from a newer version fall back to the defaults, so values are treated as plain bytes.
    Ok(wire.map(|wire| from_wire(&wire, KeyspaceOptions::default()).unwrap_or_default()))
}

pub(in crate::cli) async fn import(args: ImportArgs, session: Session) -> Result<(), CliError> {
    let source = match args.path.as_deref().map(Input::open).transpose()? {
        Some(source) if !from_etcd::is_snapshot(&source) => source,
        _ if args.prefix.is_some() => {
            return Err(CliError::usage(
                "keys imported from etcd cannot be prefixed",
                "omit --prefix; a zip archive is read as a snapshot of etcd, so extract any other first",
            ));
        }
        snapshot => return from_etcd::run(snapshot, args.etcd, session).await,
    };
    let Session { client, mut output } = session;
    let store = store(&client, &args.level).await?;
    let options = ImportOptions {
        input: source,
        prefix: args.prefix.as_deref().map(input::argument).unwrap_or_default(),
        follow_links: args.follow_links,
        records: RecordOptions {
            key_field: args.key_field,
            text_fields: args.text_field,
            quoting: args.quoting.map(|mode| match mode.as_str() {
                "on" => Quoting::On,
                "backslash" => Quoting::Backslash,
                _ => Quoting::Off,
            }),
            decimal_separator: args.decimal_separator.and_then(|it| it.chars().next()),
            value_encoding: args.value_encoding.map(|name| match name.as_str() {
                "base64" => ValueEncoding::Base64,
                _ => ValueEncoding::Text,
            }),
        },
    };
    if !args.plain_secrets {
        mark_secrets(&client, &options, &mut output).await?;
    }
    let mut signals = stop_signals()?;
    let total = std::io::stderr().is_terminal().then(|| transfer::count_items(&options)).flatten();
    let mut progress = Progress::show(total);
    let stop = Box::pin(signals.next());
    let (summary, result) = transfer::import_keyspace(&store, options, &mut progress, stop).await;
    progress.finish();
    if let Err(
        TransferError::File { .. }
        | TransferError::NotImportable { .. }
        | TransferError::InvalidRecords { .. },
    ) = result
    {
        // The import did not start, so there is no summary.
        return Ok(result?);
    }
    let printed = output.text_or_json(summary_text(&summary), &summary_json(&summary));
    output.finish(result.map_err(CliError::from))?;
    printed
}

/// Marks the prefixes that were secret where the input was exported.
async fn mark_secrets(
    client: &Client,
    options: &ImportOptions,
    output: &mut Output,
) -> Result<(), CliError> {
    for mark in transfer::marks::of_import(options)? {
        if client.secrets().await?.covers(mark.as_bytes()) {
            continue;
        }
        client.set_secret(&mark, true).await.map_err(|error| {
            CliError::refused(
                Exit::from(&error),
                format!("nothing was imported: failed to mark {mark:?} secret: {error}"),
                "the input has secrets; `quorate config secret mark` protects them, and --plain-secrets stores them unencrypted",
            )
        })?;
        output.notice(&format!("{mark:?} is marked secret, as in the export"));
        // The import does not write a key that already has its value.
        if !client.rewrite_secrets(&[mark]).await.is_ok_and(|it| it.skipped.is_empty()) {
            output
                .notice("existing values may be unencrypted: run `quorate config secret rewrite`");
        }
    }
    Ok(())
}

fn skipped(summary: &ImportSummary) -> u64 {
    summary.skipped.values().sum()
}

fn summary_text(summary: &ImportSummary) -> String {
    let mut text = format!(
        "written {} ({}), unchanged {}, skipped {}, failed {}",
        summary.written,
        table::bytes(summary.bytes_written),
        summary.unchanged,
        skipped(summary),
        summary.failed,
    );
    let kinds: Vec<String> =
        summary.skipped.iter().map(|(kind, count)| format!("{count} {}", kind.plural())).collect();
    if !kinds.is_empty() {
        text.push_str(&format!("\nskipped: {}", kinds.join(", ")));
    }
    text
}

fn summary_json(summary: &ImportSummary) -> Value {
    let kinds: BTreeMap<String, u64> = summary
        .skipped
        .iter()
        .map(|(kind, count)| (kind.plural().replace(' ', "_"), *count))
        .collect();
    json!({
        "written": summary.written,
        "unchanged": summary.unchanged,
        "skipped": skipped(summary),
        "skipped_kinds": kinds,
        "failed": summary.failed,
        "bytes_written": summary.bytes_written,
        "interrupted": summary.interrupted,
    })
}

/// Counters, sets and maps can only be exported as JSON Lines.
fn check_export_format(
    client: &Client,
    keyspace: &KeyspaceOptions,
    to: &Path,
) -> Result<(), CliError> {
    match keyspace.conflict {
        ConflictPolicy::Counter | ConflictPolicy::Set | ConflictPolicy::Map
            if keyspace.mode != Mode::Strong && !transfer::is_jsonl(to) =>
        {
            Err(CliError::usage(
                format!(
                    "keyspace {} has conflict policy {}, but a file can only hold a plain value",
                    client.keyspace_name(),
                    keyspace.conflict
                ),
                "export to a name that ends in .jsonl",
            ))
        }
        _ => Ok(()),
    }
}

pub(in crate::cli) async fn export(args: ExportArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let prefix = args.prefix.as_deref().map(input::argument).unwrap_or_default();
    let options = ScanOptions {
        read: ReadOptions { at: args.at.map(Revision), ..args.level.read()? },
        ..ScanOptions::prefix(prefix.clone())
    };
    // If the keyspace does not exist, the scan reports it.
    let keyspace = keyspace_options(&client).await?.unwrap_or_default();
    check_export_format(&client, &keyspace, &args.to)?;
    let mut signals = stop_signals()?;
    let mut target = Target::create(&args.to, &prefix)?;
    if keyspace.schemas.keys().any(|name| name.starts_with(MARK_PREFIX)) {
        let (secrets, start) =
            (client.secrets().await?, prefix.utf8_chunks().next().map_or("", |it| it.valid()));
        if secrets.overlaps(start)
            || start.starts_with(CONFIG_FOLDERS)
            || CONFIG_FOLDERS.starts_with(start)
        {
            target.protect(secrets)?;
            output.notice("secrets are exported unencrypted, readable only by you; `quorate import` encrypts them again");
        }
    }
    let mut progress = Progress::show(None);
    let exporting = transfer::export_keyspace(
        &client,
        &keyspace,
        options,
        target,
        args.allow_incomplete,
        &mut progress,
    );
    let exported = tokio::select! {
        exported = exporting => exported,
        () = signals.next() => Err(TransferError::Interrupted),
    };
    progress.finish();
    let summary = exported?;
    if summary.left_out > 0 {
        output.notice(&format!(
            "{} key(s) were exported incompletely; use `--to NAME.jsonl` to keep everything",
            summary.left_out
        ));
    }
    if summary.linked_values > 0 {
        output.notice(&format!(
            "warning: {} value(s) were omitted because their lease is in a linked cluster; an export of that cluster has them",
            summary.linked_values
        ));
    }
    if output.is_json() {
        output.json(&json!({
            "keys": summary.keys,
            "bytes": summary.bytes,
            "left_out": summary.left_out,
            "linked_values_omitted": summary.linked_values,
        }))?
    } else {
        output.line(format_args!(
            "exported {} key(s), {}, to {}",
            summary.keys,
            table::bytes(summary.bytes),
            args.to.display()
        ))?
    }
    output.flush()
}

/// A spinner with a running count, shown only on a terminal.
pub(in crate::cli) struct Spinner(ProgressBar);

impl Spinner {
    pub(in crate::cli) fn show(label: &'static str) -> Self {
        let style = ProgressStyle::with_template("{spinner} {human_pos} {msg} ({elapsed})")
            .expect("the template is valid");
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
            .with_style(style)
            .with_message(label);
        bar.enable_steady_tick(REDRAW_INTERVAL);
        Self(bar)
    }

    pub(in crate::cli) fn advance(&self, count: u64) {
        self.0.inc(count);
    }

    pub(in crate::cli) fn set(&self, count: u64) {
        self.0.set_position(count);
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Reports the progress of a transfer. The bar is drawn only on a terminal.
pub(in crate::cli) struct Progress {
    bar: ProgressBar,
    bytes: u64,
    skipped: BTreeMap<SkipKind, u64>,
    left_out: u64,
    failures: Failures,
}

impl Progress {
    pub(in crate::cli) fn show(total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{bar:40} {human_pos}/{human_len} keys, {per_sec}, {msg}, {eta} left",
            None => "{spinner} {human_pos} keys, {per_sec}, {msg}",
        };
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar =
            ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr()).with_style(style);
        bar.enable_steady_tick(REDRAW_INTERVAL);
        Self { bar, bytes: 0, skipped: BTreeMap::new(), left_out: 0, failures: Failures::default() }
    }

    fn print_line(&self, text: &str) {
        self.bar.suspend(|| write_stderr(&format!("{text}\n")));
    }

    pub(in crate::cli) fn finish(&self) {
        let elapsed = Duration::from_millis(self.bar.elapsed().as_millis() as u64);
        self.bar.finish_and_clear();
        self.failures.repetitions().for_each(|line| self.print_line(&line));
        if !self.bar.is_hidden() {
            self.print_line(&format!("took {}", format_duration(elapsed)));
        }
    }
}

impl Observer for Progress {
    fn skipped(&mut self, kind: SkipKind, name: &str) {
        let count = self.skipped.entry(kind).or_default();
        *count += 1;
        let count = *count;
        match count {
            1..=SKIPPED_LISTED_MAX => {
                self.print_line(&format!("skipped: {name} ({})", kind.singular()))
            }
            _ if count == SKIPPED_LISTED_MAX + 1 => {
                self.print_line(&format!("skipped: … further {}", kind.plural()));
            }
            _ => {}
        }
    }

    fn left_out(&mut self, name: &str, what: &str) {
        self.left_out += 1;
        if self.left_out <= SKIPPED_LISTED_MAX {
            self.print_line(&format!("left out: {name}: {what}"));
        }
    }

    fn notice(&mut self, text: &str) {
        self.print_line(&format!("note: {text}"));
    }

    fn failed(&mut self, name: &str, problem: &str) {
        if let Some(line) = self.failures.record(name, problem) {
            self.print_line(&line);
        }
    }

    fn on_progress(&mut self, keys: u64, bytes: u64) {
        if self.bar.is_hidden() {
            return;
        }
        self.bytes += bytes;
        self.bar.inc(keys);
        self.bar.set_message(table::bytes(self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_counts_by_kind() {
        let summary = ImportSummary {
            written: 3,
            unchanged: 2,
            skipped: BTreeMap::from([(SkipKind::SymbolicLink, 4), (SkipKind::EmptyDir, 1)]),
            failed: 1,
            bytes_written: 2048,
            interrupted: false,
        };
        assert_eq!(
            summary_text(&summary),
            "written 3 (2.0 KiB), unchanged 2, skipped 5, failed 1\n\
             skipped: 4 symbolic links, 1 empty folders"
        );
        let json = summary_json(&summary);
        assert_eq!(json["skipped"], 5);
        assert_eq!(json["skipped_kinds"]["symbolic_links"], 4);
    }
}
