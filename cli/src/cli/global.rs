//! Global flags, and the client and output built from them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};
use quorate_client::connection::{AccessToken, Connection, TOKEN_FILE_MAX_BYTES};
use quorate_client::{Client, ClientOptions, TlsOptions};
use quorate_server::address::HostPort;
use quorate_tls::{CertificateOwner, Credentials};
use quorate_types::limits::TIMEOUT_MAX_SECONDS;
use quorate_types::{parse_duration, validate_keyspace_name};

use super::changes::ChangeTracker;
use super::error::CliError;
use super::input::read_file;
use super::output::{Format, Output};
use super::saved_context::{SavedContext, SavedContexts};

/// The first node of `quorate dev`.
pub(super) const ENDPOINT_DEFAULT: &str = "127.0.0.1:7450";
/// Default certificate directory, relative to the user's home.
const CERTS_DIR_DEFAULT: &str = ".quorate/certs";
/// Environment variable with the access token, used unless `--access-token-file` is given.
const TOKEN_VARIABLE: &str = "QUORATE_ACCESS_TOKEN";
/// The ID and the long name of `--keyspace`.
pub(super) const KEYSPACE: &str = "keyspace";

/// Flags that every command takes.
#[derive(Args, Debug)]
#[command(next_help_heading = "Global options")]
pub(super) struct GlobalArgs {
    /// Nodes to connect to; any node can serve any request [default: from the context, or 127.0.0.1:7450]
    #[arg(
        long,
        global = true,
        env = "QUORATE_ENDPOINTS",
        value_name = "[https://]HOST:PORT,…",
        value_delimiter = ',',
        value_parser = parse_endpoint
    )]
    endpoints: Vec<String>,
    /// Saved context (nodes, certificates and user) from `quorate login` [default: the current context,
    /// unless endpoints or certificates are given]
    #[arg(long, global = true, env = "QUORATE_CONTEXT", value_name = "NAME")]
    context_name: Option<String>,
    /// The login session of the saved context.
    #[arg(skip)]
    session: Option<AccessToken>,
    /// Records the changes that the command's client makes.
    #[arg(skip)]
    pub(super) changes: Arc<ChangeTracker>,
    /// Certificate directory; enables TLS for connections to and between nodes
    #[arg(long, global = true, env = "QUORATE_CERTS_DIR", value_name = "DIR")]
    certs_dir: Option<PathBuf>,
    /// User whose certificate to use, if the directory contains several
    #[arg(long, global = true, env = "QUORATE_USER", value_name = "USER")]
    user: Option<String>,
    /// Authenticate with the access token in this file, which may be replaced at any time [env: QUORATE_ACCESS_TOKEN: the token]
    #[arg(long, global = true, value_name = "FILE")]
    access_token_file: Option<PathBuf>,
    /// Keyspace to operate on
    #[arg(
        long,
        global = true,
        env = "QUORATE_KEYSPACE",
        value_name = "NAME",
        default_value = "default",
        value_parser = parse_keyspace
    )]
    keyspace: String,
    /// Request timeout, including retries
    #[arg(
        long,
        global = true,
        env = "QUORATE_TIMEOUT",
        value_name = "DURATION",
        default_value = "5s",
        // Reject a negative value as an invalid duration, not as an unknown flag.
        allow_negative_numbers = true,
        value_parser = parse_timeout
    )]
    timeout: Duration,
    /// Output format
    #[arg(
        long,
        short,
        global = true,
        env = "QUORATE_OUTPUT",
        value_name = "FORMAT",
        default_value = "text"
    )]
    output: Format,
    /// Report how the request was served: level, node, replicas and timings
    #[arg(
        long,
        global = true,
        env = "QUORATE_RECEIPT",
        value_parser = FalseyValueParser::new()
    )]
    receipt: bool,
}

/// The values of `--keyspace`, for commands that default to all keyspaces. Only values given on the command line
/// count; the environment variable and the default keyspace are ignored.
#[derive(Debug, Default)]
pub(super) struct ExplicitKeyspaces(pub(super) Vec<String>);

impl FromArgMatches for ExplicitKeyspaces {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if matches.value_source(KEYSPACE) != Some(ValueSource::CommandLine) {
            return Ok(Self::default());
        }
        let names = matches.get_many::<String>(KEYSPACE).unwrap_or_default();
        Ok(Self(names.cloned().collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ExplicitKeyspaces {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// The client and output that a command uses.
pub(super) struct Session {
    pub(super) client: Client,
    pub(super) output: Output,
}

impl GlobalArgs {
    /// Fills in unset flags from the saved context. With `may_be_new`, the named context need not exist.
    ///
    /// # Errors
    ///
    /// The context does not exist, or the saved contexts cannot be read.
    pub(super) fn with_saved_context(mut self, may_be_new: bool) -> Result<GlobalArgs, CliError> {
        let is_named = self.context_name.is_some();
        if is_named || (self.endpoints.is_empty() && self.certs_dir.is_none()) {
            let saved = SavedContexts::load()?;
            let name = self.context_name.as_ref().or(saved.current.as_ref());
            let found = match name {
                Some(name) if may_be_new => saved.contexts.get(name),
                // The current context may have been removed from the file by hand.
                Some(name) if !is_named => saved.contexts.get(name),
                Some(name) => Some(saved.get(name)?),
                None => None,
            };
            if let Some(mut found) = found.cloned() {
                if may_be_new && found.session.take().is_some() {
                    // A new login must not use the previous session, which may have expired.
                    found.user = None;
                }
                self.apply_saved(found);
            }
        }
        if self.endpoints.is_empty() {
            self.endpoints.push(ENDPOINT_DEFAULT.to_owned());
        }
        Ok(self)
    }

    fn apply_saved(&mut self, saved: SavedContext) {
        let is_other_cluster = !self.endpoints.is_empty() && self.endpoints != saved.endpoints;
        if self.endpoints.is_empty() {
            self.endpoints = saved.endpoints;
        }
        self.certs_dir = self.certs_dir.take().or(saved.certs_dir);
        // A user who logged in with a password may have no certificate.
        match saved.session {
            Some(session) if !is_other_cluster => self.session = Some(AccessToken(session.secret)),
            Some(_) => {}
            None => self.user = self.user.take().or(saved.user),
        }
    }

    /// The context name given by the user.
    pub(super) fn context_name(&self) -> Option<&str> {
        self.context_name.as_deref()
    }

    /// The connection settings to save as a context.
    pub(super) fn to_saved_context(&self) -> Result<SavedContext, CliError> {
        let absolute = |dir: PathBuf| std::path::absolute(&dir).unwrap_or(dir);
        Ok(SavedContext {
            endpoints: self.endpoints.clone(),
            certs_dir: self.client_certs_dir()?.map(absolute),
            user: self.user.clone(),
            session: None,
        })
    }

    /// Builds and validates the client options.
    fn client_options(&self) -> Result<ClientOptions, CliError> {
        let options = ClientOptions {
            endpoints: self.endpoints.clone(),
            keyspace: self.keyspace.clone(),
            timeout: self.timeout,
            ..ClientOptions::default()
        };
        options.validate().map_err(|error| CliError::usage(error.to_string(), ""))?;
        // The client would report the same error, but without an exit code and hint.
        self.credentials()?;
        Ok(options)
    }

    /// The TLS options; `None` for plaintext.
    fn tls_options(&self) -> Result<Option<TlsOptions>, CliError> {
        let dir = self.client_certs_dir()?;
        Ok(dir.map(|certs_dir| TlsOptions { certs_dir, user: self.user.clone() }))
    }

    /// The given certificate directory, or the default in the user's home.
    pub(super) fn certs_dir_or_default(&self) -> Result<PathBuf, CliError> {
        if let Some(dir) = &self.certs_dir {
            return Ok(dir.clone());
        }
        let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
        let home = home.ok_or_else(|| {
            CliError::usage(
                "$HOME is not set",
                "specify the certificate directory with --certs-dir",
            )
        })?;
        Ok(PathBuf::from(home).join(CERTS_DIR_DEFAULT))
    }

    /// The certificate directory, if one was given.
    pub(super) fn certs_dir(&self) -> Option<PathBuf> {
        self.certs_dir.clone()
    }

    /// The TLS credentials; `None` for plaintext.
    pub(super) fn credentials(&self) -> Result<Option<Arc<Credentials>>, CliError> {
        let holder = self.user.clone().map_or(CertificateOwner::AnyUser, CertificateOwner::User);
        let dir = self.client_certs_dir()?;
        Ok(dir.map(|dir| Credentials::open(&dir, holder)).transpose()?)
    }

    /// The client's certificate directory; `None` if no endpoint uses TLS.
    fn client_certs_dir(&self) -> Result<Option<PathBuf>, CliError> {
        let any_endpoint =
            |predicate: fn(&str) -> bool| self.endpoints.iter().any(|endpoint| predicate(endpoint));
        let may_have_tls = any_endpoint(|endpoint| !endpoint.starts_with("http://"));
        if any_endpoint(|endpoint| endpoint.starts_with("https://"))
            || (may_have_tls && self.certs_dir.is_some())
        {
            self.certs_dir_or_default().map(Some)
        } else {
            Ok(None)
        }
    }

    /// The connection settings and credentials.
    pub(super) fn connection(&self) -> Result<Connection, CliError> {
        Ok(Connection {
            options: self.client_options()?,
            tls: self.tls_options()?,
            access_token: self.access_token()?,
        })
    }

    /// The access token from the given file, the environment or the saved session, in that order.
    pub(super) fn access_token(&self) -> Result<Option<AccessToken>, CliError> {
        let text = match &self.access_token_file {
            Some(path) => {
                let text = read_file(path, TOKEN_FILE_MAX_BYTES)?;
                let text = quorate_documents::into_text(text).map_err(|error| {
                    CliError::usage(
                        format!("{}: {error}", path.display()),
                        "the file must contain the token as text",
                    )
                })?;
                Some(text.trim().to_owned())
            }
            None => std::env::var(TOKEN_VARIABLE)
                .ok()
                .filter(|text| !text.is_empty())
                .map(|text| text.trim_start_matches('\u{feff}').trim().to_owned()),
        };
        Ok(text.map(AccessToken).or_else(|| self.session.clone()))
    }

    /// Replaces the endpoints, for commands that name a cluster in a flag of their own.
    pub(super) fn with_endpoints(self, endpoints: &[String]) -> GlobalArgs {
        GlobalArgs { endpoints: endpoints.to_vec(), ..self }
    }

    /// Resets the keyspace, for commands that define their own `--keyspace`.
    pub(super) fn without_keyspace(self) -> GlobalArgs {
        GlobalArgs { keyspace: ClientOptions::default().keyspace, ..self }
    }

    pub(super) fn output(&self) -> Output {
        Output::stdout(self.output, self.receipt)
    }

    /// Creates a client and an output. The client connects on its first request.
    pub(super) fn session(&self) -> Result<Session, CliError> {
        let mut client = self.connection()?.client()?.with_observer(self.changes.clone());
        // A pipe cannot be read again.
        if let Some(path) = self.access_token_file.as_ref().filter(|path| path.is_file()) {
            client = client.with_access_token_file(path)?;
        }
        Ok(Session { client, output: self.output() })
    }
}

pub(super) fn parse_endpoint(text: &str) -> Result<String, String> {
    let address = text.strip_prefix("https://");
    let address = address.or_else(|| text.strip_prefix("http://"));
    let address: HostPort = address.unwrap_or(text).parse()?;
    match address.port() {
        0 => Err(format!("`{text}`: port must not be 0")),
        _ => Ok(text.to_owned()),
    }
}

pub(super) fn parse_keyspace(text: &str) -> Result<String, String> {
    validate_keyspace_name(text).map_err(|error| error.problem)?;
    Ok(text.to_owned())
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text).map_err(|error| error.to_string())?;
    if timeout < Duration::from_millis(1) || timeout > Duration::from_secs(TIMEOUT_MAX_SECONDS) {
        return Err(format!("timeout must be between 1ms and {}h", TIMEOUT_MAX_SECONDS / 3600));
    }
    Ok(timeout)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn endpoints_have_a_host_and_a_port() {
        for text in [
            "127.0.0.1:7450",
            "[::1]:7450",
            "node-1.example:1",
            "https://node-1.example:1",
            "http://[::1]:1",
        ] {
            parse_endpoint(text).unwrap();
        }
        for text in ["", "localhost", ":1", "a:0", "a:70000", "https://a", "ftp://a:1", "::1:7"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
    }

    #[test]
    fn timeouts_have_bounds() {
        parse_timeout("1h").unwrap();
        for text in ["0", "61m", "-1s", "5", "5 s"] {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }

    #[test]
    fn largest_jwt_is_read_in_any_encoding() {
        #[derive(clap::Parser)]
        struct Line {
            #[command(flatten)]
            global: GlobalArgs,
        }
        let token = "e".repeat(8 << 10);
        let saved = format!("\u{feff}{token}\r\n");
        let utf16: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        let arguments = ["quorate", "--access-token-file", file.path().to_str().unwrap()];
        for bytes in [saved.as_bytes(), &utf16] {
            std::fs::write(file.path(), bytes).unwrap();
            let line = <Line as clap::Parser>::try_parse_from(arguments).unwrap();
            assert!(line.global.access_token().unwrap().unwrap().0 == token);
        }
    }
}
