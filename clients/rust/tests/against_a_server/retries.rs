//! Retries of unary calls: which are resent, to which endpoint, with which request ID, and the final error.

use std::time::{Duration, Instant};

use quorate_client::{Client, ClientError, Code, WriteOptions};
use quorate_types::{ClientId, Effect, Reason, RequestId};

use crate::cluster::{Cluster, Fault, LEADER, RANGE};

/// Only detects hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a client whose timeouts never expire, so that a test hangs if it waits for one.
fn client_without_timeouts(cluster: &Cluster) -> Client {
    cluster.client_with(|options| {
        options.timeout = HANG_TIMEOUT * 20;
        options.attempt_timeout = HANG_TIMEOUT * 10;
    })
}

async fn put_repeatedly(client: &Client, count: usize) {
    for _ in 0..count {
        let put = tokio::time::timeout(HANG_TIMEOUT, client.put("k", "v"));
        put.await.expect("the put waits for a timeout").unwrap();
    }
}

#[tokio::test]
async fn write_with_a_lost_response_is_applied_once() {
    let cluster = Cluster::start(3);
    cluster.faults([Fault::LoseResponse, Fault::LoseResponse]);
    let written = cluster.client().put("k", "v").await.unwrap();
    assert!(written.receipt.replayed);
    assert_eq!(cluster.applied("k"), 1);
    let seen = cluster.received();
    assert_eq!(seen.len(), 3);
    let ids = seen.iter().map(|it| (it.request_id().client, it.request_id().sequence));
    assert_eq!(std::collections::HashSet::<_>::from_iter(ids).len(), 1);
    let servers: std::collections::HashSet<_> = seen.iter().map(|seen| seen.server).collect();
    assert_eq!(servers.len(), 3, "each attempt went elsewhere");
}

#[tokio::test]
async fn attempts_share_a_request_id_and_new_writes_get_another() {
    let cluster = Cluster::start(2);
    let client = cluster.client();
    cluster.faults([Fault::LoseRequest, Fault::Refuse("NO_LEADER", "none")]);
    client.put("a", "1").await.unwrap();
    client.put("b", "2").await.unwrap();
    let request_ids: Vec<_> = cluster.received().iter().map(|seen| seen.request_id()).collect();
    assert_eq!(request_ids.len(), 4);
    for mut retry in [request_ids[1], request_ids[2]] {
        assert!(retry.retry_age_us.replace(0) > Some(0));
        assert_eq!(retry, request_ids[0]);
    }
    assert_eq!(request_ids[3].client, request_ids[0].client);
    assert_eq!(request_ids[3].sequence, request_ids[0].sequence + 1);
    assert_eq!(request_ids[0].client, client.client_id().0);
}

#[tokio::test]
async fn a_killed_server_costs_no_timeout() {
    let mut cluster = Cluster::start(3);
    let client = client_without_timeouts(&cluster);
    put_repeatedly(&client, 6).await;
    cluster.kill(0);
    put_repeatedly(&client, 6).await;
}

#[tokio::test]
async fn a_hung_server_costs_one_attempt() {
    let cluster = Cluster::start(2);
    cluster.hang(0);
    let client = cluster.client_with(|options| {
        options.attempt_timeout = Duration::from_secs(1);
        options.timeout = HANG_TIMEOUT * 20;
    });
    put_repeatedly(&client, 4).await;
    let attempts = cluster.hung_requests();
    assert!(attempts <= 4, "{attempts} attempts at the hung server");
}

#[tokio::test]
async fn timed_out_write_has_unknown_effect_and_a_handle() {
    let cluster = Cluster::start(2);
    cluster.faults(vec![Fault::HangAfter; 100]);
    let client = cluster.client_with(|options| {
        options.timeout = Duration::from_millis(900);
        options.attempt_timeout = Duration::from_millis(100);
    });
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);
    assert_eq!(error.effect(), Effect::Unknown);
    let request = error.request().unwrap();
    assert_eq!(request.client, client.client_id());
    let handle = error.handle().expect("the range was learned meanwhile");
    assert_eq!((handle.range.0, handle.request), (RANGE, request));
    assert!(error.is_retryable());
    assert_eq!(cluster.applied("k"), 1);
}

#[tokio::test]
async fn attempts_get_more_time_after_overload() {
    let cluster = Cluster::start(1);
    let mut faults = vec![Fault::Refuse("OVERLOADED", "none"); 4];
    faults.push(Fault::Delay(Duration::from_millis(1500)));
    cluster.faults(faults);
    let client = cluster.client_with(|options| {
        options.attempt_timeout = Duration::from_secs(1);
        options.timeout = HANG_TIMEOUT;
    });
    client.put("k", "v").await.unwrap();
    assert_eq!(cluster.received().len(), 5);
}

#[tokio::test]
async fn timed_out_read_has_no_effect() {
    let cluster = Cluster::start(1);
    cluster.hang(0);
    let client = cluster.client_with(|options| options.timeout = Duration::from_millis(300));
    let error = client.get("k").await.unwrap_err();
    assert!(matches!(error, ClientError::Lost(_)), "{error:?}");
    assert_eq!(error.effect(), Effect::None);
    assert_eq!(error.request(), None);
}

#[tokio::test]
async fn unsent_write_has_no_effect() {
    let mut cluster = Cluster::start(2);
    cluster.kill(0);
    cluster.kill(1);
    let client = cluster.client_with(|options| options.timeout = Duration::from_millis(300));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.effect(), Effect::None, "{error}");
    assert!(error.to_string().contains("refused"), "{error}");
    assert!(error.to_string().contains(&cluster.addresses[0].to_string()), "{error}");
}

#[tokio::test]
async fn repeated_rejections_return_the_server_error() {
    let cluster = Cluster::start(2);
    cluster.faults(vec![Fault::Refuse("NO_MAJORITY", "none"); 1000]);
    let client = cluster.client_with(|options| options.timeout = Duration::from_millis(400));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NoMajority));
    assert_eq!(error.effect(), Effect::None);
    assert!(error.fate().attempts > 2, "{:?}", error.fate());
}

#[tokio::test]
async fn lost_attempt_keeps_the_effect_unknown() {
    let cluster = Cluster::start(2);
    cluster.faults([Fault::LoseResponse]);
    cluster.faults(vec![Fault::Refuse("NO_LEADER", "none"); 1000]);
    let client = cluster.client_with(|options| options.timeout = Duration::from_millis(400));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NoLeader));
    assert_eq!(error.effect(), Effect::Unknown);
}

#[tokio::test]
async fn permanent_error_is_not_retried() {
    let cluster = Cluster::start(3);
    cluster.faults([Fault::Refuse("VALUE_TOO_LONG", "none")]);
    let error = cluster.client().put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ValueTooLong));
    assert!(!error.is_retryable());
    assert_eq!(cluster.received().len(), 1);
}

#[tokio::test]
async fn without_retries_nothing_is_sent_twice() {
    let cluster = Cluster::start(3);
    let client = cluster.client_with(|options| options.retries = false);
    cluster.faults([Fault::LoseResponse]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(cluster.received().len(), 1);
}

#[tokio::test]
async fn id_below_the_window_is_replaced_if_sent_once() {
    let cluster = Cluster::start(2);
    cluster.faults([Fault::Refuse("BELOW_WINDOW", "unknown")]);
    cluster.client().put("k", "v").await.unwrap();
    let request_ids: Vec<_> = cluster.received().iter().map(|seen| seen.request_id()).collect();
    assert_eq!(request_ids.len(), 2);
    assert_ne!(request_ids[0].sequence, request_ids[1].sequence);
    assert_eq!(cluster.applied("k"), 1);
}

#[tokio::test]
async fn a_write_with_a_reused_request_id_is_resent_under_a_new_client_id() {
    let cluster = Cluster::start(2);
    let client = cluster.client();
    let shared_id = client.client_id();
    cluster.faults([Fault::Refuse("REQUEST_ID_REUSED", "none")]);
    client.put("k", "v").await.unwrap();
    assert_ne!(client.client_id(), shared_id);
    let clients: Vec<_> = cluster.received().iter().map(|it| it.request_id().client).collect();
    assert_eq!(clients, [shared_id.0, client.client_id().0]);
    assert_eq!(cluster.applied("k"), 1);
}

#[tokio::test]
async fn a_write_with_a_reused_request_id_is_not_resent_if_it_may_have_been_applied() {
    let cluster = Cluster::start(2);
    let client = cluster.client();
    let shared_id = client.client_id();
    let reused = Fault::Refuse("REQUEST_ID_REUSED", "none");
    cluster.faults([Fault::LoseResponse, reused]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RequestIdReused));
    assert_eq!((error.effect(), error.handle()), (Effect::Unknown, None));
    assert_eq!(cluster.applied("k"), 1);
    assert_ne!(client.client_id(), shared_id);
}

#[tokio::test]
async fn a_client_id_that_the_caller_chose_is_not_replaced() {
    let cluster = Cluster::start(2);
    let client = cluster.client_with(|options| options.client_id = Some(ClientId(7)));
    cluster.faults([Fault::Refuse("REQUEST_ID_REUSED", "none")]);
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RequestIdReused));
    assert_eq!(error.effect(), Effect::None);
    assert_eq!(client.client_id(), ClientId(7));
}

#[tokio::test]
async fn id_below_the_window_is_kept_if_possibly_applied() {
    let cluster = Cluster::start(2);
    cluster.faults([Fault::LoseResponse, Fault::Refuse("BELOW_WINDOW", "unknown")]);
    let error = cluster.client().put("k", "v").await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::BelowWindow));
    assert_eq!(error.effect(), Effect::Unknown);
    assert_eq!(cluster.applied("k"), 1);
}

#[tokio::test]
async fn write_can_reuse_or_omit_its_request_id() {
    let cluster = Cluster::start(1);
    let client = cluster.client();
    let id = RequestId { client: ClientId(77), sequence: 5 };
    let with_id = || WriteOptions {
        request_id: Some(id),
        first_tried: Some(quorate_types::Timestamp(123)),
        ..WriteOptions::default()
    };
    client.put_with("k", "v", with_id()).await.unwrap();
    let again = client.put_with("k", "v", with_id()).await.unwrap();
    assert!(again.receipt.replayed);
    let request_id = cluster.received()[0].request_id();
    assert_eq!((request_id.client, request_id.sequence, request_id.first_tried), (77, 5, 123));

    let without_id = WriteOptions { at_least_once: true, ..WriteOptions::default() };
    cluster.faults([Fault::LoseResponse]);
    client.put_with("twice", "v", without_id).await.unwrap();
    assert_eq!(cluster.applied("twice"), 2);
}

#[tokio::test]
async fn requests_are_routed_to_the_leader() {
    let cluster = Cluster::start(3);
    let client = cluster.client();
    let leader = usize::try_from(LEADER).unwrap() - 1;
    let deadline = Instant::now() + Duration::from_secs(10);
    let mut in_a_row = 0;
    while in_a_row < 12 {
        assert!(Instant::now() < deadline, "the route to the leader was not learned");
        client.put("k", "v").await.unwrap();
        let last = cluster.received().last().unwrap().server;
        in_a_row = if last == leader { in_a_row + 1 } else { 0 };
    }
}

#[tokio::test]
async fn dead_leader_fails_over_to_followers() {
    let mut cluster = Cluster::start(3);
    let client = client_without_timeouts(&cluster);
    put_repeatedly(&client, 40).await;
    cluster.kill(usize::try_from(LEADER).unwrap() - 1);
    put_repeatedly(&client, 40).await;
}
