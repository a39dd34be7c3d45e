//! Several environments in one keyspace: comparing them, tracing a setting, and exporting only what has changed.

use std::fs;

use quorate_client::cached::CachedLadder;
use quorate_client::config::{ConfigValues, LiveEvent};
use serde_json::json;

use crate::files::write;
use crate::harness::{Cluster, READY_TIMEOUT};

const FIRST: &str = "# Shared.\nbase:\n  db: local # for laptops\n  log: info\n  proxy:\n\
                     env:\n  staging: {db: stage, trace: on}\n  prod:\n    db: prod\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn environments_are_compared_traced_and_exported() {
    let cluster = Cluster::start(1).await;
    let cli = cluster.cli().in_dir(cluster.dir());
    let text = async |line: &str| cli.expect(0, line).await.text();
    let second = FIRST.replace("log: info", "log: warn");
    write(cluster.dir(), "1.yaml", FIRST);
    write(cluster.dir(), "2.yaml", &second);
    cli.run_all(&["config apply app 1.yaml", "put app/base/log trace", "config apply app 2.yaml"])
        .await;

    let stacks = "config diff app --layers base,env/staging --to-layers base,env/prod";
    let expected = "~ db\n    - stage\n    + prod\n- trace\n    - on\n\
                    0 added, 1 changed, 1 removed, 2 the same";
    assert_eq!(text(stacks).await, expected);
    let steps = cli.expect(4, "config diff app --step 1 --exit-code --output json").await;
    let change = json!({"key": "base/log", "change": "replace", "before": "info", "after": "warn"});
    assert_eq!(steps.json(), change);
    cli.expect(0, "config diff app --step 2 --exit-code").await;
    assert!(text("config diff app/env/prod --to app/env/staging").await.contains("+ trace"));
    cli.expect(3, "config diff app --to typo").await;
    cli.expect(2, "config diff app --layers base").await;

    cli.expect(0, "put app/base/log error").await;
    for setting in ["app base/log", "app/base/log"] {
        let history = cli.expect(0, &format!("config history {setting} --output json")).await;
        let rows = history.lines().into_iter().map(|row| json!([row["step"], row["value"]]));
        let expected = json!([[null, "error"], [2, "warn"], [null, "trace"], [1, "info"]]);
        assert_eq!(serde_json::Value::from_iter(rows), expected);
    }
    cli.expect(3, "config history app base/typo").await;

    cli.expect(0, "config export app out.yaml").await;
    let exported = fs::read_to_string(cluster.dir().join("out.yaml")).unwrap();
    assert_eq!(exported, second.replace("warn", "error"));
    assert_eq!(text("ls").await, "app/\nready");
    assert_eq!(text("ls --all").await, ".quorate/\napp/\nready");

    write(cluster.dir(), "merged.yaml", "a: &d\n  x: 1\n  y: 2\nb:\n  <<: *d\n");
    cli.run_all(&["config apply merged merged.yaml", "delete merged/b/x"]).await;
    cli.expect_stderr(0, "config export merged rewritten.yaml", "lacks its comments").await;

    write(cluster.dir(), "t.j2", "{{ get('app/db') }}");
    for line in [
        "config show app --layers base,one,two",
        "config diff app --layers one --to-layers base,two",
        "exec --prefix app --layers base,one,two -- true",
        "render t.j2 out --prefix app --layers base,one,two",
    ] {
        let warnings = cli.expect(0, line).await.stderr;
        assert!(warnings.contains("\"one\"") && warnings.contains("\"two\""), "{line}: {warnings}");
        assert!(!warnings.contains("base"), "{line}: {warnings}");
    }

    cluster.client().put("app/large", vec![b'x'; 1 << 20]).await.unwrap();
    cli.expect_stderr(1, "exec --prefix app -- true", "\"large\"").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_configuration_merges_its_layers() {
    let cluster = Cluster::start(1).await;
    cluster.run_all(&["put app/base/db local", "put app/prod/db prod"]).await;
    let (client, ladder) = (cluster.client(), CachedLadder::default_level());
    let live = client.live_config_with_layers("app", &["base", "prod", "typo"], None, ladder);
    let mut live = live.await.unwrap();
    let with_db = |db: &'static str| ConfigValues::new([("db".into(), db.into())].into());
    assert_eq!(live.current(), with_db("prod"));
    assert!(matches!(live.next().await, LiveEvent::Warning(text) if text.contains("typo")));

    // Only the last change alters the merged values.
    cluster.run_all(&["put app/staging/db x", "put app/base/db new", "delete app/prod/db"]).await;
    let values = loop {
        let event = tokio::time::timeout(READY_TIMEOUT, live.next()).await.unwrap();
        if let LiveEvent::Changed(values) = event {
            break values;
        }
    };
    assert_eq!(values, with_db("new"));
    live.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configuration_is_readable_without_a_majority() {
    let mut cluster = Cluster::start(3).await;
    let path = write(cluster.dir(), "app.yaml", "pool: 50\n");
    cluster.expect(0, &["config", "apply", "app", &path]).await;
    cluster.wait_for_replicas("app/pool").await;
    cluster.node(2).kill();
    cluster.node(3).kill();
    for command in
        ["show app", "history app", "history app pool", "status app", "diff app --step 1"]
    {
        cluster.wait_for_success(&format!("config {command} --level stale")).await;
    }
    cluster.expect(0, &format!("config export app {path}.json --level stale")).await;
}
