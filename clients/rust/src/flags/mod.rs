//! Feature flags: definitions stored as keys and evaluated locally, without a round trip.
//!
//! [`Flags`] keeps a local copy of the flag prefix up to date (see [`cached`](crate::cached)), so
//! evaluation reads only memory and works while no server responds. The model is OpenFeature's:
//! typed flags with variants; a context with a targeting key and attributes; and a result with a
//! value, variant and reason, plus an error code if evaluation failed and the caller's default
//! applies.

mod definition;
mod evaluate;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_types::{RESERVED_PREFIX, Revision};
use serde_json::Value;

pub use definition::{Condition, FLAG_RULES_MAX, Flag, FlagError, FlagType, Rule, Test, rounded};
pub use evaluate::{Evaluation, EvaluationContext, FlagErrorCode, FlagReason};

use crate::cached::{Cached, CachedError, CachedLadder, CachedOptions};
use crate::client::Client;

/// The default key prefix of flags.
pub const FLAGS_PREFIX: &str = "flags/";

/// Where flags are stored, and where to keep a local copy for outages.
#[derive(Clone, Debug)]
pub struct FlagsOptions {
    /// The key prefix of the flags. The rest of each key is the flag's name.
    pub prefix: Bytes,
    /// Directory for the last-known-good copy. If `None`, the copy is kept in memory only.
    pub folder: Option<PathBuf>,
}

impl Default for FlagsOptions {
    fn default() -> Self {
        Self { prefix: Bytes::from_static(FLAGS_PREFIX.as_bytes()), folder: None }
    }
}

/// The flags under a prefix, updated in the background.
#[derive(Debug)]
pub struct Flags {
    copy: Cached,
    prefix: Bytes,
    parsed: Mutex<Arc<Parsed>>,
}

#[derive(Debug, Default)]
struct Parsed {
    /// Revision of the copy that was parsed. `None` if there was no copy.
    revision: Option<Revision>,
    flags: HashMap<Bytes, Result<Flag, FlagError>>,
}

impl Client {
    /// Loads the flags and keeps them up to date. If no server responds, the copy on disk is used.
    /// Without a copy, evaluations fail with `PROVIDER_NOT_READY` until a server responds.
    ///
    /// # Errors
    ///
    /// [`CachedError::File`] if the directory cannot be used. Permanent server errors are also
    /// returned.
    pub async fn flags(&self, options: FlagsOptions) -> Result<Flags, CachedError> {
        let prefix = options.prefix.clone();
        let mut copy =
            self.cached(CachedOptions { prefix: options.prefix, folder: options.folder }).await?;
        match copy.read(&CachedLadder::default_level()).await {
            Ok(_) => {}
            Err(CachedError::Unanswered { .. }) => {}
            Err(error) => return Err(error),
        }
        copy.follow();
        Ok(Flags { copy, prefix, parsed: Mutex::default() })
    }
}

impl Flags {
    /// Evaluates a boolean flag, falling back to `default`.
    pub fn boolean(&self, name: &str, default: bool, context: &EvaluationContext) -> bool {
        let found = self.evaluate(name, context, Some(FlagType::Boolean));
        found.value.and_then(|it| it.as_bool()).unwrap_or(default)
    }

    /// Evaluates a string flag, falling back to `default`.
    pub fn string(&self, name: &str, default: &str, context: &EvaluationContext) -> String {
        let found = self.evaluate(name, context, Some(FlagType::String));
        let text = found.value.as_ref().and_then(Value::as_str);
        text.unwrap_or(default).to_owned()
    }

    /// Evaluates a number flag, falling back to `default`.
    pub fn number(&self, name: &str, default: f64, context: &EvaluationContext) -> f64 {
        let found = self.evaluate(name, context, Some(FlagType::Number));
        found.value.and_then(|it| it.as_f64()).unwrap_or(default)
    }

    /// Evaluates a JSON flag, falling back to `default`.
    pub fn json(&self, name: &str, default: Value, context: &EvaluationContext) -> Value {
        let found = self.evaluate(name, context, Some(FlagType::Json));
        found.value.unwrap_or(default)
    }

    /// Evaluates a flag with full details. If `wanted` is set, a flag of another type is an error.
    pub fn evaluate(
        &self,
        name: &str,
        context: &EvaluationContext,
        wanted: Option<FlagType>,
    ) -> Evaluation {
        let parsed = self.parsed();
        if parsed.revision.is_none() {
            let problem = "no server has responded yet, and there is no local copy";
            return Evaluation::failed(FlagErrorCode::ProviderNotReady, problem);
        }
        evaluate_one(parsed.flags.get(name.as_bytes()), name, context, wanted)
    }

    /// Returns the age of the local copy, or `None` if there is none.
    pub fn age(&self) -> Option<Duration> {
        self.copy.age()
    }

    /// The flags of the copy, parsed once for each copy.
    fn parsed(&self) -> Arc<Parsed> {
        let mut parsed = self.parsed.lock();
        let revision = self.copy.revision();
        if parsed.revision != revision {
            let values = self.copy.values().into_iter();
            let flags = values.filter_map(|(key, value)| {
                let name = key.slice(self.prefix.len()..);
                (!name.is_empty() && !key.starts_with(RESERVED_PREFIX.as_bytes()))
                    .then(|| (name, Flag::parse(&value)))
            });
            *parsed = Arc::new(Parsed { revision, flags: flags.collect() });
        }
        Arc::clone(&parsed)
    }
}

/// Evaluates the result of a flag lookup: missing (`None`), invalid (`Err`) or valid (`Ok`).
pub fn evaluate_one(
    found: Option<&Result<Flag, FlagError>>,
    name: &str,
    context: &EvaluationContext,
    wanted: Option<FlagType>,
) -> Evaluation {
    match found {
        Some(Ok(flag)) => flag.evaluate(name, context, wanted),
        Some(Err(error)) => Evaluation::failed(FlagErrorCode::ParseError, error.to_string()),
        None => {
            let problem = format!("no flag {name:?}");
            Evaluation::failed(FlagErrorCode::FlagNotFound, problem)
        }
    }
}
