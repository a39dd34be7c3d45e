//! `quorate render`: renders a template from configuration keys and atomically replaces the output file.

mod check;
mod output_file;
mod reload;
mod shell;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::Client;
use quorate_client::config::ConfigValues;
use quorate_config::render;
use quorate_documents::into_text;
use quorate_types::parse_duration;

use self::check::CheckArgs;
use self::output_file::OutputFile;
use self::reload::Reloader;
use self::shell::Shell;
use super::cached::{self, CachedArgs};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::output::Output;

/// Maximum size of a template, in bytes.
const TEMPLATE_MAX_BYTES: u64 = 4 << 20;
/// Maximum time to find out which keys are secret, if only a warning depends on it.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate render nginx.conf.j2 nginx.conf --prefix app/
  quorate render nginx.conf.j2 nginx.conf --prefix app/ --check 'nginx -t -c {}'
  quorate render nginx.conf.j2 nginx.conf --prefix app/ --on-change 'nginx -s reload'

Templates use Jinja2 syntax: {{ get('app/db/host') }}, {{ get('app/db/port', '5432') }},
{% for one in keys('app/backends/') %}{{ one.name }} {{ one.value }}{% endfor %}, and
get('app/list')|fromjson. Keys must include the prefix. All values come from one snapshot.

OUT is replaced atomically, and only if its content changes. If rendering or --check fails, OUT is
left unchanged. With --on-change, the command keeps running, renders again whenever a key with the
prefix changes or OUT is deleted, and runs COMMAND with `sh -c` after each replacement. If COMMAND
fails, OUT returns to the last content that worked. Failures are retried, also after a restart; one
with a staged version rolls that version back.")]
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
    /// Kill COMMAND and count it as failed after this long; 0s: never
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration, requires = "on_change")]
    on_change_timeout: Duration,
    /// Combine changes that follow a reload until none has arrived for this long, or for at most ten times as long
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration, requires = "on_change")]
    debounce: Duration,
    #[command(flatten)]
    check: CheckArgs,
    /// Permissions of OUT in octal, such as 0600 [default: unchanged; a new file gets 0600 if it may
    /// hold a secret, and otherwise follows the umask]
    #[arg(long, value_name = "MODE", value_parser = parse_mode)]
    mode: Option<u32>,
    #[command(flatten)]
    cached: CachedArgs,
}

fn parse_mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| (0o400..=0o777).contains(mode));
    mode.ok_or("expected octal permissions that let the owner read, such as 0600")
}

/// The content for the output file.
struct Content {
    text: Vec<u8>,
    /// Prefixes of the keys whose change can affect it.
    dependencies: Vec<Bytes>,
    /// The keys whose values the template received.
    sources: Vec<Bytes>,
}

pub(in crate::cli) async fn run(args: RenderArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let startup = args.cached.read(&client, args.prefix(), &output).await?;
    let follows = args.on_change.is_some();
    let mut shell = args.check.is_set().then(Shell::new).transpose()?;
    let checked_content = async |values: &ConfigValues| {
        let content = args.content(values)?;
        if let Some(shell) = &mut shell {
            args.check.run(shell, &args.out, &content.text).await?;
        }
        Ok::<_, CliError>(content)
    };
    let content = cached::convert(&startup, !follows, &output, checked_content).await?;
    let mut file = OutputFile::open(&args.out, args.mode, follows);
    let online_client = startup.receipt.cached_age.is_none().then_some(&client);
    let replaced = args.write(&mut file, &content, online_client, &output).await?;
    let Some(command) = &args.on_change else {
        if let Some(client) = online_client {
            args.warn_of_exposed_secret(&file, &content, client, &output).await;
        }
        return print_result(&mut output, &args.out, replaced);
    };
    let shell = shell.map_or_else(Shell::new, Ok)?;
    print_result(&mut output, &args.out, replaced)?;
    let live = args.cached.follow(startup);
    let (has_warned, reloaded_at) = (false, None);
    Reloader { args: &args, command, client, output, shell, live, file, has_warned, reloaded_at }
        .run()
        .await
}

impl RenderArgs {
    /// The prefix as given, except that layers are always subdirectories.
    fn prefix(&self) -> Bytes {
        let prefix = input::argument(&self.prefix);
        if self.cached.has_layers() && prefix.last().is_some_and(|last| *last != b'/') {
            return [&prefix[..], b"/"].concat().into();
        }
        prefix
    }

    /// Reads and renders the template.
    fn content(&self, values: &ConfigValues) -> Result<Content, CliError> {
        let template = input::read_file(&self.template, TEMPLATE_MAX_BYTES)?;
        let name = self.template.display().to_string();
        let template =
            into_text(template).map_err(|error| CliError::usage(format!("{name}: {error}"), ""))?;
        let (prefix, merged) = (self.prefix(), self.cached.merge_layers(values));
        let full_key = |name: &Bytes| Bytes::from([&prefix[..], name].concat());
        let by_key = merged.iter().map(|(name, value)| (full_key(name), value.clone()));
        let rendering = render(&name, &template, &prefix, by_key.collect()).map_err(|error| {
            let hint = format!("{} is unchanged", self.out.display());
            CliError::refused(Exit::Failed, error.to_string(), hint)
        })?;
        let dependencies = rendering.keys.union(&rendering.prefixes).flat_map(|key| {
            let name = key.as_bytes().get(prefix.len()..).unwrap_or_default();
            self.cached.source_keys(&prefix, name)
        });
        let used = merged.keys().filter(|name| {
            let key = String::from_utf8_lossy(&full_key(name)).into_owned();
            rendering.keys.contains(&key)
                || rendering.prefixes.iter().any(|listed| key.starts_with(listed))
        });
        let sources = used.filter_map(|name| {
            let mut keys = self.cached.source_keys(&prefix, name).into_iter();
            keys.rfind(|key| values.contains_key(&key[prefix.len()..]))
        });
        Ok(Content {
            dependencies: dependencies.collect(),
            sources: sources.collect(),
            text: rendering.text.into_bytes(),
        })
    }

    /// Writes the content, and returns whether it changed. A new file is private unless the cluster confirms that
    /// the template reads no secret. `client` is `None` if the values came from the last-known-good copy, which
    /// has no marks.
    async fn write(
        &self,
        file: &mut OutputFile,
        content: &Content,
        client: Option<&Client>,
        output: &Output,
    ) -> Result<bool, CliError> {
        if !file.needs_mode() {
            return file.replace(&content.text, false);
        }
        let secrets = match client {
            Some(client) => client.secrets().await.ok(),
            None => None,
        };
        // A secret that does not exist yet counts too, because later versions keep the file's mode.
        let mut keys = content.sources.iter().chain(&content.dependencies);
        let reason = match secrets {
            Some(secrets) => keys
                .find(|key| secrets.covers(key))
                .map(|key| format!("it uses the secret `{}`", key.escape_ascii())),
            None => Some("the cluster did not report which keys are secret".to_owned()),
        };
        let replaced = file.replace(&content.text, reason.is_none())?;
        if let Some(reason) = reason {
            let path = self.out.display();
            output.notice(&format!(
                "{path} is readable only by you, because {reason}; --mode sets other permissions"
            ));
        }
        Ok(replaced)
    }

    /// Warns if all users can read a secret in the file, and returns whether it did.
    async fn warn_of_exposed_secret(
        &self,
        file: &OutputFile,
        content: &Content,
        client: &Client,
        output: &Output,
    ) -> bool {
        if file.is_world_readable()
            && let Ok(Ok(secrets)) = tokio::time::timeout(SECRETS_TIMEOUT, client.secrets()).await
            && let Some(key) = content.sources.iter().find(|key| secrets.covers(key))
        {
            let (path, key) = (self.out.display(), key.escape_ascii());
            output.notice(&format!("warning: {path} is world-readable, and uses the secret `{key}`; restrict it with --mode 0600"));
            return true;
        }
        false
    }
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
