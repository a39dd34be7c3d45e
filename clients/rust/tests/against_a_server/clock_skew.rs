//! Writes that a node refuses because their time differs from the cluster's.

use quorate_client::WriteOptions;
use quorate_proto::v1::{self, ClientClock};
use quorate_types::{ClientId, Reason, RequestId};

use crate::cluster::{Cluster, Fault};

/// Cluster times long before and long after that of the client.
const PAST_US: u64 = 1_000_000_000_000_000;
const FUTURE_US: u64 = 4_000_000_000_000_000;

/// Longer than any of these tests.
const MINUTE_US: u64 = 60_000_000;

fn eventual() -> WriteOptions {
    WriteOptions { ladder: Some("eventual:one".parse().unwrap()), ..WriteOptions::default() }
}

fn request_ids<const COUNT: usize>(cluster: &Cluster) -> [v1::RequestId; COUNT] {
    let ids: Vec<_> = cluster.received().iter().map(|seen| seen.request_id()).collect();
    ids.try_into().unwrap()
}

#[tokio::test]
async fn an_increment_is_corrected_and_resent_even_without_retries() {
    for (is_pipelined, cluster_time_us) in [(false, PAST_US), (true, FUTURE_US)] {
        let cluster = Cluster::start(2);
        let client = cluster.client_with(|options| options.retries = false);
        let pipeline = client.pipeline();
        let (first, second) =
            if is_pipelined { (&*pipeline, &client) } else { (&client, &*pipeline) };
        cluster.faults([Fault::ClockSkew(cluster_time_us)]);
        first.increment("k", 1, eventual()).await.unwrap();
        second.increment("k", 1, eventual()).await.unwrap();

        let [refused, resent, later] = request_ids::<3>(&cluster);
        assert_eq!(refused.clock(), ClientClock::Estimated);
        let clock = ClientClock::Corrected.into();
        assert_eq!(resent, v1::RequestId { first_tried: cluster_time_us, clock, ..refused });
        assert_eq!(later.clock(), ClientClock::Estimated);
        assert!(later.first_tried.abs_diff(cluster_time_us) < MINUTE_US, "the offset is shared");
        assert!(cluster.received().iter().all(|seen| seen.server == 0), "no failover");
    }
}

#[tokio::test]
async fn a_write_that_may_have_been_applied_keeps_its_age() {
    let cluster = Cluster::start(1);
    cluster.faults([Fault::LoseResponse, Fault::ClockSkew(FUTURE_US), Fault::LoseRequest]);
    cluster.client().put_with("k", "v", eventual()).await.unwrap();

    let [_, refused, resent, retried] = request_ids::<4>(&cluster);
    let age_us = Some(FUTURE_US - resent.first_tried);
    assert!(Some(0) < refused.retry_age_us && refused.retry_age_us <= age_us);
    assert!(age_us <= resent.retry_age_us);
    assert_eq!(
        (retried.first_tried, retried.clock()),
        (resent.first_tried, ClientClock::Corrected)
    );
}

#[tokio::test]
async fn a_write_is_corrected_only_once() {
    let cluster = Cluster::start(1);
    let client = cluster.client_with(|options| options.retries = false);
    cluster.faults([Fault::ClockSkew(FUTURE_US), Fault::ClockSkew(FUTURE_US)]);
    let error = client.put_with("k", "v", eventual()).await.unwrap_err();
    assert_eq!((error.reason(), error.fate().attempts), (Some(Reason::ClockSkew), 2));
}

#[tokio::test]
async fn a_request_id_of_the_caller_has_no_clock() {
    let cluster = Cluster::start(1);
    let request_id = Some(RequestId { client: ClientId(77), sequence: 5 });
    cluster.client().put_with("k", "v", WriteOptions { request_id, ..eventual() }).await.unwrap();
    let [given] = request_ids::<1>(&cluster);
    assert_eq!(given.clock(), ClientClock::Unspecified);
}

#[tokio::test]
async fn a_write_that_has_had_no_effect_is_resent_with_the_current_time() {
    let cluster = Cluster::start(1);
    cluster.faults([Fault::Refuse("OVERLOADED", "none"), Fault::LoseResponse]);
    cluster.client().put_with("k", "v", eventual()).await.unwrap();

    let [refused, lost, retried] = request_ids::<3>(&cluster);
    assert!(lost.first_tried > refused.first_tried && lost.retry_age_us == Some(0));
    assert_eq!((retried.first_tried, retried.sequence), (lost.first_tried, refused.sequence));
}
