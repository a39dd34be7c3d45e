//! What a request costs on a healthy range, relative to a linearizable one. Counts do not depend on the machine.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use parking_lot::Mutex;
use quorate_cluster::transport::DeliveryEvent;

use super::*;
use crate::requests::Causal;

const REQUESTS: usize = 1_536;
/// Gets are sent one at a time, so that chance does not decide how many share a confirmation.
const PUTS_IN_FLIGHT: usize = 48;
const KEYS: usize = 256;

/// Sums over all nodes, per request.
#[derive(Debug)]
struct Cost {
    lookups: f64,
    wal_bytes: f64,
    messages: f64,
}

/// Counts the messages of the keyspace's range from now on.
fn count_messages(keyspace: &Keyspace<'_>) -> Arc<AtomicU64> {
    let catalog = keyspace.world.nodes[0].catalog();
    let range = catalog.keyspace(&keyspace.name).unwrap().ranges[0].id;
    let count = Arc::new(AtomicU64::new(0));
    let counter = count.clone();
    keyspace.world.network.watch(move |_, _, _, envelope, event| {
        if envelope.group == range.0 && matches!(event, DeliveryEvent::Delivered) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    count
}

fn totals(world: &TestCluster, messages: &AtomicU64) -> [u64; 3] {
    [
        world.nodes.iter().map(|node| node.engine().stats().lookups).sum(),
        world.nodes.iter().map(|node| node.log().stats().bytes_written).sum(),
        messages.load(Ordering::Relaxed),
    ]
}

/// Sends requests to all replicas in turn, and counts for at least `period`, which includes their background work.
async fn cost(
    keyspace: &Keyspace<'_>,
    in_flight: usize,
    period: Duration,
    request: impl AsyncFn(usize, String, v1::RequestId),
) -> Cost {
    let (world, client) = (keyspace.world, keyspace.new_id().client);
    let replicas = [keyspace.leader, keyspace.followers[0], keyspace.followers[1]];
    let messages = count_messages(keyspace);
    let (before, end) = (totals(world, &messages), tokio::time::Instant::now() + period);
    let send = |number: usize| {
        let id = v1::RequestId { client, sequence: number as u64 + 1, ..keyspace.new_id() };
        request(replicas[number % 3], format!("key-{:06}", number % KEYS), id)
    };
    futures::stream::iter(0..REQUESTS).for_each_concurrent(in_flight, send).await;
    tokio::time::sleep_until(end).await;
    let after = totals(world, &messages);
    let [lookups, wal_bytes, messages] =
        [0, 1, 2].map(|at| (after[at] - before[at]) as f64 / REQUESTS as f64);
    Cost { lookups, wal_bytes, messages }
}

#[test]
fn a_weaker_level_logs_its_value_once_and_reads_no_more() {
    with_cluster(50, async |world| {
        let keyspace = &Keyspace::create(&world, "mixed", "siblings").await;
        let value = "v".repeat(256);
        let puts = async |at| {
            let cost = cost(keyspace, PUTS_IN_FLIGHT, SETTLE * 2, async |node, key, id| {
                let written = keyspace.send(node, &key, put(&value), at, id).await.unwrap();
                assert_eq!((written.receipt.rung, &written.receipt.fallback[..]), (0, ""), "{at}");
            });
            let cost = cost.await;
            println!("put, {at}: {cost:.2?}");
            cost
        };
        let gets = async |at| {
            let cost = cost(keyspace, 1, Duration::ZERO, async |node, key, _| {
                assert!(!keyspace.read(node, &key, at).await.is_empty());
            });
            let cost = cost.await;
            println!("get, {at}: {cost:.2?}");
            cost
        };
        puts(LINEARIZABLE).await;
        let linearizable = puts(LINEARIZABLE).await;
        // A batch of writes at `one` is joined with the stored values on each replica.
        for (at, bytes_max, lookups_max) in
            [(LADDER, 1.3, 0.0), ("eventual:quorum", 1.3, 0.0), ("eventual:one", 1.6, 3.0)]
        {
            let cost = puts(at).await;
            assert!(cost.wal_bytes <= bytes_max * linearizable.wal_bytes, "{at}: {cost:?}");
            assert!(cost.lookups <= linearizable.lookups + lookups_max + 0.05, "{at}: {cost:?}");
            assert!(cost.messages <= 1.1 * linearizable.messages, "{at}: {cost:?}");
        }
        let contexts = Mutex::new(HashMap::new());
        let with_context = cost(keyspace, PUTS_IN_FLIGHT, SETTLE * 2, async |node, key, id| {
            let put = requests::put(&keyspace.name, &key, &value).at("eventual:quorum").with_id(id);
            let context = contexts.lock().get(&key).cloned();
            let receipt = world.call(node, put.with_context(context)).await.receipt.unwrap();
            contexts.lock().insert(key, receipt.context);
        });
        let with_context = with_context.await;
        println!("put with a context, eventual:quorum: {with_context:.2?}");
        assert!(with_context.wal_bytes <= 1.4 * linearizable.wal_bytes, "{with_context:?}");
        assert!(with_context.messages <= 1.1 * linearizable.messages, "{with_context:?}");

        let (linearizable, quorum) = (gets(LINEARIZABLE).await, gets("eventual:quorum").await);
        // The margin is for heartbeats, which the two periods divide differently.
        assert!(quorum.messages <= linearizable.messages + 0.02, "{quorum:?}");
        assert!(quorum.lookups <= linearizable.lookups + 0.02, "{quorum:?}");
    });
}
