//! `quorate exec`: runs a command with configuration keys as environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::cached::{Cached, CachedLadder, CachedState};
use quorate_types::parse_duration;
use rustix::process::Signal;

use super::cached::{self, CachedArgs};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::job::{Job, JobOptions, KILL_AFTER, Leftovers};
use crate::cli::output::Output;
use crate::cli::signal::{ForwardedSignals, exit_code, is_termination};
use crate::cli::{exit::Exit, input};
use crate::config::{is_unsafe_variable, variables};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate exec --prefix app/ -- ./server
  quorate exec --prefix app/ --restart -- ./server
  quorate exec --prefix app/ --cache /var/cache/app -- ./server

The key app/db/host becomes the variable DB_HOST: the prefix is removed, letters are upper-cased,
and any character other than a letter or digit becomes `_`. All values come from one snapshot.
Variables that can make COMMAND run other code, such as PATH, LD_PRELOAD and BASH_ENV, are omitted
with a warning, unless --allow-variable names them.

Without --restart, COMMAND replaces this process. With --restart, COMMAND and its descendants are
stopped (SIGTERM, then SIGKILL) and COMMAND is restarted whenever a variable changes. Signals are
forwarded, and this process exits with COMMAND's exit code.

With --cache, server responses are saved on disk. If no server responds within the --level
timeouts, COMMAND starts with the cached values, and their age is printed to standard error.")]
pub(in crate::cli) struct ExecArgs {
    /// Export keys with this prefix as variables
    #[arg(long, value_name = "P")]
    prefix: OsString,
    /// Restart COMMAND whenever a variable changes
    #[arg(long)]
    restart: bool,
    /// Grace period for COMMAND to exit before it is killed
    #[arg(long, value_name = "DURATION", default_value = KILL_AFTER, value_parser = parse_duration)]
    kill_after: Duration,
    /// Do not inherit the current environment
    #[arg(long)]
    pristine: bool,
    /// Do not convert variable names to upper case
    #[arg(long)]
    no_upcase: bool,
    /// Let a key set this variable, although it can make COMMAND run other code (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    allow_variable: Vec<String>,
    #[command(flatten)]
    cached: CachedArgs,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

type Variables = BTreeMap<String, OsString>;

pub(in crate::cli) async fn run(args: ExecArgs, session: Session) -> Result<(), CliError> {
    let Session { client, output } = session;
    let ladder = args.cached.ladder()?;
    let mut cache = args.cached.open(&client, &args.prefix).await?;
    let state = cached::read(&cache, &ladder, &output).await?;
    let variables = args.variables(&state, &output)?;
    if !args.restart {
        let (program, arguments) = args
            .command
            .split_first()
            .ok_or_else(|| CliError::usage("no COMMAND", "`quorate exec --prefix P -- COMMAND`"))?;
        let mut command = Command::new(program);
        args.set_environment(&mut command, &variables);
        // `exec` returns only on failure.
        let error = command.args(arguments).exec();
        return Err(CliError::file("run", program.as_ref(), error));
    }
    cache.follow();
    supervise(&args, &cache, &ladder, variables, &output).await
}

impl ExecArgs {
    fn variables(&self, state: &CachedState, output: &Output) -> Result<Variables, CliError> {
        let prefix = input::argument(&self.prefix).len();
        let keys: Vec<(&[u8], &Bytes)> = state
            .entries
            .iter()
            .filter(|(key, _)| key.len() > prefix)
            .map(|(key, entry)| (&key[prefix..], &entry.value))
            .collect();
        let mut variables = variables(keys, !self.no_upcase)
            .map_err(|error| CliError::refused(Exit::Failed, error.to_string(), ""))?;
        variables.retain(|name, value| {
            let is_omitted = is_unsafe_variable(name, value) && !self.allow_variable.contains(name);
            if is_omitted {
                output.notice(&format!(
                    "warning: not setting {name}, which can make COMMAND run other code; to set it, \
                     add --allow-variable {name}"
                ));
            }
            !is_omitted
        });
        Ok(variables)
    }

    /// Sets up COMMAND's environment.
    fn set_environment(&self, command: &mut Command, variables: &Variables) {
        if self.pristine {
            command.env_clear();
        }
        command.envs(variables);
    }

    fn start(&self, variables: &Variables) -> Result<Job, CliError> {
        let options = JobOptions {
            leftovers: Leftovers::Terminate,
            grace: self.kill_after,
            heartbeat_timeout: None,
        };
        Job::start(&self.command, options, |command| {
            self.set_environment(command.as_std_mut(), variables);
        })
    }
}

/// Runs the command until it exits on its own or this process receives a termination signal.
async fn supervise(
    args: &ExecArgs,
    cache: &Cached,
    ladder: &CachedLadder,
    mut variables: Variables,
    output: &Output,
) -> Result<(), CliError> {
    let mut signals = ForwardedSignals::for_command()?;
    let mut changes = cache.changes();
    let mut job = args.start(&variables)?;
    // Why the job is stopping: to restart with new variables, or permanently because of a signal.
    let mut next = None;
    let mut stop_signal = None;
    loop {
        tokio::select! {
            ended = job.wait() => match next.take() {
                Some(changed) => {
                    variables = changed;
                    job = args.start(&variables)?;
                }
                None => return exit_result(ended?, stop_signal),
            },
            signal = signals.next() => {
                job.forward_signal(signal);
                if is_termination(signal) {
                    job.kill_after_grace();
                    (next, stop_signal) = (None, Some(signal));
                }
            }
            // The sender lives as long as the cache, which is borrowed here.
            Ok(()) = changes.changed(), if next.is_none() && stop_signal.is_none() => {
                next = changed_variables(args, cache, ladder, &variables, output).await;
                if next.is_some() {
                    job.forward_signal(Signal::TERM);
                    job.kill_after_grace();
                }
            }
        }
    }
}

/// Maps the command's exit to a result. Exiting on the forwarded signal counts as success.
fn exit_result(ended: Exit, stop_signal: Option<Signal>) -> Result<(), CliError> {
    match ended {
        Exit::Command(0) => Ok(()),
        ended if stop_signal.map(exit_code) == Some(ended) => Ok(()),
        ended => Err(CliError::Reported(ended)),
    }
}

/// Returns the current variables if they are valid and have changed.
async fn changed_variables(
    args: &ExecArgs,
    cache: &Cached,
    ladder: &CachedLadder,
    variables: &Variables,
    output: &Output,
) -> Option<Variables> {
    let next = match cached::read(cache, ladder, output).await {
        Ok(state) => args.variables(&state, output),
        Err(error) => Err(error),
    };
    match next {
        Ok(next) => (next != *variables).then_some(next),
        Err(error) => {
            output.notice(&format!("not restarting COMMAND: {error}"));
            None
        }
    }
}
