//! Wrong, rotated and lost encryption keys.

use quorate_client::{Client, ClientOptions, WriteOptions};
use serde_json::json;

use super::{NEW_KEY, OLD_KEY, SECRET, expect_error, files::Shell, set_keys, start};
use crate::harness::{Cluster, READY_TIMEOUT, free_address, read_at, wait_until, write_at};

async fn wait_for_alarms(cluster: &Cluster, count: usize) {
    wait_until(&format!("{count} alarm(s)"), READY_TIMEOUT, async || {
        let status = cluster.expect(0, "status").await.text();
        status.matches("is missing").count() == count
    })
    .await;
}

#[tokio::test]
async fn a_node_with_another_key_accepts_no_secret_and_delays_a_rotation() {
    let (mut cluster, keys) = start(1).await;
    cluster.expect(0, "config secret mark s/").await;
    cluster.client().put("s/a", SECRET).await.unwrap();
    let (other, address) = (cluster.dir().join("other.keys"), free_address());
    std::fs::write(&other, NEW_KEY).unwrap();
    let peer = format!("--peer=1={}", cluster.endpoints()[0]);
    cluster.add(
        2,
        address,
        vec![peer, "--join".to_owned(), format!("--secret-keys={}", other.display())],
    );
    wait_for_alarms(&cluster, 1).await;
    let options = ClientOptions {
        endpoints: vec![address.to_string()],
        timeout: std::time::Duration::from_secs(1),
        ..ClientOptions::default()
    };
    let second = Client::connect(options).unwrap();
    wait_until("the node to name the problem", READY_TIMEOUT, async || {
        second.put("s/a", "lost").await.unwrap_err().to_string().contains("active key")
    })
    .await;
    expect_error(&cluster, "config secret rotate --wait 0s", "node 1 does not have key").await;

    for file in [keys.path(), &other] {
        std::fs::write(file, [NEW_KEY, OLD_KEY].join("\n")).unwrap();
    }
    let rotated = cluster.expect(0, "config secret rotate -o json").await.json();
    assert_eq!(rotated["rewritten"], 1, "{rotated}");
    assert_eq!(second.get("s/a").await.unwrap().entry.unwrap().value, SECRET);
    wait_for_alarms(&cluster, 0).await;
    expect_error(&cluster, "config secret rotate --wait 0s", "no new key").await;
}

#[tokio::test]
async fn rotation_covers_all_keyspaces_and_ignores_later_rules() {
    let (cluster, keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.write("schema.json", r#"{"minLength": 99}"#);
    shell.run(0, "keyspace create hashed --mode strong --partitioning hash(2)").await;
    let clients = ["default", "hashed"].map(|name| cluster.client().keyspace(name).unwrap());
    for client in &clients {
        for index in 0..40 {
            client.put(format!("s/{index}"), SECRET).await.unwrap();
        }
        let marked = shell
            .run(0, &format!("config secret mark s/ --keyspace {}", client.keyspace_name()))
            .await;
        assert_eq!(marked.text(), "40 value(s) rewritten");
    }
    shell.run(0, "range split s/2").await;
    shell.run(0, "config schema set s schema.json").await;
    shell.run(0, "keyspace alter hashed --ttl 1h --value-max-bytes 8").await;
    // The node has not loaded the file when the command starts.
    std::fs::write(&keys, [NEW_KEY, OLD_KEY].join("\n")).unwrap();
    let rotated = shell.run(0, "config secret rotate -o json").await.json();
    assert_eq!(rotated["rewritten"], 80, "{rotated}");
    set_keys(&cluster, &keys, &[NEW_KEY]).await;
    for client in &clients {
        for index in 0..40 {
            let entry = client.get(format!("s/{index}")).await.unwrap().entry.unwrap();
            assert_eq!((entry.value, entry.expires_at), (SECRET.into(), None));
        }
    }
    let listed = shell.run(0, "config secret keys -o json").await.json();
    assert_eq!(listed["keyspaces"][0]["keys"], json!([rotated["active"]]));
}

#[tokio::test]
async fn a_lost_key_is_reported_until_its_secrets_are_replaced() {
    let (cluster, keys) = start(1).await;
    let shell = Shell::new(&cluster);
    shell.write("app.env", "host=1\npassword=one");
    shell.write("host.env", "host=2");
    let verify = |dir| format!("backup verify {dir} --secret-keys {}", keys.path().display());
    for line in [
        "config secret mark app/password",
        "config apply app app.env",
        "backup create old",
        &verify("old"),
    ] {
        shell.run(0, line).await;
    }
    set_keys(&cluster, &keys, &[NEW_KEY]).await;
    wait_for_alarms(&cluster, 1).await;
    shell.says(7, &verify("old"), "is missing").await;
    shell.says(4, "config secret rotate", "app/password").await;
    shell.says(5, "config apply app host.env", "app/password").await;

    for line in [
        "config apply app app.env",
        "config apply app host.env --keep-history 2",
        "config rollback app",
        "config status app",
        "config secret rotate",
        "backup create new",
        &verify("new"),
    ] {
        shell.run(0, line).await;
    }
    assert_eq!(shell.run(0, "get app/password").await.text(), "one");
    wait_for_alarms(&cluster, 0).await;
    shell.says(0, "backup restore old --keyspace default=copy", "missing on node 1").await;
    wait_for_alarms(&cluster, 1).await;
}

#[tokio::test]
async fn siblings_keep_their_order_and_expiry_through_a_mark_and_a_rotation() {
    let (mut cluster, keys) = start(1).await;
    let client = cluster.client();
    let beside = WriteOptions { context: Some(bytes::Bytes::new()), ..write_at("eventual:all") };
    client.put("s/a", "first").await.unwrap();
    for (value, ttl) in [("second", Some(std::time::Duration::from_secs(3600))), ("third", None)] {
        client.put_with("s/a", value, WriteOptions { ttl, ..beside.clone() }).await.unwrap();
    }
    let read = async |level: &str| {
        let got = client.get_with("s/a", read_at(level)).await.unwrap();
        let values = got.entry.into_iter().chain(got.siblings);
        (Vec::from_iter(values.map(|it| (it.value, it.expires_at))), got.receipt.context)
    };
    // The context from before both rewrites must still replace the values.
    let (before, context) = read("eventual:all").await;
    assert_eq!(before.len(), 3);
    cluster.expect(0, "config secret mark s/").await;
    std::fs::write(&keys, [NEW_KEY, OLD_KEY].join("\n")).unwrap();
    cluster.expect(0, "config secret rotate").await;
    std::fs::write(&keys, NEW_KEY).unwrap();
    cluster.restart(&[1]).await;
    assert_eq!(read("linearizable").await.0, before);
    assert_eq!(read("eventual:all").await.0, before);
    client
        .put_with("s/a", "merged", WriteOptions { context: Some(context), ..beside })
        .await
        .unwrap();
    assert_eq!(read("eventual:all").await.0.len(), 1);
}
