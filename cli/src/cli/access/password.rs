//! Reads passwords from a terminal, without echo, or from a file. They are never taken as arguments, which
//! would be visible in the process list and the shell history.

use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use crate::cli::error::CliError;
use crate::cli::input::read_text;

/// Maximum size of a password file.
const FILE_MAX_BYTES: u64 = 4096;

#[derive(Args, Debug)]
pub(in crate::cli) struct PasswordArgs {
    /// Read the password from the first line of a file, or `-` for standard input
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

impl PasswordArgs {
    /// Reads the password. On a terminal, a new password must be entered twice.
    ///
    /// # Errors
    ///
    /// Fails if there is neither a file nor a terminal, or if the two entries differ.
    pub(super) fn read(&self, user: &str, is_new: bool) -> Result<String, CliError> {
        if let Some(path) = &self.password_file {
            return from_file(path);
        }
        if !io::stdin().is_terminal() {
            return Err(CliError::usage(
                "cannot prompt for a password: standard input is not a terminal",
                "use --password-file FILE, or `--password-file -` for standard input",
            ));
        }
        let kind = if is_new { "New password" } else { "Password" };
        let password = prompt(&format!("{kind} for {user}: ")).map_err(CliError::Output)?;
        if is_new && prompt("Confirm password: ").map_err(CliError::Output)? != password {
            return Err(CliError::usage("the passwords do not match", "nothing was changed"));
        }
        Ok(password)
    }
}

/// Reads the first line of a file, or of standard input if the path is `-`.
pub(in crate::cli) fn from_file(path: &Path) -> Result<String, CliError> {
    let text = read_text(path, FILE_MAX_BYTES)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Restores terminal echo on drop.
struct EchoGuard(Termios);

impl Drop for EchoGuard {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

fn prompt(question: &str) -> io::Result<String> {
    let original = tcgetattr(io::stdin())?;
    let mut no_echo = original.clone();
    no_echo.local_modes.remove(LocalModes::ECHO);
    let _echo_guard = EchoGuard(original);
    tcsetattr(io::stdin(), OptionalActions::Flush, &no_echo)?;
    let mut terminal = io::stderr().lock();
    write!(terminal, "{question}")?;
    terminal.flush()?;
    let mut input = String::new();
    io::stdin().lock().read_line(&mut input)?;
    writeln!(terminal)?;
    Ok(input.trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_file_has_the_password_in_its_first_line() {
        let dir = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(dir.path().join("password"), bytes).unwrap();
            from_file(&dir.path().join("password"))
        };
        for (text, expected) in [("a b \n", "a b "), ("a\r\nb", "a"), ("", ""), ("\u{feff}a", "a")]
        {
            assert_eq!(read(text.as_bytes()).unwrap(), expected);
        }
        assert_eq!(read(b"\xff\xfea\0\r\0\n\0").unwrap(), "a");
        assert!(read(&[0xff]).is_err());
    }
}
