//! Confirmation prompts for irreversible operations. If input or output is not a terminal, the prompt is
//! skipped.

use std::io::{self, BufRead, IsTerminal};

use clap::Args;

use super::error::CliError;
use super::output::Output;
use super::output::terminal::write_stderr;

/// The flag that skips the prompt.
#[derive(Args, Debug)]
pub(super) struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(super) yes: bool,
}

impl ConfirmArgs {
    /// Returns whether to proceed. Prompts on a terminal unless --yes is given.
    pub(super) fn confirm(&self, output: &Output, question: &str) -> Result<bool, CliError> {
        if self.yes || !output.is_terminal() || !io::stdin().is_terminal() {
            return Ok(true);
        }
        prompt(question)
    }

    /// Like [`ConfirmArgs::confirm`], for an operation that can lose data: without a terminal, it needs --yes.
    pub(super) fn require(&self, output: &Output, question: &str) -> Result<bool, CliError> {
        Ok(self.yes || output.is_terminal() && io::stdin().is_terminal() && prompt(question)?)
    }
}

/// Prompts on standard error. Anything other than yes means no.
fn prompt(question: &str) -> Result<bool, CliError> {
    write_stderr(&format!("{question} [y/N] "));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    read.map_err(CliError::Output)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
