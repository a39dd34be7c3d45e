//! `--context-file`: a key's causal context, kept in a file between commands.
//!
//! The server interprets the context and checks that it belongs to the key.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};
use quorate_client::{ReadOptions, Receipt, WriteOptions};

use super::consistency::{LevelArgs, save_state_file};
use crate::cli::error::CliError;
use crate::cli::input;
use crate::cli::output::Output;
use crate::cli::saved_context::SavedContexts;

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
    #[arg(long = "context-file", alias = "context", value_name = "FILE", value_parser = file_parser())]
    context: Option<PathBuf>,
    /// Observe all eventual writes acknowledged by a majority of the key's primaries (linearizable level,
    /// mixed keyspaces)
    #[arg(long)]
    fence: bool,
}

/// Parses the path of a context file. Every option with the alias `--context` must use it.
pub(super) fn file_parser() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| refuse_saved_context(path, SavedContexts::load))
}

/// Refuses the name of a saved context, unless a file has that name. In kubectl and Docker, `--context NAME`
/// selects a cluster, whereas here the command would run on the current one.
fn refuse_saved_context(
    path: PathBuf,
    load: impl FnOnce() -> Result<SavedContexts, CliError>,
) -> Result<PathBuf, String> {
    let is_file = path.is_absolute() || path.starts_with(".") || path.is_file();
    let Some(name) = path.to_str().filter(|_| !is_file) else {
        return Ok(path);
    };
    let problem = match load() {
        Ok(saved) if !saved.contexts.contains_key(name) => return Ok(path),
        Ok(_) => "it names a saved context, but this option takes a file".to_owned(),
        Err(error) => format!("failed to check whether it names a saved context: {error}"),
    };
    Err(format!(
        "{problem}. Nothing was sent: `--context-name {name}` selects the cluster, and \
         `--context-file ./{name}` names the file"
    ))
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

    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;
    use crate::cli::saved_context::SavedContext;

    #[test]
    fn a_saved_context_is_refused_unless_a_file_has_its_name() {
        // Tests run in the package's root, which has the file `Cargo.toml` and the directory `docs`.
        let contexts =
            ["staging", "docs", "Cargo.toml"].map(|name| (name.into(), SavedContext::default()));
        let saved = SavedContexts { current: None, contexts: contexts.into() };
        let check = |value: &str| refuse_saved_context(value.into(), || Ok(saved.clone()));
        assert!(check("staging").unwrap_err().contains("`--context-name staging`"));
        assert!(check("docs").is_err());
        for value in ["./staging", "seen", "Cargo.toml"] {
            assert_eq!(check(value), Ok(value.into()));
        }
        let unreadable = || Err(CliError::usage("unreadable", ""));
        assert!(refuse_saved_context("seen".into(), unreadable).is_err());
        assert!(refuse_saved_context("./seen".into(), unreadable).is_ok());
    }

    #[test]
    fn context_is_only_an_alias_of_the_file_option() {
        fn check(command: &clap::Command) {
            for option in command.get_arguments() {
                assert_ne!(option.get_long(), Some("context"), "{}", command.get_name());
                let has_alias = option.get_all_aliases().unwrap_or_default().contains(&"context");
                assert_eq!(has_alias, option.get_long() == Some("context-file"));
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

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
