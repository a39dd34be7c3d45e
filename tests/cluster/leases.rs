//! Lease, lock and election commands: output, expiry and rejected input.

use std::process::Stdio;
use std::time::{Duration, Instant};

use quorate_client::{ClientOptions, Operation, Txn, WriteOptions};
use quorate_proto::v1::LeaseKeepAliveRequest;
use quorate_proto::v1::lease_client::LeaseClient;
use quorate_types::{LeaseId, Reason};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;

use crate::cli::{BINARY, CommandOutput};
use crate::harness::{Cluster, client_options};

/// Far longer than the promised two seconds, because the machine may be busy.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn lease_lock_and_election_commands_work() {
    let cluster = Cluster::start(1).await;
    let create = "keyspace create jobs --mode strong";
    cluster.expect(0, create).await;
    check_grant_and_revoke(&cluster).await;
    refused(&cluster).await;
    check_expiry(&cluster).await;
    check_locks(&cluster).await;
    check_elections(&cluster).await;
}

async fn check_grant_and_revoke(cluster: &Cluster) {
    let jobs = cluster.keyspace("jobs");
    let id = jobs.expect(0, "lease grant 60").await;
    let id = id.text();
    assert_eq!(id.len(), 16, "{id}");
    for key in ["a", "b", "free"] {
        jobs.expect(0, &["put", key, "v", "--lease", &id]).await;
    }
    jobs.expect(0, "put free v").await;
    jobs.expect(4, &["cas", "a", "v", "--absent", "--lease", &id]).await;
    jobs.expect(0, &["cas", "c", "v", "--absent", "--lease", &id]).await;
    check_leases_in_transactions(cluster, &id).await;
    check_keep_alive_stream(cluster, &id).await;
    let renewed = jobs.expect(0, &["lease", "keep-alive", "--once", &id]).await;
    assert_eq!(renewed.text(), "1m");
    let shown = jobs.expect(0, &["lease", "show", &id, "--keys", "-o", "json"]).await;
    let shown = shown.json();
    assert_eq!(shown["ttl_ms"], 60_000);
    assert_eq!(shown["keys"].as_array().unwrap().len(), 3, "{shown}");
    assert_eq!(jobs.expect(0, &["lease", "revoke", &id]).await.text(), "3");
    for key in ["a", "b", "c"] {
        jobs.expect(3, &["get", key]).await;
    }
    jobs.expect(0, "get free").await;
    for command in ["revoke", "show", "keep-alive"] {
        jobs.expect_stderr(3, &["lease", command, &id], &id).await;
    }
    jobs.expect_stderr(3, &["put", "k", "v", "--lease", &id], "quorate lease grant").await;
}

/// A transaction attaches either all of its puts to their leases, or none.
async fn check_leases_in_transactions(cluster: &Cluster, id: &str) {
    let client =
        cluster.client_with(ClientOptions { keyspace: "jobs".to_owned(), ..client_options() });
    let lease: LeaseId = id.parse().unwrap();
    let put = |key: &'static str, lease| Operation::Put {
        key: key.into(),
        value: "v".into(),
        ttl: None,
        lease: Some(lease),
    };
    let txn = Txn::default().then(put("t", lease)).then(put("u", LeaseId(7)));
    let refused = client.txn(txn, WriteOptions::default()).await.unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::LeaseNotFound), "{refused}");
    assert!(client.get("t").await.unwrap().entry.is_none());
    let txn = Txn::default().then(put("t", lease)).then(put("u", lease));
    client.txn(txn, WriteOptions::default()).await.unwrap();
    let shown = client.lease(lease, true).await.unwrap();
    assert!(shown.keys.contains(&"t".into()), "{shown:?}");
    client.delete("t").await.unwrap();
    client.delete("u").await.unwrap();
}

/// Renews leases as a client in another language would: several on one stream, one of them unknown.
async fn check_keep_alive_stream(cluster: &Cluster, id: &str) {
    let id: LeaseId = id.parse().unwrap();
    let address = format!("http://{}", cluster.endpoints()[0]);
    let mut client = LeaseClient::connect(address).await.unwrap();
    let request =
        |ids: &[u64]| LeaseKeepAliveRequest { keyspace: "jobs".to_owned(), ids: ids.to_vec() };
    let (sender, requests) = tokio::sync::mpsc::channel(4);
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let mut responses = client.keep_alive(requests).await.unwrap().into_inner();
    for _ in 0..3 {
        sender.send(request(&[id.0, 0xdead])).await.unwrap();
        let response = tokio::time::timeout(WAIT_TIMEOUT, responses.message()).await;
        let response = response.unwrap().unwrap().unwrap();
        let ttls: Vec<_> = response.kept.iter().map(|lease| (lease.id, lease.ttl_ms)).collect();
        assert_eq!(ttls, [(id.0, 60_000), (0xdead, 0)]);
    }
    sender.send(request(&[])).await.unwrap();
    let refused = tokio::time::timeout(WAIT_TIMEOUT, responses.message()).await;
    let refused = refused.unwrap().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
}

async fn refused(cluster: &Cluster) {
    let jobs = cluster.keyspace("jobs");
    for (ttl, expected) in [
        ("0s", "between 1s and 30d"),
        ("999ms", "between 1s and 30d"),
        ("31d", "between 1s and 30d"),
        // A million years.
        ("365000000d", "at most 36500d"),
    ] {
        jobs.expect_stderr(2, &["lease", "grant", "--ttl", ttl], expected).await;
    }
    jobs.expect_stderr(2, "lease grant 31d", "between 1s and 30d").await;
    jobs.expect_stderr(2, "lease grant 1minute", "as in 200ms or 5m").await;
    jobs.expect(2, "lease grant --ttl 5s --id 0").await;
    jobs.expect(0, "lease grant --ttl 30s --id c7").await;
    let again = "lease grant --ttl 30s --id c7";
    jobs.expect_stderr(4, again, "another ID").await;
    // A million years in seconds, the unit that etcdctl uses.
    for seconds in ["0", "31557600000000"] {
        jobs.expect_stderr(2, &["lease", "grant", seconds], "between 1s and 30d").await;
    }
    jobs.expect(2, "lease grant").await;
    jobs.expect(2, "lease grant 5 --ttl 5s").await;
    let loose = "keyspace create loose --mode eventual";
    cluster.expect(0, loose).await;
    let loose = "lease grant --ttl 5s --keyspace loose";
    cluster.expect_stderr(2, loose, "--mode strong").await;
    // `default` is a mixed keyspace, in which only writes through the log can have a lease.
    let id = cluster.expect(0, "lease grant --ttl 30s").await;
    let id = id.text();
    let put = ["put", "held", "v", "--lease", &id];
    let eventual = [&put[..], &["--level", "eventual:one"]].concat();
    cluster.expect_stderr(2, &eventual, "--level linearizable").await;
    cluster.expect(0, &put).await;
    cluster.expect(0, &["lease", "revoke", &id]).await;
    cluster.expect(3, "get held").await;
}

async fn check_expiry(cluster: &Cluster) {
    let jobs = cluster.keyspace("jobs");
    let started = Instant::now();
    let id = jobs.expect(0, "lease grant --ttl 2s").await;
    jobs.expect(0, &["put", "short", "v", "--lease", &id.text()]).await;
    loop {
        let elapsed = started.elapsed();
        let get = "get short --keyspace jobs";
        if cluster.run(get).await.code == 3 {
            break;
        }
        assert!(elapsed < WAIT_TIMEOUT, "the key did not expire");
    }
    assert!(started.elapsed() >= Duration::from_secs(2), "expired early");
}

/// Runs a shell script while holding the lock.
async fn run_with_lock(cluster: &Cluster, code: i32, script: &str) -> CommandOutput {
    let lock = ["lock", "job", "--ttl", "5s", "--wait", "30s"];
    let all = [&lock, &["--keyspace", "jobs", "--", "sh", "-c", script][..]].concat();
    cluster.expect(code, &all).await
}

async fn check_locks(cluster: &Cluster) {
    let jobs = cluster.keyspace("jobs");
    let put = format!("{BINARY} --keyspace jobs put state new --lock \"$QUORATE_LOCK\"");
    let token = run_with_lock(cluster, 0, &format!("{put} >&2; echo $QUORATE_LOCK")).await.text();
    assert!(token.starts_with("job="), "{token}");
    assert_eq!(jobs.expect(0, "get state").await.text(), "new");
    jobs.expect_stderr(4, &["put", "state", "old", "--lock", &token], "no longer has token").await;
    jobs.expect(4, &["delete", "state", "--lock", &token]).await;
    assert_eq!(jobs.expect(0, "get state").await.text(), "new");
    run_with_lock(cluster, 7, "exit 7").await;
    jobs.expect(3, "get job").await;
    let next = run_with_lock(cluster, 0, "echo $QUORATE_LOCK").await.text();
    assert!(token_revision(&next) > token_revision(&token), "{token}, then {next}");
    check_locks_across_ranges(cluster).await;
}

/// With hash partitioning, the lock and the key may be in different ranges.
async fn check_locks_across_ranges(cluster: &Cluster) {
    for (keyspace, flags) in [
        ("wide", &["--mode", "strong"][..]),
        ("mixed-wide", &["--mode", "mixed"]),
        ("limited", &["--quota", "1000000000"]),
    ] {
        let create = ["keyspace", "create", keyspace, "--partitioning", "hash(8)"];
        cluster.expect(0, &[&create[..], flags].concat()).await;
    }
    let put = ["put", "--lock", "job=7", "--keyspace"];
    for keyspace in ["wide", "mixed-wide", "limited"] {
        let puts = format!(
            "for key in a b c d e f g h; do \
             {BINARY} --keyspace {keyspace} put $key new --lock $QUORATE_LOCK || exit 1; done"
        );
        let lock = ["lock", "job", "--keyspace", keyspace, "--", "sh", "-c", &puts];
        cluster.expect(0, &lock).await;
        for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
            let old = [&put[..], &[keyspace, key, "old"]].concat();
            cluster.expect_stderr(4, &old, "no longer has token").await;
            let get = ["get", key, "--keyspace", keyspace];
            assert_eq!(cluster.expect(0, &get).await.text(), "new");
        }
    }
}

fn token_revision(fence: &str) -> u64 {
    fence.rsplit_once('=').unwrap().1.parse().unwrap()
}

/// Starts a candidate in the background and waits for its election. Returns the process and its token.
async fn elected(cluster: &Cluster, candidate: &str) -> (Child, String) {
    let mut command = cluster.command(&format!("elect chief {candidate} --ttl 2s --keyspace jobs"));
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let elected = tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await;
    let token = elected.unwrap().unwrap().unwrap();
    (child, token)
}

async fn check_elections(cluster: &Cluster) {
    let jobs = cluster.keyspace("jobs");
    let (mut first, token) = elected(cluster, "first").await;
    assert_eq!(jobs.expect(0, "get chief").await.text(), "first");
    jobs.expect(0, &["put", "plan", "1", "--lock", &token]).await;
    let other = "elect chief other --wait 0s";
    jobs.expect_stderr(4, other, "held by another").await;
    // The killed process cannot revoke its lease, so the lease has to expire.
    first.kill().await.unwrap();
    let (second, next) = elected(cluster, "second").await;
    assert!(token_revision(&next) > token_revision(&token));
    jobs.expect(4, &["put", "plan", "stale", "--lock", &token]).await;
    jobs.expect(0, &["put", "plan", "2", "--lock", &next]).await;
    assert_eq!(jobs.expect(0, "get plan").await.text(), "2");
    // Writes of a deposed leader are also rejected if its key was deleted manually.
    jobs.expect(0, "delete chief").await;
    jobs.expect(4, &["put", "plan", "3", "--lock", &next]).await;
    drop(second);
}
