//! Read, merge, write: with a causal context, or by compare-and-set at `linearizable`.

use std::error::Error;
use std::time::Duration;

use quorate_client::{Client, ClientError, Entry, Expect, Request, WriteOptions};
use quorate_proto::v1;
use quorate_types::{Effect, Reason};

use crate::cluster::{CONTEXT, Cluster, Fault, STRONG_KEYSPACE};

fn at(level: &str) -> WriteOptions {
    WriteOptions { ladder: Some(level.parse().unwrap()), ..WriteOptions::default() }
}

fn joined(values: &[Entry]) -> Vec<u8> {
    values.iter().map(|it| it.value.clone()).collect::<Vec<_>>().join(&b'+')
}

fn last_put(cluster: &Cluster) -> v1::PutRequest {
    match cluster.received().pop().unwrap().request {
        Request::Put(put) => put,
        other => panic!("{other:?}"),
    }
}

fn strong(cluster: &Cluster) -> Client {
    let client = cluster.client_with(|options| options.timeout = Duration::from_secs(30));
    client.keyspace(STRONG_KEYSPACE).unwrap()
}

#[tokio::test]
async fn a_merge_sees_all_values_and_puts_with_their_context() {
    let cluster = Cluster::start(1);
    cluster.client().read_modify_write("k", at("eventual:quorum"), joined).await.unwrap();
    let put = last_put(&cluster);
    assert_eq!((&put.value[..], put.context.as_deref()), (&b"one+two"[..], Some(CONTEXT)));
    assert_eq!(put.consistency.unwrap().rungs[0].copies(), v1::Copies::Quorum);
}

#[tokio::test]
async fn a_merge_sends_the_permanence_of_its_values_unless_it_has_a_ttl() {
    let cluster = Cluster::start(1);
    for (ttl, sent) in [(None, (Some(0), 0)), (Some(Duration::from_secs(2)), (None, 2_000))] {
        let options = WriteOptions { ttl, ..at("eventual:quorum") };
        cluster.client().read_modify_write("k", options, joined).await.unwrap();
        let put = last_put(&cluster);
        assert_eq!((put.expires_at, put.ttl_ms), sent);
    }
}

#[tokio::test]
async fn a_linearizable_merge_in_a_mixed_keyspace_runs_again_after_a_conflict() {
    let cluster = Cluster::start(1);
    let mut calls = 0;
    let count = |_: &[Entry]| {
        calls += 1;
        if calls == 1 {
            cluster.faults([Fault::Overwrite("k")]);
        }
        calls.to_string()
    };
    let client = cluster.client_with(|options| options.timeout = Duration::from_secs(30));
    client.read_modify_write("k", at("linearizable"), count).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().entry.unwrap().value, "2");
}

#[tokio::test]
async fn concurrent_merges_without_a_level_lose_nothing() {
    for keyspace in ["default", STRONG_KEYSPACE] {
        let cluster = Cluster::start(1);
        let client = strong(&cluster).keyspace(keyspace).unwrap();
        let append = |values: &[Entry]| [joined(values), vec![b'x']].concat();
        let merges = (0..8).map(|_| client.read_modify_write("k", WriteOptions::default(), append));
        futures::future::try_join_all(merges).await.unwrap();
        assert_eq!(client.get("k").await.unwrap().entry.unwrap().value, "xxxxxxxx", "{keyspace}");
    }
}

#[tokio::test]
async fn conflicts_end_at_the_timeout() {
    let cluster = Cluster::start(1);
    let options = WriteOptions { timeout: Some(Duration::from_secs(1)), ..at("linearizable") };
    cluster.faults(vec![Fault::Overwrite("k"); 1000]);
    let client = strong(&cluster);
    let merged = client.try_read_modify_write("k", options, |_| Ok::<_, ClientError>("mine"));
    let error = merged.await.unwrap_err();
    assert_eq!((error.reason(), error.effect()), (Some(Reason::CompareFailed), Effect::None));
}

#[tokio::test]
async fn an_error_of_the_merge_writes_nothing() {
    let cluster = Cluster::start(1);
    let fail = |_: &[Entry]| Err::<&str, Box<dyn Error>>("invalid cart".into());
    let client = cluster.client();
    let error = client.try_read_modify_write("k", at("eventual:one"), fail).await.unwrap_err();
    assert_eq!(error.to_string(), "invalid cart");
    assert_eq!(cluster.applied("k"), 0);
}

#[tokio::test]
async fn only_an_unknown_revision_costs_a_read() {
    let cluster = Cluster::start(1);
    let client = strong(&cluster);
    let reads = || {
        let received = cluster.received();
        received.iter().filter(|it| matches!(it.request, Request::Get(_))).count()
    };
    let swap = async |revision| {
        let expect = Expect::Revision(revision);
        client.compare_and_set("k", expect, "new", WriteOptions::default()).await.unwrap();
    };
    client.put("k", "v").await.unwrap();
    swap(client.get("k").await.unwrap().entry.unwrap().revision).await;
    assert_eq!(reads(), 1);
    swap(client.put("k", "v").await.unwrap().revision).await;
    assert_eq!(reads(), 2);
}
