//! Write ladders during partitions, with exact timing: puts on the minority side succeed in time, receipts
//! are accurate, and each value exists exactly once afterwards. `QUORATE_PUTS` sets the number of puts
//! during partitions.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1;
use quorate_seeds::number_from;
use tokio::time::Instant;

use crate::mixed::requests::Outcome;
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::{NODES, Settings, SharedCluster, TestCluster};
use crate::requests::{LINEARIZABLE, Leveled, put};

const PUTS: u64 = 360;
const CLIENTS: u64 = 8;
const PARTITIONS: u64 = 3;
/// Maximum latency of a put: 1.5 times the sum of the rung timeouts.
const LATENCY_MAX: Duration = Duration::from_millis(450);
/// Maximum time after a heal until writes are linearizable again.
const RECOVERY_MAX: Duration = Duration::from_secs(1);
const PAUSE_MAX_MILLISECONDS: u64 = 20;

const LADDER: &str = "linearizable@200 > eventual:quorum@100 > eventual:one";

/// Describes an inconsistency within a receipt, if any.
fn contradiction(put: &v1::PutResponse, receipt: &v1::Receipt) -> Option<&'static str> {
    let copies = receipt.replicas.len() + receipt.stand_ins.len();
    let level = receipt.level.unwrap_or_default();
    let is_strong = level.level == v1::Level::Linearizable as i32;
    let is_consistent = match receipt.rung {
        0 => is_strong && receipt.revision > 0 && !receipt.tentative && receipt.failed.is_empty(),
        1 => level.copies == v1::Copies::Quorum as i32 && copies >= 2 && receipt.failed.len() == 1,
        2 => level.copies == v1::Copies::One as i32 && copies >= 1 && receipt.failed.len() == 2,
        _ => false,
    };
    let has_dot = receipt.rung == 0 || !put.dot.is_empty() && !is_strong;
    (!is_consistent || !has_dot).then_some("the receipt contradicts itself")
}

/// Makes and checks one put, and returns the rung that served it.
async fn checked_put(
    world: &TestCluster,
    at: usize,
    key: &str,
    majority_node: usize,
) -> Option<u32> {
    let request = put(world.keyspace(), key, key).at(LADDER);
    let started = Instant::now();
    let outcome = world.request(at, LATENCY_MAX, request).await;
    let took = started.elapsed();
    let Outcome::Done(put) = outcome else {
        world.report_violation(format!("{key} after {took:?}: {outcome:?}"));
        return None;
    };
    let receipt = put.receipt.clone().unwrap_or_default();
    if took > LATENCY_MAX {
        world.report_violation(format!("{key} took {took:?}"));
    }
    if let Some(problem) = contradiction(&put, &receipt) {
        world.report_violation(format!("{key}: {problem}: {receipt:?}"));
    }
    // A quorum rung waits for the log too, if that becomes reachable in time.
    if !receipt.tentative {
        let read = world.read(majority_node, key, LINEARIZABLE).await;
        if read.done().is_some_and(|shown| shown.texts() != [key]) {
            world.report_violation(format!("{key} is reported as committed, but is not"));
        }
    }
    Some(receipt.rung)
}

/// Number of puts that each rung served during partitions.
type Rungs = BTreeMap<u32, u64>;

/// Partitions the cluster, writes on the minority side, heals, and keeps writing until well afterwards.
async fn run_partition(
    world: &SharedCluster,
    number: u64,
    rungs: &mut Rungs,
    keys: &mut Vec<String>,
) {
    let first = world.random_below(NODES as u64) as usize;
    let minority = [first, (first + 1) % NODES];
    let majority = world.others(&minority);
    world.partition(&minority, &majority);
    let puts = number_from("QUORATE_PUTS").unwrap_or(PUTS) / PARTITIONS / CLIENTS;
    let client = async |client: u64, puts: u64, phase: &str| {
        let mut results = Vec::new();
        for turn in 0..puts {
            let key = format!("key-{number}-{phase}-{client}-{turn}");
            let started = Instant::now();
            let at = minority[world.random_below(2) as usize];
            let rung = checked_put(world, at, &key, majority[0]).await;
            results.push((key, started, rung));
            let pause = world.random_below(PAUSE_MAX_MILLISECONDS);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        results
    };
    for results in join_all((0..CLIENTS).map(|n| client(n, puts, "cut"))).await {
        for (key, _, rung) in results {
            *rungs.entry(rung.unwrap_or(u32::MAX)).or_default() += 1;
            keys.push(key);
        }
    }
    world.network.heal();
    let healed = Instant::now();
    for results in join_all((0..CLIENTS).map(|n| client(n, 100, "healed"))).await {
        for (key, started, rung) in results {
            if started > healed + RECOVERY_MAX && rung != Some(0) {
                let after = started - healed;
                world.report_violation(format!("{key} met rung {rung:?} {after:?} after the heal"));
            }
            keys.push(key);
        }
    }
    assert!(healed.elapsed() > RECOVERY_MAX, "puts ended too early");
}

#[test]
#[ignore = "extended"]
fn ladders_serve_during_partitions_and_recover() {
    let settings = Settings {
        // Avoid backpressure, because latencies are checked.
        memory_bytes: 4 << 20,
        ..Settings::default()
    };
    assert_no_violations(5, settings, |world| async move {
        let (mut rungs, mut keys) = (Rungs::new(), Vec::new());
        for number in 0..PARTITIONS {
            run_partition(&world, number, &mut rungs, &mut keys).await;
        }
        println!("puts during partitions, by rung: {rungs:?}");
        for at in world.all() {
            let raft = world.process(at).map(|process| process.raft);
            let failed = raft.and_then(|raft| raft.log().failed());
            if let Some(error) = failed {
                world.report_violation(format!("node {at}'s log has failed: {error}"));
            }
        }
        assert!(rungs.get(&1).is_some_and(|results| *results > 0), "{rungs:?}");
        world.await_drained().await;
        for key in &keys {
            let shown = world.read(world.random_node(), key, LINEARIZABLE).await;
            let texts = shown.unwrap().texts();
            if texts != [key.as_str()] {
                world.report_violation(format!("{key} shows {texts:?}"));
            }
        }
        println!("{} values, each there once", keys.len());
    });
}
