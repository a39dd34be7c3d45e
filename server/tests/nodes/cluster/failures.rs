//! Leader loss, loss of quorum, gateway overload and node shutdown.

use std::time::Duration;

use futures::future::join_all;
use quorate_gateway::Limits;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_proto::v1::outcome_response::State;
use quorate_raft::testing::pause_apply;
use quorate_simulate::{Cluster, node_id};
use quorate_types::{Effect, Reason};
use tokio::time::Instant;
use tonic::Code;

use crate::cluster::world::{TestCluster, deadline, run_simulated, with_cluster};
use crate::requests::{Leveled, ONE, Retryable, get, put};
use crate::tasks::retry;

#[test]
fn writes_continue_when_the_leader_is_isolated() {
    with_cluster(31, |world| async move {
        for round in 0..3 {
            world.put(0, "default", "k", "before").await;
            let leader = world.leader("default", "k").await;
            world.isolate(leader);
            let started = Instant::now();
            let value = format!("after {round}");
            let gateway = (leader + 1) % 4;
            world.put(gateway, "default", "k", &value).await;
            let took = started.elapsed();
            assert!(took < Duration::from_secs(5), "fail-over took {took:?}");
            for node in (0..4).filter(|node| *node != leader) {
                assert_eq!(world.value(node, "default", "k").await.as_deref(), Some(&value[..]));
            }
            world.network.heal();
            assert_eq!(world.value(leader, "default", "k").await.as_deref(), Some(&value[..]));
        }
    });
}

#[test]
fn a_pause_of_all_nodes_causes_no_election() {
    with_cluster(37, |world| async move {
        for _ in 0..10 {
            world.put(0, "default", "k", "v").await;
            let leader = world.leader("default", "k").await;
            let group = world.nodes[leader].group(world.range_of("default", "k")).unwrap();
            let term = group.applied().term;
            tokio::time::advance(Duration::from_secs(3)).await;
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(group.applied().term, term);
        }
    });
}

/// The partition is too short for the failure detector to notice.
#[test]
fn a_write_with_a_lost_response_is_retried_promptly() {
    with_cluster(35, |world| async move {
        let first = world.put(0, "default", "k", "first").await.revision;
        let leader = world.leader("default", "k").await;
        let gateway = (leader + 1) % 4;
        let [from, to] = [leader, gateway].map(|node| world.nodes[node].node_id());
        world.network.block(from, to);
        let started = Instant::now();
        let heals = async {
            tokio::time::sleep(Duration::from_millis(150)).await;
            world.network.heal();
        };
        let (response, ()) = tokio::join!(world.put(gateway, "default", "k", "second"), heals);
        let took = started.elapsed();
        assert!(took < Duration::from_secs(3), "it took {took:?}");
        assert!(response.receipt.unwrap().replayed, "the first attempt was applied");
        assert!(response.revision > first);
    });
}

#[test]
fn a_write_is_not_resent_to_a_slow_leader() {
    const PAUSE: Duration = Duration::from_secs(6);
    with_cluster(36, |world| async move {
        world.put(0, "default", "k", "first").await;
        let (leader, [follower, _]) = world.followers("default", "k").await;
        let group = world.nodes[leader].group(world.range_of("default", "k")).unwrap();
        for gateway in [follower, world.stand_in("default", "k")] {
            world.put(gateway, "default", "k", "prompt").await;
            let paused = group.clone();
            tokio::spawn(async move { pause_apply(&paused, PAUSE).await });
            tokio::time::sleep(Duration::from_millis(10)).await;
            let started = Instant::now();
            let response = world.put(gateway, "default", "k", "slow").await;
            assert!(started.elapsed() > PAUSE / 2, "the leader was not slow");
            assert!(!response.receipt.unwrap().replayed, "node {gateway} sent the write again");
        }
    });
}

#[test]
fn retries_at_a_slow_leader_add_no_log_entries() {
    const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
    with_cluster(37, |world| async move {
        world.put(0, "default", "k", "first").await;
        let (leader, [follower, _]) = world.followers("default", "k").await;
        let group = world.nodes[leader].group(world.range_of("default", "k")).unwrap();
        let wal_bytes = || world.nodes[leader].log().stats().bytes_written;
        let (before, value) = (wal_bytes(), "v".repeat(100_000));
        tokio::spawn(async move { pause_apply(&group, ATTEMPT_TIMEOUT * 5 / 2).await });
        tokio::time::sleep(Duration::from_millis(10)).await;

        let (id, started) = (world.request_id(77, 1), Instant::now());
        let attempt = async |node| {
            let id =
                v1::RequestId { retry_age_us: Some(started.elapsed().as_micros() as u64), ..id };
            let request = put("default", "k", &value).with_id(id);
            world.request_with_timeout(node, ATTEMPT_TIMEOUT, request).await
        };
        for node in [leader, follower] {
            assert_eq!(attempt(node).await.unwrap_err().effect(), Effect::Unknown);
        }
        // The first of these waits for the entry, and the second finds it applied.
        for node in [follower, leader] {
            let receipt = attempt(node).await.unwrap().receipt.unwrap();
            assert!(receipt.replayed && receipt.replicas.len() >= 2, "{receipt:?}");
        }
        assert_eq!(
            (wal_bytes() - before) / value.len() as u64,
            1,
            "copies of the value in the WAL"
        );
    });
}

#[test]
fn writes_without_a_majority_report_their_effect_accurately() {
    with_cluster(32, |world| async move {
        world.put(0, "default", "k", "kept").await;
        let leader = world.leader("default", "k").await;
        world.isolate(leader);
        let started = Instant::now();
        let within = Duration::from_secs(4);
        let error = world
            .request_with_timeout(leader, within, put("default", "k", "lost"))
            .await
            .unwrap_err();
        assert!(started.elapsed() <= within + Duration::from_millis(100));
        match error.effect() {
            Effect::None => assert_eq!(error.code(), Code::Unavailable, "{error}"),
            Effect::Unknown => assert_eq!(error.code(), Code::DeadlineExceeded, "{error}"),
            Effect::Applied => panic!("{error}"),
        }
        let handle = v1::Error::from(error.clone()).metadata.get("handle").cloned();
        assert_eq!(handle.is_some(), error.effect() == Effect::Unknown);
        world.network.heal();
        let value = world.value((leader + 1) % 4, "default", "k").await.unwrap();
        if error.effect() == Effect::None {
            assert_eq!(value, "kept");
        }
        if let Some(handle) = handle {
            // Once the range has reported the outcome, the value no longer changes.
            let request = v1::OutcomeRequest { handle };
            let value = match world.call(0, request).await.state() {
                State::Applied => "lost",
                State::NotApplied => "kept",
                other => panic!("{other:?}"),
            };
            assert_eq!(world.value(0, "default", "k").await.unwrap(), value);
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert_eq!(world.value(1, "default", "k").await.unwrap(), value);
        }
    });
}

#[test]
fn a_request_past_its_deadline_has_no_effect() {
    with_cluster(33, |world| async move {
        let error = world
            .request_with_timeout(0, Duration::ZERO, put("default", "k", "v"))
            .await
            .unwrap_err();
        assert_eq!((error.code(), error.effect()), (Code::DeadlineExceeded, Effect::None));
        assert_eq!(world.value(0, "default", "k").await, None);
    });
}

#[test]
fn requests_over_the_limit_are_rejected_with_retry_after() {
    run_simulated(async {
        let limits = Limits { requests_max: 4, ..Limits::default() };
        let world = TestCluster::start(34, limits).await;
        world.put(0, "default", "k", "v").await;
        let many = (0..16).map(|_| world.request(0, put("default", "k", "v")));
        let results = join_all(many).await;
        let (served, refused): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        assert!(served.len() >= 4 && !refused.is_empty());
        for error in refused.into_iter().map(Result::unwrap_err) {
            assert_eq!(error.reason(), Some(Reason::Overloaded));
            assert_eq!((error.code(), error.effect()), (Code::ResourceExhausted, Effect::None));
            assert!(error.retry_after().is_some());
        }
        world.put(0, "default", "k", "v").await;
    });
}

#[test]
fn a_node_rejects_clients_while_its_clock_is_skewed() {
    with_cluster(36, |world| async move {
        world.put(0, "default", "k", "v").await;
        world.clocks[2].set_offset(20_000_000);
        let try_put = async || world.request(2, put("default", "k", "w")).await;
        let refusal = async || try_put().await.err().ok_or(());
        let error = retry(deadline(), 100, refusal).await;
        let error = error.expect("the clock offset was never detected");
        assert_eq!((error.reason(), error.effect()), (Some(Reason::ClockOffset), Effect::None));
        // The other nodes are unaffected.
        world.put(0, "default", "k", "x").await;
        world.clocks[2].set_offset(0);
        let served = retry(deadline(), 100, try_put).await;
        served.expect("the node never served again");
    });
}

#[test]
fn a_stopping_node_rejects_requests_and_others_serve() {
    with_cluster(35, |world| async move {
        world.put(0, "default", "k", "v").await;
        let leader = world.leader("default", "k").await;
        assert!(world.gateways[leader].health().ready().is_ok());
        world.gateways[leader].stop();
        assert!(world.gateways[leader].health().ready().is_err());
        let error = world.request(leader, put("default", "k", "v")).await.unwrap_err();
        assert_eq!((error.reason(), error.effect()), (Some(Reason::NodeStopping), Effect::None));
        world.nodes[leader].transfer_leaderships().await;
        world.put((leader + 1) % 4, "default", "k", "w").await;
    });
}

/// The partition is not yet detected, so the isolated replica is chosen as often as the others.
#[test]
fn an_eventual_read_does_not_wait_for_a_just_isolated_coordinator() {
    with_cluster(97, |world| async move {
        let key = (0..).map(|key: u32| format!("{key}"));
        let mut key = key.filter(|key| !world.replicas("default", key).0.contains(&0));
        let key = key.next().unwrap();
        world.put(0, "default", &key, "value").await;
        let read = || get("default", &key).at(ONE);
        world.call(0, read()).await;
        let isolated = world.replicas("default", &key).0[0];
        world.isolate(isolated);
        let reads =
            (0..20).map(|_| world.request_with_timeout(0, Duration::from_millis(250), read()));
        for response in join_all(reads).await {
            response.unwrap();
        }
    });
}

#[test]
fn the_end_of_a_long_partition_raises_no_alarm_about_stalled_ranges() {
    with_cluster(37, |world| async move {
        let (_, [isolated, _]) = world.followers("default", "k").await;
        world.put(0, "default", "k", "v").await;
        world.isolate(isolated);
        tokio::time::sleep(Duration::from_secs(15)).await;
        // The node learns late that it has a leader.
        let is_append = |body: &Body| matches!(body, Body::Append(_));
        world.network.lose_matching(node_id(isolated), is_append, Duration::from_secs(2));
        world.network.heal();
        for _ in 0..30 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let trouble = world.nodes[isolated].local_report(false, "").await.node.unwrap().trouble;
            assert!(!trouble.contains("makes no progress"), "{trouble}");
        }
    });
}

#[test]
fn a_ladder_at_a_node_without_a_replica_succeeds_while_all_replicas_start() {
    with_cluster(38, |world| async move {
        world.await_filled("default").await;
        let (stand_in, (replicas, _)) =
            (world.stand_in("default", "k"), world.replicas("default", "k"));
        for at in &replicas {
            world.kill(*at);
            // The node responds to its peers long before its eventual store has started.
            world.disk(*at).set_sync_latency(Duration::from_millis(100));
        }
        let starts = join_all(replicas.iter().map(|at| Cluster::start(&world, *at)));
        let ladders = async {
            loop {
                world
                    .call(stand_in, put("default", "k", "v").at("linearizable@20 > eventual:one"))
                    .await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            _ = starts => {}
            () = ladders => {}
        }
    });
}
