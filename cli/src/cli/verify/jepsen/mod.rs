//! `quorate jepsen`: fault injection tests, comparison of levels under a partition, and history checking.

mod adapter;
mod atlas;
mod check;
mod compare;
mod interrupts;
mod matrix;
mod run;
mod watchdog;

use clap::Subcommand;

use crate::cli::error::CliError;
use crate::cli::global::GlobalArgs;

pub(in crate::cli) use self::{interrupts::Interrupts, matrix::exit_for, run::lab_error};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum JepsenCommand {
    /// Check a recorded history against a consistency model
    Check(check::CheckArgs),
    /// Start a cluster, inject faults, record the clients' history and check it
    Run(Box<run::RunArgs>),
    /// Compare the consistency levels on both sides of a network partition
    Compare(Box<compare::CompareArgs>),
    /// Check that an adapter for another store works, and name the step that fails
    CheckAdapter(adapter::CheckAdapterArgs),
}

pub(in crate::cli) async fn run(
    command: JepsenCommand,
    global: GlobalArgs,
) -> Result<(), CliError> {
    let mut output = global.output();
    output.outlive_reader();
    match command {
        JepsenCommand::Check(args) => check::run(&args, output),
        JepsenCommand::Run(args) => run::run(*args, output).await,
        JepsenCommand::Compare(args) => compare::run(*args, global, output).await,
        JepsenCommand::CheckAdapter(args) => adapter::check(args, output).await,
    }
}
