//! `quorate render`: renders a template from configuration keys and atomically replaces the output file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_client::cached::{Cached, CachedLadder};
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
prefix changes, and runs COMMAND with `sh -c` after each replacement.")]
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
    let mut cache = args.cached.open(&client, &args.prefix).await?;
    let Some(command) = &args.on_change else {
        let replaced = render_to_file(&args, &cache, &ladder, &output).await?;
        return print_result(&mut output, &args.out, replaced);
    };
    let mut signals = ForwardedSignals::for_command()?;
    cache.follow();
    let mut changes = cache.changes();
    // The first render must succeed, since there is no earlier result to keep.
    let mut rendered = render_to_file(&args, &cache, &ladder, &output).await;
    print_result(&mut output, &args.out, *rendered.as_ref().unwrap_or(&false))?;
    if rendered.is_err() {
        return rendered.map(drop);
    }
    loop {
        match rendered {
            Ok(true) => {
                if run_command(command, &mut signals, &output).await? {
                    return Ok(());
                }
            }
            Ok(false) => {}
            Err(error) => output.notice(&format!("{} is unchanged: {error}", args.out.display())),
        }
        tokio::select! {
            _ = changes.changed() => {}
            signal = signals.next() => if is_termination(signal) { return Ok(()) },
        }
        rendered = render_to_file(&args, &cache, &ladder, &output).await;
    }
}

/// Renders the template. Returns whether the file was replaced.
async fn render_to_file(
    args: &RenderArgs,
    cache: &Cached,
    ladder: &CachedLadder,
    output: &Output,
) -> Result<bool, CliError> {
    let template = input::read_file(&args.template, TEMPLATE_MAX_BYTES)?;
    let name = args.template.display().to_string();
    let template =
        into_text(template).map_err(|error| CliError::usage(format!("{name}: {error}"), ""))?;
    let state = cached::read(cache, ladder, output).await?;
    let values = state.entries.into_iter();
    let values = values.map(|(key, entry)| (key, entry.value)).collect();
    let text = render(&name, &template, values).map_err(|error| {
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

/// Runs the --on-change command. A failure is reported but not fatal, since the next change may fix it.
/// Returns whether this process received a termination signal, which is also forwarded.
async fn run_command(
    command: &OsString,
    signals: &mut ForwardedSignals,
    output: &Output,
) -> Result<bool, CliError> {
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
    if ended != Exit::Command(0) && !stop_requested {
        output.notice(&format!("the command failed: exit code {}", ended.code()));
    }
    Ok(stop_requested)
}
