//! Counters and sets under partitions, kills and retries: each increment counts once, and no
//! addition is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::{EventualError, WriteRequest};
use quorate_seeds::number_from;
use quorate_types::causal::{Reading, Update, evaluate};
use quorate_types::planted::Bug;
use quorate_types::{ClientId, ConflictPolicy, Copies, Effect, RequestId, Timestamp};
use tokio::task::JoinHandle;
use tracing_mutex::parkinglot::Mutex;

use crate::clients::{read, rung, write_request};
use crate::run::{assert_bug_detected, run_all};
use crate::world::{COUNTERS, PRIMARIES, SETS, Settings, SharedWorld};

const CLIENTS: u64 = 8;
const FAULTS: u64 = 6;
/// Maximum number of attempts per write.
const ATTEMPTS_MAX: usize = 4;
/// Number of increments in the high-volume test, unless `QUORATE_INCREMENTS` is set.
const MANY_DEFAULT: u64 = 1_500;
/// Rounds of faults during that test.
const MANY_ROUNDS: u64 = 3;

fn key() -> Bytes {
    Bytes::from_static(b"key")
}

/// The outcomes of the clients' writes.
#[derive(Default)]
struct Outcomes {
    acknowledged: AtomicI64,
    unknown: AtomicI64,
    added: Mutex<Vec<Bytes>>,
    stop: AtomicBool,
    /// All clients only increment, with short pauses.
    only_increments: bool,
}

impl Outcomes {
    fn increments(&self) -> u64 {
        let sum = self.acknowledged.load(Ordering::Relaxed) + self.unknown.load(Ordering::Relaxed);
        u64::try_from(sum).unwrap()
    }
}

/// Retries a write, and returns whether it was applied. `None` if the outcome is unknown.
async fn write(world: &SharedWorld, request: WriteRequest, at: usize) -> Option<bool> {
    let mut was_unknown = false;
    for _ in 0..ATTEMPTS_MAX {
        let Some(node) = world.node(at) else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let mut request = request.clone();
        request.rungs =
            vec![rung(Copies::Quorum, Duration::from_millis(20 + world.random_below(200)))];
        match node.write(&request).await {
            Ok(_) => return Some(true),
            Err(EventualError::RetryUnknown) => return None,
            Err(error) if error.effect() == Effect::None => {}
            Err(_) => was_unknown = true,
        }
    }
    (!was_unknown).then_some(false)
}

async fn client(world: SharedWorld, outcomes: Arc<Outcomes>, number: u64) {
    for sequence in 1_u64.. {
        if outcomes.stop.load(Ordering::Relaxed) {
            return;
        }
        let pause_max = if outcomes.only_increments { 4 } else { 40 };
        tokio::time::sleep(Duration::from_millis(world.random_below(pause_max))).await;
        let at = world.random_index();
        let Some(node) = world.node(at) else { continue };
        let id = RequestId { client: ClientId(number), sequence };
        let request_id = Some((id, node.now()));
        let first = rung(Copies::One, Duration::ZERO);
        if outcomes.only_increments || number.is_multiple_of(2) {
            let request = write_request(COUNTERS, key(), Update::Increment(1), first);
            match write(&world, WriteRequest { request_id, ..request }, at).await {
                Some(true) => outcomes.acknowledged.fetch_add(1, Ordering::Relaxed),
                Some(false) => 0,
                None => outcomes.unknown.fetch_add(1, Ordering::Relaxed),
            };
        } else {
            let element = Bytes::from(format!("{number}-{sequence}"));
            let update = Update::Add(vec![element.clone()]);
            let request = write_request(SETS, key(), update, first);
            if write(&world, WriteRequest { request_id, ..request }, at).await == Some(true) {
                outcomes.added.lock().push(element);
            }
        }
        world.responses.fetch_add(1, Ordering::Relaxed);
    }
}

async fn inject_faults(world: &SharedWorld) {
    let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
    for _ in 0..FAULTS {
        let at = world.random_index();
        match world.random_below(4) {
            0 => {
                let others: Vec<_> = ids.iter().copied().filter(|id| *id != ids[at]).collect();
                world.network.partition(&[ids[at]], &others);
            }
            1 => world.network.heal(),
            2 => world.kill(at),
            _ => world.cut_power(at),
        }
        tokio::time::sleep(Duration::from_millis(100 + world.random_below(500))).await;
        for at in world.all() {
            world.restart(at).await;
        }
    }
}

async fn check(world: &SharedWorld, outcomes: &Outcomes) {
    let node = world.node(0).unwrap();
    let reading = |policy, state| evaluate(policy, &state, Timestamp(0)).unwrap();
    let counter = read(&node, COUNTERS, key(), Copies::One).await.unwrap();
    let acknowledged = outcomes.acknowledged.load(Ordering::Relaxed);
    let unknown = outcomes.unknown.load(Ordering::Relaxed);
    let sum = match reading(ConflictPolicy::Counter, counter.state) {
        Reading::Counter(sum) => sum,
        _ => 0,
    };
    if sum < acknowledged || sum > acknowledged + unknown {
        world.report_violation(format!(
            "the counter is {sum}; {acknowledged} increments were acknowledged, {unknown} are indeterminate"
        ));
    }
    let set = read(&node, SETS, key(), Copies::One).await.unwrap();
    let elements_found = match reading(ConflictPolicy::Set, set.state) {
        Reading::Set(elements) => elements,
        _ => Default::default(),
    };
    for element in outcomes.added.lock().iter() {
        if !elements_found.contains(element) {
            world.report_violation(format!("the set lacks {element:?}"));
        }
    }
}

fn start_clients(world: &SharedWorld, outcomes: &Arc<Outcomes>) -> Vec<JoinHandle<()>> {
    let start = |number| tokio::spawn(client(world.clone(), outcomes.clone(), number));
    (1..=CLIENTS).map(start).collect()
}

async fn count(world: SharedWorld) {
    let outcomes = Arc::new(Outcomes::default());
    let clients = start_clients(&world, &outcomes);
    inject_faults(&world).await;
    converge_and_check(world, clients, &outcomes).await;
}

/// Like `count`, but runs until the target number of increments is acknowledged or indeterminate.
async fn count_many(world: SharedWorld) {
    let wanted = number_from("QUORATE_INCREMENTS").unwrap_or(MANY_DEFAULT);
    let outcomes = Arc::new(Outcomes { only_increments: true, ..Outcomes::default() });
    let clients = start_clients(&world, &outcomes);
    for round in 1..=MANY_ROUNDS {
        inject_faults(&world).await;
        world.network.heal();
        while outcomes.increments() < wanted * round / MANY_ROUNDS {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    converge_and_check(world, clients, &outcomes).await;
    println!(
        "{} increments were acknowledged, {} more are indeterminate",
        outcomes.acknowledged.load(Ordering::Relaxed),
        outcomes.unknown.load(Ordering::Relaxed)
    );
}

async fn converge_and_check(world: SharedWorld, clients: Vec<JoinHandle<()>>, outcomes: &Outcomes) {
    outcomes.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    world.heal_all().await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    world.converge(COUNTERS).await;
    world.converge(SETS).await;
    for (range, at) in [(COUNTERS, 0), (SETS, PRIMARIES - 1)] {
        if let Err(violation) = world.node(at).unwrap().validate(range) {
            world.report_violation(format!("node {at}: {violation}"));
        }
    }
    check(&world, outcomes).await;
}

fn increments_count_once_and_additions_are_all_there() {
    run_all(40, &Settings::default(), count);
}

#[test]
#[ignore = "extended"]
fn many_increments_give_exactly_their_number() {
    run_all(1, &Settings::default(), count_many);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_a_retry_with_a_new_dot() {
    let settings = Settings::with_planted(Bug::NewDotOnRetry.into());
    assert_bug_detected(1_000, &settings, |v| v.contains("the counter is"), count);
}

quorate_seeds::seeded_tests!(increments_count_once_and_additions_are_all_there);
