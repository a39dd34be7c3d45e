//! Admin requests: which are retried and which are not.

use quorate_types::{Effect, KeyspaceOptions, Reason};

use crate::cluster::{Cluster, Fault};

#[tokio::test]
async fn reads_are_retried() {
    let cluster = Cluster::start(2);
    cluster.admin_faults([Fault::LoseResponse, Fault::LoseResponse]);
    let status = cluster.client().admin().status().await.unwrap();
    assert!(status.answered_by > 0);
    assert_eq!(cluster.admin_calls(), ["status"; 3]);
}

#[tokio::test]
async fn create_is_not_retried_after_a_lost_response() {
    let cluster = Cluster::start(2);
    cluster.admin_faults([Fault::LoseResponse]);
    let admin = cluster.client().admin();
    let error = admin.create_keyspace("a", &KeyspaceOptions::default()).await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(cluster.admin_calls(), ["create"]);
}

#[tokio::test]
async fn create_is_retried_after_a_transient_error() {
    let cluster = Cluster::start(2);
    cluster.admin_faults([Fault::Refuse("NO_LEADER", "none")]);
    let admin = cluster.client().admin();
    let keyspace = admin.create_keyspace("a", &KeyspaceOptions::default()).await.unwrap();
    assert_eq!(keyspace.name, "a");
    assert_eq!(cluster.admin_calls(), ["create", "create"]);
}

#[tokio::test]
async fn permanent_error_is_returned() {
    let cluster = Cluster::start(2);
    cluster.admin_faults([Fault::Refuse("KEYSPACE_NOT_FOUND", "none")]);
    let error = cluster.client().admin().drop_keyspace("a").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::KeyspaceNotFound));
    assert_eq!(error.effect(), Effect::None);
}

#[tokio::test]
async fn node_replacement_reports_progress() {
    let cluster = Cluster::start(1);
    let mut done = Vec::new();
    let admin = cluster.client().admin();
    let last = admin.replace_node(1, 0, |step| done.push(step.ranges_done)).await.unwrap();
    assert_eq!(done, [1, 2]);
    assert_eq!(last.unwrap().with, 4);
}
