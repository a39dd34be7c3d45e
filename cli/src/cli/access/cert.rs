//! `quorate cert`: creates the cluster's CA and the certificate files for its nodes and clients.
//!
//! It does not contact any node. Certificate contents are defined in `quorate_server::certificates::issue`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use quorate_client::atomic_file;
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_server::certificates::issue::{
    Authority, IssueError, IssuedCertificate, Validity, authority, parse_host, parse_user,
    signing_key,
};
use quorate_tls::{Certificate, Problem, files};
use quorate_types::{Timestamp, format_duration, parse_duration};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::output::table::table;

/// Certificates that expire within this time trigger a warning.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);
const DAY_SECONDS: i64 = 24 * 3600;
/// File modes: keys are private, certificates are world-readable.
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum CertCommand {
    /// Create the CA that signs all other certificates
    CreateCa(CreateCaArgs),
    /// Create a certificate for one node, or one shared by all nodes
    CreateNode(CreateNodeArgs),
    /// Create a client certificate
    CreateClient(CreateClientArgs),
    /// Remove all CAs except the newest from the trusted set
    DropOldCa(DropOldCaArgs),
    /// List certificates with their subjects and expiry dates
    List(ListArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cert create-ca --certs-dir certs
  quorate cert create-ca --certs-dir certs --add

Writes ca.crt, which every node and client needs, and ca.key, which is only needed to issue
certificates: keep it where you create them. With --add, certificates signed by earlier CAs remain
valid.")]
pub(in crate::cli) struct CreateCaArgs {
    /// Validity period
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = parse_validity)]
    valid_for: Duration,
    /// Add a new CA and keep trusting the existing ones
    #[arg(long)]
    add: bool,
    /// Replace the existing CA; all certificates it signed will be rejected
    #[arg(long, conflicts_with = "add")]
    overwrite: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cert create-node node-1.example node-2.example node-3.example localhost 127.0.0.1

List the hosts that clients and other nodes connect to. Copy ca.crt, node.crt and node.key to each
node's --certs-dir.")]
pub(in crate::cli) struct CreateNodeArgs {
    /// Host names and IP addresses, without ports
    #[arg(value_name = "HOST", required = true, value_parser = check_host)]
    hosts: Vec<String>,
    #[command(flatten)]
    new: NewArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cert create-client alice

Copy ca.crt, client.alice.crt and client.alice.key to the --certs-dir of that user.")]
pub(in crate::cli) struct CreateClientArgs {
    /// User name
    #[arg(value_name = "USER", value_parser = parse_user)]
    name: String,
    #[command(flatten)]
    new: NewArgs,
}

#[derive(Args, Debug)]
struct NewArgs {
    /// Validity period, capped at the CA's expiry
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_validity)]
    valid_for: Duration,
    /// Replace the existing certificate and key
    #[arg(long)]
    overwrite: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cert drop-old-ca

Removes the older CAs from ca.crt. Run it after `quorate cert create-ca --add`, once all nodes and
clients have certificates from the new CA. Then copy ca.crt to all of them.")]
pub(in crate::cli) struct DropOldCaArgs {}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate cert list --certs-dir certs")]
pub(in crate::cli) struct ListArgs {}

pub(in crate::cli) fn run(
    command: CertCommand,
    dir: &Path,
    mut output: Output,
) -> Result<(), CliError> {
    match command {
        CertCommand::CreateCa(args) => create_ca(&args, dir, &mut output),
        CertCommand::CreateNode(args) => create_node(&args, dir, &mut output),
        CertCommand::CreateClient(args) => create_client(&args, dir, &mut output),
        CertCommand::DropOldCa(DropOldCaArgs {}) => drop_old_ca(dir, &mut output),
        CertCommand::List(ListArgs {}) => list(dir, &mut output),
    }?;
    output.flush()
}

fn create_ca(args: &CreateCaArgs, dir: &Path, output: &mut Output) -> Result<(), CliError> {
    let (certificate, key) = (dir.join(files::CA_CERTIFICATE), dir.join(files::CA_KEY));
    let mut trusted = String::new();
    if args.add {
        for (der, _) in files::read_certificates(&certificate)? {
            trusted.push_str(&pem(&der));
        }
    } else {
        refuse_existing(
            [&certificate, &key],
            args.overwrite,
            "use --add to add a new CA, or --overwrite to replace the existing one",
        )?;
    }
    let validity = valid_for(args.valid_for);
    let mut issued = authority(validity).map_err(issue_error)?;
    // The newest CA comes first, where `drop-old-ca` and users expect it.
    issued.certificate.push_str(&trusted);
    write(dir, (&certificate, &key), &issued, output)
}

fn create_node(args: &CreateNodeArgs, dir: &Path, output: &mut Output) -> Result<(), CliError> {
    let (certificate, key) = (dir.join(files::NODE_CERTIFICATE), dir.join(files::NODE_KEY));
    refuse_existing([&certificate, &key], args.new.overwrite, OVERWRITE_HINT)?;
    let (authority, validity) = signer(dir, args.new.valid_for, output)?;
    let hosts: Result<Vec<_>, _> = args.hosts.iter().map(|host| parse_host(host)).collect();
    let hosts = hosts.map_err(|problem| CliError::usage(problem, ""))?;
    let issued = authority.node(&hosts, validity).map_err(issue_error)?;
    write(dir, (&certificate, &key), &issued, output)
}

fn create_client(args: &CreateClientArgs, dir: &Path, output: &mut Output) -> Result<(), CliError> {
    let certificate = dir.join(files::client_certificate(&args.name));
    let key = dir.join(files::client_key(&args.name));
    refuse_existing([&certificate, &key], args.new.overwrite, OVERWRITE_HINT)?;
    let (authority, validity) = signer(dir, args.new.valid_for, output)?;
    let issued = authority.client(&args.name, validity).map_err(issue_error)?;
    write(dir, (&certificate, &key), &issued, output)
}

fn drop_old_ca(dir: &Path, output: &mut Output) -> Result<(), CliError> {
    let path = dir.join(files::CA_CERTIFICATE);
    let (_, public) = authority_key(dir)?;
    let all = files::read_certificates(&path)?;
    let (kept, dropped): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|(_, certificate)| certificate.public_key == public);
    if kept.is_empty() {
        return Err(no_such_authority(dir));
    }
    let text: String = kept.iter().map(|(der, _)| pem(der)).collect();
    write_file(&path, text.as_bytes(), CERTIFICATE_MODE)?;
    if output.is_json() {
        let dropped: Vec<_> = dropped.iter().map(|(_, cert)| &cert.name).collect();
        return output.json(&json!({"file": path, "dropped": dropped}));
    }
    let (path, count) = (path.display(), dropped.len());
    output.line(format_args!("{path}: {count} CA(s) dropped, {} left", kept.len()))
}

const OVERWRITE_HINT: &str = "use --overwrite to replace the certificate and key";

/// Refuses to overwrite existing files, since they may be credentials in use.
fn refuse_existing(paths: [&PathBuf; 2], overwrite: bool, hint: &str) -> Result<(), CliError> {
    match paths.into_iter().find(|path| path.exists()) {
        Some(path) if !overwrite => Err(CliError::refused(
            Exit::Condition,
            format!("{} already exists", path.display()),
            hint,
        )),
        Some(_) | None => Ok(()),
    }
}

fn authority_key(dir: &Path) -> Result<(rcgen::KeyPair, Vec<u8>), CliError> {
    let path = dir.join(files::CA_KEY);
    signing_key(&files::read_private_key(&path)?).map_err(|error| {
        CliError::refused(
            Exit::Failed,
            format!("{}: {error}", path.display()),
            "`openssl pkcs8 -topk8 -nocrypt -in ca.key` converts the key to the supported format",
        )
    })
}

fn no_such_authority(dir: &Path) -> CliError {
    CliError::refused(
        Exit::Failed,
        format!(
            "{} is not the key of a CA in {}",
            dir.join(files::CA_KEY).display(),
            files::CA_CERTIFICATE
        ),
        "the two files belong to different CAs: restore the matching file",
    )
}

/// Returns the directory's CA and the validity period for certificates it signs.
fn signer(
    dir: &Path,
    duration: Duration,
    output: &Output,
) -> Result<(Authority, Validity), CliError> {
    let (key, public) = authority_key(dir)?;
    let all = files::read_certificates(&dir.join(files::CA_CERTIFICATE))?;
    let matching = all.iter().find(|(_, cert)| cert.public_key == public);
    let (der, certificate) = matching.ok_or_else(|| no_such_authority(dir))?;
    let mut validity = valid_for(duration);
    let end = Timestamp::from_millis(u64::try_from(certificate.not_after).unwrap_or(0) * 1000);
    let remaining = end.saturating_duration_since(validity.now);
    if remaining.is_zero() {
        return Err(CliError::refused(
            Exit::Failed,
            format!("the CA expired at {}", certificate.expiry_text()),
            "`quorate cert create-ca --add` creates a new one",
        ));
    }
    if remaining < validity.lifetime {
        let end = certificate.expiry_text();
        output.notice(&format!("valid only until {end}, when its CA expires"));
        validity.lifetime = remaining;
    }
    Ok((Authority::new(der, key).map_err(issue_error)?, validity))
}

fn valid_for(lasts: Duration) -> Validity {
    let now = SystemClock.now();
    Validity { now, lifetime: lasts }
}

fn issue_error(error: IssueError) -> CliError {
    CliError::refused(Exit::Failed, quorate_types::chain(&error), "")
}

/// Writes the key first, because a certificate is useless without it.
fn write(
    dir: &Path,
    (certificate, key): (&Path, &Path),
    issued: &IssuedCertificate,
    output: &mut Output,
) -> Result<(), CliError> {
    fs::create_dir_all(dir).map_err(|error| CliError::file("create", dir, error))?;
    write_file(key, issued.key.as_bytes(), KEY_MODE)?;
    write_file(certificate, issued.certificate.as_bytes(), CERTIFICATE_MODE)?;
    if output.is_json() {
        return output.json(&json!({"certificate": certificate, "key": key}));
    }
    output.line(certificate.display())?;
    output.line(key.display())
}

/// Replaces a file atomically. An existing file keeps its permissions, unless it is an exposed key.
fn write_file(path: &Path, bytes: &[u8], mode: u32) -> Result<(), CliError> {
    let failed = |error| CliError::file("write", path, error);
    let is_exposed = |found: fs::Metadata| found.permissions().mode() & 0o037 != 0;
    if mode == KEY_MODE && fs::metadata(path).is_ok_and(is_exposed) {
        fs::set_permissions(path, Permissions::from_mode(mode)).map_err(failed)?;
    }
    atomic_file::replace(path, bytes, Some(Permissions::from_mode(mode))).map_err(failed)
}

fn list(dir: &Path, output: &mut Output) -> Result<(), CliError> {
    let now = i64::try_from(SystemClock.now().as_millis() / 1000).unwrap_or(i64::MAX);
    let users = files::users(dir)?;
    let names =
        [files::CA_CERTIFICATE, files::NODE_CERTIFICATE, files::TLS_CERTIFICATE].map(str::to_owned);
    let names = names.into_iter().chain(users.iter().map(|user| files::client_certificate(user)));
    let mut rows = Vec::new();
    for name in names {
        let path = dir.join(&name);
        if !path.exists() {
            continue;
        }
        match files::read_certificates(&path) {
            Ok(found) if name == files::CA_CERTIFICATE => {
                rows.extend(found.into_iter().map(|(_, cert)| Row::new(&name, cert, now)));
            }
            // Any further certificates in the file are intermediate CAs.
            Ok(found) => {
                rows.extend(found.into_iter().take(1).map(|(_, cert)| Row::new(&name, cert, now)))
            }
            Err(error) => output.notice(&format!("warning: {error}")),
        }
    }
    let keys = users.iter().map(|user| files::client_key(user));
    let keys =
        [files::CA_KEY, files::NODE_KEY, files::TLS_KEY].map(str::to_owned).into_iter().chain(keys);
    for error in keys.filter_map(|key| files::read_private_key(&dir.join(key)).err()) {
        if matches!(error.problem, Problem::InsecurePermissions { .. }) {
            output.notice(&format!("warning: {error}: {}", error.hint()));
        }
    }
    for row in &rows {
        if let Some(warning) = row.warning() {
            output.notice(&format!("warning: {warning}"));
        }
    }
    if output.is_json() {
        let rows: Vec<Value> = rows.iter().map(Row::as_json).collect();
        return output.json(&json!({"certificates": rows}));
    }
    let headers = ["file", "for", "signed by", "valid until", "days left"];
    let rows = rows.iter().map(|row| {
        [
            row.file.clone(),
            row.subjects().join(", "),
            row.certificate.issuer.clone(),
            row.certificate.expiry_text(),
            row.days_left().to_string(),
        ]
    });
    output.line(table(&headers, rows))
}

/// One certificate in the `list` output.
struct Row {
    file: String,
    certificate: Certificate,
    seconds_left: i64,
}

impl Row {
    fn new(file: &str, certificate: Certificate, now_seconds: i64) -> Row {
        Row {
            file: file.to_owned(),
            seconds_left: certificate.not_after.saturating_sub(now_seconds),
            certificate,
        }
    }

    /// Whole days until expiry; negative once expired.
    fn days_left(&self) -> i64 {
        self.seconds_left.div_euclid(DAY_SECONDS)
    }

    /// The hosts of a node, or the name of a user or CA.
    fn subjects(&self) -> Vec<String> {
        if self.certificate.hosts.is_empty() {
            vec![self.certificate.name.clone()]
        } else {
            self.certificate.hosts.clone()
        }
    }

    fn kind(&self) -> &'static str {
        match self.file.as_str() {
            files::CA_CERTIFICATE => "ca",
            files::NODE_CERTIFICATE => "node",
            files::TLS_CERTIFICATE if self.certificate.is_node() => "node",
            _ => "client",
        }
    }

    fn warning(&self) -> Option<String> {
        let (file, end) = (&self.file, self.certificate.expiry_text());
        let soon = i64::try_from(EXPIRY_WARNING_PERIOD.as_secs()).unwrap_or(i64::MAX);
        let status = match self.seconds_left {
            left if left < 0 => "expired at",
            left if left < soon => "expires soon, at",
            _ => return None,
        };
        let renew = match self.kind() {
            "ca" => "create-ca --add",
            "node" => "create-node HOST… --overwrite",
            _ => "create-client USER --overwrite",
        };
        Some(format!("{file} {status} {end}: `quorate cert {renew}`"))
    }

    fn as_json(&self) -> Value {
        json!({
            "file": self.file,
            "kind": self.kind(),
            "for": self.subjects(),
            "issuer": self.certificate.issuer,
            "not_after": self.certificate.expiry_text(),
            "days_left": self.days_left(),
        })
    }
}

/// Encodes a certificate as PEM, with 64-character lines.
fn pem(der: &[u8]) -> String {
    use base64::Engine;
    const LINE_BYTES: usize = 48;
    let lines = der.chunks(LINE_BYTES);
    let lines = lines.map(|line| base64::engine::general_purpose::STANDARD.encode(line) + "\n");
    let body: String = lines.collect();
    format!("-----BEGIN CERTIFICATE-----\n{body}-----END CERTIFICATE-----\n")
}

fn check_host(text: &str) -> Result<String, String> {
    parse_host(text).map(|_| text.to_owned())
}

fn parse_validity(text: &str) -> Result<Duration, String> {
    const MIN: Duration = Duration::from_secs(1);
    let duration = parse_duration(text).map_err(|error| error.to_string())?;
    if duration < MIN {
        return Err(format!("must be at least {}", format_duration(MIN)));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::cli::output::Format;

    fn run(dir: &Path, line: &str) -> Result<(), CliError> {
        #[derive(clap::Parser)]
        struct Line {
            #[command(subcommand)]
            command: CertCommand,
        }
        let words = std::iter::once("cert").chain(line.split(' '));
        let line = <Line as clap::Parser>::try_parse_from(words).unwrap();
        super::run(line.command, dir, Output::stdout(Format::Json, false))
    }

    fn mode(path: PathBuf) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn old_ca_stays_trusted_until_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("certs");
        run(&dir, "create-ca").unwrap();
        run(&dir, "create-node localhost 127.0.0.1 ::1").unwrap();
        run(&dir, "create-client alice --valid-for 3d").unwrap();
        assert_eq!(mode(dir.join("node.key")), 0o600);
        assert_eq!(mode(dir.join("client.alice.key")), 0o600);
        let open = |holder| quorate_tls::Credentials::open(&dir, holder);
        open(quorate_tls::CertificateOwner::Node).unwrap();
        let again = run(&dir, "create-ca").unwrap_err();
        assert_eq!(again.exit(), Exit::Condition);
        let again = run(&dir, "create-node other").unwrap_err();
        assert!(again.hint().unwrap().contains("--overwrite"));

        run(&dir, "create-ca --add").unwrap();
        let ca = dir.join("ca.crt");
        assert_eq!(files::read_certificates(&ca).unwrap().len(), 2);
        open(quorate_tls::CertificateOwner::Node).unwrap();
        run(&dir, "drop-old-ca").unwrap();
        assert_eq!(files::read_certificates(&ca).unwrap().len(), 1);
        let refused = open(quorate_tls::CertificateOwner::Node).unwrap_err().to_string();
        assert!(refused.contains("not signed by any CA"), "{refused}");
        run(&dir, "create-node localhost --overwrite").unwrap();
        open(quorate_tls::CertificateOwner::Node).unwrap();
        run(&dir, "list").unwrap();
    }

    #[test]
    fn a_certificate_does_not_outlive_its_ca() {
        let dir = tempfile::tempdir().unwrap();
        run(dir.path(), "create-ca --valid-for 2d").unwrap();
        run(dir.path(), "create-client bob").unwrap();
        let found = files::read_certificates(&dir.path().join("client.bob.crt")).unwrap();
        let ca = files::read_certificates(&dir.path().join("ca.crt")).unwrap();
        assert!(found[0].1.not_after <= ca[0].1.not_after);
        let row = Row::new("client.bob.crt", found[0].1.clone(), ca[0].1.not_before);
        assert!(row.warning().unwrap().contains("expires soon"));
    }
}
