//! A counter with a TTL expires as a whole and stays constant in size.

use bytes::Bytes;
use quorate_types::causal::{
    Delta, Dots, ExpiryRule, Limits, Part, RangeStore, Reading, Update, Value, WriteContext,
    WriteSource, evaluate, plan,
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
        fold_floor: 0,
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
    let removed = |at| {
        ExpiryRule::of(ConflictPolicy::Counter).expire(a.clock(), &a.record(&KEY), Timestamp(at))
    };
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
            attempt: None,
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

#[test]
fn the_losers_of_a_register_expire_with_its_winner() {
    let field = |name: &'static str, part| Part::Field(name.into(), Box::new(part)).encode();
    let latest = |name| field(name, Part::Latest("v".into()));
    // Oldest first: a payload, its own expiry, and its expiry under the policy.
    let register: Vec<(Bytes, _, _)> = vec![
        ("v".into(), None, Some(20)),
        ("v".into(), Some(20), Some(20)),
        ("v".into(), Some(50), Some(50)),
        ("v".into(), None, None),
    ];
    let siblings = register.iter().map(|(payload, own, _)| (payload.clone(), *own, *own)).collect();
    let map = vec![
        (latest("a"), None, Some(50)),
        (latest("b"), None, None),
        (field("a", Part::Register("v".into())), None, None),
        (latest("a"), Some(50), Some(50)),
    ];
    for (policy, values) in [
        (ConflictPolicy::LastWriteWins, register),
        (ConflictPolicy::Siblings, siblings),
        (ConflictPolicy::Map, map),
    ] {
        let live = Vec::from_iter((1..).zip(&values).map(|(at, (payload, expiry, _))| {
            let (timestamp, expiry) = (Timestamp(at), expiry.map(Timestamp));
            let value = Value {
                payload: payload.clone(),
                timestamp,
                expiry,
                author: Author::NONE,
                attempt: None,
                amendments: Default::default(),
            };
            (Dot::new(Actor { disk: 9 - at, start: 1 }, 1), value)
        }));
        let expiries =
            ExpiryRule::of(policy).lifetimes(&live).into_iter().map(|it| it.expiry.map(|at| at.0));
        assert_eq!(
            Vec::from_iter(expiries),
            Vec::from_iter(values.iter().map(|it| it.2)),
            "{policy}"
        );
    }
}
