//! `quorate jepsen check-adapter`, and the reading of adapter files.

use std::path::{Path, PathBuf};

use clap::Args;
use quorate_lab::{AdapterCheck, ForeignStore, HostsKind, Outcome, WorkloadKind};
use serde_json::json;

use super::interrupts::Interrupts;
use super::matrix::exit_for;
use super::run::lab_error;
use crate::cli::error::CliError;
use crate::cli::input;
use crate::cli::output::Output;

const MANIFEST_MAX_BYTES: u64 = 1 << 20;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate jepsen check-adapter --adapter jepsen/lab/examples/mongodb.toml --workload set,counter
  quorate jepsen check-adapter --node './store serve' --client './store client'

Starts the store, makes each kind of call at each level, and restarts a node.

Exit codes: 0 all steps passed, 1 a step failed, 2 the check could not run.")]
pub(in crate::cli) struct CheckAdapterArgs {
    /// The adapter's file, which declares its commands and levels
    #[arg(
        long,
        value_name = "FILE.toml",
        required_unless_present = "node",
        conflicts_with = "node"
    )]
    adapter: Option<PathBuf>,
    /// Shell command that starts a node, for an adapter without a file
    #[arg(long, value_name = "COMMAND", requires = "client")]
    node: Option<String>,
    /// Shell command that starts a client
    #[arg(long, value_name = "COMMAND", requires = "node")]
    client: Option<String>,
    /// Workloads to check in addition to register: set, counter, append, bank
    #[arg(long, value_name = "WORKLOAD[,…]", value_delimiter = ',')]
    workload: Vec<WorkloadKind>,
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// How nodes are isolated: netns or proxy [default: netns if available]
    #[arg(long, value_name = "HOSTS")]
    hosts: Option<HostsKind>,
    /// Directory for the logs
    #[arg(long, value_name = "DIR", default_value = "quorate-jepsen/check-adapter")]
    dir: PathBuf,
}

pub(super) fn read(path: &Path) -> Result<ForeignStore, CliError> {
    let manifest = toml::from_str(&input::read_text(path, MANIFEST_MAX_BYTES)?);
    let manifest = manifest.map_err(|error| {
        CliError::usage(format!("invalid adapter {}: {error}", path.display()), "")
    })?;
    ForeignStore::from_manifest(manifest, path).map_err(lab_error)
}

/// The store of `--adapter`, or of `--node` and `--client`.
pub(super) fn select(
    file: Option<&Path>,
    node: Option<String>,
    client: Option<String>,
) -> Result<Option<ForeignStore>, CliError> {
    match node.zip(client) {
        Some((node, client)) => {
            Ok(Some(ForeignStore::from_commands("adapter".to_owned(), node, client)))
        }
        None => file.map(read).transpose(),
    }
}

pub(super) async fn check(args: CheckAdapterArgs, mut output: Output) -> Result<(), CliError> {
    let mut signals = Interrupts::listen()?;
    let check = AdapterCheck {
        store: select(args.adapter.as_deref(), args.node, args.client)?
            .expect("the parser requires a store"),
        workloads: args.workload,
        nodes: args.nodes.into(),
        hosts: args.hosts,
        dir: std::path::absolute(&args.dir)
            .map_err(|error| CliError::file("use", &args.dir, error))?,
    };
    let on_passed = |step: &str| {
        // A closed output must not prevent the cleanup.
        let _ = output.text_or_json(format!("ok      {step}"), &json!({"step": step, "ok": true}));
        let _ = output.flush();
    };
    let Some(failure) = check.run(on_passed, signals.next()).await.map_err(lab_error)? else {
        return Ok(());
    };
    let (step, problem) = (failure.step, failure.problem);
    output.text_or_json(
        format!("FAILED  {step}\n{problem}\nlogs: {}", check.dir.display()),
        &json!({"step": step, "ok": false, "problem": problem}),
    )?;
    output.flush()?;
    exit_for(Outcome::Broken)
}
