//! The certificates loaded from one `--certs-dir`, with hot reloading.
//!
//! New files take effect once they are consistent with each other; until then the old ones stay in
//! use. Reloading does not affect open connections. The caller decides when to reload, and `files`
//! reads the files.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use parking_lot::RwLock;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use tokio::sync::watch;

use crate::certificate::{Certificate, NODE_ORGANIZATION};
use crate::error::{CertsError, Problem};
use crate::unsupported::{PemFile, check_key_pair, describe_issuer, describe_unsupported};
use crate::{connection_error, files, pem};

/// The crypto provider. `ring` needs only a C compiler to build. It has no post-quantum key
/// exchange.
#[allow(deprecated, reason = "the other provider needs more than a C compiler")]
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Installs this crate's crypto provider as the process default, for libraries that open their own
/// connections.
pub fn install_crypto_provider() {
    // Fails only if a default is already installed.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

/// Selects the certificate to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateOwner {
    /// The node certificate, used both as server and as client.
    Node,
    /// The certificate of the named user.
    User(String),
    /// The only user certificate in the directory, or else the node certificate, or else
    /// `tls.crt`, or else none.
    AnyUser,
}

/// A certificate in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoadedCertificate {
    /// The file name.
    pub file: String,
    /// The parsed certificate.
    pub certificate: Certificate,
}

/// One holder's certificates and key, and the TLS configurations built from them.
#[derive(Debug)]
pub struct Credentials {
    dir: PathBuf,
    owner: CertificateOwner,
    current: RwLock<Arc<LoadedFiles>>,
    changes: watch::Sender<()>,
    allows_anonymous: AtomicBool,
}

/// One loaded version of the files.
#[derive(Debug)]
pub(crate) struct LoadedFiles {
    contents: FileContents,
    installed: Vec<LoadedCertificate>,
    /// Configuration for outgoing connections.
    pub(crate) client: Arc<ClientConfig>,
    /// Configuration for incoming connections; nodes only.
    pub(crate) server: Option<ServerConfigs>,
}

/// A node's server configurations.
#[derive(Debug)]
pub(crate) struct ServerConfigs {
    /// Requires a client certificate.
    pub(crate) client_cert_required: Arc<ServerConfig>,
    /// Accepts any client, and verifies a certificate if one is presented.
    pub(crate) client_cert_optional: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    leaf: CertificateDer<'static>,
}

/// Normalizes a host to its form in certificates: no brackets around an IPv6 address, and no
/// trailing dot.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    let bare = host.trim_matches(['[', ']']).trim_end_matches('.');
    ServerName::try_from(bare.to_owned())
}

/// The raw contents of the files.
#[derive(PartialEq, Eq)]
struct FileContents {
    authorities: Vec<u8>,
    identity: Option<IdentityFiles>,
}

#[derive(PartialEq, Eq)]
struct IdentityFiles {
    certificate_file: String,
    key_file: String,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// Omits the contents, to keep private keys out of logs.
impl std::fmt::Debug for FileContents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Contents").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Loads the credentials from a directory.
    ///
    /// # Errors
    ///
    /// [`CertsError`] names the file and the problem.
    pub fn open(dir: &Path, owner: CertificateOwner) -> Result<Arc<Credentials>, CertsError> {
        let current = FileContents::read(dir, &owner)?.build(dir, &owner)?;
        Ok(Arc::new(Credentials {
            dir: dir.to_owned(),
            owner,
            current: RwLock::new(Arc::new(current)),
            changes: watch::Sender::new(()),
            allows_anonymous: AtomicBool::new(false),
        }))
    }

    /// Rereads the files and switches to them if they have changed. Returns whether they had.
    /// Performs blocking I/O on a few small files.
    ///
    /// # Errors
    ///
    /// The files are inconsistent or unreadable. The previous ones stay in use.
    pub fn refresh(&self) -> Result<bool, CertsError> {
        let contents = FileContents::read(&self.dir, &self.owner)?;
        if contents == self.current().contents {
            return Ok(false);
        }
        let current = contents.build(&self.dir, &self.owner)?;
        *self.current.write() = Arc::new(current);
        self.changes.send_replace(());
        Ok(true)
    }

    /// Sets whether clients may connect without a certificate. Enable this only if every request
    /// must authenticate by other means.
    pub fn set_allow_anonymous(&self, allow: bool) {
        self.allows_anonymous.store(allow, Ordering::Relaxed);
    }

    pub(crate) fn allows_anonymous(&self) -> bool {
        self.allows_anonymous.load(Ordering::Relaxed)
    }

    /// The directory that the credentials were loaded from.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The certificates in use: those of the CAs, and this holder's chain.
    pub fn installed(&self) -> Vec<LoadedCertificate> {
        self.current().installed.clone()
    }

    /// Returns an expired certificate that this holder depends on: its own, or that of a CA above it. Other CAs
    /// do not count, and neither does one that has been renewed under the same name.
    pub fn expired(&self) -> Option<LoadedCertificate> {
        let current = self.current();
        let mut all = current.installed.iter();
        let own = all.find(|it| it.file != files::CA_CERTIFICATE);
        let chain = std::iter::successors(own, |child| {
            let authorities = current.installed.iter().filter(|it| it.certificate.is_ca);
            let issuers = authorities.filter(|it| it.certificate.name == child.certificate.issuer);
            issuers.max_by_key(|it| it.certificate.not_after)
        });
        // A root is its own issuer.
        let mut chain = chain.take(current.installed.len());
        chain.find(|it| it.certificate.not_after < seconds_now()).cloned()
    }

    /// Returns a receiver that is notified whenever new files are loaded.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Whether this node's certificate is valid for `host`, a DNS name or an IP address without
    /// brackets.
    pub fn is_valid_for(&self, host: &str) -> bool {
        let current = self.current();
        let identity = current.server.as_ref().map(|server| &server.leaf);
        let identity = identity.and_then(|identity| ParsedCertificate::try_from(identity).ok());
        let name = server_name(host).ok();
        identity
            .zip(name)
            .is_some_and(|(identity, name)| verify_server_name(&identity, &name).is_ok())
    }

    /// Whether a client's certificate chain would be accepted now. Always false unless these are a
    /// node's credentials.
    pub fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let current = self.current();
        let (Some(server), Some((identity, intermediates))) =
            (&current.server, chain.split_first())
        else {
            return false;
        };
        let verified = server.verifier.verify_client_cert(identity, intermediates, UnixTime::now());
        verified.is_ok()
    }

    pub(crate) fn current(&self) -> Arc<LoadedFiles> {
        self.current.read().clone()
    }
}

impl FileContents {
    fn read(dir: &Path, owner: &CertificateOwner) -> Result<FileContents, CertsError> {
        let identity = match owner {
            CertificateOwner::Node => Some(IdentityFiles::read_node(dir)?),
            CertificateOwner::User(user) => Some(IdentityFiles::read_user(dir, user)?),
            CertificateOwner::AnyUser => match files::users(dir)?.as_slice() {
                [user] => Some(IdentityFiles::read_user(dir, user)?),
                [] if dir.join(files::NODE_CERTIFICATE).exists()
                    || dir.join(files::TLS_CERTIFICATE).exists() =>
                {
                    Some(IdentityFiles::read_node(dir)?)
                }
                [] => None,
                users => {
                    let users = users.to_vec();
                    return Err(CertsError::new(dir, Problem::SeveralUsers { users }));
                }
            },
        };
        let authorities = files::read(&dir.join(files::CA_CERTIFICATE))?;
        Ok(FileContents { authorities, identity })
    }

    /// Validates the files against each other and builds the TLS configurations.
    fn build(self, dir: &Path, owner: &CertificateOwner) -> Result<LoadedFiles, CertsError> {
        let (roots, mut installed) = self.authorities(dir)?;
        let roots = Arc::new(roots);
        let client = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| damaged(dir, &error))?
            .with_root_certificates(roots.clone());
        let mut server = None;
        let mut client = match &self.identity {
            Some(identity) => {
                let (chain, key) = identity.parse(dir)?;
                let path = dir.join(&identity.certificate_file);
                let refused = |problem| CertsError::new(&path, problem);
                let certificate =
                    Certificate::parse(&chain[0]).ok_or_else(|| refused(Problem::not_x509()))?;
                let authorities = pem::certificates(&self.authorities).unwrap_or_default();
                if let Some(problem) = describe_issuer(&authorities, &chain) {
                    return Err(refused(Problem::Unsupported(problem)));
                }
                if *owner == CertificateOwner::Node {
                    if !certificate.is_node() {
                        let organization = NODE_ORGANIZATION;
                        return Err(refused(Problem::NotNodeCertificate { organization }));
                    }
                    server =
                        Some(identity.server_configs(dir, roots, (&chain, &key), &certificate)?);
                } else if certificate.not_after < seconds_now() {
                    let end = certificate.expiry_text();
                    return Err(refused(Problem::Refused(format!("has expired, at {end}"))));
                } else if let Some(problem) = client_problem(roots, &chain) {
                    return Err(refused(problem));
                }
                let intermediates = chain[1..].iter().filter_map(|der| Certificate::parse(der));
                let file = &identity.certificate_file;
                let own = std::iter::once(certificate).chain(intermediates);
                installed.extend(
                    own.map(|certificate| LoadedCertificate { file: file.clone(), certificate }),
                );
                client
                    .with_client_auth_cert(chain, key)
                    .map_err(|error| damaged(&dir.join(&identity.key_file), &error))?
            }
            None => client.with_no_client_auth(),
        };
        // A resumed session would bypass verification against reloaded certificates.
        client.resumption = Resumption::disabled();
        Ok(LoadedFiles { contents: self, installed, client: Arc::new(client), server })
    }

    fn authorities(
        &self,
        dir: &Path,
    ) -> Result<(RootCertStore, Vec<LoadedCertificate>), CertsError> {
        let path = dir.join(files::CA_CERTIFICATE);
        let refused = |problem| CertsError::new(&path, problem);
        let mut roots = RootCertStore::empty();
        let mut installed = Vec::new();
        for der in pem::certificates(&self.authorities).map_err(refused)? {
            let certificate =
                Certificate::parse(&der).ok_or_else(|| refused(Problem::not_x509()))?;
            if !certificate.is_ca {
                let name = certificate.name;
                return Err(refused(Problem::NotCa { name }));
            }
            roots.add(der).map_err(|error| refused(Problem::Corrupt(error.to_string())))?;
            installed
                .push(LoadedCertificate { file: files::CA_CERTIFICATE.to_owned(), certificate });
        }
        Ok((roots, installed))
    }
}

type ChainAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

impl IdentityFiles {
    fn read_node(dir: &Path) -> Result<IdentityFiles, CertsError> {
        let exists = |name| dir.join(name).exists();
        let (certificate, key) =
            if !exists(files::NODE_CERTIFICATE) && exists(files::TLS_CERTIFICATE) {
                (files::TLS_CERTIFICATE, files::TLS_KEY)
            } else {
                (files::NODE_CERTIFICATE, files::NODE_KEY)
            };
        IdentityFiles::read(dir, certificate.to_owned(), key.to_owned())
    }

    fn read_user(dir: &Path, user: &str) -> Result<IdentityFiles, CertsError> {
        let (certificate, key) = (files::client_certificate(user), files::client_key(user));
        if !dir.join(&certificate).exists() {
            let user = user.to_owned();
            return Err(CertsError::new(dir, Problem::NoUser { user }));
        }
        IdentityFiles::read(dir, certificate, key)
    }

    fn read(
        dir: &Path,
        certificate_file: String,
        key_file: String,
    ) -> Result<IdentityFiles, CertsError> {
        Ok(IdentityFiles {
            certificate: files::read(&dir.join(&certificate_file))?,
            key: files::read_key(&dir.join(&key_file))?,
            certificate_file,
            key_file,
        })
    }

    fn parse(&self, dir: &Path) -> Result<ChainAndKey, CertsError> {
        let certificate =
            PemFile { path: &dir.join(&self.certificate_file), bytes: &self.certificate };
        let key = PemFile { path: &dir.join(&self.key_file), bytes: &self.key };
        check_key_pair(certificate, key)?;
        let chain = pem::certificates(certificate.bytes)
            .map_err(|problem| CertsError::new(certificate.path, problem))?;
        let key =
            pem::private_key(key.bytes).map_err(|problem| CertsError::new(key.path, problem))?;
        Ok((chain, key))
    }

    /// Builds the server configurations. Checks that other nodes would accept this node's
    /// certificate, both as server and as client.
    fn server_configs(
        &self,
        dir: &Path,
        roots: Arc<RootCertStore>,
        (chain, key): (&[CertificateDer<'static>], &PrivateKeyDer<'static>),
        certificate: &Certificate,
    ) -> Result<ServerConfigs, CertsError> {
        let path = dir.join(&self.certificate_file);
        let refused = |error: rustls::Error| CertsError::new(&path, verification_problem(&error));
        let other =
            |error: &dyn ToString| CertsError::new(&path, Problem::Corrupt(error.to_string()));
        let verifier =
            || WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone());
        let client_cert_required = verifier().build().map_err(|error| other(&error))?;
        let client_cert_optional = verifier().allow_unauthenticated().build();
        let client_cert_optional = client_cert_optional.map_err(|error| other(&error))?;
        let (identity, intermediates) = (&chain[0], &chain[1..]);
        let now = UnixTime::now();
        client_cert_required.verify_client_cert(identity, intermediates, now).map_err(refused)?;
        let host = certificate.hosts.first().map(|host| host.replace('*', "any"));
        let host = host.and_then(|host| ServerName::try_from(host).ok());
        let host = host.ok_or_else(|| {
            let problem = "lists no host names in its subjectAltName, so clients could not connect"
                .to_owned();
            CertsError::new(&path, Problem::Refused(problem))
        })?;
        WebPkiServerVerifier::builder_with_provider(roots.clone(), PROVIDER.clone())
            .build()
            .map_err(|error| other(&error))?
            .verify_server_cert(identity, intermediates, &host, &[], now)
            .map_err(refused)?;
        let config = |verifier| {
            let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
                .with_safe_default_protocol_versions()?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.to_vec(), key.clone_key())?;
            // Disable resumption, as on the client, so that every connection is verified against
            // the current certificates.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok(Arc::new(config))
        };
        let key_error = |error: rustls::Error| damaged(&dir.join(&self.key_file), &error);
        Ok(ServerConfigs {
            client_cert_required: config(client_cert_required.clone()).map_err(key_error)?,
            client_cert_optional: config(client_cert_optional).map_err(key_error)?,
            verifier: client_cert_required,
            leaf: identity.clone(),
        })
    }
}

/// Why every node would reject a client's certificate, which the TLS alert would not explain. The
/// client need not trust its own issuer.
fn client_problem(roots: Arc<RootCertStore>, chain: &[CertificateDer<'_>]) -> Option<Problem> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, PROVIDER.clone());
    let verified =
        verifier.build().ok()?.verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    match &verified.err()? {
        error @ rustls::Error::InvalidCertificate(CertificateError::InvalidPurposeContext {
            ..
        }) => Some(verification_problem(error)),
        rustls::Error::InvalidCertificate(cause) => {
            describe_unsupported(cause).map(Problem::Unsupported)
        }
        _ => None,
    }
}

fn verification_problem(error: &rustls::Error) -> Problem {
    let rustls::Error::InvalidCertificate(cause) = error else {
        return Problem::Refused(format!("was rejected: {error}"));
    };
    describe_unsupported(cause).map_or_else(
        || Problem::Refused(connection_error::describe_certificate_error(cause)),
        Problem::Unsupported,
    )
}

fn damaged(path: &Path, error: &rustls::Error) -> CertsError {
    CertsError::new(path, Problem::Corrupt(error.to_string()))
}

fn seconds_now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}
