//! With default settings, no command and no call of the Rust client takes a key with siblings for one value.

use futures::future::try_join_all;
use quorate_client::{Entry, Expect, WriteOptions};
use quorate_types::{Effect, Reason};

use crate::harness::Cluster;

/// Writes `tea` and `rice` as committed siblings, and returns the key's revision.
async fn put_siblings(cluster: &Cluster, key: &'static str) -> u64 {
    let client = cluster.client();
    client.put(key, "tea").await.unwrap();
    let unseen = WriteOptions { context: Some(Default::default()), ..WriteOptions::default() };
    client.put_with(key, "rice", unseen).await.unwrap().revision.0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merges_without_a_level_are_linearizable() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let append = |values: &[Entry]| "x".repeat(values.first().map_or(0, |it| it.value.len()) + 1);
    let merges = (0..4).map(|_| client.read_modify_write("k", WriteOptions::default(), append));
    try_join_all(merges).await.unwrap();
    assert_eq!(cluster.expect(0, "get k").await.text(), "xxxx");

    put_siblings(&cluster, "cart").await;
    let resolved = cluster.expect(0, "resolve cart --value both --receipt").await;
    assert!(resolved.stderr.contains("receipt: linearizable"), "{resolved:?}");
    let got = client.get("cart").await.unwrap();
    assert_eq!(got.siblings, []);
    assert_eq!(resolved.text(), got.entry.unwrap().revision.0.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_replaces_siblings_only_if_asked() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let values = async || {
        let got = client.get("cart").await.unwrap();
        Vec::from_iter(got.values_by_dot().into_iter().map(|it| it.value.clone()))
    };
    let txn = |revision: u64, operation: &str| {
        let file = cluster.dir().join("txn.json");
        let compare = format!(r#"[{{"key":"cart","revision":{revision}}}]"#);
        std::fs::write(&file, format!(r#"{{"compare":{compare},"then":[{operation}]}}"#)).unwrap();
        format!("txn {}", file.display())
    };
    let cases: [(&str, &[&str]); 4] = [
        ("cas cart both", &["both"]),
        ("delete cart", &[]),
        (r#"{"put":{"key":"cart","value":"both"}}"#, &["both"]),
        (r#"{"delete":{"key":"cart"}}"#, &[]),
    ];
    for (write, expected) in cases {
        let line = |revision| {
            if write.starts_with('{') {
                txn(revision, write)
            } else {
                format!("{write} --revision {revision}")
            }
        };
        let revision = put_siblings(&cluster, "cart").await;
        cluster.expect_stderr(4, &line(revision), "--replace-siblings").await;
        cluster.expect(0, &txn(revision, r#"{"put":{"key":"other","value":""}}"#)).await;
        assert_eq!(values().await, ["tea", "rice"], "{write}");
        cluster.expect(0, &format!("{} --replace-siblings", line(revision))).await;
        assert_eq!(values().await, expected, "{write}");

        cluster.expect(0, &line(client.put("cart", "single").await.unwrap().revision.0)).await;
        assert_eq!(values().await, expected, "{write}");
    }

    // Unlike the command line, this client has read the key before.
    put_siblings(&cluster, "cart").await;
    let expect = Expect::Revision(client.get("cart").await.unwrap().entry.unwrap().revision);
    let swap = client.compare_and_set("cart", expect, "both", WriteOptions::default());
    let error = swap.await.unwrap_err();
    assert_eq!((error.reason(), error.effect()), (Some(Reason::TooManySiblings), Effect::None));
    client.read_modify_write("cart", WriteOptions::default(), |_| "both").await.unwrap();
    assert_eq!(values().await, ["both"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_for_one_value_refuse_several() {
    let cluster = Cluster::start(1).await;
    put_siblings(&cluster, "flags/cart").await;
    let context = cluster.dir().join("context");
    let raw = ["get", "flags/cart", "--raw", "--context-file", context.to_str().unwrap()];
    let refused = cluster.expect(4, &raw).await;
    assert!(refused.stdout.is_empty() && !context.exists(), "{refused:?}");
    cluster.expect_stderr(4, "flag set cart --disable", "2 concurrent values").await;
}
