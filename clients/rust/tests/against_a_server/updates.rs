//! The eventual store: which requests are retried, and routing.

use quorate_client::{Change, Client, ClientError, TypedValue, WriteOptions};
use quorate_types::Effect;

use crate::cluster::{Cluster, Fault};

fn eventual() -> WriteOptions {
    WriteOptions { ladder: Some("eventual:one".parse().unwrap()), ..WriteOptions::default() }
}

async fn increment(client: &Client) -> Result<i64, ClientError> {
    let updated = client.increment("k", 1, WriteOptions::default()).await?;
    match updated.typed {
        Some(TypedValue::Counter(sum)) => Ok(sum),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn increment_is_not_retried_after_a_lost_response() {
    let cluster = Cluster::start(3);
    cluster.faults([Fault::LoseResponse]);
    let error = increment(&cluster.client()).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert!(error.request().is_some());
    assert_eq!(error.handle(), None, "no range knows its request ID");
    assert_eq!((cluster.received().len(), cluster.applied("k")), (1, 1));
}

#[tokio::test]
async fn an_increment_inside_a_map_is_not_sent_again_either() {
    let cluster = Cluster::start(3);
    let client = cluster.client().pipeline();
    cluster.faults([Fault::LoseRequest]);
    let inner = Change::Fields(vec![("b".into(), Change::Increment(1))]);
    let change = Change::Fields(vec![("x".into(), Change::Put("y".into())), ("a".into(), inner)]);
    let error = client.update("k", change, eventual()).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(cluster.received().len(), 1);
}

#[tokio::test]
async fn increment_is_not_retried_after_an_unknown_effect() {
    for reason in ["HOLDERS_MISSING", "BELOW_WINDOW", "TIMED_OUT"] {
        let cluster = Cluster::start(3);
        cluster.faults([Fault::Refuse(reason, "unknown")]);
        let error = increment(&cluster.client()).await.unwrap_err();
        assert_eq!(error.effect(), Effect::Unknown, "{reason}");
        assert_eq!(cluster.received().len(), 1, "{reason}");
    }
}

#[tokio::test]
async fn unapplied_increment_is_retried() {
    let mut cluster = Cluster::start(3);
    let client = cluster.client();
    cluster.kill(0);
    cluster.faults([Fault::Refuse("HOLDERS_MISSING", "none")]);
    assert_eq!(increment(&client).await.unwrap(), 1);
    assert_eq!(cluster.received().len(), 2);
    assert_eq!(cluster.applied("k"), 1);
}

#[tokio::test]
async fn increment_stops_when_a_retry_has_unknown_effect() {
    let cluster = Cluster::start(3);
    cluster.faults([Fault::Refuse("HOLDERS_MISSING", "none"), Fault::LoseResponse]);
    let error = increment(&cluster.client()).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(cluster.received().len(), 2);
}

#[tokio::test]
async fn other_changes_puts_and_deletes_are_sent_again() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    cluster.faults([Fault::LoseResponse]);
    client.set_add("set", ["a"], eventual()).await.unwrap();
    assert_eq!(cluster.applied("set"), 2);
    cluster.faults([Fault::LoseResponse]);
    let written = client.put_with("put", "v", eventual()).await.unwrap();
    assert_eq!(written.dot, "1.1.2");
    assert_eq!(cluster.applied("put"), 2, "at least once, as documented");
}

#[tokio::test]
async fn an_eventual_put_that_ends_unknown_has_no_handle() {
    let cluster = Cluster::start(1);
    let client = cluster.client_with(|options| options.retries = false);
    // Enough for the client to have learned the range.
    for _ in 0..40 {
        client.put("k", "v").await.unwrap();
    }
    cluster.faults([Fault::LoseResponse]);
    let error = client.put_with("k", "v", eventual()).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(error.handle(), None, "the range would report it as not applied");
}

#[tokio::test]
async fn eventual_requests_use_a_sticky_endpoint() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let servers = || {
        let seen = cluster.received();
        let mut servers: Vec<_> = seen.iter().map(|seen| seen.server).collect();
        servers.dedup();
        servers
    };
    for _ in 0..20 {
        client.put_with("k", "v", eventual()).await.unwrap();
    }
    assert_eq!(servers(), [0]);
    cluster.faults([Fault::LoseResponse]);
    for _ in 0..20 {
        client.put_with("k", "v", eventual()).await.unwrap();
    }
    assert_eq!(servers(), [0, 1], "one failure causes one endpoint change");
}
