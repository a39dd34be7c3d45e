//! Where passwords come from: a terminal, which does not show them, or a file. Never an argument:
//! those stand in the list of processes, and in the shell's history.

use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::cli::error::CliError;
use crate::cli::input::read_text;

/// Longest file with a password.
const FILE_MAX_BYTES: u64 = 4096;

#[derive(Args, Debug)]
pub(in crate::cli) struct PasswordArgs {
    /// Read the password from the first line of a file; `-`: of standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordArgs {
    /// The password; a new one is asked for twice.
    ///
    /// # Errors
    ///
    /// There is neither a file nor a terminal, or two answers differ.
    pub(super) fn read(&self, user: &str, is_new: bool) -> Result<String, CliError> {
        if let Some(path) = &self.password_file {
            return from_file(path);
        }
        if !io::stdin().is_terminal() {
            return Err(CliError::usage(
                "there is no terminal to ask for the password",
                "--password-file FILE reads it from a file, `-` from standard input",
            ));
        }
        let kind = if is_new { "New password" } else { "Password" };
        let password = ask(&format!("{kind} of {user}: ")).map_err(CliError::Output)?;
        if is_new && ask("The same again: ").map_err(CliError::Output)? != password {
            return Err(CliError::usage(
                "the passwords differ",
                "nothing was changed",
            ));
        }
        Ok(password)
    }
}

/// The first line of a file; of `-`: of standard input.
pub(in crate::cli) fn from_file(path: &Path) -> Result<String, CliError> {
    let text = read_text(path, FILE_MAX_BYTES)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Shows again what is typed, however the question ends.
struct Hidden(Termios);

impl Drop for Hidden {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

fn ask(question: &str) -> io::Result<String> {
    let before = tcgetattr(io::stdin())?;
    let mut quiet = before.clone();
    quiet.local_modes.remove(LocalModes::ECHO);
    let _hidden = Hidden(before);
    tcsetattr(io::stdin(), OptionalActions::Flush, &quiet)?;
    let mut terminal = io::stderr().lock();
    write!(terminal, "{question}")?;
    terminal.flush()?;
    let mut answer = String::new();
    io::stdin().lock().read_line(&mut answer)?;
    writeln!(terminal)?;
    Ok(answer.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_file_has_the_password_in_its_first_line() {
        let folder = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(folder.path().join("password"), bytes).unwrap();
            from_file(&folder.path().join("password"))
        };
        for (text, expected) in [
            ("a b \n", "a b "),
            ("a\r\nb", "a"),
            ("", ""),
            ("\u{feff}a", "a"),
        ] {
            assert_eq!(read(text.as_bytes()).unwrap(), expected);
        }
        assert_eq!(read(b"\xff\xfea\0\r\0\n\0").unwrap(), "a");
        assert!(read(&[0xff]).is_err());
    }
}
