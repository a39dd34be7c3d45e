//! `quorate render`: renders a template from configuration keys and atomically replaces the output file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
use quorate_documents::into_text;

use super::cached::{self, CachedArgs};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::job::{Job, JobOptions, Leftovers};
use crate::cli::output::{Output, write_file};
use crate::cli::signal::{ForwardedSignals, is_termination};
use crate::config::render;

/// Maximum size of a template, in bytes.
const TEMPLATE_MAX_BYTES: u64 = 4 << 20;
/// The delay before a failed delivery is retried. It doubles from the minimum to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The --on-change command exits with this process, but servers that it starts keep running.
const JOB_OPTIONS: JobOptions = JobOptions {
    leftovers: Leftovers::Keep,
    grace: Duration::from_secs(10),
    heartbeat_timeout: None,
};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate render nginx.conf.j2 nginx.conf --prefix app/
  quorate render nginx.conf.j2 nginx.conf --prefix app/ --on-change 'nginx -s reload'

Templates use Jinja2 syntax: {{ get('app/db/host') }}, {{ get('app/db/port', '5432') }},
{% for one in keys('app/backends/') %}{{ one.name }} {{ one.value }}{% endfor %}, and
get('app/list')|fromjson. Keys must include the prefix. All values come from one snapshot.

OUT is replaced atomically, and only if its content changes. If rendering fails, OUT is left
unchanged. With --on-change, the command keeps running, renders again whenever a key with the
prefix changes, and runs COMMAND with `sh -c` after each replacement. If either fails, it is
retried until it succeeds; a failure with a staged version rolls that version back.")]
pub(in crate::cli) struct RenderArgs {
    /// Template file
    template: PathBuf,
    /// Output file
    out: PathBuf,
    /// Prefix of the keys available to the template [default: all keys]
    #[arg(long, value_name = "P", default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// Keep running, and run this command after each replacement
    #[arg(long, value_name = "COMMAND")]
    on_change: Option<OsString>,
    #[command(flatten)]
    cached: CachedArgs,
}

pub(in crate::cli) async fn run(args: RenderArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let ladder = args.cached.ladder()?;
    let cache = args
        .cached
        .open(&client, input::argument(&args.prefix))
        .await?;
    let values = cached::read(&cache, &ladder, &output).await?;
    // The first render must succeed, since there is no earlier result to keep.
    let replaced = render_to_file(&args, &values)?;
    let Some(command) = &args.on_change else {
        return print_result(&mut output, &args.out, replaced);
    };
    let signals = ForwardedSignals::for_command()?;
    print_result(&mut output, &args.out, replaced)?;
    let mut live = LiveConfig::start(cache, ladder, values);
    let result = follow(&args, command, replaced, &mut live, signals, &output).await;
    live.close().await;
    result
}

/// Delivers each version until this process receives a termination signal. `needs_command` is set from a
/// replacement of the file until the command has succeeded.
async fn follow(
    args: &RenderArgs,
    command: &OsString,
    mut needs_command: bool,
    live: &mut LiveConfig,
    mut signals: ForwardedSignals,
    output: &Output,
) -> Result<(), CliError> {
    let mut retry_delay = RETRY_DELAY_MIN;
    loop {
        let values = live.current();
        let mut failure = None;
        match render_to_file(args, &values) {
            Ok(replaced) => needs_command |= replaced,
            Err(error) => {
                output.notice(&format!("{} is unchanged: {error}", args.out.display()));
                // The error itself may quote a secret value.
                failure = Some("failed to render or write the file".to_owned());
            }
        }
        if needs_command && failure.is_none() {
            match run_command(command, &mut signals).await? {
                None => return Ok(()),
                Some(Exit::Command(0)) => needs_command = false,
                Some(exit) => output.notice(
                    failure.insert(format!("the command failed: exit code {}", exit.code())),
                ),
            }
        }
        live.report(&values, failure.as_deref().map_or(Ok(()), Err));
        tokio::select! {
            event = live.next() => match event {
                LiveEvent::Changed(_) => retry_delay = RETRY_DELAY_MIN,
                LiveEvent::Warning(warning) => output.notice(&format!("warning: {warning}")),
            },
            () = tokio::time::sleep(retry_delay), if failure.is_some() => {
                retry_delay = RETRY_DELAY_MAX.min(retry_delay * 2);
            }
            signal = signals.next() => if is_termination(signal) { return Ok(()) },
        }
    }
}

/// Renders the template. Returns whether the file was replaced.
fn render_to_file(args: &RenderArgs, values: &ConfigValues) -> Result<bool, CliError> {
    let template = input::read_file(&args.template, TEMPLATE_MAX_BYTES)?;
    let name = args.template.display().to_string();
    let template =
        into_text(template).map_err(|error| CliError::usage(format!("{name}: {error}"), ""))?;
    let prefix = input::argument(&args.prefix);
    let values = values
        .iter()
        .map(|(key, value)| ([&prefix[..], key].concat().into(), value.clone()));
    let text = render(&name, &template, &prefix, values.collect()).map_err(|error| {
        let hint = format!("{} is unchanged", args.out.display());
        CliError::refused(Exit::Failed, error.to_string(), hint)
    })?;
    let old = std::fs::read(&args.out).ok();
    if old.is_some_and(|old| old == text.as_bytes()) {
        return Ok(false);
    }
    write_file(&args.out, text.as_bytes())?;
    Ok(true)
}

fn print_result(output: &mut Output, out: &Path, replaced: bool) -> Result<(), CliError> {
    let path = out.display();
    match (output.is_json(), replaced) {
        (true, _) => {
            let path = path.to_string();
            output.json(&serde_json::json!({"path": path, "replaced": replaced}))?;
        }
        (false, true) => output.line(format_args!("{path}: replaced"))?,
        (false, false) => output.line(format_args!("{path}: up to date"))?,
    }
    output.flush()
}

/// Runs the --on-change command. Returns `None` if this process received a termination signal, which is also
/// forwarded.
async fn run_command(
    command: &OsString,
    signals: &mut ForwardedSignals,
) -> Result<Option<Exit>, CliError> {
    let shell = ["sh".into(), "-c".into(), command.clone()];
    let mut job = Job::start(&shell, JOB_OPTIONS, |_| ())?;
    let mut stop_requested = false;
    let ended = loop {
        tokio::select! {
            ended = job.wait() => break ended?,
            signal = signals.next() => {
                job.forward_signal(signal);
                if is_termination(signal) {
                    stop_requested = true;
                    job.kill_after_grace();
                }
            }
        }
    };
    Ok((!stop_requested).then_some(ended))
}
