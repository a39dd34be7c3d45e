//! Saved contexts: the default cluster and credentials for commands. `quorate login` saves them to a file in
//! the user's home directory.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Subcommand;
use quorate_client::private_files;
use quorate_documents::read_json;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::error::CliError;
use super::exit::Exit;
use super::input::read_file;
use super::output::{Output, write_private_file};
use crate::cli::output::table::table;

/// Path of the file, relative to the user's home.
const FILE: &str = ".quorate/contexts.json";
const FILE_MAX_BYTES: u64 = 1 << 20;

/// Connection settings for one cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedContext {
    /// Endpoints, in the format of `--endpoints`.
    pub(super) endpoints: Vec<String>,
    /// `None` means plaintext, or the default directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) certs_dir: Option<PathBuf>,
    /// The user whose certificate is used, or who logged in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<String>,
    /// The session from a password login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) session: Option<SavedSession>,
}

/// A session created by a password login.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedSession {
    /// Sent with each request, like an access token.
    pub(super) secret: String,
    /// Expiry time, in RFC 3339 format.
    pub(super) ends: String,
}

impl std::fmt::Debug for SavedSession {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "a session until {}", self.ends)
    }
}

/// The contents of the contexts file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SavedContexts {
    /// The context to use when none is specified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) current: Option<String>,
    #[serde(default)]
    pub(super) contexts: BTreeMap<String, SavedContext>,
}

impl SavedContexts {
    /// Loads the user's contexts file. Returns no contexts if it does not exist.
    ///
    /// # Errors
    ///
    /// The file cannot be read or parsed.
    pub(super) fn load() -> Result<SavedContexts, CliError> {
        let Some(path) = file() else {
            return Ok(SavedContexts::default());
        };
        if !path.exists() {
            return Ok(SavedContexts::default());
        }
        let bytes = read_file(&path, FILE_MAX_BYTES)?;
        read_json(&bytes).map_err(|error| {
            CliError::usage(
                format!("{}: {error}", path.display()),
                "fix the file, or remove it and log in again",
            )
        })
    }

    /// Rewrites the user's contexts file.
    ///
    /// # Errors
    ///
    /// `$HOME` is not set, or the file cannot be written.
    pub(super) fn save(&self) -> Result<(), CliError> {
        let path = file().ok_or_else(|| {
            let hint = "set it, or use --endpoints and --access-token-file instead";
            CliError::usage("$HOME is not set, so nothing can be saved", hint)
        })?;
        if let Some(dir) = path.parent() {
            private_files::create_dir_all(dir)
                .map_err(|error| CliError::file("create", dir, error))?;
        }
        let mut text = serde_json::to_vec_pretty(self).unwrap_or_default();
        text.push(b'\n');
        // A session is as sensitive as a password.
        write_private_file(&path, &text)
    }

    /// Looks up a context by name.
    ///
    /// # Errors
    ///
    /// The context does not exist.
    pub(super) fn get(&self, name: &str) -> Result<&SavedContext, CliError> {
        self.contexts.get(name).ok_or_else(|| {
            let names: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
            let hint = if names.is_empty() {
                "`quorate login --context-name NAME --endpoints …` creates one".to_owned()
            } else {
                format!("available contexts: {}", names.join(", "))
            };
            let message = format!("no context `{name}`");
            CliError::refused(Exit::NotFound, message, hint)
        })
    }
}

fn file() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
    Some(PathBuf::from(home).join(FILE))
}

#[derive(Debug, Subcommand)]
pub(super) enum ContextCommand {
    /// List saved contexts; `*` marks the current one
    #[command(after_help = "Example:\n  quorate context list")]
    List,
    /// Set the current context
    #[command(after_help = "Example:\n  quorate context use production")]
    Use {
        /// Context name
        name: String,
    },
    /// Remove a context and its saved session
    #[command(after_help = "Example:\n  quorate context remove production")]
    Remove {
        /// Context name
        name: String,
    },
}

/// Runs `quorate context`, without contacting any node.
pub(super) fn run(command: ContextCommand, mut output: Output) -> Result<(), CliError> {
    let mut saved = SavedContexts::load()?;
    match command {
        ContextCommand::List => list(&saved, &mut output)?,
        ContextCommand::Use { name } => {
            saved.get(&name)?;
            saved.current = Some(name.clone());
            saved.save()?;
            let done = format!("switched to context {name}");
            output.text_or_json(done, &json!({"current": name}))?;
        }
        ContextCommand::Remove { name } => {
            saved.get(&name)?;
            saved.contexts.remove(&name);
            saved.current = saved.current.filter(|current| *current != name);
            saved.save()?;
            output.text_or_json(format!("removed {name}"), &json!({"removed": name}))?;
        }
    }
    output.flush()
}

fn list(saved: &SavedContexts, output: &mut Output) -> Result<(), CliError> {
    let is_current = |name: &String| saved.current.as_ref() == Some(name);
    if output.is_json() {
        let contexts = saved.contexts.iter().map(|(name, context)| {
            json!({
                "name": name,
                "current": is_current(name),
                "endpoints": context.endpoints,
                "certs_dir": context.certs_dir,
                "user": context.user,
                "session_ends": context.session.as_ref().map(|session| &session.ends),
            })
        });
        let contexts: Vec<_> = contexts.collect();
        return output.json(&json!({"contexts": contexts}));
    }
    let rows = saved.contexts.iter().map(|(name, context)| {
        let mark = if is_current(name) { "*" } else { "" };
        let session = context.session.as_ref().map(|session| &session.ends);
        [
            mark.to_owned(),
            name.clone(),
            context.endpoints.join(","),
            context.user.clone().unwrap_or_else(|| "-".to_owned()),
            session.cloned().unwrap_or_else(|| "-".to_owned()),
        ]
    });
    let headers = ["", "context", "endpoints", "user", "session until"];
    output.line(table(&headers, rows))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn file_round_trips_in_all_supported_encodings() {
        let context = SavedContext {
            endpoints: vec!["https://node-1.example:7450".to_owned()],
            user: Some("alice".to_owned()),
            ..SavedContext::default()
        };
        let saved = SavedContexts {
            current: Some("a".to_owned()),
            contexts: [("a".to_owned(), context)].into(),
        };
        let text = serde_json::to_string_pretty(&saved).unwrap();
        let utf_16 = text.encode_utf16().flat_map(u16::to_le_bytes);
        let utf_16: Vec<u8> = [0xff, 0xfe].into_iter().chain(utf_16).collect();
        let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [text.as_bytes(), marked.as_bytes(), &utf_16] {
            assert_eq!(read_json::<SavedContexts>(bytes).unwrap(), saved);
        }
        assert!(read_json::<SavedContexts>(b"{\"contexts\": {}, \"curent\": 1}").is_err());
    }
}
