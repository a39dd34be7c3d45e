//! Each test joins the deltas of all increments, as the primaries do in the end, and checks the sum.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{
    Delta, KeyState, Limits, Part, Update, WriteContext, WriteSource, plan,
};
use quorate_types::{Author, ConflictPolicy, Timestamp};

use crate::replica::log_entry::Step;
use crate::replica::transfer::tests::{COPY, begin, complete, replicas};
use crate::replica::{Issuer, Replica, WriteMetadata};

const KEY: Bytes = Bytes::from_static(b"k");

enum Store {
    View,
    Hints,
}

fn increment(replica: &Replica, store: Store, amount: i64) -> Delta {
    let planner = |view: &KeyState, Issuer { actor, fold_floor, .. }| {
        let seen = WriteContext::Coordinator;
        let source =
            WriteSource { seen, actor, fold_floor, now: Timestamp(1), lead: Duration::ZERO };
        let update = Update::Increment(amount);
        Ok(plan(ConflictPolicy::Counter, &Limits::default(), view, source, &update)?)
    };
    let stamp = WriteMetadata {
        timestamp: Timestamp(1),
        expiry: None,
        author: Author::NONE,
        attempt: None,
    };
    let written = match store {
        Store::View => replica.write(&KEY, planner, stamp),
        Store::Hints => replica.write_hints(&KEY, 1, planner, stamp),
    };
    Delta::decode(&written.unwrap().deltas[0]).unwrap()
}

fn accept(delta: &Delta) -> Step {
    Step::accept(KEY, vec![delta.encode()])
}

/// The amounts that are live after all deltas.
fn amounts(deltas: &[Delta]) -> Vec<i64> {
    let mut state = KeyState::default();
    state.join_deltas(deltas);
    let amounts = state.live().map(|(_, value)| match Part::decode(&value.payload).unwrap() {
        Part::Amount(amount) => amount,
        other => panic!("{other:?}"),
    });
    amounts.collect()
}

#[tokio::test(start_paused = true)]
async fn a_new_primary_keeps_the_amounts_of_its_time_as_a_stand_in() {
    let (_, replica) = replicas(false);
    let mut deltas = [1, 10].map(|amount| increment(&replica, Store::Hints, amount)).to_vec();
    replica.receive(&[accept(&deltas[0]), Step::Filled]).unwrap();
    deltas.extend([100, 1_000].map(|amount| increment(&replica, Store::View, amount)));
    assert_eq!(amounts(&deltas), [11, 1_100]);
}

#[tokio::test(start_paused = true)]
async fn a_filled_view_keeps_an_amount_that_a_hint_has_folded() {
    let (replica, _) = replicas(false);
    let mut deltas = [1, 10].map(|amount| increment(&replica, Store::Hints, amount)).to_vec();
    replica.receive(&[accept(&deltas[0])]).unwrap();
    deltas.push(increment(&replica, Store::View, 100));
    assert_eq!(amounts(&deltas), [11, 100]);
}

#[tokio::test(start_paused = true)]
async fn an_unfilled_view_folds_nothing() {
    let (_, replica) = replicas(false);
    let deltas = [1, 10].map(|amount| increment(&replica, Store::View, amount));
    assert_eq!(amounts(&deltas), [1, 10]);
}

#[tokio::test(start_paused = true)]
async fn a_stand_in_keeps_an_amount_whose_fold_it_has_delivered() {
    let (_, replica) = replicas(false);
    let mut deltas = [1, 10].map(|amount| increment(&replica, Store::Hints, amount)).to_vec();
    replica.receive(&[Step::DeleteHints { dots: vec![deltas[1].dot] }]).unwrap();
    deltas.extend([100, 1_000].map(|amount| increment(&replica, Store::Hints, amount)));
    assert_eq!(amounts(&deltas), [11, 1_100]);
}

#[tokio::test(start_paused = true)]
async fn a_successor_keeps_an_amount_that_its_parent_has_folded_as_a_hint() {
    let (parent, successor) = replicas(false);
    let mut deltas = [1, 10].map(|amount| increment(&parent, Store::Hints, amount)).to_vec();
    parent.receive(&[accept(&deltas[0])]).unwrap();
    begin(&parent, &successor, COPY);
    complete(&parent);
    deltas.extend([100, 1_000].map(|amount| increment(&successor, Store::View, amount)));
    assert_eq!(amounts(&deltas), [11, 1_100]);
}
