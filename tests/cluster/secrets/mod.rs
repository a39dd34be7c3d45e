//! Secrets on real nodes: no file contains one, and they survive restores, links, rotation and a missing key.

mod files;
mod keys;
mod links;

use std::path::Path;
use std::time::Duration;

use quorate_client::{Expect, Operation, Txn, WatchOptions, WriteOptions};
use quorate_types::{ClientId, RequestId};
use tempfile::NamedTempFile;

use crate::doc_examples::run_doc_page;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::http_api::Api;

const OLD_KEY: &str = "old-0123456789abcdefghijklmnopqrstuv";
const NEW_KEY: &str = "new-0123456789abcdefghijklmnopqrstuv";
/// The password in the guide, which all secrets here contain, and the start of its SHA-256.
const SECRET: &str = "correct-horse";
const SECRET_HASH: &str = "9dca666eb54730714630d151";

async fn start(nodes: u64) -> (Cluster, NamedTempFile) {
    let keys = NamedTempFile::new().unwrap();
    std::fs::write(&keys, OLD_KEY).unwrap();
    let arguments = [format!("--secret-keys={}", keys.path().display()), "--audit=all".to_owned()];
    let cluster = Cluster::start_with(nodes, &arguments).await;
    wait_for_version(&cluster).await;
    (cluster, keys)
}

/// A new cluster reaches its version shortly after it starts to serve.
async fn wait_for_version(cluster: &Cluster) {
    let admin = cluster.client().admin();
    wait_until("the cluster version is set", READY_TIMEOUT, async || {
        admin.status().await.is_ok_and(|status| status.cluster_version > 0)
    })
    .await;
}

/// Replaces the keys of a single node, and waits until it has loaded them.
async fn set_keys(cluster: &Cluster, file: &NamedTempFile, keys: &[&str]) {
    let log = cluster.dir().join("node-1.log");
    let loads = || std::fs::read_to_string(&log).unwrap().matches("loaded secret keys").count();
    let before = loads();
    std::fs::write(file, keys.join("\n")).unwrap();
    wait_until("the keys are reloaded", READY_TIMEOUT, async || loads() > before).await;
}

/// Lists the files that contain a text, except the reader's own.
fn files_with(dir: &Path, text: &str) -> String {
    let mut grep = std::process::Command::new("grep");
    let found = grep.args(["-rlaF", "--exclude-dir=reader", text]).arg(dir).output();
    String::from_utf8(found.unwrap().stdout).unwrap()
}

async fn expect_error(cluster: &Cluster, line: &str, words: &str) {
    let output = cluster.cli().expect_failure(line, words).await;
    assert!(!output.stderr.contains(SECRET), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_environments_guide_runs_and_a_rollback_keeps_new_secrets() {
    let (mut cluster, _keys) = start(1).await;
    let page = include_str!("../../../docs/guide/environments.md");
    assert!(run_doc_page(&mut cluster, "reader", page).await > 20);
    let weak = cluster.expect(2, "put services/env/prod/shop/db/password hunter2").await;
    assert!(weak.stderr.contains("minLength") && !weak.stderr.contains("hunter2"), "{weak:?}");

    cluster.expect(0, "config secret mark app/token").await;
    let (client, file) = (cluster.client(), cluster.dir().join("app.yaml"));
    for (rollback, is_kept) in
        [("", true), ("1", true), ("1 --prune", true), ("1 --secrets", false)]
    {
        client.delete("app/token").await.unwrap();
        for text in ["pool: 1", "{pool: 2, token: t}"] {
            std::fs::write(&file, text).unwrap();
            cluster.expect(0, &format!("config apply app {}", file.display())).await;
        }
        cluster.expect(0, format!("config rollback app {rollback}").trim_end()).await;
        assert_eq!(cluster.expect(0, "get app/pool").await.text(), "1");
        assert_eq!(client.get("app/token").await.unwrap().entry.is_some(), is_kept, "{rollback}");
    }
}

/// Changes the password in a staged rollout to one instance.
async fn roll_out(cluster: &Cluster) {
    let (dir, password) = (cluster.dir().join("reader"), format!("{SECRET}-3"));
    std::fs::write(dir.join("next.yaml"), format!("db/password: {password}")).unwrap();
    std::fs::write(dir.join("template"), "{{ get('app/db/password') }}").unwrap();
    let mut render = cluster.command("render template out --prefix app/ --on-change true");
    let _instance = render.current_dir(&dir).spawn().unwrap();
    wait_until("the instance reports", READY_TIMEOUT, async || {
        !cluster.expect(0, "config status app").await.text().contains("no instances")
    })
    .await;
    let apply = format!("config apply app {}/next.yaml --stages 100% --bake 1s", dir.display());
    assert!(!cluster.expect(0, &apply).await.text().contains(SECRET));
    assert_eq!(std::fs::read_to_string(dir.join("out")).unwrap(), password);
}

#[tokio::test]
#[ignore = "needs curl"]
async fn a_secret_is_in_no_data_directory_backup_or_log() {
    let (mut cluster, _keys) = start(3).await;
    run_doc_page(&mut cluster, "reader", include_str!("../../../docs/guide/secrets.md")).await;
    let (client, dir) = (cluster.client(), cluster.dir().display().to_string());
    cluster.expect(0, "config secret mark vault/").await;
    let schema = br#"{"maxLength": 20}"#;
    assert_eq!(cluster.run_with_stdin("config schema set vault -", schema).await.code, 0);
    cluster.expect(0, "range split vault/m").await;

    let options = WatchOptions { previous: true, ..WatchOptions::prefix("vault/a") };
    let mut watch = client.watch(options).await.unwrap();
    let retried = WriteOptions {
        request_id: Some(RequestId { client: ClientId(7), sequence: 1 }),
        ..WriteOptions::default()
    };
    for is_retry in [false, true] {
        let written = client.put_with("vault/a", SECRET, retried.clone()).await.unwrap();
        assert_eq!(written.receipt.replayed, is_retry);
    }
    let txn = Txn::default()
        .then(Operation::put("vault/a", SECRET))
        .then(Operation::put("vault/z", SECRET));
    client.txn(txn, WriteOptions::default()).await.unwrap();
    assert_eq!(watch.next().await.unwrap().entry.value, SECRET);
    assert_eq!(watch.next().await.unwrap().previous.unwrap().value, SECRET);
    let batch = vec![Operation::put("vault/b", SECRET), Operation::get("vault/z")];
    assert!(format!("{:?}", client.batch(batch).await.unwrap()).contains(SECRET));
    let cas = |expect| client.compare_and_set("vault/c", expect, SECRET, WriteOptions::default());
    cas(Expect::Absent).await.unwrap();
    assert!(format!("{:?}", cas(Expect::Absent).await.unwrap()).contains(SECRET));
    let by_value = cas(Expect::Value(SECRET.into())).await.unwrap_err();
    assert!(by_value.to_string().contains("compare its revision"));
    for node in cluster.ids() {
        let api = Api::of(&mut cluster, node);
        api.send("PUT /v1/kv/vault/d", &[], SECRET.as_bytes()).await.expect(204);
        api.send("PUT /v1/kv/vault/e?level=eventual:all", &["Quorate-Context;"], SECRET.as_bytes())
            .await
            .expect(204);
    }
    let api = Api::of(&mut cluster, 1);
    let siblings = api.get("/v1/kv/vault/e?level=eventual:all&format=json").await;
    assert_eq!(siblings.expect(200).text().matches(SECRET).count(), 3);
    let sql = "select max(value) from \"default\" where key like 'vault/%'";
    assert!(cluster.expect(0, &["sql", sql]).await.text().contains(SECRET));
    expect_error(&cluster, &format!("put vault/a {SECRET}-is-too-long"), "schema").await;
    expect_error(&cluster, "index create all --on value", "secret prefix").await;

    client.put("app/db/password", format!("{SECRET}-2")).await.unwrap();
    for line in [
        &*format!("config diff app {dir}/reader/app.yaml --output json"),
        "config rollback app 1 --secrets --dry-run",
        "config show app --step 1 --layers db",
        "history app/db/password",
    ] {
        assert!(!cluster.expect(0, line).await.text().contains(SECRET), "{line}");
        assert!(
            cluster.expect(0, &format!("{line} --reveal")).await.text().contains(SECRET),
            "{line}"
        );
    }
    for page in
        ["keys?prefix=", "key?key=vault/a", "steps?prefix=app", "steps?prefix=app&back=secrets"]
    {
        for (query, is_shown) in [("", false), ("&reveal=reveal", true)] {
            let text = api.get(&format!("/console/data/{page}{query}")).await.text();
            assert_eq!(text.contains(SECRET), is_shown, "{page}: {text}");
        }
    }
    roll_out(&cluster).await;
    cluster.expect(0, "config rollback app 1 --secrets").await;

    cluster.expect(0, &format!("backup create {dir}/backup")).await;
    cluster.expect(0, &format!("backup restore {dir}/backup --keyspace default=restored")).await;
    assert_eq!(cluster.expect(0, "get app/db/password --keyspace restored").await.text(), SECRET);
    cluster.expect(0, &format!("put vault/new {SECRET} --keyspace restored")).await;
    cluster.node(1).terminate().await;
    let control = files_with(cluster.dir(), "db.example");
    assert!(control.contains("/backup/") && control.contains("/node-1/"), "{control}");
    for text in [SECRET, SECRET_HASH, OLD_KEY] {
        assert_eq!(files_with(cluster.dir(), text), "", "{text}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn rotation_and_a_missing_key_lose_nothing() {
    let (cluster, keys) = start(1).await;
    let client = cluster.client();
    let config = client.config("app").unwrap().keep_history(2);
    let lease = client.grant_lease(Duration::from_secs(3600), None).await.unwrap().id;
    cluster.expect(0, &format!("put app/s/leased 1 --lease {lease}")).await;
    cluster.expect(0, "put app/s/expiring 2 --ttl 1h").await;
    for value in ["before the mark", "collected", SECRET, "latest"] {
        let plan = config.plan([("s/a".into(), value.into())].into(), false).await.unwrap();
        config.apply(&plan, "ann", "").await.unwrap();
        cluster.expect(0, "config secret mark app/s/").await;
    }
    assert!(
        !cluster
            .expect(0, "scan .quorate/config/prefix/app/content/")
            .await
            .text()
            .contains("before the mark")
    );

    set_keys(&cluster, &keys, &[NEW_KEY]).await;
    expect_error(&cluster, "get app/s/leased", "--secret-keys").await;
    cluster.expect(0, "get ready").await;
    set_keys(&cluster, &keys, &[NEW_KEY, OLD_KEY]).await;
    cluster.expect(0, "config secret rewrite").await;
    set_keys(&cluster, &keys, &[NEW_KEY]).await;
    assert_eq!(client.lease(lease, true).await.unwrap().keys, ["app/s/leased"]);
    assert!(client.get("app/s/expiring").await.unwrap().entry.unwrap().expires_at.is_some());
    cluster.expect(0, "config rollback app --secrets").await;
    assert_eq!(files_with(cluster.dir(), SECRET), "");

    cluster.expect(0, "config secret unmark app/s/").await;
    set_keys(&cluster, &keys, &[OLD_KEY]).await;
    assert!(cluster.expect(0, "config show app --step 3").await.text().contains(SECRET));
}

#[tokio::test]
async fn a_new_backup_has_no_plain_version_from_before_a_mark() {
    let (cluster, _keys) = start(1).await;
    let dir = cluster.dir().join("backup");
    let to = dir.display();
    cluster
        .run_all(&[
            &format!("put s/a {SECRET}"),
            "put public db.example",
            "config secret mark s/",
            &format!("backup create {to}"),
            &format!("backup verify {to}"),
            &format!("backup restore {to} --keyspace default=copy"),
        ])
        .await;
    assert_ne!(files_with(&dir, "db.example"), "");
    assert_eq!(files_with(&dir, SECRET), "");
    let history = cluster.expect(0, "history s/a --reveal --keyspace copy").await.text();
    assert_eq!(history.matches(SECRET).count(), 2, "{history}");

    // A value that has outlasted its mark needs its key until it is rewritten.
    cluster.expect(0, "config secret unmark s/ --keyspace copy").await;
    cluster.client().admin().set_secret("default", "s/", false).await.unwrap();
    let other = cluster.dir().join("other.keys");
    std::fs::write(&other, NEW_KEY).unwrap();
    let verify =
        |name: &str| format!("backup verify {to}-{name} --secret-keys {}", other.display());
    cluster.expect(0, &format!("backup create {to}-unmarked")).await;
    cluster.expect(7, &verify("unmarked")).await;
    let listed = cluster.expect(0, &format!("backup verify {to}-unmarked")).await;
    assert!(listed.stderr.contains("needs secret key"), "{listed:?}");
    expect_error(&cluster, "config secret unmark s/", "config secret rewrite").await;
    cluster.expect(0, "config secret rewrite").await;
    cluster.expect(0, &format!("backup create {to}-rewritten")).await;
    cluster.expect(0, &verify("rewritten")).await;
}

#[tokio::test]
async fn links_carry_ciphertext_to_a_cluster_without_the_key() {
    let (source, _keys) = start(1).await;
    let target = source.start_another(1).await;
    wait_for_version(&target).await;
    expect_error(&target, "config secret mark s/", "--secret-keys").await;
    for mode in ["strong", "mixed"] {
        source.expect(0, &format!("keyspace create {mode} --mode {mode}")).await;
        let client = source.client().keyspace(mode).unwrap();
        client.set_secret("s/", true).await.unwrap();
        client.put("s/copied", SECRET).await.unwrap();
        target
            .expect(0, &format!("link create {mode} {} --keyspace {mode}", source.endpoints()[0]))
            .await;
        let list = format!("scan s/ --keys-only --keyspace {mode}");
        let has = async |key: &str| target.expect(0, &list).await.text().contains(key);
        wait_until("the first copy", READY_TIMEOUT, async || has("s/copied").await).await;
        let mut stored = client.watch_stored(WatchOptions::default()).await.unwrap();
        client.put("s/watched", SECRET).await.unwrap();
        wait_until("a later change", READY_TIMEOUT, async || has("s/watched").await).await;
        // A client cannot make a node decrypt a value from a stolen disk.
        let ciphertext = stored.next().await.unwrap().entry.value;
        source.client().put("s/watched", ciphertext).await.unwrap_err();
    }
    // The copy must be consistent first.
    target.wait_for_success("link promote strong").await;
    expect_error(
        &target,
        &format!("put s/new {SECRET} --keyspace strong --timeout 5s"),
        "--secret-keys",
    )
    .await;
    assert_ne!(files_with(target.dir(), "s/watched"), "");
    for cluster in [source, target] {
        assert_eq!(files_with(cluster.dir(), SECRET), "");
    }
}
