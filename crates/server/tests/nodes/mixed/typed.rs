//! Counters and sets, updated at all levels under random faults. In the end both stores must hold the same
//! exact value, and every linearizable read must include all earlier committed updates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::v1::typed_value::Value;
use quorate_types::causal::Update;

use crate::mixed::checks::await_converged;
use crate::mixed::requests::{Level, Outcome, QUORUM, ReadResult, WriteContext};
use crate::mixed::run::run_seeds;
use crate::mixed::storm::{Storm, faults};
use crate::mixed::world::{Settings, SharedCluster};
use crate::requests::{LINEARIZABLE, Leveled, ONE, Retryable, update};
use crate::tasks::Workers;

const KEY: &str = "key-0";
const CLIENTS: u64 = 4;
const PAUSE_MAX_MILLISECONDS: u64 = 60;

/// The model: acknowledged updates, and those that may have taken effect.
#[derive(Debug, Default)]
struct Model {
    sum: i64,
    indeterminate: i64,
    /// The part of `sum` that is known to be committed.
    committed: i64,
    /// The sum of all attempted increments.
    attempted: i64,
    added: BTreeSet<Bytes>,
    maybe_added: BTreeSet<Bytes>,
    committed_added: BTreeSet<Bytes>,
    /// Possibly removed: a coordinator removes only the adds that it has, which may be none.
    removed: BTreeSet<Bytes>,
}

type SharedModel = Arc<Mutex<Model>>;

fn any_level(world: &SharedCluster) -> Level {
    match world.random_below(100) {
        0..40 => ONE,
        40..65 => QUORUM,
        _ => LINEARIZABLE,
    }
}

async fn change(
    world: &SharedCluster,
    (client, sequence): (u64, u64),
    (change, level): (Update, Level),
    write_context: WriteContext,
) -> Outcome<()> {
    let within = Duration::from_millis(100 + world.random_below(1_000));
    let request = write_context.attach(update(world.keyspace(), KEY, change).at(level));
    let request = request.with_id(world.request_id(client, sequence));
    let outcome = world.request(world.random_node(), within, request).await;
    outcome.map(drop)
}

async fn increment(world: &SharedCluster, model: &SharedModel, client: u64, sequence: u64) {
    let amount = 1 + world.random_below(9) as i64;
    let level = any_level(world);
    model.lock().attempted += amount;
    let by = (Update::Increment(amount), level);
    let outcome = change(world, (client, sequence), by, WriteContext::default()).await;
    let mut model = model.lock();
    match outcome {
        Outcome::Done(()) => {
            model.sum += amount;
            if level == LINEARIZABLE {
                model.committed += amount;
            }
        }
        Outcome::Unknown(_) => model.indeterminate += amount,
        Outcome::Refused(_) => {}
    }
}

async fn add(world: &SharedCluster, model: &SharedModel, client: u64, sequence: u64) {
    let one = Bytes::from(format!("{client}-{sequence}"));
    let level = any_level(world);
    let adding = (Update::Add(vec![one.clone()]), level);
    let outcome = change(world, (client, sequence), adding, WriteContext::default()).await;
    let mut model = model.lock();
    let _is_new = match outcome {
        Outcome::Done(()) => {
            if level == LINEARIZABLE {
                model.committed_added.insert(one.clone());
            }
            model.added.insert(one)
        }
        Outcome::Unknown(_) => model.maybe_added.insert(one),
        Outcome::Refused(_) => false,
    };
}

/// Removes an element that a read returned, with that read's context.
async fn remove(world: &SharedCluster, model: &SharedModel, client: u64, sequence: u64) {
    let result = world.read(world.random_node(), KEY, ONE).await.done();
    let Some(result) = result else { return };
    let all: Vec<Bytes> = set_of(&result).into_iter().collect();
    if all.is_empty() {
        return;
    }
    let one = &all[world.random_below(all.len() as u64) as usize];
    let removing = (Update::Remove(vec![one.clone()]), any_level(world));
    model.lock().removed.insert(one.clone());
    let _any = change(world, (client, sequence), removing, WriteContext::from_read(&result)).await;
}

/// A linearizable read shows all that was committed before it began.
async fn check_strong_read(world: &SharedCluster, model: &SharedModel) {
    let (committed, committed_added) = {
        let model = model.lock();
        (model.committed, model.committed_added.clone())
    };
    let result = world.read(world.random_node(), KEY, LINEARIZABLE).await;
    let Some(result) = result.done() else { return };
    let (sum, set) = (sum_of(&result), set_of(&result));
    let model = model.lock();
    let is_right = committed <= sum && sum <= model.attempted;
    if !is_right {
        let attempted = model.attempted;
        world.report_violation(format!(
            "a strong read shows {sum}, expected {committed} to {attempted}"
        ));
    }
    let mut kept = committed_added.iter().filter(|one| !model.removed.contains(*one));
    if let Some(lost) = kept.find(|one| !set.contains(*one)) {
        world.report_violation(format!("a strong read lacks {lost:?}: {set:?}"));
    }
}

fn set_of(result: &ReadResult) -> BTreeSet<Bytes> {
    match &result.typed {
        Some(Value::Set(set)) => set.elements.iter().cloned().collect(),
        Some(Value::Counter(_) | Value::Map(_)) | None => BTreeSet::new(),
    }
}

fn sum_of(result: &ReadResult) -> i64 {
    match &result.typed {
        Some(Value::Counter(sum)) => *sum,
        Some(Value::Set(_) | Value::Map(_)) | None => 0,
    }
}

fn check_final_value(model: &Model, result: &ReadResult, is_counter: bool) -> Option<String> {
    if is_counter {
        let sum = sum_of(result);
        let right = model.sum <= sum && sum <= model.sum + model.indeterminate;
        return (!right).then(|| format!("the sum is {sum}"));
    }
    let set = set_of(result);
    let stays = |one: &&Bytes| !model.removed.contains(*one);
    let mut kept = model.added.iter().filter(stays);
    let lost = kept.find(|one| !set.contains(*one));
    let unexpected =
        |one: &&Bytes| !model.added.contains(*one) && !model.maybe_added.contains(*one);
    let unexpected = set.iter().find(unexpected);
    (lost.is_some() || unexpected.is_some())
        .then(|| format!("lost {lost:?}, unexpected {unexpected:?}"))
}

async fn storm(world: SharedCluster, is_counter: bool) {
    let model = SharedModel::default();
    let clients = Workers::spawn(&world, 1..=CLIENTS, |world, client, stop| {
        let model = model.clone();
        async move {
            let mut sequence = 0;
            while !stop.is_set() {
                sequence += 1;
                tokio::time::sleep(Duration::from_millis(
                    world.random_below(PAUSE_MAX_MILLISECONDS),
                ))
                .await;
                match (is_counter, world.random_below(100)) {
                    (_, 0..20) => check_strong_read(&world, &model).await,
                    (true, _) => increment(&world, &model, client, sequence).await,
                    (false, 20..75) => add(&world, &model, client, sequence).await,
                    (false, _) => remove(&world, &model, client, sequence).await,
                }
            }
        }
    });
    faults(&world, Storm::ALL).await;
    clients.finish().await;
    world.heal_all().await;
    await_converged(&world).await;
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    let everywhere = world.all().map(|at| (at, LINEARIZABLE));
    let eventual = world.primaries().into_iter().map(|at| (at, ONE));
    for (at, level) in everywhere.chain(eventual) {
        let result = world.read(at, KEY, level).await.unwrap();
        seen.insert(format!("{:?}", result.typed), at);
        let model = model.lock();
        if let Some(problem) = check_final_value(&model, &result, is_counter) {
            world.report_violation(format!("{level} at {at}: {problem} of {model:?}"));
        }
    }
    if seen.len() > 1 {
        world.report_violation(format!("nodes differ: {seen:?}"));
    }
}

fn must_be_exact(conflict: &'static str) {
    let settings = Settings::with_conflict(conflict);
    run_seeds(&settings, |world| storm(world, conflict == "counter"));
}

#[test]
fn counters_are_exact_in_both_stores() {
    must_be_exact("counter");
}

#[test]
fn sets_are_exact_in_both_stores() {
    must_be_exact("set");
}
