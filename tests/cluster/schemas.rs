//! JSON Schemas on prefixes are enforced for every kind of write.

use quorate_client::{Expect, Operation, Txn, WriteOptions};
use quorate_types::Reason;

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
}
