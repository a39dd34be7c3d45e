//! `--level` and `--token`: a request's consistency level and session token.
//!
//! The server defines what the levels mean and which ones a keyspace supports.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use quorate_client::atomic_file;
use quorate_client::{ReadOptions, Receipt, WriteOptions};
use quorate_types::{Ack, Copies, Ladder, Level};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::input;

/// Maximum size of a session token file, in bytes.
pub(in crate::cli) const TOKEN_MAX_BYTES: u64 = 1 << 20;
/// The token of a new session, with no reads or writes yet.
pub(in crate::cli) const EMPTY_SESSION_TOKEN: &[u8] = &[0];

/// Default for commands that need an eventual level. A quorum read overlaps every quorum write.
const EVENTUAL_LEVEL: Level =
    Level::Eventual { copies: Copies::Quorum, strict: false, ack: Ack::Disk };

/// Consistency options for reads and writes.
#[derive(Args, Debug, Default)]
pub(in crate::cli) struct LevelArgs {
    /// Consistency level: linearizable, bounded:5s, session, stale, eventual:one|quorum|all|2, or a fallback
    /// list with timeouts, such as 'linearizable@200ms > stale' [default: the keyspace's]
    #[arg(long, value_name = "LEVEL")]
    level: Option<Ladder>,
    /// Session token file; read before the request and updated after it
    #[arg(long, value_name = "FILE")]
    token: Option<PathBuf>,
    /// If the session guarantee cannot be met in time, return the best available result instead of an error;
    /// the receipt reports what is missing
    #[arg(long, requires = "token")]
    best_available: bool,
}

impl LevelArgs {
    pub(in crate::cli) fn read(&self) -> Result<ReadOptions, CliError> {
        for rung in self.rungs() {
            rung.read().map_err(level_error)?;
        }
        Ok(ReadOptions {
            ladder: self.level.clone(),
            token: self.read_token()?,
            best_available: self.best_available,
            ..ReadOptions::default()
        })
    }

    pub(in crate::cli) fn write(&self) -> Result<WriteOptions, CliError> {
        for rung in self.rungs() {
            rung.write().map_err(level_error)?;
        }
        Ok(WriteOptions {
            ladder: self.level.clone(),
            token: self.read_token()?,
            best_available: self.best_available,
            ..WriteOptions::default()
        })
    }

    /// Options for a read followed by a write at the same eventual level. Only eventual levels expose
    /// siblings.
    pub(in crate::cli) fn resolve(&self) -> Result<(ReadOptions, WriteOptions), CliError> {
        let eventual = || Ladder::from(EVENTUAL_LEVEL);
        let ladder = self.level.clone().unwrap_or_else(eventual);
        let levels = LevelArgs {
            level: Some(ladder),
            token: self.token.clone(),
            best_available: self.best_available,
        };
        Ok((levels.read()?, levels.write()?))
    }

    /// Whether the level can keep concurrent values, or no level was given.
    pub(in crate::cli) fn is_eventual_or_none(&self) -> bool {
        let mut rungs = self.rungs();
        rungs.all(|level| matches!(level, Level::Eventual { .. }))
    }

    /// Options for checking whether a write at this level is present. Eventual writes need an eventual read;
    /// all others need the default level, which is the keyspace's strictest.
    pub(in crate::cli) fn read_back(&self) -> ReadOptions {
        let eventual = self.rungs().any(|rung| matches!(rung, Level::Eventual { .. }));
        ReadOptions {
            ladder: eventual.then(|| Ladder::from(EVENTUAL_LEVEL)),
            ..ReadOptions::default()
        }
    }

    fn rungs(&self) -> impl Iterator<Item = Level> + '_ {
        let rungs = self.level.as_ref().map(Ladder::rungs).unwrap_or_default();
        rungs.iter().map(|rung| rung.level)
    }

    fn read_token(&self) -> Result<Bytes, CliError> {
        let Some(path) = &self.token else {
            return Ok(Bytes::new());
        };
        match input::read_file(path, TOKEN_MAX_BYTES) {
            Ok(token) => Ok(Bytes::from(token)),
            Err(CliError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(Bytes::from_static(EMPTY_SESSION_TOKEN))
            }
            Err(error) => Err(error),
        }
    }

    /// Saves the updated session token, if a token file was given.
    pub(in crate::cli) fn save_token(&self, receipt: &Receipt) -> Result<(), CliError> {
        match &self.token {
            Some(path) if !receipt.session_token.is_empty() => {
                save_state_file(path, &receipt.session_token)
            }
            _ => Ok(()),
        }
    }
}

/// Writes a session token or causal context to its file.
///
/// # Errors
///
/// [`Exit::Failed`] for any file error, because the request has already succeeded.
pub(in crate::cli) fn save_state_file(path: &Path, state: &[u8]) -> Result<(), CliError> {
    atomic_file::replace(path, state, None).map_err(|error| {
        let message = format!("cannot write {}: {error}", path.display());
        let hint = "the request itself succeeded, but its token or context was not saved";
        CliError::refused(Exit::Failed, message, hint)
    })
}

fn level_error(error: quorate_types::LevelError) -> CliError {
    CliError::usage(error.to_string(), "")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    fn args(level: &str) -> LevelArgs {
        LevelArgs { level: Some(level.parse().unwrap()), token: None, best_available: false }
    }

    #[test]
    fn token_save_failure_does_not_exit_with_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let error = save_state_file(&dir.path().join("none/session"), b"seen").unwrap_err();
        assert_eq!(error.exit(), Exit::Failed);
        assert!(error.hint().unwrap().contains("itself succeeded"));
    }

    #[test]
    fn levels_of_reads_are_refused_for_writes_and_the_reverse() {
        args("stale").read().unwrap();
        assert_eq!(args("stale").write().unwrap_err().exit().code(), 2);
        args("eventual:quorum,strict").write().unwrap();
        args("eventual:quorum,strict").read().unwrap();
        assert_eq!(args("eventual:quorum,memory").read().unwrap_err().exit().code(), 2);
        assert!(args("linearizable@1s > stale").write().is_err());
    }

    #[test]
    fn missing_token_file_starts_an_empty_session() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let mut session = args("session");
        session.token = Some(path.clone());
        assert_eq!(session.read().unwrap().token, EMPTY_SESSION_TOKEN);
        fs::write(&path, b"seen").unwrap();
        assert_eq!(session.read().unwrap().token, "seen");
    }
}
