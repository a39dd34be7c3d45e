//! `quorate audit verify`: checks the integrity of a node's audit log.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_server::audit::check::check;
use serde_json::json;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum AuditCommand {
    /// Verify that no line was removed or modified
    Verify(VerifyArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate audit verify /data/audit

A node writes the log when started with `quorate server --audit`, and may keep running during the
check. Lines removed from the end are detected only after the node has appended new ones. Exits
with 7 if the log was modified or is corrupt.")]
pub(in crate::cli) struct VerifyArgs {
    /// The `audit` directory in a node's data directory, or a copy of it
    dir: PathBuf,
}

pub(in crate::cli) fn run(command: AuditCommand, mut output: Output) -> Result<(), CliError> {
    let AuditCommand::Verify(args) = command;
    let report = check(&args.dir).map_err(|error| CliError::file("read", &args.dir, error))?;
    if report.files == 0 {
        return Err(CliError::usage(
            format!("{} has no audit log", args.dir.display()),
            "specify the `audit` directory in a node's data directory; `quorate server --audit admin` writes it",
        ));
    }
    if let Some(problem) = &report.problem {
        let (file, line) = (problem.file.display(), problem.line);
        return Err(CliError::refused(
            Exit::DataLoss,
            format!("{file}, line {line}: {}", problem.description),
            "all earlier lines are intact",
        ));
    }
    if output.is_json() {
        output.json(&json!({
            "files": report.files,
            "lines": report.lines,
            "first": report.first,
            "lost": report.lost,
        }))?;
    } else {
        output.line(format_args!(
            "{} lines starting at line {} in {} files, all intact",
            report.lines, report.first, report.files
        ))?;
        if report.lost > 0 {
            let lost = report.lost;
            output.line(format_args!("{lost} more could not be written: see the node's log"))?;
        }
    }
    output.flush()
}
