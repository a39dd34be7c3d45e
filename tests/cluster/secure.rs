//! Operating TLS: rotating certificates and CAs under write load, rejecting callers, and the error messages
//! for common misconfigurations.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_proto::internal::Frame;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_tls::{CertificateOwner, Connector, Credentials};
use quorate_types::rng::SeededRng;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use crate::cli::{BINARY, Cli, CommandOutput, run_to_completion};
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::load::{Load, WriteOutcome};

/// Number of writes that must succeed between two certificate changes.
const WRITES_PER_STEP: u64 = 50;
const WRITERS: usize = 4;

/// A temporary directory in which certificates are issued.
struct CertAuthority(TempDir);

impl CertAuthority {
    fn new() -> CertAuthority {
        let authority = CertAuthority(tempfile::tempdir().unwrap());
        authority.cert("create-ca");
        authority.cert("create-node 127.0.0.1 localhost");
        authority.cert("create-client alice");
        authority
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn cert(&self, line: &str) {
        let mut command = std::process::Command::new(BINARY);
        command.arg("cert").args(line.split(' '));
        let ran = command.arg("--certs-dir").arg(self.0.path()).output();
        let ran = ran.unwrap();
        assert!(ran.status.success(), "{line}: {ran:?}");
    }

    /// Copies files as an operator would: each one atomically, one after another.
    fn copy_files(&self, files: &[&str], dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        for file in files {
            let partial = dir.join("partial");
            fs::copy(self.path(file), &partial).unwrap();
            fs::rename(partial, dir.join(file)).unwrap();
        }
    }

    /// Installs the certificates of a node, or those of the clients if `id` is 0.
    fn install_certs(&self, id: u64, dir: &Path) {
        let files = match id {
            0 => ["ca.crt", "client.alice.key", "client.alice.crt"],
            _ => ["ca.crt", "node.key", "node.crt"],
        };
        self.copy_files(&files, dir);
    }
}

fn certs(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.dir().join(format!("certs-{id}"))
}

/// Waits until every node has reloaded its certificates and clients have made further writes.
async fn wait_for_reload(cluster: &Cluster, load: &Load, reloads: usize) {
    for id in cluster.ids() {
        wait_until("new certificates in use", READY_TIMEOUT, async || {
            let log = cluster.dir().join(format!("node-{id}.log"));
            let log = fs::read_to_string(log).unwrap();
            log.matches("reloaded certificates").count() >= reloads
        })
        .await;
    }
    load.wait_for_writes("writes", WRITES_PER_STEP, READY_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: real time"]
async fn certificates_and_then_the_ca_are_replaced_while_clients_write() {
    let authority = CertAuthority::new();
    let cluster = Cluster::start_secure(3, |id, dir| authority.install_certs(id, dir)).await;
    let old_client = tempfile::tempdir().unwrap();
    authority.install_certs(0, old_client.path());
    let load = Load::start((0..WRITERS).map(|_| cluster.client()).collect(), "secure/");
    let all = [0, 1, 2, 3].map(|id| certs(&cluster, id));

    authority.cert("create-node 127.0.0.1 localhost --overwrite");
    for (id, dir) in (0..).zip(&all) {
        authority.install_certs(id, dir);
    }
    wait_for_reload(&cluster, &load, 1).await;

    // Add a new CA, reissue the certificates with it, then drop the old CA.
    authority.cert("create-ca --add");
    for dir in &all {
        authority.copy_files(&["ca.crt"], dir);
    }
    wait_for_reload(&cluster, &load, 2).await;
    authority.cert("create-node 127.0.0.1 localhost --overwrite");
    authority.cert("create-client alice --overwrite");
    for (id, dir) in (0..).zip(&all) {
        authority.install_certs(id, dir);
    }
    wait_for_reload(&cluster, &load, 3).await;
    authority.cert("drop-old-ca");
    for dir in &all {
        authority.copy_files(&["ca.crt"], dir);
    }
    wait_for_reload(&cluster, &load, 4).await;

    let writes = load.finish().await;
    let mut attempts = writes.values().flatten();
    assert!(attempts.all(|attempt| attempt.outcome == WriteOutcome::Acknowledged));
    // The old client trusts the new CA, but its own certificate is no longer trusted.
    authority.copy_files(&["ca.crt"], old_client.path());
    let old = old_client.path().to_str().unwrap();
    let line = ["get", "ready", "--certs-dir", old, "--timeout", "500ms"];
    let refused = cluster.run(&line).await;
    assert_eq!(refused.code, 5, "{refused:?}");
    assert!(refused.stderr.contains("does not trust the CA"), "{refused:?}");
}

#[tokio::test]
async fn invalid_files_keep_previous_certificates_in_use() {
    let authority = CertAuthority::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| authority.install_certs(id, dir)).await;
    let path = certs(&cluster, 1).join("node.crt");
    let original = fs::read(&path).unwrap();
    fs::write(&path, &original[..original.len() / 2]).unwrap();
    cluster.node(1).signal("HUP");

    cluster.wait_for_log(1, "node.crt is truncated: it ends in the middle").await;
    cluster.expect(0, "put k v").await;
    fs::write(&path, &original).unwrap();
    cluster.node(1).signal("HUP");
    cluster.wait_for_log(1, "certificates are unchanged").await;

    let metrics = cluster.expect(0, "metrics --output json").await;
    let values = &metrics.json()["metrics"];
    for file in ["ca.crt", "node.crt"] {
        let name = format!("quorate_certificate_expiry_timestamp_seconds{{file=\"{file}\"}}");
        assert!(values[&name].as_f64().unwrap() > 1.7e9, "{values}");
    }
}

/// Opens a peer protocol stream to node 1 as node 2.
async fn connect_as_peer(cluster: &mut Cluster, dir: &Path) -> Result<(), Status> {
    let credentials = Credentials::open(dir, CertificateOwner::AnyUser).unwrap();
    let connector = Connector::to_servers(credentials, READY_TIMEOUT);
    let address = format!("http://{}", cluster.node(1).listen);
    let endpoint = Endpoint::from_shared(address).unwrap();
    let channel = endpoint.connect_with_connector(connector).await.unwrap();
    let mut request = Request::new(futures::stream::pending::<Frame>());
    let headers = [("quorate-from", "2"), ("quorate-to", "1"), ("quorate-cluster", "test")];
    for (name, value) in headers {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    PeerClient::new(channel).exchange(request).await?;
    Ok(())
}

#[tokio::test]
async fn only_nodes_may_use_peer_protocol() {
    let authority = CertAuthority::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| authority.install_certs(id, dir)).await;
    let (client, node) = (certs(&cluster, 0), certs(&cluster, 1));
    let refused = connect_as_peer(&mut cluster, &client).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(refused.message().contains("only nodes may call"), "{refused}");
    connect_as_peer(&mut cluster, &node).await.unwrap();
}

#[tokio::test]
async fn client_tls_errors_explain_the_fix() {
    let authority = CertAuthority::new();
    let secure = Cluster::start_secure(1, |id, dir| authority.install_certs(id, dir)).await;
    let endpoint = secure.endpoints().remove(0);
    let port = endpoint.rsplit(':').next().unwrap().to_owned();
    let other = CertAuthority::new();
    let run_put = async |endpoint: &str, dir: Option<&Path>| -> CommandOutput {
        let put = format!("put k v --timeout 500ms --endpoints {endpoint}");
        let mut command = Cli::default().command(&put);
        command.args(dir.map(|dir| format!("--certs-dir={}", dir.display())));
        run_to_completion(command, b"").await
    };
    let check = |ran: CommandOutput, code: i32, expected: &[&str]| {
        let all = expected.iter().all(|word| ran.stderr.contains(word));
        assert!(ran.code == code && all, "{ran:?} is not {code}, {expected:?}");
    };
    let trusted_dir = authority.0.path();
    check(run_put(&endpoint, Some(trusted_dir)).await, 0, &[]);
    check(run_put(&format!("https://localhost:{port}"), Some(trusted_dir)).await, 0, &[]);
    let expected = ["this port speaks TLS", "--certs-dir"];
    check(run_put(&endpoint, None).await, 1, &expected);
    let expected = ["not signed by any CA in ca.crt", "copy ca.crt from the cluster"];
    check(run_put(&endpoint, Some(other.0.path())).await, 5, &expected);
    let expected = ["is valid for 127.0.0.1, localhost, not for ::ffff:127.0.0.1"];
    let mapped = format!("[::ffff:127.0.0.1]:{port}");
    check(run_put(&mapped, Some(trusted_dir)).await, 5, &expected);
    let missing = authority.path("none");
    check(run_put(&endpoint, Some(&missing)).await, 3, &["does not exist", "create-ca"]);
    drop(secure);

    let plain = Cluster::start(1).await;
    let expected = ["does not speak TLS", "without certificates"];
    check(run_put(&plain.endpoints()[0], Some(trusted_dir)).await, 5, &expected);
    let plaintext_url = format!("http://{}", plain.endpoints()[0]);
    check(run_put(&plaintext_url, Some(trusted_dir)).await, 0, &[]);
}

#[tokio::test]
async fn expired_certificate_is_reported() {
    let authority = CertAuthority::new();
    authority.cert("create-node 127.0.0.1 --valid-for 6s --overwrite");
    let cluster = Cluster::start_secure(1, |id, dir| authority.install_certs(id, dir)).await;
    wait_until("the certificate to expire", READY_TIMEOUT, async || {
        let ran = cluster.run("get ready --timeout 500ms").await;
        let text = "the certificate of 127.0.0.1 has expired, at";
        ran.code == 5 && ran.stderr.contains(text) && ran.stderr.contains("create-node")
    })
    .await;
}

#[tokio::test]
async fn a_node_does_not_start_with_a_key_that_others_can_read() {
    let authority = CertAuthority::new();
    let key = authority.path("node.key");
    let dir = tempfile::tempdir().unwrap();
    let start = async || {
        let mut command = Cli::default().command("server --id=1 --listen=127.0.0.1:0");
        command.arg(format!("--dir={}", dir.path().display()));
        command.arg(format!("--certs-dir={}", authority.0.path().display()));
        let running = run_to_completion(command, b"");
        tokio::time::timeout(Duration::from_secs(10), running)
            .await
            .expect("the node must refuse to start")
    };
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let refused = start().await;
    assert_eq!(refused.code, 1, "{refused:?}");
    let expected = ["node.key is readable by other users", "mode 0644", "hint: chmod 6"];
    assert!(expected.iter().all(|word| refused.stderr.contains(word)), "{refused:?}");
    fs::remove_file(&key).unwrap();
    let refused = start().await;
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(refused.stderr.contains("node.key does not exist"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn malformed_and_incomplete_handshakes_are_closed_with_bounded_memory() {
    let authority = CertAuthority::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| authority.install_certs(id, dir)).await;
    let before = cluster.node(1).resident_kib();
    let mut rng = SeededRng::new(1);
    let mut sockets = Vec::new();
    for address in [cluster.node(1).listen, cluster.node(1).http].repeat(150) {
        // A ClientHello record with random length fields, followed by too few or too many bytes.
        let [one, other, ..] = rng.next_u64().to_be_bytes();
        let mut bytes = vec![22, 3, 1, one % 80, other, 1, other % 2, one, other, 3, 3];
        bytes.extend((0..20_000).map(|_| rng.next_u64() as u8));
        bytes.truncate(1 << rng.below(16));
        let mut socket = TcpStream::connect(address).await.unwrap();
        // The node may have closed the connection.
        let _ = socket.write_all(&bytes).await;
        sockets.push(socket);
    }
    cluster.expect(0, "put k v").await;
    let after = cluster.node(1).resident_kib();
    assert!(after < before + (100 << 10), "{before} to {after} KiB");
    for mut socket in sockets {
        let ended =
            tokio::time::timeout(3 * READY_TIMEOUT, socket.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "the node did not close the connection");
    }
}
