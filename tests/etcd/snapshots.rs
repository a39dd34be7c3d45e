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
    let client = MaintenanceClient::connect(server.endpoints[0].clone()).await;
    let stream = client.unwrap().snapshot(SnapshotRequest {}).await;
    let (mut stream, mut copy) = (stream.unwrap().into_inner(), Vec::new());
    while let Some(part) = stream.message().await.unwrap() {
        copy.extend(part.blob);
    }
    std::fs::write(to, copy).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn etcd_restores_a_quorate_snapshot() {
    let etcd = find("etcd", "QUORATE_ETCD", ETCD_3_5);
    let etcdutl = find("etcdutl", "QUORATE_ETCDUTL", ETCD_3_5);
    let quorate = start_nodes(1);
    fill(&quorate).await;
    let before = read_all(&quorate).await;
    let dir = tempfile::tempdir().unwrap();
    let copy = dir.path().join("copy.db");
    save(&quorate, &copy).await;

    let restored = start_etcd_from(&etcd, |data| {
        let restore = Command::new(etcdutl)
            .args(["snapshot", "restore"])
            .arg(&copy)
            .arg("--data-dir")
            .arg(data)
            .output()
            .unwrap();
        assert!(restore.status.success(), "{restore:?}");
    });
    assert_same_contents(&restored, &before).await;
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
            &source.endpoints[0],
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
