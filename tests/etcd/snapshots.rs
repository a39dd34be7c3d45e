//! A snapshot saved through the etcd API restores into an etcd with the same keys, revisions and
//! leases. In the other direction, Quorate imports a snapshot or a running etcd.

use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest,
    RangeResponse, SnapshotRequest,
};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::servers::{
    ETCD_3_4, ETCD_3_5, Etcd, connect, find, start_etcd, start_etcd_from, start_quorate,
};
use crate::harness::{READY_TIMEOUT, free_address, retry, signal};
use crate::http::post;

const ROWS: usize = 300;
const LEASE: i64 = 0x7e57;

async fn fill(server: &str) {
    let mut leases = LeaseClient::connect(server.to_owned()).await.unwrap();
    let grant = LeaseGrantRequest { ttl: 600, id: LEASE };
    leases.lease_grant(grant).await.unwrap();
    let mut client = connect(server).await;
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
    let delete =
        DeleteRangeRequest { key: Bytes::from_static(b"key/7"), ..DeleteRangeRequest::default() };
    client.delete_range(delete).await.unwrap();
}

async fn read_all(server: &str) -> RangeResponse {
    let request = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    let attempt = async || connect(server).await.range(request.clone()).await;
    retry("a response", READY_TIMEOUT, attempt).await.into_inner()
}

async fn save(server: &str, to: &Path) {
    save_as(server, None, to).await;
}

/// Saves a snapshot, with an authentication token if there is one.
async fn save_as(server: &str, token: Option<&str>, to: &Path) {
    let mut request = tonic::Request::new(SnapshotRequest {});
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.parse().unwrap());
    }
    let client = MaintenanceClient::connect(server.to_owned()).await;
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
    let quorate = start_quorate(1).await;
    fill(&quorate.etcd[0]).await;
    let before = read_all(&quorate.etcd[0]).await;
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy.db");
    save(&quorate.etcd[0], &copy).await;

    assert_same_contents(&restore_into_etcd(&copy).await.endpoint, &before).await;
}

async fn restore_into_etcd(copy: &Path) -> Etcd {
    let etcdutl = find("etcdutl", "QUORATE_ETCDUTL", ETCD_3_5);
    start_etcd_from(ETCD_3_5, |data| {
        let restore = Command::new(etcdutl)
            .args(["snapshot", "restore"])
            .arg(copy)
            .arg("--data-dir")
            .arg(data)
            .output()
            .unwrap();
        assert!(restore.status.success(), "{restore:?}");
    })
    .await
}

async fn assert_same_contents(restored: &str, before: &RangeResponse) {
    let after = read_all(restored).await;
    assert!(after.kvs == before.kvs);
    let revision = |response: &RangeResponse| response.header.as_ref().unwrap().revision;
    assert_eq!(revision(&after), revision(before));
    let mut leases = LeaseClient::connect(restored.to_owned()).await.unwrap();
    let ttl_request = LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = leases.lease_time_to_live(ttl_request).await.unwrap().into_inner();
    let with_lease = before.kvs.iter().filter(|row| row.lease == LEASE).count();
    assert_eq!((lease.granted_ttl, lease.keys.len()), (600, with_lease));
}

/// Puts a key and returns the revision of the write.
async fn put(server: &str, key: String) -> i64 {
    let put = PutRequest { key: key.into(), ..PutRequest::default() };
    let response = connect(server).await.put(put).await.unwrap();
    response.into_inner().header.unwrap().revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn import_continues_revisions_and_restore_skips_ahead() {
    import_snapshot(&start_quorate(1).await.etcd[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_snapshot_of_etcd_is_imported() {
    import_snapshot(&start_etcd(ETCD_3_4).await.endpoint).await;
}

/// Writes a zip archive with one file, reusing the Deflate stream, CRC and size from gzip's output.
fn zip(path: &str) -> String {
    let gzip = Command::new("gzip").args(["-n", "-c", path]).output().unwrap().stdout;
    let (packed, trailer) = gzip[10..].split_at(gzip.len() - 18);
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_le_bytes();
    let (start, name_length) = ([20, 0, 0, 0, 8, 0, 0, 0, 0, 0], [1, 0, 0, 0]);
    let header = [&start[..], &trailer[..4], &length(packed), &trailer[4..], &name_length].concat();
    let local = [&b"PK\x03\x04"[..], &header, b"s", packed].concat();
    let central = [&b"PK\x01\x02\x14\0"[..], &header, &[0; 14], b"s"].concat();
    let end = [&b"PK\x05\x06\0\0\0\0\x01\0\x01\0"[..], &length(&central), &length(&local), &[0; 2]]
        .concat();
    let archive = format!("{path}.zip");
    std::fs::write(&archive, [local, central, end].concat()).unwrap();
    archive
}

async fn import_snapshot(source: &str) {
    read_all(source).await;
    fill(source).await;
    let (target, dir) = (start_quorate(1).await, tempfile::tempdir().unwrap());
    let [copy, truncated, backups] =
        ["copy.db", "cut.db", "backups"].map(|name| dir.path().join(name).display().to_string());
    save(source, copy.as_ref()).await;
    std::fs::write(&truncated, &std::fs::read(&copy).unwrap()[..100_000]).unwrap();
    target.expect(7, &["import", &truncated]).await;
    // A member's own database has no checksum, so only its pages show that it is truncated.
    let (whole, bare) = (std::fs::read(&copy).unwrap(), format!("{copy}.bare"));
    std::fs::write(&bare, &whole[..32 << 10]).unwrap();
    target.expect(7, &["import", &bare, "--skip-hash-check"]).await;
    std::fs::write(&bare, &whole[..whole.len() - 32]).unwrap();
    target.expect(2, &["import", &bare]).await;
    let other = ["import", &bare, "--skip-hash-check", "--keyspace", "other"];
    target.expect(0, &other).await;
    target.expect_stderr(2, &["import", &zip(&bare)], "bare.zip lacks the checksum").await;
    target.expect(0, &["import", &zip(&copy), "--keyspace", "zipped"]).await;
    target.expect(0, &["import", &copy]).await;
    target.expect(4, &["import", &copy]).await;
    let before = read_all(source).await;
    assert_same_contents(&target.etcd[0], &before).await;

    target.expect(0, &["backup", "create", &backups]).await;
    let ghost = put(&target.etcd[0], "ghost".into()).await;
    assert_eq!(ghost, put(source, "ghost".into()).await);
    let restored = start_quorate(1).await;
    restored.expect(0, &["backup", "restore", &backups]).await;
    assert!(read_all(&restored.etcd[0]).await.kvs == before.kvs);
    assert!(put(&restored.etcd[0], "new".into()).await > ghost);
    let read = RangeRequest { key: "ghost".into(), revision: ghost, ..RangeRequest::default() };
    let refused = connect(&restored.etcd[0]).await.range(read).await.unwrap_err();
    assert!(refused.message().contains("compacted"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_store_is_followed_until_the_switch() {
    follow_until_switch(&start_quorate(1).await.etcd[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn a_running_etcd_is_followed_until_the_switch() {
    follow_until_switch(&start_etcd(ETCD_3_4).await.endpoint).await;
}

async fn follow_until_switch(source: &str) {
    read_all(source).await;
    fill(source).await;
    let target = start_quorate(1).await;
    // The first member is down.
    let down = free_address();
    let mut import =
        target.command(&format!("import --from-etcd {down},{source} --switch-after 1m"));
    let mut import = import.stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr_lines = BufReader::new(import.stderr.take().unwrap()).lines();
    for index in 0..100 {
        put(source, format!("key/{}", index * 5)).await;
        if index == 50 {
            let first = stderr_lines.next_line().await.unwrap().unwrap();
            assert!(first.starts_with("caught up"), "{first}");
        }
    }
    let delete = DeleteRangeRequest {
        key: "key/1".into(),
        range_end: "key/2".into(),
        ..DeleteRangeRequest::default()
    };
    connect(source).await.delete_range(delete).await.unwrap();
    signal(import.id().unwrap(), "TERM");
    assert!(import.wait().await.unwrap().success(), "{:?}", stderr_lines.next_line().await);
    assert_same_contents(&target.etcd[0], &read_all(source).await).await;
}

/// Enables authentication for `root` and for `reader`, who may read all keys. Their password is `p`.
async fn enable_auth(server: &str) {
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
        let response = post(server, &format!("/v3/auth/{path}"), body).await.text();
        assert!(response.contains("header"), "{path}: {response}");
    }
}

async fn log_in(server: &str, user: &str) -> String {
    let body = format!(r#"{{"name":"{user}","password":"p"}}"#);
    let response = post(server, "/v3/auth/authenticate", &body).await;
    response.json()["token"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn authentication_is_used_by_imports_and_kept_in_snapshots() {
    let (quorate, target) = (start_quorate(1).await, start_quorate(1).await);
    let source = &*quorate.etcd[0];
    read_all(source).await;
    put(source, "key".into()).await;
    let before = read_all(source).await;
    enable_auth(source).await;
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password").display().to_string();
    let anonymous = format!("import --from-etcd {source} --switch-after 10ms");
    target.expect_failure(&anonymous, "--etcd-user").await;
    let login = format!("{anonymous} --etcd-user root --etcd-password-file {password}");
    for (text, code) in [("wrong", 1), ("\u{feff}p\r\n", 2)] {
        std::fs::write(&password, text).unwrap();
        target.expect(code, &login).await;
    }
    target.expect(0, &format!("{login} --without-access-control")).await;
    assert!(read_all(&target.etcd[0]).await.kvs == before.kvs);

    let copy = dir.path().join("copy.db");
    for (user, lists_users) in [("root", true), ("reader", false)] {
        save_as(source, Some(&log_in(source, user).await), &copy).await;
        let bytes = std::fs::read(&copy).unwrap();
        let has = |part: &[u8]| bytes.windows(part.len()).any(|found| found == part);
        assert!(has(b"authEnabled\x01") && !has(b"argon2"), "{user}");
        assert_eq!(has(b"read-all"), lists_users, "{user}");
    }
    let import = format!("import {} --keyspace copy", copy.display());
    target.expect_stderr(2, &import, "--without-access-control").await;
    target.expect(0, &format!("{import} --without-access-control")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn etcd_restored_from_a_snapshot_requires_authentication() {
    let (quorate, dir) = (start_quorate(1).await, tempfile::tempdir().unwrap());
    read_all(&quorate.etcd[0]).await;
    enable_auth(&quorate.etcd[0]).await;
    let copy = dir.path().join("copy.db");
    save_as(&quorate.etcd[0], Some(&log_in(&quorate.etcd[0], "root").await), &copy).await;
    let restored = restore_into_etcd(&copy).await;
    let refused = retry("a definite response", READY_TIMEOUT, async || {
        let mut client = connect(&restored.endpoint).await;
        let request = RangeRequest { key: "key".into(), ..RangeRequest::default() };
        match client.range(request).await.unwrap_err() {
            refused if refused.code() == tonic::Code::Unavailable => Err(refused),
            refused => Ok(refused),
        }
    })
    .await;
    assert!(refused.message().contains("user name is empty"), "{refused}");
}
