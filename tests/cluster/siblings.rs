//! With default settings, no command and no call of the Rust client takes a key with siblings for one value.

use futures::future::try_join_all;
use quorate_client::{Entry, WriteOptions};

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
