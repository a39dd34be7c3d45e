//! Shared by commands that read configuration at startup: a prefix, a ladder, and a local cache for when no
//! server responds.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use quorate_client::Client;
use quorate_client::cached::{Cached, CachedError, CachedLadder, CachedOptions};
use quorate_client::config::ConfigValues;
use quorate_types::chain;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

/// Default ladder with a disk cache: the timeout for servers, then the maximum age of the cached copy.
const LADDER_WITH_CACHE: &str = "linearizable@2s > cached:24h";
const LADDER: &str = "linearizable";

#[derive(Args, Debug)]
pub(in crate::cli) struct CachedArgs {
    /// Keep a last-known-good copy in this directory and use it when no server responds
    #[arg(long, value_name = "DIR", env = "QUORATE_CACHE")]
    cache: Option<PathBuf>,
    /// Levels in order of preference; the last may be `cached:AGE`, which uses the cached copy if it is at
    /// most AGE old [default: linearizable, with --cache linearizable@2s > cached:24h]
    #[arg(long, value_name = "LEVELS")]
    level: Option<CachedLadder>,
}

impl CachedArgs {
    pub(in crate::cli) fn ladder(&self) -> Result<CachedLadder, CliError> {
        if let Some(ladder) = &self.level {
            return Ok(ladder.clone());
        }
        let text = if self.cache.is_some() {
            LADDER_WITH_CACHE
        } else {
            LADDER
        };
        text.parse()
            .map_err(|error| CliError::usage(chain(&error), ""))
    }

    pub(in crate::cli) async fn open(
        &self,
        client: &Client,
        prefix: Bytes,
    ) -> Result<Cached, CliError> {
        let options = CachedOptions {
            prefix,
            folder: self.cache.clone(),
        };
        client.cached(options).await.map_err(cached_error)
    }
}

/// Reads the configuration, and warns if it came from the cache.
pub(in crate::cli) async fn read(
    cached: &Cached,
    ladder: &CachedLadder,
    output: &Output,
) -> Result<ConfigValues, CliError> {
    let state = cached.read(ladder).await.map_err(cached_error)?;
    if let (Some(age), false) = (state.receipt.cached_age, output.receipt) {
        let seconds = age.as_secs_f64();
        output.notice(&format!(
            "no server responded: using the last-known-good copy, {seconds:.1} s old"
        ));
    }
    if output.receipt {
        // Standard output is reserved for the child process or the rendered result.
        if output.is_json() {
            output.notice(&crate::cli::output::json::receipt(&state.receipt).to_string())
        } else {
            output.print_receipt(&state.receipt)
        }
    }
    Ok(cached.config_values(state))
}

pub(in crate::cli) fn cached_error(error: CachedError) -> CliError {
    let exit = match &error {
        CachedError::Refused(source) | CachedError::Unanswered { source, .. } => Exit::from(source),
        CachedError::NoCopy { .. } => Exit::Unavailable,
        CachedError::TooLarge => Exit::Usage,
        CachedError::File { .. } => Exit::Failed,
    };
    let hint = match &error {
        CachedError::Unanswered { .. } | CachedError::NoCopy { .. } => {
            "`--cache DIR` keeps a copy of server responses; a longer `cached:AGE` accepts an older copy"
        }
        CachedError::TooLarge => "use a longer prefix",
        CachedError::Refused(_) | CachedError::File { .. } => "",
    };
    CliError::refused(exit, chain(&error), hint)
}
