//! The certificates of one `--certs-dir` in use, and how new ones take their place.
//!
//! New files are used once they fit together; until then the old ones are. Connections that are open do not
//! notice. Not here: when to look (the caller knows), and how files are read (`files`).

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

/// The cryptography: `ring`, which builds with a C compiler alone. It has no key exchange that withstands quantum
/// computers.
#[allow(deprecated, reason = "the other provider needs more than a C compiler")]
static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::ring::default_provider()));

/// Lets libraries that make connections of their own use the same.
pub fn lend_cryptography() {
    // It fails where it was done before.
    let _ = CryptoProvider::clone(&PROVIDER).install_default();
}

/// Whose certificate is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A node's, which serves with it, and proves itself to others.
    Node,
    /// The one of this user.
    User(String),
    /// The only user's in the folder, or else the node's; none where there is neither.
    AnyUser,
}

/// A certificate in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// The name of its file.
    pub file: String,
    /// What it says.
    pub certificate: Certificate,
}

/// The certificates and the key of one holder, and what connections need of them.
#[derive(Debug)]
pub struct Credentials {
    dir: PathBuf,
    holder: Holder,
    current: RwLock<Arc<Current>>,
    changes: watch::Sender<()>,
    admits_unproved: AtomicBool,
}

/// One state of the files.
#[derive(Debug)]
pub(crate) struct Current {
    contents: Contents,
    installed: Vec<Installed>,
    /// For connections that this side makes.
    pub(crate) client: Arc<ClientConfig>,
    /// For those that it accepts; nodes only.
    pub(crate) server: Option<Serving>,
}

/// How a node accepts connections.
#[derive(Debug)]
pub(crate) struct Serving {
    /// From those with a certificate.
    pub(crate) known: Arc<ServerConfig>,
    /// From everybody; a certificate is looked at where there is one.
    pub(crate) anybody: Arc<ServerConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
    own: CertificateDer<'static>,
}

/// A host as certificates have it: an IPv6 address without brackets, a full name without the dot at its end.
pub(crate) fn server_name(host: &str) -> Result<ServerName<'static>, InvalidDnsNameError> {
    let bare = host.trim_matches(['[', ']']).trim_end_matches('.');
    ServerName::try_from(bare.to_owned())
}

/// The files as they are.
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

/// Keys are not to get into logs.
impl std::fmt::Debug for Contents {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Contents").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads a folder.
    ///
    /// # Errors
    ///
    /// [`CertsError`] names the file, and what is wrong with it.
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

    /// Looks at the files again, and uses them from now on if they have changed; returns whether they had.
    /// Reads a few small files: not for a thread that must not wait.
    ///
    /// # Errors
    ///
    /// They do not fit together, or cannot be read: what was in use still is.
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

    /// Whether clients may come in without a certificate from now on: only where each of their requests has to
    /// show something else.
    pub fn admit_unproved(&self, may: bool) {
        self.admits_unproved.store(may, Ordering::Relaxed);
    }

    pub(crate) fn admits_unproved(&self) -> bool {
        self.admits_unproved.load(Ordering::Relaxed)
    }

    /// The folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The certificates in use: those of the CAs, and this holder's.
    pub fn installed(&self) -> Vec<Installed> {
        self.current().installed.clone()
    }

    /// Tells each time that other files are in use.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Whether others could connect to this node at a host: a name or an IP address, without brackets.
    pub fn are_for(&self, host: &str) -> bool {
        let current = self.current();
        let own = current.server.as_ref().map(|server| &server.own);
        let own = own.and_then(|own| ParsedCertificate::try_from(own).ok());
        let name = server_name(host).ok();
        own.zip(name)
            .is_some_and(|(own, name)| verify_server_name(&own, &name).is_ok())
    }

    /// Whether a caller's certificate, with those between it and the CA, would be accepted now. Only nodes
    /// accept any.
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

    /// Makes of the files what connections need, if they fit together.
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
        // A connection that is taken up again would not be held to certificates that are new since.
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

    /// A node's own certificate must be one that the others accept, on both sides of a connection.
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
            let problem = "is for no host: others could not connect to it".to_owned();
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
            // As with the client: each connection is held to the certificates of its day.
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

    /// What it means that a certificate and a key are not taken together.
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
        error => format!("is refused: {error}"),
    })
}

fn damaged(path: &Path, error: &rustls::Error) -> CertsError {
    CertsError::new(path, Problem::Damaged(error.to_string()))
}

fn seconds_now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}
