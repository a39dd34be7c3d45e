//! Watches, outcomes and sessions after more splits and merges than the catalog records.

use quorate_proto::v1::outcome_response::State;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::{ClientId, RequestHandle, RequestId};

use crate::cluster::merges::merge;
use crate::cluster::session_splits::{CONVERGENCE, Client};
use crate::cluster::splits::{KEYSPACE, await_settled, put_with_id, ranges, split};
use crate::cluster::watches::{resume, start_watch, watch};
use crate::cluster::world::{strong, with_cluster};
use crate::requests::{mixed, sorted_values};

#[test]
#[ignore = "extended"]
fn watches_and_outcomes_outlive_the_recorded_lineage() {
    with_cluster(410, async |world| {
        let options = v1::KeyspaceOptions { history_ms: Some(3_600_000), ..strong("ordered") };
        world.create(KEYSPACE, options).await;
        let request = watch(KEYSPACE, "");
        // A plain position, as earlier releases issued them.
        let plain = start_watch(&world, 1, request.clone()).await.resumed(&request);
        assert_eq!(plain.positions[0].key, None);
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let right = ranges(&world, 0)[1];
        // One client disconnects with different positions in two ranges, and one stops reading.
        let mut stalled = start_watch(&world, 1, request.clone()).await;
        let left = stalled.resumed(&request).positions.remove(0);
        world.put(0, KEYSPACE, "a", "1").await;
        let seen = world.put(0, KEYSPACE, "y", "2").await.revision;
        stalled.events_until(seen).await;
        let mut disconnected = stalled.resumed(&request);
        disconnected.positions[0] = left;
        world.put(0, KEYSPACE, "x", "missed").await;

        for index in 0..=RANGE_ANCESTORS_MAX {
            split(&world, KEYSPACE, &format!("m{index:02}")).await;
        }
        await_settled(&world).await;
        // A retry of a write that was first sent to `right` reaches a range that has forgotten it.
        world.request(0, put_with_id("z", 1)).await.unwrap();
        let write = RequestId { client: ClientId(99), sequence: 1 };
        let handle = RequestHandle { range: right, request: write };
        let handle = handle.to_string();
        let outcome = world.request(3, Request::Outcome(v1::OutcomeRequest { handle }));
        let Response::Outcome(outcome) = outcome.await.unwrap() else {
            panic!("not an outcome");
        };
        assert_eq!(outcome.state(), State::TooOld);

        merge(&world, "m32").await;
        merge(&world, "m").await;
        await_settled(&world).await;
        world.put(0, KEYSPACE, "b", "3").await;
        let last = world.put(0, KEYSPACE, "zz", "4").await.revision;
        let all = ["a=1", "y=2", "x=missed", "z=once", "b=3", "zz=4"];
        assert_eq!(stalled.events_until(last).await, all);
        let mut watcher = resume(&world, 2, plain).await;
        assert_eq!(watcher.events_until(last).await, all);
        let mut watcher = resume(&world, 3, disconnected).await;
        let unseen = ["a=1", "x=missed", "z=once", "b=3", "zz=4"];
        assert_eq!(watcher.events_until(last).await, unseen);
    });
}

#[test]
#[ignore = "extended"]
fn a_session_does_not_wait_for_the_writes_of_a_neighbouring_range() {
    with_cluster(411, async |world| {
        world.create(KEYSPACE, mixed("siblings")).await;
        world.put(0, KEYSPACE, "m", "right").await;
        split(&world, KEYSPACE, "m").await;
        let mut session = Client::with_session();
        let put = session.put_at(&world, 0, "a", "left", "eventual:one");
        put.await.unwrap();
        // The session's range ends, and its neighbour forgets that it never had those keys.
        split(&world, KEYSPACE, "c").await;
        for index in (0..=RANGE_ANCESTORS_MAX).rev() {
            split(&world, KEYSPACE, &format!("m{index:02}")).await;
        }
        tokio::time::sleep(CONVERGENCE).await;
        for (node, at) in
            ["linearizable", "session", "eventual:one", "stale"].into_iter().enumerate()
        {
            for (key, value) in [("m", "right"), ("a", "left")] {
                let got = session.get(&world, node, key, at).await.unwrap();
                assert_eq!(sorted_values(&got), [value], "{at}");
            }
        }
        for at in ["linearizable", "eventual:one"] {
            session.put_at(&world, 0, "m", at, at).await.unwrap();
        }
    });
}
