//! `quorate exec`: runs a command with configuration keys as environment variables.

mod health;
mod supervisor;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::config::{ConfigValues, Stage};
use quorate_config::{VariableError, is_unsafe_variable, variables};
use quorate_platform::platform;
use quorate_transfer::display_key;
use quorate_types::parse_duration;

use super::cached::{self, CachedArgs};
use crate::cli::error::CliError;
use crate::cli::global::Session;
use crate::cli::job::{Job, JobOptions, KILL_AFTER, Leftovers};
use crate::cli::output::Output;
use crate::cli::{exit::Exit, input};

const TOO_LARGE_HINT: &str =
    "move large values out of the prefix, and write them to files with `quorate render`";

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate exec --prefix app/ -- ./server
  quorate exec --prefix app/ --restart --health-check 'curl -fs localhost:$PORT' -- ./server
  quorate exec --prefix app/ --layers base,env/prod -- ./server
  quorate exec --prefix app/ --cache /var/cache/app -- ./server

The key app/db/host becomes the variable DB_HOST: the prefix is removed, letters are upper-cased,
and any character other than a letter or digit becomes `_`. All values come from one snapshot.
Variables that can make COMMAND run other code, such as PATH, LD_PRELOAD and BASH_ENV, are omitted
with a warning, unless --allow-variable names them.

Without --restart, COMMAND replaces this process. With --restart, COMMAND and its descendants are
stopped (SIGTERM, then SIGKILL) and COMMAND is restarted whenever a variable changes. Signals are
forwarded, and this process exits with COMMAND's exit code. Instances take turns to restart, and
report their version and health for staged rollouts. If COMMAND fails with a staged version, or
within --health-timeout with any new one, it is restarted with the last version that worked.

With --cache, that version is saved on disk. COMMAND starts with it if no server responds within
the --level timeouts, if the cluster was replaced and is not restored yet, or if newer values fail.")]
pub(in crate::cli) struct ExecArgs {
    /// Export keys with this prefix as variables; `app` and `app/` are equivalent
    #[arg(long, value_name = "P")]
    prefix: OsString,
    /// Restart COMMAND whenever a variable changes
    #[arg(long)]
    restart: bool,
    /// Shell command that succeeds while COMMAND is healthy; it runs every second, with the same variables
    #[arg(long, value_name = "CHECK", requires = "restart")]
    health_check: Option<OsString>,
    /// Time for COMMAND to become healthy; a failure within it rejects a new version
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, requires = "restart")]
    health_timeout: Duration,
    /// How many of the prefix's instances may restart at once: a number, or a percentage that is rounded up
    #[arg(long, value_name = "N|P%", default_value = "10%", value_parser = parse_share, requires = "restart")]
    max_unavailable: Stage,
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

fn parse_share(text: &str) -> Result<Stage, String> {
    text.parse::<Stage>().map_err(|error| error.problem)
}

type Variables = BTreeMap<String, OsString>;

/// A configuration and the variables that it defines.
#[derive(Clone)]
struct Version {
    values: ConfigValues,
    variables: Variables,
}

pub(in crate::cli) async fn run(args: ExecArgs, session: Session) -> Result<(), CliError> {
    let Session { client, output } = session;
    let startup = args.cached.read(&client, args.prefix(), &output).await?;
    let version = cached::convert(&startup, !args.restart, &output, async |values| {
        args.version(values, &output)
    })
    .await?;
    if !args.restart {
        let (program, arguments) = args
            .command
            .split_first()
            .ok_or_else(|| CliError::usage("no COMMAND", "`quorate exec --prefix P -- COMMAND`"))?;
        let mut command = Command::new(program);
        args.set_environment(&mut command, &version.variables);
        // `exec` returns only on failure.
        let error = command.args(arguments).exec();
        return Err(args.explain_start(CliError::file("run", program.as_ref(), error), &version));
    }
    let mut live = args.cached.follow(startup);
    live.announce_restarts();
    live.set_used_keys(&args.cached.source_keys(&args.prefix(), b""));
    let result = supervisor::run(&args, &mut live, version, &output).await;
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

    fn version(&self, values: &ConfigValues, output: &Output) -> Result<Version, CliError> {
        let merged = self.cached.merge_layers(values);
        let keys =
            merged.iter().filter(|(key, _)| !key.is_empty()).map(|(key, value)| (&key[..], value));
        let variables = variables(keys, !self.no_upcase, platform().variable_max_bytes());
        let mut variables = variables.map_err(|error| {
            let is_too_large = matches!(error, VariableError::TooLarge { .. });
            let hint = if is_too_large { TOO_LARGE_HINT } else { "" };
            CliError::refused(Exit::Failed, error.to_string(), hint)
        })?;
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
        Ok(Version { values: values.clone(), variables })
    }

    /// Sets up COMMAND's environment.
    fn set_environment(&self, command: &mut Command, variables: &Variables) {
        if self.pristine {
            command.env_clear();
        }
        command.envs(variables);
    }

    fn start(&self, version: &Version) -> Result<Job, CliError> {
        let options = JobOptions {
            leftovers: Leftovers::Terminate,
            grace: self.kill_after,
            heartbeat_timeout: None,
        };
        let job = Job::start(&self.command, options, |command| {
            self.set_environment(command.as_std_mut(), &version.variables);
        });
        job.map_err(|error| self.explain_start(error, version))
    }

    /// Names the largest key if the command could not start because its environment is too large.
    fn explain_start(&self, error: CliError, version: &Version) -> CliError {
        let is_too_large = matches!(&error, CliError::File { source, .. }
            if source.kind() == ErrorKind::ArgumentListTooLong);
        let merged = self.cached.merge_layers(&version.values);
        let largest = merged.iter().max_by_key(|(_, value)| value.len());
        let Some((name, value)) = largest.filter(|_| is_too_large) else {
            return error;
        };
        let total: usize = merged.iter().map(|(name, value)| name.len() + value.len()).sum();
        let message = format!(
            "the keys are too large for the environment: {total} bytes in all, of which {:?} has {}",
            display_key(name),
            value.len()
        );
        CliError::refused(Exit::Failed, message, TOO_LARGE_HINT)
    }
}
