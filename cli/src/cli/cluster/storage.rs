//! `quorate storage inspect`: read-only inspection of a stopped node's data directory.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use quorate_storage::disk::{DirLock, RealDisk};
use quorate_storage::log::{self, GroupReport, LogError, LogId, LogReport};
use quorate_types::chain;
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::output::table::{bytes, table};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum StorageCommand {
    /// Show a stopped node's log and engine files, read-only
    Inspect(InspectArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate storage inspect quorate-dev/node-1

The node must be stopped. Exits with 7 if the log is corrupt and cannot be opened.")]
pub(in crate::cli) struct InspectArgs {
    /// The node's data directory
    dir: PathBuf,
}

pub(in crate::cli) fn run(command: StorageCommand, mut output: Output) -> Result<(), CliError> {
    let StorageCommand::Inspect(args) = command;
    let log_dir = args.dir.join("log");
    fs::metadata(&log_dir).map_err(|error| CliError::file("inspect", &log_dir, error))?;
    let disk = RealDisk::shared();
    let _lock = lock(&args.dir)?;
    let report = log::inspect(&disk, &log_dir).map_err(|error| corrupt_log_error(&error))?;
    let engine = engine_files(&args.dir.join("engine"))?;
    if output.is_json() {
        output.json(&as_json(&report, &engine))?
    } else {
        print(&mut output, &report, &engine)?
    }
    output.finish(match &report.corruption {
        Some(corruption) => Err(corrupt_log_error(corruption)),
        None => Ok(()),
    })
}

/// Locks the directory so that no node runs in it. Concurrent writes would look like corruption.
fn lock(dir: &Path) -> Result<Box<dyn DirLock>, CliError> {
    RealDisk::shared().lock_dir(dir).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => CliError::refused(
            Exit::Failed,
            format!("{} is in use by a running node", dir.display()),
            "stop the node first; `quorate status` shows running ones",
        ),
        _ => CliError::file("lock", dir, error),
    })
}

fn corrupt_log_error(error: &LogError) -> CliError {
    CliError::refused(
        Exit::DataLoss,
        format!("the log cannot be opened: {}", chain(error)),
        "`quorate node replace ID` replaces a node whose log is corrupt",
    )
}

/// The unit of [`MetadataExt::blocks`].
const STAT_BLOCK_BYTES: u64 = 512;

/// Names and sizes of the engine's files, without their holes; empty if there are none yet.
fn engine_files(dir: &Path) -> Result<Vec<(String, u64)>, CliError> {
    let listing = match fs::read_dir(dir) {
        Ok(listing) => listing,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(CliError::file("list", dir, error)),
    };
    let mut files = Vec::new();
    for entry in listing {
        let entry = entry.map_err(|error| CliError::file("list", dir, error))?;
        let metadata =
            entry.metadata().map_err(|error| CliError::file("stat", &entry.path(), error))?;
        let bytes = metadata.len().min(metadata.blocks() * STAT_BLOCK_BYTES);
        files.push((entry.file_name().display().to_string(), bytes));
    }
    files.sort();
    Ok(files)
}

fn format_log_id(id: Option<LogId>) -> String {
    id.map_or_else(|| "-".to_owned(), |id| format!("{}.{}", id.term, id.index))
}

fn print(
    output: &mut Output,
    report: &LogReport,
    engine: &[(String, u64)],
) -> Result<(), CliError> {
    let owner = report.identity.as_ref().map_or_else(
        || "an unknown node (no readable segment)".to_owned(),
        |identity| format!("node {}", identity.node),
    );
    output.line(format_args!(
        "log of {owner}, format {}, last batch {}, ends in segment {} at byte {}\n",
        report.version, report.last_batch, report.end.0, report.end.1
    ))?;
    let segments = report.segments.iter().map(|segment| {
        [
            segment.number.to_string(),
            bytes(segment.bytes),
            segment.batches.to_string(),
            segment.records.to_string(),
        ]
    });
    output.line(table(&["segment", "size", "batches", "records"], segments))?;
    let headers = ["group", "vote", "committed", "purged", "first", "last", "payload"];
    let groups = report.groups.iter().map(|(id, group)| row(*id, group));
    output.line(format_args!("\n{}\n", table(&headers, groups)))?;
    let files = engine.iter().map(|(name, size)| [name.clone(), bytes(*size)]);
    output.line(table(&["engine file", "size"], files))
}

fn row(id: u64, group: &GroupReport) -> [String; 7] {
    let vote = group
        .vote
        .map_or_else(|| "-".to_owned(), |vote| format!("term {} for {}", vote.term, vote.node));
    [
        id.to_string(),
        vote,
        format_log_id(group.committed),
        format_log_id(group.purged),
        group.first.map_or_else(|| "-".to_owned(), |index| index.to_string()),
        format_log_id(group.last),
        bytes(group.payload_bytes),
    ]
}

fn as_json(report: &LogReport, engine: &[(String, u64)]) -> Value {
    let id = |id: Option<LogId>| id.map(|id| json!({"term": id.term, "index": id.index}));
    let segments = report.segments.iter().map(|segment| {
        json!({
            "number": segment.number,
            "bytes": segment.bytes,
            "batches": segment.batches,
            "records": segment.records,
        })
    });
    let groups = report.groups.iter().map(|(group, state)| {
        json!({
            "group": group,
            "vote": state.vote.map(|vote| json!({
                "term": vote.term, "node": vote.node, "committed": vote.committed,
            })),
            "committed": id(state.committed),
            "purged": id(state.purged),
            "first": state.first,
            "last": id(state.last),
            "payload_bytes": state.payload_bytes,
        })
    });
    let files = engine.iter().map(|(name, size)| json!({"name": name, "bytes": size}));
    json!({
        "log": {
            "version": report.version,
            "node": report.identity.as_ref().map(|identity| identity.node),
            "last_batch": report.last_batch,
            "end": {"segment": report.end.0, "offset": report.end.1},
            "segments": segments.collect::<Vec<_>>(),
            "groups": groups.collect::<Vec<_>>(),
            "damage": report.corruption.as_ref().map(|corruption| chain(corruption)),
        },
        "engine": {"files": files.collect::<Vec<_>>()},
    })
}
