//! `quorate config diff`: compares a prefix with a bundle, or two stored configurations.

use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use quorate_client::Client;
use quorate_client::config::{ComparedSide, Comparison, Config};
use quorate_client::secrets::Secrets;

use super::level::ReadLevel;
use super::read::{no_keys_error, warn_of_empty_layers};
use super::{BundleArgs, preview};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;

#[derive(Args, Debug)]
#[command(group = ArgGroup::new("other").required(true).multiple(true).args(["path", "step", "to", "to_layers", "to_step"]))]
#[command(override_usage = "quorate config diff [OPTIONS] <PREFIX> [PATH]")]
#[command(after_help = "Example:
  quorate config diff app ./conf.d
  quorate config diff app app.yaml --prune --exit-code
  quorate config diff app --layers base,env/staging --to-layers base,env/prod
  quorate config diff staging/app --to prod/app
  quorate config diff app --step 3 --to-step 5

With PATH, shows what applying it would change. Keys that are not in the bundle are kept unless
--prune is given. Nested maps in a document become paths: `db: {host: x}` is the key db/host.
Scalars are stored as written, without quotes (YAML's `True` becomes true, and `~` null). Lists and
empty maps are stored as one line of JSON.

Without PATH, compares PREFIX, --layers and --step with --to, --to-layers and --to-step.

`+` marks added keys, `~` changed keys and `-` removed keys. A value is masked if it is a secret on
either side. With --output json, prints one object per changed key.")]
pub(in crate::cli) struct DiffArgs {
    /// Key prefix; `app` and `app/` are equivalent
    prefix: OsString,
    /// A directory (each file's path becomes a key), or a .yaml, .yml, .toml, .json, .jsonc, .properties or .env file
    #[arg(conflicts_with_all = ["layers", "step", "to", "to_layers", "to_step"])]
    path: Option<PathBuf>,
    /// Count keys under the prefix that are not in the bundle as removed
    #[arg(long, requires = "path")]
    prune: bool,
    /// Skip the syntax check of .yaml, .toml and .json files in a directory
    #[arg(long, requires = "path")]
    no_check: bool,
    /// Subdirectories of the prefix to merge, from lowest to highest precedence
    #[arg(long, value_name = "LAYER,…", value_delimiter = ',')]
    layers: Vec<String>,
    /// Compare the state after this step [default: the current state]
    #[arg(long, value_name = "STEP", value_parser = clap::value_parser!(u64).range(1..))]
    step: Option<u64>,
    /// Prefix of the second side [default: PREFIX]
    #[arg(long, value_name = "PREFIX")]
    to: Option<OsString>,
    /// Layers of the second side [default: those of --layers]
    #[arg(long, value_name = "LAYER,…", value_delimiter = ',')]
    to_layers: Vec<String>,
    /// Step of the second side [default: the current state]
    #[arg(long, value_name = "STEP", value_parser = clap::value_parser!(u64).range(1..))]
    to_step: Option<u64>,
    /// Show the values of secrets
    #[arg(long)]
    reveal: bool,
    /// Exit with code 4 if there are differences
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    level: ReadLevel,
}

pub(super) async fn run(args: DiffArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = args.level.config(&client, &args.prefix)?;
    output.outlive_reader();
    let differs = if let Some(path) = args.path {
        let DiffArgs { prefix, prune, no_check, reveal, .. } = args;
        let bundle = BundleArgs { prefix, path, prune, no_check, reveal };
        let plan = bundle.plan(&client, &config).await?;
        preview::print(&mut output, &plan)?;
        !plan.is_empty()
    } else {
        compare(&args, &client, &config, &mut output).await?
    };
    output.finish(if args.exit_code && differs {
        Err(CliError::Reported(Exit::Condition))
    } else {
        Ok(())
    })
}

/// Prints the differences between two stored configurations, and returns whether there are any.
async fn compare(
    args: &DiffArgs,
    client: &Client,
    config: &Config,
    output: &mut Output,
) -> Result<bool, CliError> {
    let from =
        ComparedSide { config: config.clone(), step: args.step, layers: args.layers.clone() };
    let to = ComparedSide {
        config: args.level.config(client, args.to.as_ref().unwrap_or(&args.prefix))?,
        step: args.to_step,
        layers: args.to_layers.clone(),
    };
    let secrets = if args.reveal { Secrets::default() } else { client.secrets().await? };
    let Comparison { changes, same, secret_names, empty_layers, empty_prefix, .. } =
        Comparison::read(from, to, &secrets).await?;
    if let Some(prefix) = empty_prefix {
        return Err(no_keys_error(&prefix));
    }
    warn_of_empty_layers(output, empty_layers.iter().map(String::as_str));
    let is_masked = |name: &Bytes| secret_names.contains(name);
    // A comparison has no other way to show its values, so it shows them for any number of keys.
    preview::print_changes(output, &changes, is_masked, true)?;
    if !output.is_json() {
        let added = changes.values().filter(|change| change.before().is_none()).count();
        let removed = changes.values().filter(|change| change.after().is_none()).count();
        let changed = changes.len() - added - removed;
        output.line(format_args!(
            "{added} added, {changed} changed, {removed} removed, {same} the same"
        ))?;
    }
    Ok(!changes.is_empty())
}
