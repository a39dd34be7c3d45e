//! JSON Schemas on prefixes are enforced for every kind of write.

use quorate_client::{Expect, Operation, Txn, WriteOptions};
use quorate_types::Reason;

use crate::files::write;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

const SCHEMA: &str = r#"{"type":"object","required":["port"],
    "properties":{"port":{"type":"integer","maximum":65535}}}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schema_is_enforced_on_all_write_paths() {
    let cluster = Cluster::start(3).await;
    let (good, bad) = (r#"{"port":80}"#, r#"{"port":"eighty"}"#);
    cluster.expect(0, "put app/old whatever").await;
    let set = "config schema set app -";
    let ran = cluster.run_with_stdin(set, SCHEMA.as_bytes()).await;
    assert_eq!(ran.code, 0, "{ran:?}");
    assert!(ran.text().contains(r#"app/old: /: "whatever" is not of type"#), "{ran:?}");
    // Each node loads the schema from the catalog.
    for endpoint in cluster.endpoints() {
        wait_until("the schema at each node", READY_TIMEOUT, async || {
            let arguments = ["put", "app/a", bad, "--endpoints", &endpoint];
            cluster.run(&arguments).await.code == 2
        })
        .await;
    }
    cluster.expect(0, &["put", "app/a", good]).await;
    cluster.expect_stderr(2, &["put", "app/a", bad], "/port: \"eighty\" is not of type").await;
    cluster.expect(2, &["put", "app/a", bad, "--level", "eventual:one"]).await;
    cluster.expect(0, &["put", "other", bad]).await;
    assert_eq!(cluster.expect(0, "get app/old").await.text(), "whatever");

    let client = cluster.client();
    let options = WriteOptions::default;
    let expect_violation = |error: quorate_client::ClientError| {
        assert_eq!(error.reason(), Some(Reason::SchemaViolated), "{error}");
        error.to_string()
    };
    let cas = client.compare_and_set("app/b", Expect::Absent, bad, options());
    expect_violation(cas.await.unwrap_err());
    let txn = Txn::default().then(Operation::put("app/b", good)).then(Operation::put("app/c", bad));
    let message = expect_violation(client.txn(txn, options()).await.unwrap_err());
    assert!(message.contains("then[1].put.value"), "{message}");
    let batch = vec![Operation::put("x", "1"), Operation::put("app/b", bad)];
    let message = expect_violation(client.batch(batch).await.unwrap_err());
    assert!(message.contains("operations[1].put.value"), "{message}");
    expect_violation(client.pipeline().put("app/b", bad).await.unwrap_err());
    // A bundle with one invalid value changes nothing.
    let config = client.config("app").unwrap();
    let bundle = [("b".into(), good.into()), ("c".into(), bad.into())];
    let plan = config.plan(bundle.into(), false).await.unwrap();
    let refused = config.apply(&plan, "me", "").await.unwrap_err();
    let refused = quorate_types::chain(&refused);
    assert!(refused.starts_with("app/c: "), "{refused}");
    assert!(refused.contains("schema of `app/`"), "{refused}");
    for key in ["app/b", "app/c", "x"] {
        assert!(client.get(key).await.unwrap().entry.is_none(), "{key}");
    }

    let invalid_schema = cluster.run_with_stdin(set, br#"{"type":"colour"}"#).await;
    assert_eq!(invalid_schema.code, 2, "{invalid_schema:?}");
    assert!(invalid_schema.stderr.contains("/type"), "{invalid_schema:?}");
    let shown = cluster.expect(0, "config schema show --output json").await;
    assert_eq!(shown.json()["schema"]["required"][0], "port");
    cluster.expect(0, "config schema drop app/").await;
    cluster.expect(3, "config schema drop app/").await;
    wait_until("the schema to be gone", READY_TIMEOUT, async || {
        client.put("app/a", bad).await.is_ok()
    })
    .await;

    check_document_schema(&cluster).await;
    check_concurrent_writes(&cluster).await;
    check_rejected_steps(&cluster).await;
    check_expiring_settings(&cluster).await;
    check_staged_values(&cluster).await;
}

/// A write must not uncover an invalid value that a rollout has staged in a lower layer.
async fn check_staged_values(cluster: &Cluster) {
    cluster
        .run_all(&["put live/base/workers 4", "put live/prod/workers 8", "put live/prod/a b"])
        .await;
    let schema = br#"{"properties":{"workers":{"maximum":64}}}"#;
    cluster.run_with_stdin("config schema set live - --layers base,prod", schema).await;
    let staged = ".quorate/config/prefix/live%2Fbase/staged/1/put/workers";
    // The nodes soon delete the staged keys of a rollout that does not exist.
    wait_until("the delete to be refused", READY_TIMEOUT, async || {
        cluster.run_all(&["put live/prod/workers 8", &format!("put {staged} 99")]).await;
        cluster.run("delete live/prod/workers").await.stderr.contains("a rollout is running")
    })
    .await;
}

/// A new document schema reports a setting that expires, and an apply of the same value makes it permanent.
async fn check_expiring_settings(cluster: &Cluster) {
    cluster.expect(0, "put brief/host h --ttl 1h").await;
    let (set, schema) = ("config schema set brief - --document", br#"{"required":["host"]}"#);
    let ran = cluster.run_with_stdin(set, schema).await;
    assert!(ran.text().contains("brief/host: has a TTL or a lease"), "{ran:?}");
    write(cluster.dir(), "brief.yaml", "host: h");
    cluster.expect(0, &format!("config apply brief {}/brief.yaml", cluster.dir().display())).await;
    let client = cluster.client();
    assert_eq!(client.get("brief/host").await.unwrap().entry.unwrap().expires_at, None);
}

/// No kind of write gets around a document schema.
async fn check_document_schema(cluster: &Cluster) {
    let schema = br#"{"required":["host"],"properties":{"pool":{"maximum":500}},
        "not":{"required":["left","right"]}}"#;
    cluster.run_all(&["put doc/base/pool 900", "put doc/prod/host h", "range split doc/c"]).await;
    let set = cluster.run_with_stdin("config schema set doc - --layers base,prod", schema).await;
    assert!(set.text().contains("base,prod: pool: 900 is greater"), "{set:?}");
    cluster.run_all(&["put doc/base/pool 5", "put doc/unused/pool 900 --ttl 1h"]).await;
    for (line, words) in [
        ("put doc/base/pool 900", "maximum of 500"),
        ("cas doc/prod/pool 900 --absent", "maximum of 500"),
        ("cp doc/unused/pool doc/prod/pool", "schema"),
        ("delete doc/prod/host", "required"),
        ("mv doc/prod/host doc/prod/hots", "required"),
        ("put doc/base/pool 6 --level eventual:one", "must be linearizable"),
        ("put doc/prod/host h --ttl 1h", "cannot expire"),
        ("touch doc/prod/host --ttl 1h", "cannot expire"),
        ("delete --prefix do", "must be atomic"),
        ("keyspace alter default --ttl 1h", "default TTL"),
    ] {
        cluster.expect_stderr(2, line, words).await;
    }
    let (client, options) = (cluster.client(), WriteOptions::default);
    let batch = client.batch(vec![Operation::put("doc/base/pool", "6")]).await;
    assert_eq!(batch.unwrap_err().reason(), Some(Reason::SchemaViolated));
    let hidden = Txn::default()
        .compare("none", Expect::Present)
        .otherwise(Operation::delete("doc/prod/host"));
    assert_eq!(
        client.txn(hidden, options()).await.unwrap_err().reason(),
        Some(Reason::SchemaViolated)
    );

    // Valid writes respond as they do without a schema.
    cluster.expect(4, "cas doc/base/pool 6 --absent").await;
    cluster.expect(0, "cas doc/prod/pool 6 --absent").await;
    assert_eq!(client.delete("doc/prod/pool").await.unwrap().deleted, 1);
    assert_eq!(client.delete("doc/prod/pool").await.unwrap().deleted, 0);
    let moves = Txn::default()
        .then(Operation::delete("doc/prod/host"))
        .then(Operation::put("doc/base/host", "h"));
    assert_eq!(client.txn(moves, options()).await.unwrap().results.len(), 2);
}

/// Two writes that are each valid, through different nodes, do not both succeed.
async fn check_concurrent_writes(cluster: &Cluster) {
    let clients = [0, 1, 2].map(|index| cluster.client_preferring(index));
    for _ in 0..5 {
        let (left, right) = tokio::join!(
            clients[0].put("doc/base/left", "1"),
            clients[1].put("doc/prod/right", "1")
        );
        assert_ne!(left.is_ok(), right.is_ok(), "{left:?} {right:?}");
        let written = if left.is_ok() { "doc/base/left" } else { "doc/prod/right" };
        assert_eq!(clients[2].delete(written).await.unwrap().deleted, 1);
    }
}

/// A dry run fails as the step does, and neither leaves a key behind.
async fn check_rejected_steps(cluster: &Cluster) {
    cluster.expect(0, "config quota set few --max-keys 1").await;
    // Too many values for one transaction with their copies in the history.
    let many: String = (0..5100).map(|number| format!("k{number}: {number}\n")).collect();
    for (prefix, text, code, words) in [
        ("doc/base", "a: 1\npool: 900\n".to_owned(), 2, "next.yaml: line 2: doc/base/pool: "),
        ("doc/base", format!("pool: 900\n{many}"), 2, "next.yaml: line 1: doc/base/pool: "),
        ("few", "a: 1\nb: 2\n".to_owned(), 1, "the quota of `few/` is used up"),
    ] {
        write(cluster.dir(), "next.yaml", text);
        let before = cluster.expect(0, "scan .quorate/ --keys-only").await.text();
        for flag in ["--dry-run", "--yes"] {
            let line =
                format!("config apply {prefix} {}/next.yaml {flag}", cluster.dir().display());
            cluster.expect_stderr(code, &line, words).await;
        }
        assert_eq!(cluster.expect(0, "scan .quorate/ --keys-only").await.text(), before);
    }
    write(cluster.dir(), "next.yaml", "host: p");
    let apply = format!("config apply doc/prod {}/next.yaml", cluster.dir().display());
    cluster.expect(0, &format!("{apply} --dry-run")).await;
    cluster.expect(3, "get doc/prod/host").await;
    cluster.expect_stderr(2, &format!("{apply} --dry-run --stages 1"), "no instance").await;
    cluster.run_all(&[&apply, "delete doc/base/host"]).await;
    for line in ["config rollback doc/prod --dry-run", "config rollback doc/prod"] {
        cluster.expect_stderr(2, line, "required").await;
    }
}
