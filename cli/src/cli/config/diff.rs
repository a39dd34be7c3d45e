//! `quorate config diff`: compares a prefix with a bundle, or two stored configurations.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{ArgGroup, Args};
use quorate_client::Client;
use quorate_client::config::{Change, Config, explain_layers, merge_layers, split_layers};
use quorate_client::secrets::Secrets;

use super::level::ReadLevel;
use super::read::{layer_values, no_keys_error, warn_of_empty_layers};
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

/// One of two compared configurations.
struct Side {
    /// The effective values, by name.
    values: BTreeMap<Bytes, Bytes>,
    /// The names whose effective value is a secret.
    secret_names: BTreeSet<Bytes>,
}

impl Side {
    fn new(
        config: &Config,
        stored: &BTreeMap<Bytes, Bytes>,
        layers: &[String],
        secrets: &Secrets,
    ) -> Self {
        let values = merge_layers(stored, layers);
        let origins = explain_layers(split_layers(stored, layers));
        let is_secret = |name: &&Bytes| {
            let layer = origins.get(*name).map(|it| it.wins.layer.trim_end_matches('/'));
            let dir = layer.map(|layer| format!("{layer}/")).unwrap_or_default();
            secrets.covers(&config.prefix().key(&[dir.as_bytes(), &name[..]].concat()))
        };
        Self { secret_names: values.keys().filter(is_secret).cloned().collect(), values }
    }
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
    let to_config = args.level.config(client, args.to.as_ref().unwrap_or(&args.prefix))?;
    let to_layers = if args.to_layers.is_empty() { &args.layers } else { &args.to_layers };
    // Two stacks of one prefix come from one snapshot.
    let is_one_state = (to_config.prefix(), args.to_step) == (config.prefix(), args.step);
    let mut layers = args.layers.clone();
    if is_one_state && !layers.is_empty() {
        layers.extend_from_slice(to_layers);
    }
    let stored = stored_values(config, args.step, &layers).await?;
    let to_stored = if is_one_state {
        stored.clone()
    } else {
        stored_values(&to_config, args.to_step, to_layers).await?
    };
    warn_of_empty_layers(output, &stored, &args.layers);
    warn_of_empty_layers(output, &to_stored, to_layers);
    let secrets = if args.reveal { Secrets::default() } else { client.secrets().await? };
    let from = Side::new(config, &stored, &args.layers, &secrets);
    let to = Side::new(&to_config, &to_stored, to_layers, &secrets);
    let (mut changes, mut same) = (BTreeMap::new(), 0);
    for name in BTreeSet::from_iter(from.values.keys().chain(to.values.keys())) {
        let change = match (from.values.get(name).cloned(), to.values.get(name).cloned()) {
            (None, Some(after)) => Change::Add { after },
            (Some(before), None) => Change::Remove { before },
            (Some(before), Some(after)) if before != after => Change::Replace { before, after },
            _ => {
                same += 1;
                continue;
            }
        };
        changes.insert(name.clone(), change);
    }
    let is_masked = |name: &Bytes| [&from, &to].iter().any(|it| it.secret_names.contains(name));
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

/// Reads a prefix. One without keys is an error, because it is probably misspelt.
async fn stored_values(
    config: &Config,
    step: Option<u64>,
    layers: &[String],
) -> Result<BTreeMap<Bytes, Bytes>, CliError> {
    let values = layer_values(config, step, layers).await?;
    if values.is_empty() && step.is_none() {
        return Err(no_keys_error(config));
    }
    Ok(values.into_iter().map(|(name, (value, _))| (name, value)).collect())
}
