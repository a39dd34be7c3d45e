//! Leases on keys that both stores write: leased values are deleted from both stores on time, and
//! concurrent eventual writes survive.

use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::mixed::convergence::EMPTY_WITHIN;
use crate::mixed::requests::{Level, Outcome, WriteContext};
use crate::mixed::run::{assert_bug_detected, assert_no_violations};
use crate::mixed::world::{Settings, SharedCluster, TestCluster};
use crate::requests::{Call, LINEARIZABLE, Leveled, ONE, batch, lease_grant, op_put_leased, put};

const TTL: Duration = Duration::from_secs(3);
/// Maximum time between a lease's expiry and the deletion of its keys, without faults.
const GONE_WITHIN: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

async fn grant(world: &TestCluster, at: usize) -> Outcome<u64> {
    let request = lease_grant(world.keyspace(), 0, TTL.as_millis() as u64);
    let granted = world.request(at, REQUEST_TIMEOUT, request).await;
    granted.map(|granted| granted.id)
}

fn put_request(world: &TestCluster, key: &str, lease: u64, level: Level) -> v1::PutRequest {
    v1::PutRequest { lease, ..put(world.keyspace(), key, &leased_value(key)).at(level) }
}

/// The value written with a lease.
fn leased_value(key: &str) -> String {
    format!("held {key}")
}

/// The value written without a lease, as a sibling or a replacement.
fn unleased_value(key: &str) -> String {
    format!("free {key}")
}

async fn put_leased(world: &TestCluster, at: usize, key: &str, lease: u64) -> Outcome<()> {
    let put = put_request(world, key, lease, LINEARIZABLE);
    world.request(at, REQUEST_TIMEOUT, put).await.map(drop)
}

/// Waits until a key has exactly these values, in both stores and at every primary.
async fn await_values(world: &TestCluster, key: &str, texts: &[String], within: Duration) {
    let deadline = Instant::now() + within;
    let texts = Vec::from_iter(texts.iter().map(String::as_str));
    for at in world.primaries() {
        for level in [LINEARIZABLE, ONE] {
            if !world.await_values(at, key, level, &texts, deadline).await {
                return;
            }
        }
    }
}

async fn expire_lease_among_other_values(world: SharedCluster) {
    let (leader, [isolated, _]) = world.followers().await;
    let put_unleased = async |at, key: &str, level, write_context: &WriteContext| {
        let value = unleased_value(key);
        world.must_put(at, key, &value, level, write_context).await;
    };
    let keys = ["alone", "beside", "over", "late", "again"];
    let lease = grant(&world, leader).await.unwrap();
    let since = Instant::now();
    for key in keys {
        put_leased(&world, world.random_node(), key, lease).await.unwrap();
    }
    // An eventual write that has not seen the leased value, one that has, and a strong write.
    let nothing = WriteContext::empty();
    put_unleased(leader, "beside", ONE, &nothing).await;
    let read = world.read(leader, "over", ONE).await.unwrap();
    put_unleased(leader, "over", ONE, &WriteContext::from_read(&read)).await;
    let strong = LINEARIZABLE;
    put_unleased(leader, "again", strong, &WriteContext::default()).await;
    let both = [unleased_value("beside"), leased_value("beside")];
    await_values(&world, "beside", &both, GONE_WITHIN).await;
    await_values(&world, "over", &[unleased_value("over")], GONE_WITHIN).await;
    // A write that reaches the log only after the lease has expired.
    world.isolate(isolated);
    put_unleased(isolated, "late", ONE, &nothing).await;
    let deadline = since + TTL + GONE_WITHIN;
    assert!(world.await_values(leader, "alone", strong, &[], deadline).await, "never expired");
    assert!(since.elapsed() >= TTL, "gone after {:?}", since.elapsed());
    world.network.heal();
    world.await_overlays_empty(EMPTY_WITHIN).await;
    for key in &keys[1..] {
        await_values(&world, key, &[unleased_value(key)], GONE_WITHIN).await;
    }
    await_values(&world, "alone", &[], GONE_WITHIN).await;
}

#[test]
fn lease_expiry_deletes_only_leased_values() {
    assert_no_violations(1, Settings::default(), expire_lease_among_other_values);
}

#[test]
fn detects_expiry_deleting_siblings() {
    let settings = Settings::with_bug(Bug::EndSiblings);
    assert_bug_detected(1, &settings, &["not [\"free beside"], expire_lease_among_other_values);
}

#[test]
fn an_eventual_write_cannot_have_a_lease() {
    assert_no_violations(2, Settings::default(), |world| async move {
        let leader = world.leader().await;
        let lease = grant(&world, leader).await.unwrap();
        let refused =
            async |request: Request| match world.request(leader, REQUEST_TIMEOUT, request).await {
                Outcome::Refused(reason) => {
                    assert!(reason.contains("--level linearizable"), "{reason}")
                }
                other => panic!("{other:?}"),
            };
        refused(put_request(&world, "k", lease, ONE).untyped()).await;
        let leased = batch(world.keyspace(), vec![op_put_leased("k", "", lease)]);
        refused(leased.clone().at(ONE).untyped()).await;
        await_values(&world, "k", &[], REQUEST_TIMEOUT).await;
        let batch = leased.at(LINEARIZABLE);
        world.request(leader, REQUEST_TIMEOUT, batch).await.unwrap();
        await_values(&world, "k", &[String::new()], REQUEST_TIMEOUT).await;
        await_values(&world, "k", &[], TTL + GONE_WITHIN).await;
    });
}
