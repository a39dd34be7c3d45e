//! Loopback connections to a node: which callers are accepted, and the errors that the others get.

#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use quorate_tls::{
    Acceptor, Certificate, CertificateOwner, Connector, Credentials, NODE_ORGANIZATION, Port,
    tls_error_message,
};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, SanType, date_time_ymd,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const GREETING: &[u8] = b"hello";

/// A CA that issues certificate directories.
struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new(name: &str) -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Authority { certificate, issuer }
    }

    /// Writes `ca.crt`, and a certificate and key of that name.
    fn write(&self, dir: &Path, name: &str, params: &CertificateParams) {
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        fs::write(dir.join("ca.crt"), &self.certificate).unwrap();
        let path = dir.join(format!("{name}.key"));
        fs::write(&path, key.serialize_pem()).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(dir.join(format!("{name}.crt")), certificate.pem()).unwrap();
    }

    fn node(&self, hosts: &[&str]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        self.write(dir.path(), "node", &node(hosts));
        dir
    }

    fn client(&self, user: &str) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        self.write(dir.path(), &format!("client.{user}"), &client(user));
        dir
    }
}

fn node(hosts: &[&str]) -> CertificateParams {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let mut params = CertificateParams::new(hosts).unwrap();
    let names = &mut params.distinguished_name;
    names.push(DnType::OrganizationName, NODE_ORGANIZATION);
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn client(user: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, user);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

/// Starts a server that greets each accepted caller by name, and returns its port.
async fn serve(credentials: &Arc<Credentials>, port: Port) -> u16 {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = Acceptor::new(credentials.clone(), port);
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                if let Ok(mut stream) = acceptor.accept(stream).await {
                    let caller = Acceptor::certificates(&stream);
                    let name = caller.map(|(certificate, _)| certificate.name);
                    stream.write_all(GREETING).await.unwrap();
                    let name = name.unwrap_or_default();
                    stream.write_all(name.as_bytes()).await.unwrap();
                    stream.shutdown().await.unwrap();
                }
            });
        }
    });
    address.port()
}

async fn read_greeting(connector: &Connector, host: &str, port: u16) -> Result<String, String> {
    let uri = format!("https://{host}:{port}").parse().unwrap();
    let mut stream = connector
        .connect(uri)
        .await
        .map_err(|error| tls_error_message(error.as_ref()).unwrap_or_else(|| error.to_string()))?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    Ok(text)
}

fn connector(dir: &TempDir) -> Connector {
    let credentials = Credentials::open(dir.path(), CertificateOwner::AnyUser).unwrap();
    Connector::to_servers(credentials, CONNECT_TIMEOUT)
}

#[tokio::test]
async fn callers_are_known_by_their_certificates() {
    let authority = Authority::new("ours");
    let served = authority.node(&["localhost", "127.0.0.1"]);
    let served = Credentials::open(served.path(), CertificateOwner::Node).unwrap();
    let port = serve(&served, Port::Grpc).await;
    let alice = connector(&authority.client("alice"));
    assert_eq!(read_greeting(&alice, "localhost", port).await.unwrap(), "helloalice");
    assert_eq!(read_greeting(&alice, "127.0.0.1", port).await.unwrap(), "helloalice");

    let peer = authority.node(&["localhost"]);
    let peer = Credentials::open(peer.path(), CertificateOwner::Node).unwrap();
    let peer = Connector::to_peers(peer, CONNECT_TIMEOUT);
    read_greeting(&peer, "localhost", port).await.unwrap();
}

#[tokio::test]
async fn each_misconfiguration_has_a_specific_error() {
    let (ours, theirs) = (Authority::new("ours"), Authority::new("theirs"));
    let served = ours.node(&["localhost"]);
    let credentials = Credentials::open(served.path(), CertificateOwner::Node).unwrap();
    let port = serve(&credentials, Port::Grpc).await;
    let expect = async |connector: &Connector, host: &str, port: u16, words: &[&str]| {
        let refused = read_greeting(connector, host, port).await.unwrap_err();
        for word in words {
            assert!(refused.contains(word), "{refused:?} without {word:?}");
        }
    };
    let alice = connector(&ours.client("alice"));
    let words = ["is valid for localhost, not for 127.0.0.1", "create-node"];
    expect(&alice, "127.0.0.1", port, &words).await;
    let stranger = connector(&theirs.client("alice"));
    let words = ["not signed by any CA in ca.crt", "copy ca.crt"];
    expect(&stranger, "localhost", port, &words).await;

    // This client trusts the node's CA, but the node does not trust the client's.
    let untrusted = theirs.client("alice");
    fs::write(untrusted.path().join("ca.crt"), &ours.certificate).unwrap();
    let words = ["does not trust the CA", "create-client"];
    expect(&connector(&untrusted), "localhost", port, &words).await;
    let anonymous = tempfile::tempdir().unwrap();
    fs::write(anonymous.path().join("ca.crt"), &ours.certificate).unwrap();
    let words = ["requires a client certificate", "create-client"];
    expect(&connector(&anonymous), "localhost", port, &words).await;

    let plain = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let plain_port = plain.local_addr().unwrap().port();
    tokio::spawn(async move {
        // An empty `SETTINGS` frame, which an HTTP/2 server sends first.
        let (mut stream, _) = plain.accept().await.unwrap();
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    });
    let words = ["does not speak TLS", "without certificates"];
    expect(&alice, "localhost", plain_port, &words).await;
}

#[tokio::test]
async fn expired_certificates_are_refused_on_both_sides() {
    let authority = Authority::new("ours");
    let mut old = client("alice");
    old.not_after = date_time_ymd(2020, 1, 1);
    let dir = tempfile::tempdir().unwrap();
    authority.write(dir.path(), "client.alice", &old);
    let refused = Credentials::open(dir.path(), CertificateOwner::AnyUser).unwrap_err();
    let text = refused.to_string();
    assert!(text.contains("client.alice.crt has expired, at 2020-01-01"), "{text}");

    // A node's certificate expires while the node is serving.
    let mut short = node(&["localhost"]);
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2;
    short.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(now);
    let served = tempfile::tempdir().unwrap();
    authority.write(served.path(), "node", &short);
    let credentials = Credentials::open(served.path(), CertificateOwner::Node).unwrap();
    let port = serve(&credentials, Port::Grpc).await;
    let alice = connector(&authority.client("alice"));
    let refused = loop {
        match read_greeting(&alice, "localhost", port).await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(refused) => break refused,
        }
    };
    assert!(refused.contains("certificate of localhost has expired, at"), "{refused}");
    assert!(refused.contains("create-node"), "{refused}");
}

#[tokio::test]
async fn new_files_are_used_once_consistent() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let dir = old.node(&["localhost"]);
    let credentials = Credentials::open(dir.path(), CertificateOwner::Node).unwrap();
    let port = serve(&credentials, Port::Grpc).await;
    let (alice, bob) = (old.client("alice"), new.client("bob"));
    for client in [&alice, &bob] {
        let both = format!("{}\r\n{}", old.certificate, new.certificate);
        fs::write(client.path().join("ca.crt"), both).unwrap();
    }
    let (alice, bob) = (connector(&alice), connector(&bob));
    assert!(!credentials.refresh().unwrap());

    let half = &new.certificate[..new.certificate.len() / 2];
    fs::write(dir.path().join("ca.crt"), format!("{}{half}", old.certificate)).unwrap();
    let refused = credentials.refresh().unwrap_err().to_string();
    assert!(refused.contains("ca.crt is truncated"), "{refused}");
    read_greeting(&alice, "localhost", port).await.unwrap();
    read_greeting(&bob, "localhost", port).await.unwrap_err();

    let key = fs::read(dir.path().join("node.key")).unwrap();
    new.write(dir.path(), "node", &node(&["localhost"]));
    let new_key = fs::read(dir.path().join("node.key")).unwrap();
    fs::write(dir.path().join("node.key"), key).unwrap();
    let refused = credentials.refresh().unwrap_err().to_string();
    assert!(refused.contains("node.key does not match the certificate node.crt"), "{refused}");
    fs::write(dir.path().join("node.key"), new_key).unwrap();
    let mut changes = credentials.changes();
    assert!(credentials.refresh().unwrap());
    assert!(changes.has_changed().unwrap());
    changes.mark_unchanged();
    read_greeting(&bob, "localhost", port).await.unwrap();
    let refused = read_greeting(&alice, "localhost", port).await.unwrap_err();
    assert!(refused.contains("does not trust the CA"), "{refused}");
}

#[tokio::test]
async fn plaintext_client_gets_an_error_message() {
    let authority = Authority::new("ours");
    let dir = authority.node(&["localhost"]);
    let credentials = Credentials::open(dir.path(), CertificateOwner::Node).unwrap();
    let port = serve(&credentials, Port::Etcd).await;
    for (request, expected) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], &b"HTTP/1.1 400"[..]),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0, 0, 0, 4]),
    ] {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(request).await.unwrap();
        let mut received = Vec::new();
        stream.read_to_end(&mut received).await.unwrap();
        let text = String::from_utf8_lossy(&received);
        assert!(received.starts_with(expected), "{text:?}");
        assert!(text.contains("this port speaks TLS"), "{text:?}");
    }
}

#[tokio::test]
async fn unusable_files_are_rejected_with_a_hint() {
    let authority = Authority::new("ours");
    let dir = authority.node(&["localhost"]);
    let path = |name: &str| dir.path().join(name);
    let refused = |holder| {
        let refused = Credentials::open(dir.path(), holder).unwrap_err();
        format!("{refused}; {}", refused.hint())
    };
    fs::set_permissions(path("node.key"), fs::Permissions::from_mode(0o644)).unwrap();
    let text = refused(CertificateOwner::Node);
    assert!(text.contains("node.key is readable by other users"), "{text}");
    assert!(text.contains("mode 0644") && text.contains("chmod 6"), "{text}");
    fs::set_permissions(path("node.key"), fs::Permissions::from_mode(0o600)).unwrap();
    Credentials::open(dir.path(), CertificateOwner::Node).unwrap();

    let text = refused(CertificateOwner::User("carol".to_owned()));
    assert!(text.contains("no certificate for user \"carol\""), "{text}");
    authority.write(dir.path(), "client.a", &client("a"));
    authority.write(dir.path(), "client.b", &client("b"));
    let text = refused(CertificateOwner::AnyUser);
    assert!(text.contains("several users: a, b; select one with --user"), "{text}");

    authority.write(dir.path(), "node", &client("a"));
    let text = refused(CertificateOwner::Node);
    assert!(text.contains("not a node certificate"), "{text}");
    fs::copy(path("node.crt"), path("ca.crt")).unwrap();
    let text = refused(CertificateOwner::Node);
    assert!(text.contains("which is not a CA"), "{text}");
    fs::remove_file(path("ca.crt")).unwrap();
    let text = refused(CertificateOwner::Node);
    assert!(text.contains("ca.crt does not exist") && text.contains("create-ca"), "{text}");
}

#[tokio::test]
async fn cert_manager_file_names_work_for_nodes_and_clients() {
    let authority = Authority::new("ours");
    let [served, alice] = [node(&["localhost"]), client("alice")].map(|params| {
        let dir = tempfile::tempdir().unwrap();
        authority.write(dir.path(), "tls", &params);
        dir
    });
    let credentials = Credentials::open(served.path(), CertificateOwner::Node).unwrap();
    let port = serve(&credentials, Port::Grpc).await;
    let greeting = read_greeting(&connector(&alice), "localhost", port).await;
    assert_eq!(greeting.unwrap(), "helloalice");
}

#[test]
fn user_is_the_last_common_name_or_else_the_spiffe_id() {
    let name_in = |params: &CertificateParams| {
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        Certificate::parse(certificate.der()).unwrap().name
    };
    // rcgen keeps one value per type, so the second common name is given by its OID.
    let mut params = client("Users");
    let second = DnType::CustomDnType(vec![2, 5, 4, 3]);
    params.distinguished_name.push(second.clone(), "alice");
    assert_eq!(name_in(&params), "alice");
    let wide = DnValue::BmpString("Zoë".try_into().unwrap());
    params.distinguished_name.push(second, wide);
    let id = "spiffe://example.org/app";
    params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
    assert_eq!(name_in(&params), "Zoë");
    params.distinguished_name = DistinguishedName::new();
    assert_eq!(name_in(&params), id);
}

/// The error for a certificate in `tests/foreign`, which OpenSSL made. Its key was discarded, since
/// the certificate is rejected with any key.
fn foreign_error(certificate: &str) -> String {
    let dir = Authority::new("ours").client("a");
    fs::write(dir.path().join("client.a.crt"), certificate).unwrap();
    let refused = Credentials::open(dir.path(), CertificateOwner::AnyUser);
    refused.unwrap_err().to_string()
}

#[test]
fn unsupported_certificates_are_rejected_with_their_reason() {
    for (certificate, reason) in [
        (include_str!("foreign/version-1.crt"), "is an X.509 version 1"),
        (include_str!("foreign/rsa-1024.crt"), "has an RSA key of 1024 bits"),
        (include_str!("foreign/p-521.crt"), "has a key on an unsupported elliptic curve"),
    ] {
        let text = foreign_error(certificate);
        assert!(text.contains(&format!("client.a.crt {reason}")), "{text}");
    }

    let (mut critical, mut ca, mut server) = (client("a"), client("a"), client("a"));
    let mut extension = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 32473], vec![5, 0]);
    extension.set_criticality(true);
    critical.custom_extensions.push(extension);
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    for (params, reason) in [
        (critical, "has a critical extension"),
        (ca, "is a CA certificate"),
        (server, "has the wrong extended key usage"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        Authority::new("ours").write(dir.path(), "client.a", &params);
        let refused = Credentials::open(dir.path(), CertificateOwner::AnyUser);
        let text = refused.unwrap_err().to_string();
        assert!(text.contains(&format!("client.a.crt {reason}")), "{text}");
    }

    // The recorded certificate is also a CA, named `weak`.
    let dir = Authority::new("weak").client("a");
    fs::write(dir.path().join("ca.crt"), include_str!("foreign/rsa-1024.crt")).unwrap();
    let refused = Credentials::open(dir.path(), CertificateOwner::AnyUser);
    let text = refused.unwrap_err().to_string();
    assert!(text.contains("signed by a CA that has an RSA key of 1024 bits"), "{text}");
}
