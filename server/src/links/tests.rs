//! Interrupts a bidirectional link between two simulated clusters at every point of its work.

#![allow(clippy::unwrap_used)]

use quorate_cluster::links::{state_keyspace_name, with_link};
use quorate_simulate::{Cluster, NodeSettings, seeded_runtime};
use quorate_types::rng::SeededRng;

use super::*;
use crate::admin::Administer;

mod outdated;

const KEYSPACE: &str = "k";
const NODES: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than a link takes to replicate a few keys, and than a cluster takes to absorb them.
const SETTLE_TIME: Duration = Duration::from_millis(600);

/// Two clusters with a link that runs only while a test runs it.
struct LinkedClusters {
    gateways: [Gateway; 2],
    link: v1::Link,
    _clusters: [Cluster; 2],
}

async fn create(gateway: &Gateway, name: &str, mode: &str, conflict: &str) {
    let request = v1::CreateKeyspaceRequest {
        name: name.to_owned(),
        options: Some(v1::KeyspaceOptions {
            mode: mode.to_owned(),
            conflict: conflict.to_owned(),
            ..v1::KeyspaceOptions::default()
        }),
        ..v1::CreateKeyspaceRequest::default()
    };
    let created = gateway.admin().create_keyspace(request, Instant::now() + TIMEOUT);
    created.await.unwrap();
}

async fn start_cluster(seed: u64) -> Cluster {
    let settings = NodeSettings {
        memory_bytes: 1 << 20,
        flush_interval: Duration::from_secs(60),
        purge_entries: 10_000,
        kept_entries: 1_000,
        ..NodeSettings::new(NODES, seed)
    };
    let cluster = Cluster::new(settings, NODES, Duration::ZERO);
    cluster.network.set_base_latency(Duration::from_millis(1));
    for at in cluster.all() {
        cluster.start(at).await.unwrap().unwrap();
    }
    cluster
}

impl LinkedClusters {
    async fn start(seed: u64, mode: &str, conflict: &str) -> LinkedClusters {
        quorate_raft::seed_thread(Some(seed));
        let clusters = [start_cluster(2 * seed).await, start_cluster(2 * seed + 1).await];
        let gateways = clusters.each_ref().map(|it| it.process(0).unwrap().gateway);
        // Neither cluster runs a link of this kind.
        let link = v1::Link {
            name: "l".to_owned(),
            keyspace: KEYSPACE.to_owned(),
            kind: Kind::Joined.into(),
            id: 7,
            ..v1::Link::default()
        };
        for gateway in &gateways {
            let mut catalogs = gateway.node().watch_catalog();
            let loaded = catalogs.wait_for(|it| it.cluster_id() != 0);
            assert!(tokio::time::timeout(TIMEOUT, loaded).await.is_ok());
            create(gateway, KEYSPACE, mode, conflict).await;
            let join = |base: &_| with_link(base, &link);
            let joined = gateway.boxed().change_catalog(Instant::now() + TIMEOUT, KEYSPACE, &join);
            joined.await.unwrap();
        }
        create(&gateways[0], &state_keyspace_name(&link), "strong", "siblings").await;
        tokio::time::sleep(SETTLE_TIME).await;
        LinkedClusters { gateways, link, _clusters: clusters }
    }

    fn gateway(&self, side: usize) -> &Gateway {
        &self.gateways[side]
    }

    /// Starts a worker, and drops it after `time`, as a crash would.
    async fn run_link(&self, time: Duration) {
        let sides = [0, 1].map(|side| Side::local(self.gateway(side), &self.link));
        let mut state = LinkState::take_over(self.gateway(0), &self.link).await.unwrap();
        let described = describe(&sides).await.unwrap();
        let worker = bidirectional::replicate(&sides, &described, None, &mut state);
        // A worker may also fail, for example during a split.
        let _ = tokio::time::timeout(time, worker).await;
    }

    async fn execute<T: OperationResponse>(&self, side: usize, request: Request) -> T {
        let executed = execute_for_link(self.gateway(side), request, Instant::now() + TIMEOUT);
        executed.await.unwrap()
    }

    async fn get(&self, side: usize, key: &str) -> v1::GetResponse {
        let get = v1::GetRequest {
            keyspace: KEYSPACE.to_owned(),
            key: key.to_owned().into(),
            ..v1::GetRequest::default()
        };
        self.execute(side, Request::Get(get)).await
    }

    async fn put(&self, side: usize, key: &str) {
        let put = v1::PutRequest {
            keyspace: KEYSPACE.to_owned(),
            key: key.to_owned().into(),
            value: "v".into(),
            ..v1::PutRequest::default()
        };
        let _: v1::PutResponse = self.execute(side, Request::Put(put)).await;
    }

    async fn delete(&self, side: usize, key: &str) {
        let delete = v1::DeleteRequest {
            keyspace: KEYSPACE.to_owned(),
            key: key.to_owned().into(),
            ..v1::DeleteRequest::default()
        };
        let _: v1::DeleteResponse = self.execute(side, Request::Delete(delete)).await;
    }

    async fn touch(&self, side: usize, key: &str, ttl: Duration) {
        let touch = v1::TouchRequest {
            keyspace: KEYSPACE.to_owned(),
            key: key.to_owned().into(),
            ttl_ms: ttl.as_millis() as u64,
            ..v1::TouchRequest::default()
        };
        assert!(self.execute::<v1::TouchResponse>(side, Request::Touch(touch)).await.found);
    }

    /// The expiry of a key's only value on each side; `None`: the key is absent.
    async fn expiries(&self, key: &str) -> [Option<u64>; 2] {
        [self.get(0, key).await, self.get(1, key).await].map(|got| {
            assert_eq!(got.siblings, [], "{key}");
            got.entry.map(|it| it.expires_at)
        })
    }

    async fn increment(&self, side: usize, key: &str) {
        let update = v1::UpdateRequest {
            keyspace: KEYSPACE.to_owned(),
            key: key.to_owned().into(),
            change: Some(v1::Change { change: Some(v1::change::Change::Increment(1)) }),
            ..v1::UpdateRequest::default()
        };
        let _: v1::UpdateResponse = self.execute(side, Request::Update(update)).await;
    }

    /// Splits the keyspace at a key, and merges it again.
    async fn split_and_merge(&self, side: usize, key: &'static str) {
        let (gateway, deadline) = (self.gateway(side).admin(), Instant::now() + TIMEOUT);
        let split = v1::SplitRangeRequest { keyspace: KEYSPACE.to_owned(), key: key.into() };
        while !gateway.split_range(&split, deadline).await.unwrap().done {
            assert!(Instant::now() < deadline, "the split did not finish");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        let merge = v1::MergeRangeRequest { keyspace: KEYSPACE.to_owned(), key: key.into() };
        while !gateway.merge_range(&merge, deadline).await.unwrap().done {
            assert!(Instant::now() < deadline, "the merge did not finish");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Crashes the worker later in each round, until the keys arrive before the crash.
fn check_deletes_after_crashes(mode: &str) {
    seeded_runtime(1).block_on(async {
        let world = LinkedClusters::start(1, mode, "siblings").await;
        // For each key: the side that writes it, and the side that deletes it if it can see it.
        let roles = [(0, Some(0)), (0, Some(1)), (0, None), (1, Some(0)), (1, Some(1)), (1, None)];
        let mut rounds_after_arrival = 0;
        for millis in (0..).step_by(2) {
            let keys = [0, 1, 2, 3, 4, 5].map(|at| format!("{millis}/{at}"));
            for (key, (writer, _)) in keys.iter().zip(roles) {
                world.put(writer, key).await;
            }
            world.run_link(Duration::from_millis(millis)).await;
            tokio::time::sleep(SETTLE_TIME).await;
            let mut is_deleted = [false; 6];
            for (at, (_, deleter)) in roles.into_iter().enumerate() {
                if let Some(side) = deleter
                    && world.get(side, &keys[at]).await.found
                {
                    world.delete(side, &keys[at]).await;
                    is_deleted[at] = true;
                }
            }
            world.run_link(SETTLE_TIME).await;
            for (key, is_deleted) in keys.iter().zip(is_deleted) {
                for side in [0, 1] {
                    let got = world.get(side, key).await;
                    let is_right = got.found != is_deleted && got.siblings.len() <= 1;
                    assert!(is_right, "{mode}, side {side}, key {key}: {got:?}");
                }
            }
            rounds_after_arrival += usize::from(is_deleted[1] && is_deleted[3]);
            if rounds_after_arrival == 6 {
                break;
            }
            assert!(millis < 200, "the keys never arrived");
        }
    });
}

#[test]
fn keys_deleted_after_a_crash_stay_deleted_and_others_arrive_once() {
    check_deletes_after_crashes("eventual");
}

#[test]
#[ignore = "slow: repeats the crashes in a mixed keyspace"]
fn keys_deleted_after_a_crash_stay_deleted_in_a_mixed_keyspace() {
    check_deletes_after_crashes("mixed");
}

#[test]
fn counters_converge_through_crashes_splits_and_merges() {
    for seed in quorate_seeds::seeds(1) {
        seeded_runtime(seed).block_on(async {
            let world = LinkedClusters::start(seed, "mixed", "counter").await;
            let (mut rng, keys, mut totals) = (SeededRng::new(seed), ["a", "b", "x", "y"], [0; 4]);
            for round in 1..=24 {
                for (key, total) in keys.iter().zip(&mut totals) {
                    world.increment(rng.below(2) as usize, key).await;
                    *total += 1;
                }
                let run = world.run_link(Duration::from_millis(rng.below(50)));
                if round % 6 == 0 {
                    tokio::join!(run, world.split_and_merge(rng.below(2) as usize, "m"));
                } else {
                    run.await;
                }
            }
            world.run_link(3 * SETTLE_TIME).await;
            for side in [0, 1] {
                for (key, total) in keys.iter().zip(totals) {
                    let value = world.get(side, key).await.typed.and_then(|typed| typed.value);
                    let expected = Some(v1::typed_value::Value::Counter(total));
                    assert_eq!(value, expected, "seed {seed}, side {side}, key {key}");
                }
            }
        });
    }
}

#[test]
fn a_touch_reaches_the_other_cluster_and_undoes_no_delete_there() {
    const SHORT: Duration = Duration::from_secs(10);
    seeded_runtime(2).block_on(async {
        let world = LinkedClusters::start(2, "mixed", "siblings").await;
        // For each key: the side that writes it, and the side that touches it.
        let roles = [(0, 0), (0, 1), (1, 0), (1, 1)];
        let key =
            |case: &str, (writer, toucher): (usize, usize)| format!("{case}/{writer}/{toucher}");
        for role in roles {
            for key in
                ["touched", "deleted", "missed", "shortened", "written"].map(|case| key(case, role))
            {
                world.put(role.0, &key).await;
                world.touch(role.0, &key, SHORT).await;
            }
        }
        world.run_link(3 * SETTLE_TIME).await;
        for role in roles {
            world.touch(role.1, &key("touched", role), TIMEOUT).await;
        }
        world.run_link(3 * SETTLE_TIME).await;
        // While the link is down, the copies of `missed` expire, and those of `deleted` would have.
        for role in roles {
            world.delete(1 - role.1, &key("deleted", role)).await;
            world.touch(1 - role.1, &key("shortened", role), SHORT / 10).await;
            tokio::time::sleep(SHORT / 100).await;
            for case in ["deleted", "missed", "shortened", "written"] {
                world.touch(role.1, &key(case, role), TIMEOUT).await;
            }
        }
        tokio::time::sleep(SHORT).await;
        for role in roles {
            let [here, there] = world.expiries(&key("touched", role)).await;
            assert!(here.is_some() && here == there, "{role:?}");
            assert_eq!(world.expiries(&key("missed", role)).await[1 - role.1], None);
            world.put(1 - role.1, &key("written", role)).await;
        }
        world.run_link(3 * SETTLE_TIME).await;
        for role in roles {
            assert_eq!(world.expiries(&key("deleted", role)).await, [None; 2], "{role:?}");
            for case in ["missed", "shortened"] {
                let [here, there] = world.expiries(&key(case, role)).await;
                assert!(here.is_some() && here == there, "{case}, {role:?}: {here:?}, {there:?}");
            }
            assert_eq!(world.expiries(&key("written", role)).await, [Some(0); 2], "{role:?}");
        }
    });
}
