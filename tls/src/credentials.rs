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
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::{CertificateDer, InvalidDnsNameError, PrivateKeyDer, ServerName, UnixTime};
use tokio::sync::watch;

use crate::certificate::{Certificate, NODE_ORGANIZATION};
use crate::error::{CertsError, Problem};
use crate::{files, pem, refusal};

/// The crypto provider. `ring` needs only a C compiler to build. It has no post-quantum key
/// exchange.
#[allow(deprecated, reason = "the other provider needs more than a C compiler")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Installs this crate's crypto provider as the process default, for libraries that open their own
/// connections.
pub fn lend_cryptography() {
    // Fails only if a default is already installed.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

/// Selects the certificate to use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// The node certificate, used both as server and as client.
    Node,
    /// The certificate of the named user.
    User(String),
    /// The only user certificate in the directory, or else the node certificate, or else none.
    AnyUser,
}

/// A certificate in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The file name.
    pub file: String,
    /// The parsed certificate.
    pub certificate: Certificate,
}

/// One holder's certificates and key, and the TLS configurations built from them.
#[derive(Debug)]
pub struct Credentials {
    dir: PathBuf,
    holder: Holder,
    current: RwLock<Arc<Current>>,
    changes: watch::Sender<()>,
    admits_unproved: AtomicBool,
}

/// One loaded version of the files.
#[derive(Debug)]
pub(crate) struct Current {
    contents: Contents,
    installed: Vec<Installed>,
    /// Configuration for outgoing connections.
    pub(crate) client: Arc<ClientConfig>,
    /// Configuration for incoming connections; nodes only.
    pub(crate) server: Option<Serving>,
}

/// A node's server configurations.
#[derive(Debug)]
pub(crate) struct Serving {
    /// Requires a client certificate.
    pub(crate) known: Arc<ServerConfig>,
    /// Accepts any client, and verifies a certificate if one is presented.
    pub(crate) anybody: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    own: CertificateDer<'static>,
}

/// Normalizes a host to its form in certificates: no brackets around an IPv6 address, and no
/// trailing dot.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    let bare = host.trim_matches(['[', ']']).trim_end_matches('.');
    ServerName::try_from(bare.to_owned())
}

/// The raw contents of the files.
#[derive(PartialEq, Eq)]
struct Contents {
    authorities: Vec<u8>,
    own: Option<Own>,
}

#[derive(PartialEq, Eq)]
struct Own {
    certificate_file: String,
    key_file: String,
    certificate: Vec<u8>,
    key: Vec<u8>,
}

/// Omits the contents, to keep private keys out of logs.
impl std::fmt::Debug for Contents {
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
    pub fn open(dir: &Path, holder: Holder) -> Result<Arc<Credentials>, CertsError> {
        let current = Contents::read(dir, &holder)?.build(dir, &holder)?;
        Ok(Arc::new(Credentials {
            dir: dir.to_owned(),
            holder,
            current: RwLock::new(Arc::new(current)),
            changes: watch::Sender::new(()),
            admits_unproved: AtomicBool::new(false),
        }))
    }

    /// Rereads the files and switches to them if they have changed. Returns whether they had.
    /// Performs blocking I/O on a few small files.
    ///
    /// # Errors
    ///
    /// The files are inconsistent or unreadable. The previous ones stay in use.
    pub fn refresh(&self) -> Result<bool, CertsError> {
        let contents = Contents::read(&self.dir, &self.holder)?;
        if contents == self.current().contents {
            return Ok(false);
        }
        let current = contents.build(&self.dir, &self.holder)?;
        *self.current.write() = Arc::new(current);
        self.changes.send_replace(());
        Ok(true)
    }

    /// Sets whether clients may connect without a certificate. Enable this only if every request
    /// must authenticate by other means.
    pub fn admit_unproved(&self, may: bool) {
        self.admits_unproved.store(may, Ordering::Relaxed);
    }

    pub(crate) fn admits_unproved(&self) -> bool {
        self.admits_unproved.load(Ordering::Relaxed)
    }

    /// The directory that the credentials were loaded from.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The certificates in use: those of the CAs, and this holder's.
    pub fn installed(&self) -> Vec<Installed> {
        self.current().installed.clone()
    }

    /// Returns a receiver that is notified whenever new files are loaded.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Whether this node's certificate is valid for `host`, a DNS name or an IP address without
    /// brackets.
    pub fn are_for(&self, host: &str) -> bool {
        let current = self.current();
        let own = current.server.as_ref().map(|server| &server.own);
        let own = own.and_then(|own| ParsedCertificate::try_from(own).ok());
        let name = server_name(host).ok();
        own.zip(name)
            .is_some_and(|(own, name)| verify_server_name(&own, &name).is_ok())
    }

    /// Whether a client's certificate chain would be accepted now. Always false unless these are a
    /// node's credentials.
    pub fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let current = self.current();
        let (Some(server), Some((own, between))) = (&current.server, chain.split_first()) else {
            return false;
        };
        let verified = server
            .verifier
            .verify_client_cert(own, between, UnixTime::now());
        verified.is_ok()
    }

    pub(crate) fn current(&self) -> Arc<Current> {
        self.current.read().clone()
    }
}

impl Contents {
    fn read(dir: &Path, holder: &Holder) -> Result<Contents, CertsError> {
        let own = match holder {
            Holder::Node => Some(Own::of_node(dir)?),
            Holder::User(user) => Some(Own::of_user(dir, user)?),
            Holder::AnyUser => match files::users(dir)?.as_slice() {
                [user] => Some(Own::of_user(dir, user)?),
                [] if dir.join(files::NODE_CERTIFICATE).exists() => Some(Own::of_node(dir)?),
                [] => None,
                users => {
                    let users = users.to_vec();
                    return Err(CertsError::new(dir, Problem::SeveralUsers { users }));
                }
            },
        };
        let authorities = files::read(&dir.join(files::CA_CERTIFICATE))?;
        Ok(Contents { authorities, own })
    }

    /// Validates the files against each other and builds the TLS configurations.
    fn build(self, dir: &Path, holder: &Holder) -> Result<Current, CertsError> {
        let (roots, mut installed) = self.authorities(dir)?;
        let roots = Arc::new(roots);
        let client = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| damaged(dir, &error))?
            .with_root_certificates(roots.clone());
        let mut server = None;
        let mut client = match &self.own {
            Some(own) => {
                let (chain, key) = own.parse(dir)?;
                let path = dir.join(&own.certificate_file);
                let refused = |problem| CertsError::new(&path, problem);
                let certificate =
                    Certificate::parse(&chain[0]).ok_or_else(|| refused(Problem::no_x509()))?;
                if *holder == Holder::Node {
                    if !certificate.is_node() {
                        let organization = NODE_ORGANIZATION;
                        return Err(refused(Problem::NoNode { organization }));
                    }
                    server = Some(own.serving(dir, roots, (&chain, &key), &certificate)?);
                } else if certificate.not_after < seconds_now() {
                    let end = certificate.ends();
                    return Err(refused(Problem::Refused(format!("has expired, at {end}"))));
                }
                installed.push(Installed {
                    file: own.certificate_file.clone(),
                    certificate,
                });
                client
                    .with_client_auth_cert(chain, key)
                    .map_err(|error| own.mismatch(dir, &error))?
            }
            None => client.with_no_client_auth(),
        };
        // A resumed session would bypass verification against reloaded certificates.
        client.resumption = Resumption::disabled();
        Ok(Current {
            contents: self,
            installed,
            client: Arc::new(client),
            server,
        })
    }

    fn authorities(&self, dir: &Path) -> Result<(RootCertStore, Vec<Installed>), CertsError> {
        let path = dir.join(files::CA_CERTIFICATE);
        let refused = |problem| CertsError::new(&path, problem);
        let mut roots = RootCertStore::empty();
        let mut installed = Vec::new();
        for der in pem::certificates(&self.authorities).map_err(refused)? {
            let certificate =
                Certificate::parse(&der).ok_or_else(|| refused(Problem::no_x509()))?;
            if !certificate.is_authority {
                let name = certificate.name;
                return Err(refused(Problem::NoAuthority { name }));
            }
            roots
                .add(der)
                .map_err(|error| refused(Problem::Damaged(error.to_string())))?;
            installed.push(Installed {
                file: files::CA_CERTIFICATE.to_owned(),
                certificate,
            });
        }
        Ok((roots, installed))
    }
}

type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

impl Own {
    fn of_node(dir: &Path) -> Result<Own, CertsError> {
        Own::read(
            dir,
            files::NODE_CERTIFICATE.to_owned(),
            files::NODE_KEY.to_owned(),
        )
    }

    fn of_user(dir: &Path, user: &str) -> Result<Own, CertsError> {
        let (certificate, key) = (files::client_certificate(user), files::client_key(user));
        if !dir.join(&certificate).exists() {
            let user = user.to_owned();
            return Err(CertsError::new(dir, Problem::NoUser { user }));
        }
        Own::read(dir, certificate, key)
    }

    fn read(dir: &Path, certificate_file: String, key_file: String) -> Result<Own, CertsError> {
        Ok(Own {
            certificate: files::read(&dir.join(&certificate_file))?,
            key: files::read_key(&dir.join(&key_file))?,
            certificate_file,
            key_file,
        })
    }

    fn parse(&self, dir: &Path) -> Result<Pair, CertsError> {
        let chain = pem::certificates(&self.certificate)
            .map_err(|problem| CertsError::new(&dir.join(&self.certificate_file), problem))?;
        let key = pem::private_key(&self.key)
            .map_err(|problem| CertsError::new(&dir.join(&self.key_file), problem))?;
        Ok((chain, key))
    }

    /// Builds the server configurations. Checks that other nodes would accept this node's
    /// certificate, both as server and as client.
    fn serving(
        &self,
        dir: &Path,
        roots: Arc<RootCertStore>,
        (chain, key): (&[CertificateDer<'static>], &PrivateKeyDer<'static>),
        certificate: &Certificate,
    ) -> Result<Serving, CertsError> {
        let path = dir.join(&self.certificate_file);
        let refused = |error: rustls::Error| CertsError::new(&path, of_own(&error));
        let other =
            |error: &dyn ToString| CertsError::new(&path, Problem::Damaged(error.to_string()));
        let verifier =
            || WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone());
        let known = verifier().build().map_err(|error| other(&error))?;
        let anybody = verifier().allow_unauthenticated().build();
        let anybody = anybody.map_err(|error| other(&error))?;
        let (own, between) = (&chain[0], &chain[1..]);
        let now = UnixTime::now();
        known
            .verify_client_cert(own, between, now)
            .map_err(refused)?;
        let host = certificate
            .hosts
            .first()
            .map(|host| host.replace('*', "any"));
        let host = host.and_then(|host| ServerName::try_from(host).ok());
        let host = host.ok_or_else(|| {
            let problem = "lists no host names, so clients could not connect".to_owned();
            CertsError::new(&path, Problem::Refused(problem))
        })?;
        WebPkiServerVerifier::builder_with_provider(roots.clone(), PROVIDER.clone())
            .build()
            .map_err(|error| other(&error))?
            .verify_server_cert(own, between, &host, &[], now)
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
        let mismatch = |error| self.mismatch(dir, &error);
        Ok(Serving {
            known: config(known.clone()).map_err(mismatch)?,
            anybody: config(anybody).map_err(mismatch)?,
            verifier: known,
            own: own.clone(),
        })
    }

    /// Converts the error from loading a certificate together with its key.
    fn mismatch(&self, dir: &Path, error: &rustls::Error) -> CertsError {
        let path = dir.join(&self.key_file);
        if !matches!(error, rustls::Error::InconsistentKeys(_)) {
            return damaged(&path, error);
        }
        CertsError::new(
            &path,
            Problem::OtherKey {
                certificate: self.certificate_file.clone(),
            },
        )
    }
}

fn of_own(error: &rustls::Error) -> Problem {
    Problem::Refused(match error {
        rustls::Error::InvalidCertificate(cause) => refusal::of_certificate(cause),
        error => format!("was rejected: {error}"),
    })
}

fn damaged(path: &Path, error: &rustls::Error) -> CertsError {
    CertsError::new(path, Problem::Damaged(error.to_string()))
}

fn seconds_now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}
