//! `quorate dev --secure`: a CA and certificates in the cluster's directory, and an initial root user.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::{Client, ClientError, TlsOptions, atomic_file};
use quorate_cluster::access::ROLE_ROOT;
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_proto::v1::change_access_request::{AddUser, Change};
use quorate_server::certificates::issue::{
    Authority, IssueError, IssuedCertificate, Validity, authority, parse_host, signing_key,
};
use quorate_tls::files;

use super::error::DevError;

/// The name of the initial user.
pub const DEV_USER: &str = "admin";
pub(super) const DIR: &str = "certs";
const HOSTS: [&str; 3] = ["127.0.0.1", "::1", "localhost"];
const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_LIFETIME: Duration = DAY.saturating_mul(3650);
const CERTIFICATE_LIFETIME: Duration = DAY.saturating_mul(365);
const KEY_MODE: u32 = 0o600;
const CERTIFICATE_MODE: u32 = 0o644;

/// Creates the certificates and returns their directory, or `None` if the cluster does not use TLS.
///
/// # Errors
///
/// [`DevError::File`], [`DevError::Certificates`].
pub fn certificates(dir: &Path, wanted: bool) -> Result<Option<PathBuf>, DevError> {
    let dir = dir.join(DIR);
    // Once access control is enabled, the cluster is unusable without certificates.
    if !wanted && !dir.exists() {
        return Ok(None);
    }
    fs::create_dir_all(&dir).map_err(|error| DevError::file("create", &dir, error))?;
    let path = |name: &str| dir.join(name);
    let now = SystemClock.now();
    let valid = |lasts| Validity { now, lifetime: lasts };
    let authority_files = (path(files::CA_CERTIFICATE), path(files::CA_KEY));
    if !authority_files.0.exists() {
        let issued = authority(valid(AUTHORITY_LIFETIME)).map_err(certificate_error)?;
        write(&authority_files, &issued)?;
    }
    let authority = read(&authority_files)?;
    // Reissue them on every start so that they do not expire.
    let hosts = HOSTS.map(|host| parse_host(host).expect("the hosts are valid"));
    let node = authority.node(&hosts, valid(CERTIFICATE_LIFETIME));
    write(
        &(path(files::NODE_CERTIFICATE), path(files::NODE_KEY)),
        &node.map_err(certificate_error)?,
    )?;
    let client = authority.client(DEV_USER, valid(CERTIFICATE_LIFETIME));
    let names = [files::client_certificate(DEV_USER), files::client_key(DEV_USER)];
    let [certificate, key] = names.map(|name| path(&name));
    write(&(certificate, key), &client.map_err(certificate_error)?)?;
    Ok(Some(dir))
}

fn certificate_error(error: IssueError) -> DevError {
    DevError::Certificates(quorate_types::chain(&error))
}

fn read((certificate, key): &(PathBuf, PathBuf)) -> Result<Authority, DevError> {
    let failed =
        |error: quorate_tls::CertsError| DevError::Certificates(quorate_types::chain(&error));
    let (key, public) =
        signing_key(&files::read_private_key(key).map_err(failed)?).map_err(certificate_error)?;
    let all = files::read_certificates(certificate).map_err(failed)?;
    let matching = all.iter().find(|(_, info)| info.public_key == public);
    let (der, _) = matching.ok_or_else(|| {
        DevError::Certificates(format!("{} does not match the CA key", certificate.display()))
    })?;
    Authority::new(der, key).map_err(certificate_error)
}

/// Writes the key first, because a certificate is useless without it.
fn write(
    (certificate, key): &(PathBuf, PathBuf),
    issued: &IssuedCertificate,
) -> Result<(), DevError> {
    let parts =
        [(key, &issued.key, KEY_MODE), (certificate, &issued.certificate, CERTIFICATE_MODE)];
    for (path, text, mode) in parts {
        let written =
            atomic_file::replace(path, text.as_bytes(), Some(Permissions::from_mode(mode)));
        written.map_err(|error| DevError::file("write", path, error))?;
    }
    Ok(())
}

/// The TLS options of the initial user.
pub fn tls_options(certs_dir: &Path) -> TlsOptions {
    TlsOptions { certs_dir: certs_dir.to_owned(), user: Some(DEV_USER.to_owned()) }
}

/// Creates the initial user and enables access control. Idempotent.
///
/// # Errors
///
/// Any [`ClientError`], all of which may be transient.
pub(super) async fn enable_auth(client: &Client) -> Result<(), ClientError> {
    let admin = client.admin();
    let access = admin.access().await?;
    if !access.users.iter().any(|user| user.name == DEV_USER) {
        let add = AddUser { name: DEV_USER.to_owned(), roles: vec![ROLE_ROOT.to_owned()] };
        admin.change_access(Change::AddUser(add)).await?;
    }
    if !access.enabled {
        admin.change_access(Change::Enable(true)).await?;
    }
    Ok(())
}
