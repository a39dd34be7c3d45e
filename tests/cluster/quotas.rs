//! Prefix quotas: the error that each kind of write gets at the limit, and enforcement under concurrency.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_client::{
    ClientError, Expect, KeyspaceChange, Operation, ScanOptions, Txn, WriteOptions,
};
use quorate_types::{PrefixQuota, Reason};

use crate::harness::{Cluster, READY_TIMEOUT, retry, wait_until};

const WRITERS: usize = 8;
const KEYS_PER_WRITER: usize = 12;
const KEYS_MAX: usize = 40;

fn expect_quota_exceeded(error: &ClientError) -> String {
    assert_eq!(error.reason(), Some(Reason::QuotaExceeded), "{error}");
    error.to_string()
}

async fn count(cluster: &Cluster, prefix: &'static str) -> usize {
    let mut page = ScanOptions::prefix(prefix);
    page.limit = 1_000;
    cluster.client().scan(page).await.unwrap().entries.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_quota_is_enforced() {
    let mut cluster = Cluster::start(3).await;
    check_invalid_quotas(&cluster).await;
    check_all_write_paths(&cluster).await;
    check_concurrent_writers(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_counts_the_keys_of_all_ranges() {
    let cluster = Cluster::start(3).await;
    cluster.expect(0, "upgrade finish").await;
    cluster.expect(0, "keyspace create strong --mode strong").await;
    for (keyspace, quota) in [
        ("default", "config quota set app --max-keys 3"),
        ("strong", "keyspace alter strong --quota 3500"),
    ] {
        let cli = cluster.keyspace(keyspace);
        let value = "v".repeat(1_000);
        for line in ["range split app/b", "range split app/c"] {
            cli.expect(0, line).await;
        }
        for key in ["a", "b", "c"] {
            cli.expect(0, &format!("put app/{key} {value}")).await;
        }
        cli.expect(0, quota).await;
        // Replacing a value is allowed at the limit.
        cli.expect(0, &format!("put app/a {value}")).await;
        cli.expect(1, &format!("put app/d {value}")).await;
        cli.expect(0, "range split app/d").await;
        cli.expect(1, &format!("put app/d {value}")).await;
        assert_eq!(cli.expect(0, "get app/c").await.text(), value);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_split_keyspace_gets_a_quota_while_a_node_is_down() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "upgrade finish").await;
    cluster.expect(0, "range split app/m").await;
    for line in ["put app/a 1", "put app/z 1"] {
        cluster.expect(0, line).await;
    }
    cluster.node(3).kill();
    let quota = PrefixQuota { max_keys: 1, max_bytes: 0 };
    let change =
        KeyspaceChange { quotas: vec![("app/".to_owned(), quota)], ..KeyspaceChange::default() };
    let admin = cluster.client().admin();
    let alter = || admin.alter_keyspace("default", change.clone());
    retry("the quota to be saved", READY_TIMEOUT, alter).await;
    wait_until("the quota to be shown", READY_TIMEOUT, async || {
        let shown = cluster.run("config quota show app").await;
        shown.code == 0 && shown.text().contains("2 of 1")
    })
    .await;
    cluster.wait_for_success("config quota drop app").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_quota_limits_configuration_history() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "upgrade finish").await;
    cluster.expect(0, "config quota set app --max-keys 3 --max-bytes 1000").await;
    let shown = cluster.expect(0, "config quota show -o json").await;
    assert_eq!(shown.lines().len(), 1, "{shown:?}");
    let client = cluster.client();
    let apply = async |number: u8, keep_steps: u64| {
        let config = client.config("app").unwrap().keep_history(keep_steps);
        let plan =
            config.plan([("k".into(), number.to_string().into())].into(), false).await.unwrap();
        // Each step stores its own document, in one chunk.
        let plan = plan.with_document(vec![b'a' + number; 500_000].into());
        config.apply(&plan, "me", "").await.map(drop).map_err(|error| quorate_types::chain(&error))
    };
    for number in 0..8 {
        apply(number, 100).await.unwrap();
    }
    let refused = apply(8, 100).await.unwrap_err();
    assert!(refused.contains("--keep-history"), "{refused}");
    for dir in ["app", "app%2Fnested"] {
        let mut results = Vec::new();
        for number in 0..5 {
            let key = format!(".quorate/config/prefix/{dir}/{number}");
            results.push(client.put(key, vec![0; 1_000_000]).await);
        }
        expect_quota_exceeded(&results.pop().unwrap().unwrap_err());
    }
    apply(8, 3).await.unwrap();
    let steps = client.config("app").unwrap().steps(0).await.unwrap();
    assert_eq!(steps.iter().map(|step| step.number).collect::<Vec<_>>(), [9, 8, 7]);
    assert_eq!(client.config("app").unwrap().at_step(7).await.unwrap()[&b"k"[..]], "6");
}

async fn check_invalid_quotas(cluster: &Cluster) {
    let quota = ["config", "quota"];
    let set = |rest: &[&'static str]| [&quota[..], &["set"], rest].concat();
    cluster.expect(2, &set(&["app"])).await;
    cluster.expect(2, &set(&["app", "--max-keys", "0"])).await;
    cluster.expect_stderr(2, &set(&["", "--max-keys", "1"]), "quota_bytes").await;
    for (name, flags, expected) in [
        ("wide", ["--partitioning", "hash(4)"], "hash(4)"),
        ("loose", ["--mode", "eventual"], "no log"),
    ] {
        let create = [&["keyspace", "create", name][..], &flags].concat();
        cluster.expect(0, &create).await;
        let set = set(&["app", "--max-keys", "1", "--keyspace", name]);
        cluster.expect_stderr(2, &set, expected).await;
    }
    cluster.expect(3, "config quota show none").await;
    cluster.expect(3, "config quota drop none").await;
}

async fn check_all_write_paths(cluster: &Cluster) {
    for key in ["app/a", "app/b", "other"] {
        cluster.expect(0, &["put", key, "12345"]).await;
    }
    let set = "config quota set app --max-keys 3 --max-bytes 40 -o json";
    let shown = cluster.expect(0, set).await.json();
    assert_eq!((&shown["keys"], &shown["bytes"]), (&2.into(), &20.into()));
    // Once the command returns, the quota is enforced on every node.
    let rejection = cluster.expect(1, "put app/c 1234567890123456").await;
    for expected in ["`app/`", "20 of 40 bytes, 41 with this write", "quota set"] {
        assert!(rejection.stderr.contains(expected), "{rejection:?}");
    }
    cluster.expect(0, "put app/c 123456789012345").await;
    let client = cluster.client();
    let options = WriteOptions::default;
    let rejection = expect_quota_exceeded(&client.put("app/d", "").await.unwrap_err());
    assert!(rejection.contains("3 of 3 keys, 4 with this write"), "{rejection}");
    let cas = client.compare_and_set("app/d", Expect::Absent, "", options());
    expect_quota_exceeded(&cas.await.unwrap_err());
    let txn = Txn::default().then(Operation::put("other", "new")).then(Operation::put("app/d", ""));
    expect_quota_exceeded(&client.txn(txn, options()).await.unwrap_err());
    let moves = Txn::default().then(Operation::delete("app/c")).then(Operation::put("app/d", "1"));
    assert!(client.txn(moves, options()).await.unwrap().succeeded);
    expect_quota_exceeded(&client.pipeline().put("app/e", "").await.unwrap_err());
    let config = client.config("app").unwrap();
    let bundle = [("x".into(), "1".into()), ("y".into(), "2".into())];
    let plan = config.plan(bundle.into(), false).await.unwrap();
    let refused = config.apply(&plan, "me", "").await.unwrap_err();
    let refused = quorate_types::chain(&refused);
    assert!(refused.contains("quota of `app/`"), "{refused}");
    assert!(client.get("app/x").await.unwrap().entry.is_none());
    assert_eq!(client.get("other").await.unwrap().entry.unwrap().value, "12345");
    // Writes that free space or do not increase usage are accepted.
    client.put("app/a", "54321").await.unwrap();
    client.delete("app/a").await.unwrap();
    client.put("app/e", "").await.unwrap();
    let drop = "config quota drop app";
    cluster.expect(0, drop).await;
    client.put("app/f", "as long as it likes to be").await.unwrap();
}

/// Concurrent writers never exceed the limit. After the leader is killed, its successor enforces the same
/// count.
async fn check_concurrent_writers(cluster: &mut Cluster) {
    let limit = KEYS_MAX.to_string();
    let set = ["config", "quota", "set", "race", "--max-keys", &limit];
    cluster.expect(0, &set).await;
    let accepted = Arc::new(AtomicUsize::new(0));
    let refused = Arc::new(AtomicUsize::new(0));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let client = cluster.client();
        let (accepted, refused) = (Arc::clone(&accepted), Arc::clone(&refused));
        writers.spawn(async move {
            for key in 0..KEYS_PER_WRITER {
                match client.put(format!("race/{writer}-{key}"), "v").await {
                    Ok(_) => accepted.fetch_add(1, Ordering::Relaxed),
                    Err(error) => {
                        expect_quota_exceeded(&error);
                        refused.fetch_add(1, Ordering::Relaxed)
                    }
                };
            }
        });
    }
    writers.join_all().await;
    assert_eq!(count(cluster, "race/").await, KEYS_MAX);
    assert_eq!(accepted.load(Ordering::Relaxed), KEYS_MAX);
    let all = accepted.load(Ordering::Relaxed) + refused.load(Ordering::Relaxed);
    assert_eq!(all, WRITERS * KEYS_PER_WRITER);

    let leader = cluster.kill_leader().await;
    let client = cluster.client();
    wait_until("the quota after failover", READY_TIMEOUT, async || {
        match client.put("race/more", "v").await {
            Ok(_) => panic!("the new leader did not enforce the quota"),
            Err(error) => error.reason() == Some(Reason::QuotaExceeded),
        }
    })
    .await;
    client.delete("race/0-0").await.unwrap();
    cluster.restart(&[leader]).await;
    let shown = "config quota show race -o json";
    let shown = cluster.expect(0, shown).await.json();
    let stored = count(cluster, "race/").await;
    assert_eq!(shown["keys"], stored, "{shown}");
}
