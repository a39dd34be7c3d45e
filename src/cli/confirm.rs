//! Confirmation prompts for irreversible operations. If input or output is not a terminal, the prompt is
//! skipped and the operation proceeds.

use std::io::{self, BufRead, IsTerminal, Write};

use clap::Args;

use super::error::CliError;
use super::output::Output;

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
}

/// Prompts on standard error. Anything other than yes means no.
fn prompt(question: &str) -> Result<bool, CliError> {
    let mut terminal = io::stderr().lock();
    let prompted = write!(terminal, "{question} [y/N] ").and_then(|()| terminal.flush());
    let mut answer = String::new();
    prompted
        .and_then(|()| io::stdin().lock().read_line(&mut answer))
        .map_err(CliError::Output)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
