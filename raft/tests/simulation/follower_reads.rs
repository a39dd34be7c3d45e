//! A follower's ReadIndex request counts as its confirmation of the leader, but only for the leader's term.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::deadline_in;
use crate::simulation::guards::{deliver, put_on_leader, wait_until};
use crate::simulation::world::{Settings, SharedWorld, node_id, run};

/// Longer than a confirmation round may take.
const ROUND_WAIT: Duration = Duration::from_secs(3);

async fn read_on_follower(world: SharedWorld) {
    let (leader, last) = put_on_leader(&world, "key").await;
    let group = world.group((leader + 1) % 3).unwrap();
    wait_until("the follower knows the leader", async || {
        group.applied().term == last.term && group.leader() == Some(node_id(leader))
    })
    .await;
    let (_, last) = put_on_leader(&world, "key").await;
    let confirmations = Arc::new(AtomicUsize::new(0));
    let (counter, range) = (confirmations.clone(), group.range_id());
    world.network.watch(move |_, _, _, envelope, _| {
        if envelope.group == range.0
            && matches!(&envelope.body, Some(Body::Append(append)) if append.previous.is_none())
        {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    let point = group.read_barrier(deadline_in(ROUND_WAIT)).await.unwrap();
    assert!(point.index >= last.index);
    assert_eq!(confirmations.load(Ordering::Relaxed), 0);

    let group = world.group(leader).unwrap();
    group.read_barrier(deadline_in(ROUND_WAIT)).await.unwrap();
    assert!(confirmations.load(Ordering::Relaxed) > 0);
}

#[test]
fn one_of_two_followers_reads_without_a_confirmation_round() {
    run(0, Settings::default(), read_on_follower);
}

/// The requests arrive just after the leader was isolated, so it cannot complete a round.
async fn requests_to_isolated_leader(world: SharedWorld) {
    let (leader, last) = put_on_leader(&world, "key").await;
    let follower = (leader + 1) % 3;
    let range = world.group(leader).unwrap().range_id();
    let confirmed = Arc::new(Mutex::new(BTreeSet::new()));
    let recorder = confirmed.clone();
    world.network.watch(move |_, _, _, envelope, _| {
        if envelope.group == range.0
            && matches!(&envelope.body, Some(Body::ReadIndexResponse(response)) if response.ok)
        {
            recorder.lock().insert(envelope.id);
        }
    });
    for node in world.all().filter(|node| *node != leader) {
        world.network.block(node_id(node), node_id(leader));
    }
    let voter = node_id(follower).0;
    let requests = [
        (1, voter, last.term),
        (2, voter, last.term + 1),
        (3, node_id(7).0, last.term),
        // A request without either field confirms nothing.
        (4, 0, 0),
    ];
    for (id, member, voted_term) in requests {
        let request = Body::ReadIndex(wire::ReadIndexRequest { member, voted_term });
        deliver(&world, (follower, leader), range, id, request);
    }
    tokio::time::sleep(ROUND_WAIT).await;
    assert_eq!(*confirmed.lock(), BTreeSet::from([1]));
}

#[test]
fn only_a_voter_in_the_leaders_term_confirms_it() {
    run(0, Settings::default(), requests_to_isolated_leader);
}
