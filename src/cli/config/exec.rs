//! `quorate exec`: runs a command with configuration keys as environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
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
forwarded, and this process exits with COMMAND's exit code. It also reports its version for staged
rollouts: if COMMAND exits with a staged version, it is restarted with the applied one.

With --cache, server responses are saved on disk. If no server responds within the --level
timeouts, COMMAND starts with the cached values, and their age is printed to standard error.")]
pub(in crate::cli) struct ExecArgs {
    /// Export keys with this prefix as variables; `app` and `app/` are equivalent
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

/// A configuration and the variables that it defines.
struct Version {
    values: ConfigValues,
    variables: Variables,
}

pub(in crate::cli) async fn run(args: ExecArgs, session: Session) -> Result<(), CliError> {
    let Session { client, output } = session;
    let ladder = args.cached.ladder()?;
    let cache = args.cached.open(&client, args.prefix()).await?;
    let values = cached::read(&cache, &ladder, &output).await?;
    let variables = args.variables(&values, &output)?;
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
    let mut live = LiveConfig::start(cache, ladder, values.clone());
    let result = supervise(&args, &mut live, Version { values, variables }, &output).await;
    live.close().await;
    result
}

impl ExecArgs {
    /// The prefix, with a `/` added unless it ends with a separator, as `app/` and `APP_` do.
    fn prefix(&self) -> Bytes {
        let prefix = input::argument(&self.prefix);
        if prefix.last().is_none_or(u8::is_ascii_punctuation) {
            prefix
        } else {
            [&prefix[..], b"/"].concat().into()
        }
    }

    fn variables(&self, values: &ConfigValues, output: &Output) -> Result<Variables, CliError> {
        let keys = values
            .iter()
            .filter(|(key, _)| !key.is_empty())
            .map(|(key, value)| (&key[..], value));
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

/// Why one run of the command ended.
enum RunEnd {
    /// It was stopped to run this version.
    Restart(Version),
    /// It exited on its own.
    Exited(Exit),
    /// It exited after this process received a termination signal.
    Terminated(Exit, Signal),
}

/// Runs the command until it exits with the latest configuration, or this process receives a termination
/// signal.
async fn supervise(
    args: &ExecArgs,
    live: &mut LiveConfig,
    mut version: Version,
    output: &Output,
) -> Result<(), CliError> {
    let mut signals = ForwardedSignals::for_command()?;
    loop {
        let (reason, result) = match run_once(args, live, &mut version, &mut signals, output).await
        {
            Ok(RunEnd::Restart(next)) => {
                // The configuration may have changed again while the command was stopping.
                version = if live.current() == next.values {
                    next
                } else {
                    current_version(args, live, output).unwrap_or(next)
                };
                continue;
            }
            Ok(RunEnd::Terminated(exit, signal)) => return exit_result(exit, Some(signal)),
            Ok(RunEnd::Exited(exit)) => (
                format!("the command exited with code {}", exit.code()),
                exit_result(exit, None),
            ),
            Err(error) => ("the command failed to start".to_owned(), Err(error)),
        };
        // After a failure with staged values, the applied values are current again.
        live.report(&version.values, Err(&reason));
        match current_version(args, live, output) {
            Some(next) if next.variables != version.variables => version = next,
            Some(_) | None => return result,
        }
        output.notice(&format!(
            "{reason}; restarting it with the current configuration"
        ));
    }
}

async fn run_once(
    args: &ExecArgs,
    live: &mut LiveConfig,
    version: &mut Version,
    signals: &mut ForwardedSignals,
    output: &Output,
) -> Result<RunEnd, CliError> {
    let mut job = args.start(&version.variables)?;
    live.report(&version.values, Ok(()));
    let (mut next, mut stop_signal) = (None, None);
    loop {
        tokio::select! {
            exit = job.wait() => return Ok(match (stop_signal, next) {
                (Some(signal), _) => RunEnd::Terminated(exit?, signal),
                (None, Some(next)) => RunEnd::Restart(next),
                (None, None) => RunEnd::Exited(exit?),
            }),
            signal = signals.next() => {
                job.forward_signal(signal);
                if is_termination(signal) {
                    job.kill_after_grace();
                    stop_signal = Some(signal);
                }
            }
            event = live.next(), if next.is_none() && stop_signal.is_none() => match event {
                LiveEvent::Warning(warning) => output.notice(&format!("warning: {warning}")),
                LiveEvent::Changed(_) => match current_version(args, live, output) {
                    Some(same) if same.variables == version.variables => {
                        live.report(&same.values, Ok(()));
                        *version = same;
                    }
                    Some(changed) => {
                        next = Some(changed);
                        job.forward_signal(Signal::TERM);
                        job.kill_after_grace();
                    }
                    None => {}
                },
            },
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

/// Returns the current version, or reports that it cannot be converted to variables.
fn current_version(args: &ExecArgs, live: &mut LiveConfig, output: &Output) -> Option<Version> {
    let values = live.current();
    match args.variables(&values, output) {
        Ok(variables) => Some(Version { values, variables }),
        Err(error) => {
            output.notice(&format!("not restarting COMMAND: {error}"));
            live.report(&values, Err(&error.to_string()));
            None
        }
    }
}
