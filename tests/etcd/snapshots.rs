//! A snapshot saved through the etcd API restores into an etcd with the same keys, revisions and
//! leases. In the other direction, Quorate imports a snapshot or a running etcd.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    RangeResponse, SnapshotRequest,
};

use super::raw_http::send;
use super::servers::{ETCD_3_4, ETCD_3_5, Server, find, start_etcd, start_etcd_from, start_nodes};
use super::streamed::connect;

/// Maximum time for a store to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);
const ROWS: usize = 300;
const LEASE: i64 = 0x7e57;

async fn fill(server: &Server) {
    let endpoint = server.endpoints[0].clone();
    let mut leases = LeaseClient::connect(endpoint.clone()).await.unwrap();
    let grant = LeaseGrantRequest {
        ttl: 600,
        id: LEASE,
    };
    leases.lease_grant(grant).await.unwrap();
    let mut client = connect(&endpoint).await;
    for index in 0..ROWS {
        let put = PutRequest {
            // Write the keys out of order, and some of them twice.
            key: Bytes::from(format!("key/{}", index * 7 % 251)),
            value: vec![index as u8; index * index % 9_000].into(),
            lease: if index % 5 == 0 { LEASE } else { 0 },
            ..PutRequest::default()
        };
        client.put(put).await.unwrap();
    }
    let delete = DeleteRangeRequest {
        key: Bytes::from_static(b"key/7"),
        ..DeleteRangeRequest::default()
    };
    client.delete_range(delete).await.unwrap();
}

async fn read_all(server: &Server) -> RangeResponse {
    let request = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    let started = Instant::now();
    loop {
        let mut client = connect(&server.endpoints[0]).await;
        match client.range(request.clone()).await {
            Ok(response) => return response.into_inner(),
            Err(error) => assert!(started.elapsed() < READY_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn save(server: &Server, to: &Path) {
    save_as(server, None, to).await;
}

/// Saves a snapshot, with an authentication token if there is one.
async fn save_as(server: &Server, token: Option<&str>, to: &Path) {
    let mut request = tonic::Request::new(SnapshotRequest {});
    if let Some(token) = token {
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
    }
    let client = MaintenanceClient::connect(server.endpoints[0].clone()).await;
    let stream = client.unwrap().snapshot(request).await;
    let (mut stream, mut copy) = (stream.unwrap().into_inner(), Vec::new());
    while let Some(part) = stream.message().await.unwrap() {
        copy.extend(part.blob);
    }
    std::fs::write(to, copy).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn etcd_restores_a_quorate_snapshot() {
    let quorate = start_nodes(1);
    fill(&quorate).await;
    let before = read_all(&quorate).await;
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy.db");
    save(&quorate, &copy).await;

    assert_same_contents(&restore_into_etcd(&copy), &before).await;
}

fn restore_into_etcd(copy: &Path) -> Server {
    let etcd = find("etcd", "QUORATE_ETCD", ETCD_3_5);
    let etcdutl = find("etcdutl", "QUORATE_ETCDUTL", ETCD_3_5);
    start_etcd_from(&etcd, |data| {
        let restore = Command::new(etcdutl)
            .args(["snapshot", "restore"])
            .arg(copy)
            .arg("--data-dir")
            .arg(data)
            .output()
            .unwrap();
        assert!(restore.status.success(), "{restore:?}");
    })
}

async fn assert_same_contents(restored: &Server, before: &RangeResponse) {
    let after = read_all(restored).await;
    assert!(after.kvs == before.kvs);
    let revision = |response: &RangeResponse| response.header.as_ref().unwrap().revision;
    assert_eq!(revision(&after), revision(before));
    let mut leases = LeaseClient::connect(restored.endpoints[0].clone())
        .await
        .unwrap();
    let ttl_request = LeaseTimeToLiveRequest {
        id: LEASE,
        keys: true,
    };
    let lease = leases
        .lease_time_to_live(ttl_request)
        .await
        .unwrap()
        .into_inner();
    let with_lease = before.kvs.iter().filter(|row| row.lease == LEASE).count();
    assert_eq!((lease.granted_ttl, lease.keys.len()), (600, with_lease));
}

fn quorate(server: &Server, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command
        .env("QUORATE_ENDPOINTS", &server.native_endpoints[0])
        .args(arguments);
    command
}

fn expect_exit_code(code: i32, server: &Server, arguments: &[&str]) {
    let output = quorate(server, arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

fn real_etcd() -> Server {
    start_etcd(&find("etcd", "QUORATE_ETCD", ETCD_3_4))
}

/// Waits until the source of an import serves, and fills it.
async fn filled(source: Server) -> Server {
    read_all(&source).await;
    fill(&source).await;
    source
}

/// Puts a key and returns the revision of the write.
async fn put(server: &Server, key: String) -> i64 {
    let put = PutRequest {
        key: key.into(),
        ..PutRequest::default()
    };
    let response = connect(&server.endpoints[0]).await.put(put).await.unwrap();
    response.into_inner().header.unwrap().revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_continues_revisions_and_restore_skips_ahead() {
    import_snapshot(start_nodes(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_snapshot_of_etcd_is_imported() {
    import_snapshot(real_etcd()).await;
}

async fn import_snapshot(source: Server) {
    let (source, target, dir) = (
        filled(source).await,
        start_nodes(1),
        tempfile::tempdir().unwrap(),
    );
    let [copy, truncated, backups] =
        ["copy.db", "cut.db", "backups"].map(|name| dir.path().join(name).display().to_string());
    save(&source, copy.as_ref()).await;
    std::fs::write(&truncated, &std::fs::read(&copy).unwrap()[..100_000]).unwrap();
    expect_exit_code(7, &target, &["import", &truncated]);
    // A member's own database has no checksum, so only its pages show that it is truncated.
    let (whole, bare) = (std::fs::read(&copy).unwrap(), format!("{copy}.bare"));
    std::fs::write(&bare, &whole[..32 << 10]).unwrap();
    expect_exit_code(7, &target, &["import", &bare, "--skip-hash-check"]);
    std::fs::write(&bare, &whole[..whole.len() - 32]).unwrap();
    expect_exit_code(2, &target, &["import", &bare]);
    let other = ["import", &bare, "--skip-hash-check", "--keyspace", "other"];
    expect_exit_code(0, &target, &other);
    expect_exit_code(0, &target, &["import", &copy]);
    expect_exit_code(4, &target, &["import", &copy]);
    let before = read_all(&source).await;
    assert_same_contents(&target, &before).await;

    expect_exit_code(0, &target, &["backup", "create", &backups]);
    let ghost = put(&target, "ghost".into()).await;
    assert_eq!(ghost, put(&source, "ghost".into()).await);
    let restored = start_nodes(1);
    expect_exit_code(0, &restored, &["backup", "restore", &backups]);
    assert!(read_all(&restored).await.kvs == before.kvs);
    assert!(put(&restored, "new".into()).await > ghost);
    let read = RangeRequest {
        key: "ghost".into(),
        revision: ghost,
        ..RangeRequest::default()
    };
    let refused = connect(&restored.endpoints[0])
        .await
        .range(read)
        .await
        .unwrap_err();
    assert!(refused.message().contains("compacted"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_store_is_followed_until_the_switch() {
    follow_until_switch(start_nodes(1)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_running_etcd_is_followed_until_the_switch() {
    follow_until_switch(real_etcd()).await;
}

async fn follow_until_switch(source: Server) {
    let (source, target) = (filled(source).await, start_nodes(1));
    let mut import = quorate(
        &target,
        &[
            "import",
            "--from-etcd",
            // The first member is down.
            &format!("{},{}", crate::harness::free_address(), source.endpoints[0]),
            "--switch-after",
            "1m",
        ],
    )
    .stderr(Stdio::piped())
    .spawn()
    .unwrap();
    let mut stderr_lines = BufReader::new(import.stderr.take().unwrap()).lines();
    for index in 0..100 {
        put(&source, format!("key/{}", index * 5)).await;
        if index == 50 {
            let first = stderr_lines.next().unwrap().unwrap();
            assert!(first.starts_with("caught up"), "{first}");
        }
    }
    let delete = DeleteRangeRequest {
        key: "key/1".into(),
        range_end: "key/2".into(),
        ..DeleteRangeRequest::default()
    };
    connect(&source.endpoints[0])
        .await
        .delete_range(delete)
        .await
        .unwrap();
    crate::harness::signal(import.id(), "TERM");
    assert!(
        import.wait().unwrap().success(),
        "{:?}",
        stderr_lines.next()
    );
    assert_same_contents(&target, &read_all(&source).await).await;
}

fn post(server: &Server, path: &str, body: &str) -> String {
    let response = send(
        &server.endpoints[0],
        &format!("POST /v3/{path}\nAccept: */*"),
        body,
    );
    response.unwrap().text().unwrap()
}

/// Enables authentication for `root` and for `reader`, who may read all keys. Their password is `p`.
fn enable_auth(server: &Server) {
    let all = r#"{"name":"read-all","perm":{"permType":"READ","key":"AA==","range_end":"AA=="}}"#;
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"p"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("user/add", r#"{"name":"reader","password":"p"}"#),
        ("role/add", r#"{"name":"read-all"}"#),
        ("role/grant", all),
        ("user/grant", r#"{"user":"reader","role":"read-all"}"#),
        ("enable", "{}"),
    ] {
        let response = post(server, &format!("auth/{path}"), body);
        assert!(response.contains("header"), "{path}: {response}");
    }
}

fn log_in(server: &Server, user: &str) -> String {
    let body = format!(r#"{{"name":"{user}","password":"p"}}"#);
    let response = post(server, "auth/authenticate", &body);
    let response: serde_json::Value = serde_json::from_str(&response).unwrap();
    response["token"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_is_used_by_imports_and_kept_in_snapshots() {
    let (source, target) = (start_nodes(1), start_nodes(1));
    read_all(&source).await;
    put(&source, "key".into()).await;
    let before = read_all(&source).await;
    enable_auth(&source);
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password").display().to_string();
    let anonymous = [
        "import",
        "--from-etcd",
        &source.endpoints[0],
        "--switch-after",
        "10ms",
    ];
    let refused = quorate(&target, &anonymous).output().unwrap();
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("--etcd-user"),
        "{refused:?}"
    );
    let login = ["--etcd-user", "root", "--etcd-password-file", &password];
    for (text, code) in [("wrong", 1), ("\u{feff}p\r\n", 0)] {
        std::fs::write(&password, text).unwrap();
        expect_exit_code(code, &target, &[&anonymous[..], &login].concat());
    }
    assert!(read_all(&target).await.kvs == before.kvs);

    let copy = dir.path().join("copy.db");
    for (user, lists_users) in [("root", true), ("reader", false)] {
        save_as(&source, Some(&log_in(&source, user)), &copy).await;
        let bytes = std::fs::read(&copy).unwrap();
        let has = |part: &[u8]| bytes.windows(part.len()).any(|found| found == part);
        assert!(has(b"authEnabled\x01") && !has(b"argon2"), "{user}");
        assert_eq!(has(b"read-all"), lists_users, "{user}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn etcd_restored_from_a_snapshot_requires_authentication() {
    let (quorate, dir) = (start_nodes(1), tempfile::tempdir().unwrap());
    read_all(&quorate).await;
    enable_auth(&quorate);
    let copy = dir.path().join("copy.db");
    save_as(&quorate, Some(&log_in(&quorate, "root")), &copy).await;
    let restored = restore_into_etcd(&copy);
    let started = Instant::now();
    let refused = loop {
        let mut client = connect(&restored.endpoints[0]).await;
        let request = RangeRequest {
            key: "key".into(),
            ..RangeRequest::default()
        };
        let refused = client.range(request).await.unwrap_err();
        if refused.code() != tonic::Code::Unavailable || started.elapsed() > READY_TIMEOUT {
            break refused;
        }
        tokio::time::sleep(POLL).await;
    };
    assert!(
        refused.message().contains("user name is empty"),
        "{refused}"
    );
}
