//! `render --check`: validates new content in a temporary file, before it replaces the output.

use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use quorate_types::parse_duration;

use super::shell::Shell;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;

/// Stands for the temporary file in the command.
const PLACEHOLDER: &str = "{}";

#[derive(Args, Debug)]
pub(super) struct CheckArgs {
    /// Replace OUT only if this shell command succeeds; {} stands for the new file
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    check: Option<String>,
    /// Kill the check and count it as failed after this long; 0s: never
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, requires = "check")]
    check_timeout: Duration,
}

/// A command that does not name the new file would check the old one.
fn parse_command(text: &str) -> Result<String, &'static str> {
    if !text.contains(PLACEHOLDER) {
        return Err("the command needs {} for the path of the new file, as in 'nginx -t -c {}'");
    }
    // The path is an argument of the shell, so that no character in it has a meaning.
    let quoted = text.replace("'{}'", PLACEHOLDER).replace("\"{}\"", PLACEHOLDER);
    Ok(quoted.replace(PLACEHOLDER, "\"$1\""))
}

impl CheckArgs {
    pub(super) fn is_set(&self) -> bool {
        self.check.is_some()
    }

    /// Fails unless `text` passes the check, or is already the content of `out`.
    pub(super) async fn run(
        &self,
        shell: &mut Shell,
        out: &Path,
        text: &[u8],
    ) -> Result<(), CliError> {
        let is_current = || out.is_file() && fs::read(out).is_ok_and(|old| old == text);
        let Some(command) = self.check.as_ref().filter(|_| !is_current()) else {
            return Ok(());
        };
        if let Some(exit) = shell.termination {
            return Err(CliError::Reported(exit));
        }
        let failed = |error| CliError::file("write a temporary file for", out, error);
        // The file is private, and has the output's directory and extension, on which relative includes and the
        // choice of a parser depend. Its leading dot hides it from wildcards.
        let path = std::path::absolute(out).map_err(failed)?;
        let dir = path.parent().filter(|_| out.is_file() || !out.exists());
        let suffix = format!(".{}", path.file_name().unwrap_or_default().to_string_lossy());
        let mut file = tempfile::Builder::new()
            .prefix(".check-")
            .suffix(&suffix)
            .tempfile_in(dir.map_or_else(std::env::temp_dir, Path::to_owned))
            .map_err(failed)?;
        file.write_all(text).map_err(failed)?;
        let exit = shell.run(OsStr::new(command), Some(file.path()), self.check_timeout).await?;
        let problem = match (exit, shell.termination) {
            (_, Some(exit)) => return Err(CliError::Reported(exit)),
            (Some(Exit::Command(0)), None) => return Ok(()),
            (Some(exit), None) => format!("exit code {}", exit.code()),
            (None, None) => format!("timed out after {:?} (--check-timeout)", self.check_timeout),
        };
        let hint = format!("{} is unchanged", out.display());
        Err(CliError::refused(Exit::Failed, format!("the check failed: {problem}"), hint))
    }
}
