//! Operating TLS: rotating certificates and CAs under write load, rejecting callers, and the error messages
//! for common misconfigurations.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_proto::internal::Frame;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_tls::{Connector, Credentials, Holder};
use quorate_types::dice::Dice;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;
use tonic::{Code, Request, Status};

use crate::harness::{BINARY, Cluster, READY_MAX, Ran, finish, program, wait_until};
use crate::load::{Load, Told};

/// Number of writes that must succeed between two certificate changes.
const WRITES_BETWEEN: u64 = 50;
const WRITERS: usize = 4;

/// A temporary directory in which certificates are issued.
struct Office(TempDir);

impl Office {
    fn new() -> Office {
        let office = Office(tempfile::tempdir().unwrap());
        office.cert("create-ca");
        office.cert("create-node 127.0.0.1 localhost");
        office.cert("create-client alice");
        office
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
    fn hand_out(&self, files: &[&str], dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        for file in files {
            let partial = dir.join("partial");
            fs::copy(self.path(file), &partial).unwrap();
            fs::rename(partial, dir.join(file)).unwrap();
        }
    }

    /// Installs the certificates of a node, or those of the clients if `id` is 0.
    fn certify(&self, id: u64, dir: &Path) {
        let files = match id {
            0 => ["ca.crt", "client.alice.key", "client.alice.crt"],
            _ => ["ca.crt", "node.key", "node.crt"],
        };
        self.hand_out(&files, dir);
    }
}

fn certs(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.dir().join(format!("certs-{id}"))
}

/// Waits until every node has reloaded its certificates and clients have made further writes.
async fn taken_up(cluster: &Cluster, load: &Load, times: usize) {
    for id in cluster.ids() {
        wait_until("new certificates in use", READY_MAX, async || {
            let log = cluster.dir().join(format!("node-{id}.log"));
            let log = fs::read_to_string(log).unwrap();
            log.matches("reloaded certificates").count() >= times
        })
        .await;
    }
    let goal = load.acknowledged() + WRITES_BETWEEN;
    wait_until("writes", READY_MAX, async || load.acknowledged() >= goal).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_then_the_ca_are_replaced_while_clients_write() {
    let office = Office::new();
    let cluster = Cluster::start_secure(3, |id, dir| office.certify(id, dir)).await;
    let old_client = tempfile::tempdir().unwrap();
    office.certify(0, old_client.path());
    let load = Load::start((0..WRITERS).map(|_| cluster.client()).collect(), "secure/");
    let all = [0, 1, 2, 3].map(|id| certs(&cluster, id));

    office.cert("create-node 127.0.0.1 localhost --overwrite");
    for (id, dir) in (0..).zip(&all) {
        office.certify(id, dir);
    }
    taken_up(&cluster, &load, 1).await;

    // Add a new CA, reissue the certificates with it, then drop the old CA.
    office.cert("create-ca --add");
    for dir in &all {
        office.hand_out(&["ca.crt"], dir);
    }
    taken_up(&cluster, &load, 2).await;
    office.cert("create-node 127.0.0.1 localhost --overwrite");
    office.cert("create-client alice --overwrite");
    for (id, dir) in (0..).zip(&all) {
        office.certify(id, dir);
    }
    taken_up(&cluster, &load, 3).await;
    office.cert("drop-old-ca");
    for dir in &all {
        office.hand_out(&["ca.crt"], dir);
    }
    taken_up(&cluster, &load, 4).await;

    let writes = load.end().await;
    let mut attempts = writes.values().flatten();
    assert!(attempts.all(|attempt| attempt.told == Told::Acknowledged));
    // The old client trusts the new CA, but its own certificate is no longer trusted.
    office.hand_out(&["ca.crt"], old_client.path());
    let old = old_client.path().to_str().unwrap();
    let line = ["get", "ready", "--certs-dir", old, "--timeout", "500ms"];
    let refused = cluster.run(&line).await;
    assert_eq!(refused.code, 5, "{refused:?}");
    assert!(
        refused.stderr.contains("does not trust the CA"),
        "{refused:?}"
    );
}

#[tokio::test]
async fn files_that_do_not_fit_leave_the_last_ones_in_use() {
    let office = Office::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| office.certify(id, dir)).await;
    let path = certs(&cluster, 1).join("node.crt");
    let whole = fs::read(&path).unwrap();
    fs::write(&path, &whole[..whole.len() / 2]).unwrap();
    cluster.node(1).signal("HUP");
    let log = async |cluster: &mut Cluster, text: &str| {
        wait_until(text, READY_MAX, async || {
            cluster.node(1).log_end().contains(text)
        })
        .await;
    };
    log(&mut cluster, "node.crt is truncated: it ends in the middle").await;
    cluster.expect(0, &["put", "k", "v"]).await;
    fs::write(&path, &whole).unwrap();
    cluster.node(1).signal("HUP");
    log(&mut cluster, "certificates are unchanged").await;

    let metrics = cluster.expect(0, &["metrics", "--output", "json"]).await;
    let ends = &metrics.json()["metrics"];
    for file in ["ca.crt", "node.crt"] {
        let name = format!("quorate_certificate_expiry_timestamp_seconds{{file=\"{file}\"}}");
        assert!(ends[&name].as_f64().unwrap() > 1.7e9, "{ends}");
    }
}

/// Opens a peer protocol stream to node 1 as node 2.
async fn speak_as_peer(cluster: &mut Cluster, dir: &Path) -> Result<(), Status> {
    let credentials = Credentials::open(dir, Holder::AnyUser).unwrap();
    let connector = Connector::to_servers(credentials, READY_MAX);
    let address = format!("http://{}", cluster.node(1).listen);
    let endpoint = Endpoint::from_shared(address).unwrap();
    let channel = endpoint.connect_with_connector(connector).await.unwrap();
    let mut request = Request::new(futures::stream::pending::<Frame>());
    let headers = [
        ("quorate-from", "2"),
        ("quorate-to", "1"),
        ("quorate-cluster", "test"),
        ("quorate-class", "bulk"),
    ];
    for (name, value) in headers {
        request.metadata_mut().insert(name, value.parse().unwrap());
    }
    PeerClient::new(channel).exchange(request).await?;
    Ok(())
}

#[tokio::test]
async fn only_nodes_speak_the_protocol_of_peers() {
    let office = Office::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| office.certify(id, dir)).await;
    let (client, node) = (certs(&cluster, 0), certs(&cluster, 1));
    let refused = speak_as_peer(&mut cluster, &client).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(
        refused.message().contains("only nodes may call"),
        "{refused}"
    );
    speak_as_peer(&mut cluster, &node).await.unwrap();
}

#[tokio::test]
async fn each_mistake_of_a_client_is_named_with_the_way_out() {
    let office = Office::new();
    let secure = Cluster::start_secure(1, |id, dir| office.certify(id, dir)).await;
    let endpoint = secure.endpoints().remove(0);
    let port = endpoint.rsplit(':').next().unwrap().to_owned();
    let other = Office::new();
    let ask = async |endpoint: &str, dir: Option<&Path>| -> Ran {
        let mut command = program();
        command.args([
            "put",
            "k",
            "v",
            "--timeout",
            "500ms",
            "--endpoints",
            endpoint,
        ]);
        command.args(dir.map(|dir| format!("--certs-dir={}", dir.display())));
        finish(command, b"").await
    };
    let check = |ran: Ran, code: i32, words: &[&str]| {
        let all = words.iter().all(|word| ran.stderr.contains(word));
        assert!(ran.code == code && all, "{ran:?} is not {code}, {words:?}");
    };
    let ours = office.0.path();
    check(ask(&endpoint, Some(ours)).await, 0, &[]);
    check(
        ask(&format!("https://localhost:{port}"), Some(ours)).await,
        0,
        &[],
    );
    let words = ["this port speaks TLS", "--certs-dir"];
    check(ask(&endpoint, None).await, 1, &words);
    let words = [
        "not signed by any CA in ca.crt",
        "copy ca.crt from the cluster",
    ];
    check(ask(&endpoint, Some(other.0.path())).await, 5, &words);
    let words = ["is valid for 127.0.0.1, localhost, not for ::ffff:127.0.0.1"];
    let mapped = format!("[::ffff:127.0.0.1]:{port}");
    check(ask(&mapped, Some(ours)).await, 5, &words);
    let missing = office.path("none");
    check(
        ask(&endpoint, Some(&missing)).await,
        3,
        &["does not exist", "create-ca"],
    );
    drop(secure);

    let plain = Cluster::start(1).await;
    let words = ["does not speak TLS", "without certificates"];
    check(ask(&plain.endpoints()[0], Some(ours)).await, 5, &words);
    let clear = format!("http://{}", plain.endpoints()[0]);
    check(ask(&clear, Some(ours)).await, 0, &[]);
}

#[tokio::test]
async fn an_expired_certificate_is_named() {
    let office = Office::new();
    office.cert("create-node 127.0.0.1 --valid-for 6s --overwrite");
    let cluster = Cluster::start_secure(1, |id, dir| office.certify(id, dir)).await;
    wait_until("the certificate to expire", READY_MAX, async || {
        let ran = cluster.run(&["get", "ready", "--timeout", "500ms"]).await;
        let text = "the certificate of 127.0.0.1 has expired, at";
        ran.code == 5 && ran.stderr.contains(text) && ran.stderr.contains("create-node")
    })
    .await;
}

#[tokio::test]
async fn a_node_does_not_start_with_a_key_that_others_can_read() {
    let office = Office::new();
    let key = office.path("node.key");
    let folder = tempfile::tempdir().unwrap();
    let start = async || {
        let mut command = program();
        command.args(["server", "--id=1", "--listen=127.0.0.1:0"]);
        command.arg(format!("--dir={}", folder.path().display()));
        command.arg(format!("--certs-dir={}", office.0.path().display()));
        let running = finish(command, b"");
        tokio::time::timeout(Duration::from_secs(10), running)
            .await
            .expect("the node must refuse to start")
    };
    fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
    let refused = start().await;
    assert_eq!(refused.code, 1, "{refused:?}");
    let words = [
        "node.key is readable by other users",
        "mode 0644",
        "hint: chmod 6",
    ];
    assert!(
        words.iter().all(|word| refused.stderr.contains(word)),
        "{refused:?}"
    );
    fs::remove_file(&key).unwrap();
    let refused = start().await;
    assert_eq!(refused.code, 3, "{refused:?}");
    assert!(
        refused.stderr.contains("node.key does not exist"),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn malformed_and_unfinished_handshakes_are_ended_and_hold_little() {
    let office = Office::new();
    let mut cluster = Cluster::start_secure(1, |id, dir| office.certify(id, dir)).await;
    let before = cluster.node(1).resident_kib();
    let mut dice = Dice::new(1);
    let mut held = Vec::new();
    for address in [cluster.node(1).listen, cluster.node(1).http].repeat(150) {
        // A ClientHello record with random length fields, followed by too few or too many bytes.
        let [one, other, ..] = dice.any().to_be_bytes();
        let mut bytes = vec![22, 3, 1, one % 80, other, 1, other % 2, one, other, 3, 3];
        bytes.extend((0..20_000).map(|_| dice.any() as u8));
        bytes.truncate(1 << dice.below(16));
        let mut socket = TcpStream::connect(address).await.unwrap();
        // The node may have closed the connection.
        let _ = socket.write_all(&bytes).await;
        held.push(socket);
    }
    cluster.expect(0, &["put", "k", "v"]).await;
    let after = cluster.node(1).resident_kib();
    assert!(after < before + (100 << 10), "{before} to {after} KiB");
    for mut socket in held {
        let ended = tokio::time::timeout(3 * READY_MAX, socket.read_to_end(&mut Vec::new())).await;
        assert!(ended.is_ok(), "the node did not close the connection");
    }
}
