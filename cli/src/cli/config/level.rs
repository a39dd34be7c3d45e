//! `--level` of the commands that read configuration.

use std::ffi::OsString;

use clap::Args;
use quorate_client::Client;
use quorate_client::config::Config;
use quorate_types::Ladder;

use crate::cli::error::CliError;

#[derive(Args, Debug)]
pub(super) struct ReadLevel {
    /// Consistency level, such as stale, or a fallback list such as 'linearizable@200ms > stale'
    #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
    level: Ladder,
}

impl ReadLevel {
    /// The configuration under a prefix, read at this level.
    pub(super) fn config(&self, client: &Client, prefix: &OsString) -> Result<Config, CliError> {
        for rung in self.level.rungs() {
            rung.level.read().map_err(|error| CliError::usage(error.to_string(), ""))?;
        }
        Ok(super::config(client, prefix)?.at_level(self.level.clone()))
    }
}
