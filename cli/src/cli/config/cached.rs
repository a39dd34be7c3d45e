//! Shared by commands that read configuration at startup: layers, a ladder, and a last-known-good copy.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use quorate_client::Client;
use quorate_client::cached::{CachedError, CachedLadder, CachedOptions};
use quorate_client::config::{ConfigValues, LiveConfig, Startup, empty_layers, merge_layers};
use quorate_types::chain;

use super::read::warn_of_empty_layers;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;

/// Default ladder with a disk cache: the timeout for servers, then the maximum age of the cached copy.
const LADDER_WITH_CACHE: &str = "linearizable@2s > cached:24h";
const LADDER: &str = "linearizable";

#[derive(Args, Debug)]
pub(in crate::cli) struct CachedArgs {
    /// Subdirectories of the prefix to merge, from lowest to highest precedence
    #[arg(long, value_name = "LAYER,…", value_delimiter = ',')]
    layers: Vec<String>,
    /// Keep a last-known-good copy in this directory, and start from it if the cluster has no working values
    #[arg(long, value_name = "DIR", env = "QUORATE_CACHE")]
    cache: Option<PathBuf>,
    /// Levels in order of preference; the last may be `cached:AGE`, which uses the cached copy if it is at
    /// most AGE old [default: linearizable, with --cache linearizable@2s > cached:24h]
    #[arg(long, value_name = "LEVELS")]
    level: Option<CachedLadder>,
}

impl CachedArgs {
    fn ladder(&self) -> Result<CachedLadder, CliError> {
        if let Some(ladder) = &self.level {
            return Ok(ladder.clone());
        }
        let text = if self.cache.is_some() { LADDER_WITH_CACHE } else { LADDER };
        text.parse().map_err(|error| CliError::usage(chain(&error), ""))
    }

    /// Reads the configuration, and warns if it is empty or came from the copy.
    pub(super) async fn read(
        &self,
        client: &Client,
        prefix: Bytes,
        output: &Output,
    ) -> Result<Startup, CliError> {
        let (ladder, name) = (self.ladder()?, prefix.escape_ascii().to_string());
        let options = CachedOptions { prefix, folder: self.cache.clone() };
        let cached = client.cached(options).await.map_err(cached_error)?;
        let warn = |warning: &str| output.notice(&format!("warning: {warning}"));
        let startup = Startup::read(cached, ladder, warn).await.map_err(cached_error)?;
        warn_of_empty_layers(output, empty_layers(startup.values(), &self.layers));
        let receipt = &startup.receipt;
        // Standard output is reserved for the child process or the rendered result.
        if output.receipt && output.is_json() {
            output.notice(&crate::cli::output::json::receipt(receipt).to_string());
            return Ok(startup);
        }
        if output.receipt {
            output.print_receipt(receipt);
        } else if let Some(age) = receipt.cached_age {
            let seconds = age.as_secs_f64();
            let cause = startup.refusal.as_ref().map_or_else(
                || "no server responded".to_owned(),
                |refusal| format!("warning: {refusal}"),
            );
            output.notice(&format!("{cause}: using the last-known-good copy, {seconds:.1} s old"));
        }
        if self.merge_layers(startup.values()).is_empty() {
            let scope = if self.has_layers() { " in these layers" } else { "" };
            output.notice(&format!("warning: the prefix `{name}` is empty{scope}; check the prefix, the keyspace and the endpoints"));
        }
        Ok(startup)
    }

    pub(super) fn has_layers(&self) -> bool {
        !self.layers.is_empty()
    }

    /// The values that the program sees.
    pub(super) fn merge_layers(&self, values: &ConfigValues) -> ConfigValues {
        if !self.has_layers() {
            return values.clone();
        }
        ConfigValues::new(merge_layers(values, &self.layers))
    }

    /// Starts to follow the configuration that was read.
    pub(super) fn follow(&self, startup: Startup) -> LiveConfig {
        startup.supervise(&self.layers)
    }

    /// The full keys that can provide a name, from lowest to highest precedence.
    pub(super) fn source_keys(&self, prefix: &[u8], name: &[u8]) -> Vec<Bytes> {
        if !self.has_layers() {
            return vec![[prefix, name].concat().into()];
        }
        let layers = self.layers.iter().map(|layer| layer.trim_end_matches('/').as_bytes());
        layers.map(|layer| [prefix, layer, b"/", name].concat().into()).collect()
    }
}

/// Converts the values that were read, or else those of the last-known-good copy. With `saves`, the former
/// replace the copy if they can be converted.
pub(super) async fn convert<T>(
    startup: &Startup,
    saves: bool,
    output: &Output,
    mut conversion: impl AsyncFnMut(&ConfigValues) -> Result<T, CliError>,
) -> Result<T, CliError> {
    match conversion(startup.values()).await {
        Ok(converted) => {
            if saves && let Err(warning) = startup.save().await {
                output.notice(&format!("warning: {warning}"));
            }
            Ok(converted)
        }
        Err(error) => {
            let Some(copy) = startup.fallback() else {
                return Err(error);
            };
            let Ok(converted) = conversion(copy).await else {
                return Err(error);
            };
            output.notice(&format!("warning: {error}; using the last-known-good copy"));
            Ok(converted)
        }
    }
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
