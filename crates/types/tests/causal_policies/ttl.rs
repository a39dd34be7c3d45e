//! A counter with a TTL expires as a whole and stays constant in size.

use bytes::Bytes;
use quorate_types::causal::{
    Delta, Dots, Limits, Part, RangeStore, Reading, Update, WriteContext, WriteSource, evaluate,
    expire_whole_counters, plan,
};
use quorate_types::{Actor, Author, ConflictPolicy, Dot, Timestamp};

use crate::causal_policies::KEY;

const TTL_MICROSECONDS: u64 = 100;

fn replicas() -> [RangeStore; 2] {
    [1, 2].map(|disk| RangeStore::new(Actor { disk, start: 1 }))
}

fn write(store: &mut RangeStore, policy: ConflictPolicy, now: u64, update: &Update) -> Vec<Delta> {
    let source = WriteSource {
        seen: WriteContext::Coordinator,
        actor: store.actor(),
        now: Timestamp(now),
        lead: std::time::Duration::ZERO,
    };
    let planned = plan(policy, &Limits::default(), &store.state(&KEY), source, update);
    let expiry = Some(Timestamp(now + TTL_MICROSECONDS));
    let deltas = planned.expect("within the limits").into_iter();
    let deltas: Vec<Delta> = deltas
        .map(|planned_delta| planned_delta.delta(store.next_dot(), source.now, expiry))
        .collect();
    deliver(store, &deltas);
    deltas
}

fn increment(store: &mut RangeStore, now: u64, amount: i64) -> Vec<Delta> {
    write(store, ConflictPolicy::Counter, now, &Update::Increment(amount))
}

fn deliver(store: &mut RangeStore, deltas: &[Delta]) {
    for delta in deltas {
        let _ = store.accept(&KEY, delta);
    }
}

fn sum(store: &RangeStore, now: u64) -> Option<i64> {
    match evaluate(ConflictPolicy::Counter, &store.state(&KEY), Timestamp(now)) {
        Ok(Reading::Counter(sum)) => Some(sum),
        Ok(Reading::Absent) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn increments_keep_the_expiry_and_fold() {
    let [mut a, mut b] = replicas();
    deliver(&mut b, &increment(&mut a, 0, 100));
    for now in 1..50 {
        deliver(&mut a, &increment(&mut b, now, -3));
        deliver(&mut b, &increment(&mut a, now, 1));
    }
    assert_eq!(a.record(&KEY).live().len(), 2);
    assert_eq!((sum(&a, 99), sum(&a, 100)), (Some(2), None));
    // No replica has removed the expired amounts yet.
    deliver(&mut a, &increment(&mut b, 100, 7));
    assert_eq!((sum(&a, 199), sum(&a, 200)), (Some(7), None));
    assert_eq!(a.record(&KEY).live().len(), 1);
}

#[test]
fn a_counter_that_two_replicas_create_expires_with_the_later_one() {
    let [mut a, mut b] = replicas();
    let (first, second) = (increment(&mut a, 0, 100), increment(&mut b, 40, -3));
    deliver(&mut a, &second);
    deliver(&mut b, &first);
    assert_eq!(sum(&a, 110), Some(97));
    // This folds the amount that keeps the other one alive.
    deliver(&mut a, &increment(&mut b, 120, -1));
    assert_eq!((sum(&a, 139), sum(&a, 140)), (Some(96), None));
    let removed = |at| expire_whole_counters(a.clock(), &a.record(&KEY), Timestamp(at));
    assert_eq!(removed(139), None);
    assert_eq!(removed(140).map(|record| record.live().len()), Some(0));
}

#[test]
fn a_late_increment_of_an_expired_counter_does_not_reach_the_next_one() {
    let [mut a, mut b] = replicas();
    deliver(&mut b, &increment(&mut a, 0, 100));
    let late = increment(&mut b, 95, 10);
    let next = increment(&mut a, 101, 1);
    deliver(&mut a, &late);
    deliver(&mut b, &next);
    // The clock of `b` is behind: it still sees both.
    deliver(&mut a, &increment(&mut b, 98, 2));
    assert_eq!((sum(&a, 102), sum(&b, 102)), (Some(3), Some(3)));
}

#[test]
fn amounts_of_an_earlier_release_expire_together() {
    let [mut a, _] = replicas();
    for (counter, (now, amount)) in (1..).zip([(0, 100), (60, -3), (120, 5)]) {
        let delta = Delta {
            dot: Dot::new(Actor { disk: 3, start: 1 }, counter),
            context: Dots::new(),
            value: Some(Part::Amount(amount).encode()),
            timestamp: Timestamp(now),
            expiry: Some(Timestamp(now + TTL_MICROSECONDS)),
            author: Author::NONE,
            basis: None,
        };
        deliver(&mut a, &[delta]);
    }
    assert_eq!(sum(&a, 170), Some(102));
    increment(&mut a, 180, 1);
    assert_eq!((sum(&a, 219), sum(&a, 220)), (Some(103), None));
}

#[test]
fn each_counter_and_element_of_a_map_has_its_own_expiry() {
    let [mut a, _] = replicas();
    let field = |name: &'static str, update| (Bytes::from(name), update);
    let add = |element: &'static str| field("set", Update::Add(vec![element.into()]));
    let count = |name| field(name, Update::Increment(1));
    let map = ConflictPolicy::Map;
    write(&mut a, map, 0, &Update::Fields(vec![count("old"), add("old")]));
    let later = vec![count("old"), count("new"), add("new")];
    write(&mut a, map, 50, &Update::Fields(later));
    assert_eq!(a.record(&KEY).live().len(), 4);
    let Ok(Reading::Map(fields)) = evaluate(map, &a.state(&KEY), Timestamp(100)) else {
        panic!("the map is gone");
    };
    assert_eq!(Vec::from_iter(fields.keys()), ["new", "set"]);
    assert_eq!(Vec::from_iter(&fields[b"set".as_slice()].set), ["new"]);
}
