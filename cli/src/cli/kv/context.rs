//! `--context-file`: a key's causal context, kept in a file between commands.
//!
//! The server interprets the context and checks that it belongs to the key.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use quorate_client::{ReadOptions, Receipt, WriteOptions};

use super::consistency::{LevelArgs, save_state_file};
use crate::cli::error::CliError;
use crate::cli::input;
use crate::cli::output::Output;

/// Maximum size of a context file, in bytes.
const CONTEXT_MAX_BYTES: u64 = 1 << 20;

/// Consistency options for a single-key request.
#[derive(Args, Debug, Default)]
pub(in crate::cli) struct KeyArgs {
    #[command(flatten)]
    level: LevelArgs,
    /// Causal context file, updated after the request. At any level, a write replaces only the values that the
    /// context covers. If the file does not exist, the write has no context; if the file is empty, it replaces
    /// nothing and becomes a sibling. Keyspaces of mode strong have no contexts: use `cas`
    #[arg(long = "context-file", value_name = "FILE")]
    context: Option<PathBuf>,
    /// Observe all eventual writes acknowledged by a majority of the key's primaries (linearizable level,
    /// mixed keyspaces)
    #[arg(long)]
    fence: bool,
}

impl KeyArgs {
    pub(in crate::cli) fn read(&self) -> Result<ReadOptions, CliError> {
        Ok(ReadOptions { fence: self.fence, ..self.level.read()? })
    }

    pub(in crate::cli) fn write(&self) -> Result<WriteOptions, CliError> {
        Ok(WriteOptions { context: self.read_context()?, fence: self.fence, ..self.level.write()? })
    }

    pub(in crate::cli) const fn has_context(&self) -> bool {
        self.context.is_some()
    }

    fn read_context(&self) -> Result<Option<Bytes>, CliError> {
        let Some(path) = &self.context else {
            return Ok(None);
        };
        match input::read_file(path, CONTEXT_MAX_BYTES) {
            Ok(context) => Ok(Some(Bytes::from(context))),
            Err(CliError::File { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Saves the updated session token and causal context.
    pub(in crate::cli) fn save_state(
        &self,
        receipt: &Receipt,
        output: &Output,
    ) -> Result<(), CliError> {
        self.level.save_token(receipt)?;
        match &self.context {
            Some(path) if !receipt.context.is_empty() => save_state_file(path, &receipt.context),
            Some(path) => {
                // An empty file would mean "nothing was seen" and make the next put a sibling.
                output.notice(&format!(
                    "no context for {}, so it protects no write: a `get` returns one, except in a strong keyspace, \
                     which needs `quorate cas`",
                    path.display()
                ));
                Ok(())
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn missing_and_empty_context_files_differ() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("context");
        let mut args = KeyArgs::default();
        assert_eq!(args.write().unwrap().context, None);
        args.context = Some(path.clone());
        assert_eq!(args.write().unwrap().context, None);
        std::fs::write(&path, b"").unwrap();
        assert_eq!(args.write().unwrap().context, Some(Bytes::new()));
        std::fs::write(&path, b"seen").unwrap();
        assert_eq!(args.write().unwrap().context.unwrap(), "seen");
    }
}
