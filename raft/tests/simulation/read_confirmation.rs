//! The messages with which a leader confirms linearizable reads.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::transport::DeliveryEvent;
use quorate_proto::internal as wire;
use quorate_proto::internal::append_response::Kind;
use quorate_proto::internal::envelope::Body;
use quorate_types::NodeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::deadline_in;
use crate::simulation::guards::{deliver, put_on_leader, vote, wait_until};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run};

const READS: usize = 200;
/// Far below the 200 ms after which a request is sent again.
const HEDGED_READ_MAX: Duration = Duration::from_millis(30);

async fn read(world: &SharedWorld, leader: usize) {
    let (group, deadline) = (world.group(leader).unwrap(), deadline_in(RECOVERY_TIMEOUT));
    group.read_barrier(deadline).await.unwrap();
}

/// Records the receiver of each confirmation request.
fn record_requests(world: &SharedWorld) -> Arc<Mutex<Vec<NodeId>>> {
    let receivers = Arc::<Mutex<Vec<_>>>::default();
    let recorder = receivers.clone();
    world.network.watch(move |_, to, _, envelope, event| {
        let is_request = matches!(&envelope.body, Some(Body::Append(it)) if it.is_confirmation);
        if is_request && event == DeliveryEvent::Sent {
            recorder.lock().push(to);
        }
    });
    receivers
}

#[test]
fn consecutive_reads_ask_only_a_majority() {
    run(0, Settings::default(), async |world| {
        let (leader, _) = put_on_leader(&world, "key").await;
        let requests = record_requests(&world);
        for _ in 0..READS {
            read(&world, leader).await;
        }
        let sent = requests.lock().len();
        assert!((READS..READS * 5 / 4).contains(&sent), "{sent} requests");
    });
}

#[test]
fn a_read_asks_the_other_follower_if_the_fastest_is_silent() {
    run(0, Settings::default(), async |world| {
        let (leader, _) = put_on_leader(&world, "key").await;
        let requests = record_requests(&world);
        wait_until("a read asks only one follower", async || {
            requests.lock().clear();
            read(&world, leader).await;
            requests.lock().len() == 1
        })
        .await;
        let fastest = requests.lock()[0];
        world.network.block(fastest, node_id(leader));
        let started = Instant::now();
        read(&world, leader).await;
        let elapsed = started.elapsed();
        assert!(elapsed < HEDGED_READ_MAX, "{elapsed:?}");
        requests.lock().clear();
        read(&world, leader).await;
        assert!(!requests.lock().contains(&fastest));
    });
}

#[test]
fn reads_on_an_isolated_replica_fail_by_their_deadlines() {
    for offset in [0, 1] {
        run(0, Settings::default(), async |world| {
            let (leader, _) = put_on_leader(&world, "key").await;
            let isolated = (leader + offset) % 3;
            for peer in [isolated + 1, isolated + 2] {
                world.network.block(node_id(peer % 3), node_id(isolated));
            }
            let group = &world.group(isolated).unwrap();
            let reads = [5000, 50, 1500, 2100].map(|millis| async move {
                let deadline = deadline_in(Duration::from_millis(millis));
                assert!(group.read_barrier(deadline).await.is_err());
                assert!(deadline.elapsed() <= Duration::from_millis(1), "{millis} ms");
            });
            futures::future::join_all(reads).await;
        });
    }
}

/// While the vote is being synced, openraft's metrics still show the old leader.
#[test]
fn a_follower_that_is_storing_a_later_vote_does_not_confirm_its_leader() {
    run(0, Settings::default(), async |world| {
        const REQUEST_ID: u64 = 7;
        let (leader, last) = put_on_leader(&world, "key").await;
        let (follower, rival) = ((leader + 1) % 3, (leader + 2) % 3);
        let range = world.group(follower).unwrap().range_id();
        let responses = Arc::new(Mutex::new(Vec::new()));
        let recorder = responses.clone();
        world.network.watch(move |_, _, _, envelope, event| {
            if let Some(Body::AppendResponse(response)) = &envelope.body
                && (envelope.id, event) == (REQUEST_ID, DeliveryEvent::Sent)
            {
                recorder.lock().push(response.kind());
            }
        });
        let append = |sender, term, id| {
            let request = wire::AppendRequest {
                vote: vote(term, sender),
                is_confirmation: true,
                ..wire::AppendRequest::default()
            };
            deliver(&world, (sender, follower), range, id, Body::Append(request));
        };
        let has_leader = async || world.group(follower).unwrap().leader().is_some();
        wait_until("the follower knows its leader", has_leader).await;
        world.disk(follower).set_sync_latency(Duration::from_millis(200));
        append(leader, last.term, REQUEST_ID);
        append(rival, last.term + 1, 1);
        wait_until("it starts to store the vote", async || !has_leader().await).await;
        append(leader, last.term, REQUEST_ID);
        wait_until("it responds twice", async || responses.lock().len() == 2).await;
        assert_eq!(*responses.lock(), [Kind::Success, Kind::HigherVote]);
    });
}
