//! `quorate config`: atomic updates of bundles of keys, with history and rollback.
//!
//! Steps are implemented in `quorate_client::config`. `quorate_config` converts directories and files to keys.
//!
//! `exec`, `flag` and `render` are the commands that consume configuration.

mod cached;
mod diff;
pub(super) mod exec;
mod export;
pub(super) mod flag;
mod level;
mod preview;
mod quota;
mod read;
pub(super) mod render;
mod rollout;
mod schema;
mod schema_report;
mod secret;
mod secret_keys;
mod setting_history;
mod step;

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{Args, Subcommand};
use quorate_client::Client;
use quorate_client::config::{Config, ConfigError, Plan};
use quorate_config::{Bundle, SourceError, read_bundle};
use quorate_documents::Reference;
use quorate_transfer::marks;
use quorate_types::Reason;

use self::schema::{DOCUMENT_HINT, is_meant_for_document};
use super::error::CliError;
use super::exit::Exit;
use super::global::Session;

/// Subcommands of `quorate config`.
#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Compare a prefix with a directory or file, or compare two layer stacks, prefixes or steps
    Diff(diff::DiffArgs),
    /// Atomically apply a directory's files or a document's entries to a prefix, as one step
    Apply(step::ApplyArgs),
    /// Show a prefix's rollout, the version and health of its instances, and drift
    Status(rollout::StatusArgs),
    /// Roll back the running staged rollout
    Abort(rollout::AbortArgs),
    /// List the steps applied to a prefix, or the values of one setting, newest first
    History(read::HistoryArgs),
    /// Restore an earlier state, as a new step
    Rollback(step::RollbackArgs),
    /// Show the values under a prefix
    Show(read::ShowArgs),
    /// Export the values under a prefix to a directory or a single document
    Export(export::ExportArgs),
    /// Manage JSON Schemas that validate documents or single values
    #[command(subcommand)]
    Schema(schema::SchemaCommand),
    /// Manage the prefixes whose values are encrypted and masked
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    /// Manage quotas on the keys under a prefix
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
}

/// The bundle to apply, and its target prefix.
#[derive(Args, Debug)]
struct BundleArgs {
    /// Key prefix; `app` and `app/` are equivalent
    prefix: OsString,
    /// A directory (each file's path becomes a key), or a .yaml, .yml, .toml, .json, .jsonc, .properties or .env file
    path: PathBuf,
    /// Delete keys under the prefix that are not in the bundle
    #[arg(long)]
    prune: bool,
    /// Skip the syntax check of .yaml, .toml and .json files in a directory
    #[arg(long)]
    no_check: bool,
    /// Show the values of secrets
    #[arg(long)]
    reveal: bool,
}

impl BundleArgs {
    fn read(&self) -> Result<Bundle, CliError> {
        read_bundle(&self.path, !self.no_check).map_err(|error| source_error(&error))
    }

    /// Rejects a bundle that would print a secret, and store it unencrypted.
    async fn check_secrets(
        &self,
        bundle: &Bundle,
        client: &Client,
        prefix: &str,
    ) -> Result<(), CliError> {
        let secrets = client.secrets().await?.under(prefix);
        let mark = |name: &str| format!("run `quorate config secret mark {prefix}{name}`");
        if let Some(Reference { name, source }) = bundle.exposed_secret(|key| secrets.covers(key)) {
            return Err(CliError::usage(
                format!(
                    "{name} would contain the secret {source}, but is not a secret; nothing was changed"
                ),
                format!("{}, or remove the reference", mark(&name)),
            ));
        }
        let is_exposed = |exported: &String| {
            bundle
                .keys
                .keys()
                .any(|key| key.starts_with(exported.as_bytes()) && !secrets.covers(key))
        };
        match marks::read(&self.path)?.into_iter().find(is_exposed) {
            None => Ok(()),
            Some(name) => Err(CliError::usage(
                format!(
                    "{prefix}{name} was exported as a secret, but is not marked here; nothing was changed"
                ),
                format!(
                    "{}, or delete {} to store it unencrypted",
                    mark(&name),
                    marks::file_of(&self.path).display()
                ),
            )),
        }
    }

    async fn plan(&self, client: &Client, config: &Config) -> Result<Plan, CliError> {
        self.plan_of(self.read()?, client, config).await
    }

    async fn plan_of(
        &self,
        bundle: Bundle,
        client: &Client,
        config: &Config,
    ) -> Result<Plan, CliError> {
        self.check_secrets(&bundle, client, config.prefix().as_str()).await?;
        let Bundle { keys, document } = bundle;
        let plan = config.plan(keys, self.prune).await?.revealing(self.reveal);
        Ok(plan.with_document(document.map_or_else(Bytes::new, export::encode_document)))
    }
}

pub(super) async fn run(command: ConfigCommand, session: Session) -> Result<(), CliError> {
    match command {
        ConfigCommand::Diff(args) => diff::run(args, session).await,
        ConfigCommand::Apply(args) => step::apply(args, session).await,
        ConfigCommand::Status(args) => rollout::status(args, session).await,
        ConfigCommand::Abort(args) => rollout::abort(args, session).await,
        ConfigCommand::History(args) => read::history(args, session).await,
        ConfigCommand::Rollback(args) => step::roll_back(args, session).await,
        ConfigCommand::Show(args) => read::show(args, session).await,
        ConfigCommand::Export(args) => export::run(args, session).await,
        ConfigCommand::Schema(command) => schema::run(command, session).await,
        ConfigCommand::Secret(command) => secret::run(command, session).await,
        ConfigCommand::Quota(command) => quota::run(command, session).await,
    }
}

fn config(client: &Client, prefix: &OsString) -> Result<Config, CliError> {
    let Some(prefix) = prefix.to_str() else {
        return Err(CliError::usage("the prefix is not valid UTF-8", ""));
    };
    client.config(prefix).map_err(CliError::from)
}

fn source_error(error: &SourceError) -> CliError {
    let exit = match error {
        SourceError::File { source, .. } if source.kind() == std::io::ErrorKind::NotFound => {
            Exit::NotFound
        }
        SourceError::File { .. } => Exit::Failed,
        SourceError::Document { .. }
        | SourceError::Check { .. }
        | SourceError::Text { .. }
        | SourceError::Refused { .. }
        | SourceError::TooLarge { .. } => Exit::Usage,
    };
    let message = quorate_types::chain(error);
    CliError::refused(exit, message, error.hint().unwrap_or_default())
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> Self {
        let (exit, hint) = match error {
            ConfigError::Client(error) => return error.into(),
            ConfigError::Key { ref source, .. } => {
                let hint = match source.reason() {
                    Some(Reason::SchemaViolated) if is_meant_for_document(&source.to_string()) => {
                        DOCUMENT_HINT
                    }
                    Some(Reason::SchemaViolated) => "`quorate config schema show` shows the schema",
                    Some(Reason::ValueTooLong) => {
                        "`quorate keyspace alter NAME --value-max-bytes N` sets the limit"
                    }
                    _ => "",
                };
                (Exit::from(source), hint)
            }
            ConfigError::Spread { .. } => (
                Exit::Usage,
                "`quorate keyspace create NAME --mode strong` creates a keyspace for configuration",
            ),
            ConfigError::Invalid(_) => (Exit::Usage, ""),
            ConfigError::TooLarge { .. } => {
                (Exit::Usage, "split it and apply the parts under separate prefixes")
            }
            ConfigError::Moved { .. } => (
                Exit::Condition,
                "nothing was changed; review `quorate config diff` and apply again",
            ),
            ConfigError::NoStep { .. } => {
                (Exit::NotFound, "`quorate config history PREFIX` lists the steps")
            }
            ConfigError::Damaged { .. } => (Exit::DataLoss, ""),
        };
        CliError::refused(exit, quorate_types::chain(&error), hint)
    }
}
