//! Limits reject client writes with specific errors, but never reject joins.

use bytes::Bytes;
use quorate_types::causal::{
    Delta, Dots, EvaluateError, Limits, Part, PlannedDelta, RangeStore, Update, WriteContext,
    WriteError, evaluate, plan,
};
use quorate_types::{Actor, Author, ConflictPolicy, Dot, Timestamp};

use crate::causal_policies::{KEY, NOW, source};

const LIMITS: Limits = Limits {
    siblings_max: 3,
    parts_max: 4,
    values_max_bytes: 1_000,
    element_max_bytes: 5,
    context_max_bytes: 200,
};

fn plan_error(
    policy: ConflictPolicy,
    store: &RangeStore,
    seen: WriteContext<'_>,
    update: &Update,
) -> WriteError {
    planned(policy, store, seen, update).expect_err("the write is rejected")
}

fn planned(
    policy: ConflictPolicy,
    store: &RangeStore,
    seen: WriteContext<'_>,
    update: &Update,
) -> Result<Vec<PlannedDelta>, WriteError> {
    plan(policy, &LIMITS, &store.state(&KEY), source(store, seen), update)
}

fn store_of(payloads: impl IntoIterator<Item = Bytes>) -> RangeStore {
    let mut store = RangeStore::new(Actor { disk: 1, start: 1 });
    for (counter, payload) in (1..).zip(payloads) {
        let delta = Delta {
            dot: Dot::new(Actor { disk: 2, start: 1 }, counter),
            context: Dots::new(),
            value: Some(payload),
            timestamp: Timestamp(counter),
            expiry: None,
            author: Author::NONE,
            basis: None,
            attempt: None,
        };
        let _ = store.accept(&KEY, &delta);
    }
    store
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn elements(count: usize) -> Vec<Bytes> {
    (0..count).map(|at| bytes(&at.to_string())).collect()
}

#[test]
fn sibling_limit_rejects_blind_writes_but_not_joins() {
    let policy = ConflictPolicy::Siblings;
    let store = store_of(elements(5));
    assert_eq!(store.record(&KEY).live().len(), 5, "joins have no limit");
    let (blind, put) = (Dots::new(), Update::Put(bytes("new")));
    let full = WriteError::Siblings { found: 6, max: 3 };
    assert_eq!(plan_error(policy, &store, WriteContext::Client(&blind), &put), full);
    assert!(
        planned(policy, &store, WriteContext::Coordinator, &put).is_ok(),
        "a write with the full context resolves the siblings"
    );
    assert!(planned(policy, &store, WriteContext::Client(&blind), &Update::Delete).is_ok());
}

#[test]
fn elements_and_fields_have_limits() {
    let set = ConflictPolicy::Set;
    let parts = elements(4).into_iter().map(|element| Part::Element(element).encode());
    let store = store_of(parts);
    let add = |element| Update::Add(vec![bytes(element)]);
    let full = WriteError::Parts { found: 5, max: 4 };
    assert_eq!(plan_error(set, &store, WriteContext::Coordinator, &add("new")), full);
    assert!(
        planned(set, &store, WriteContext::Coordinator, &add("0")).is_ok(),
        "the element is already present"
    );
    let long = WriteError::ElementBytes { found: 6, max: 5 };
    assert_eq!(plan_error(set, &store, WriteContext::Coordinator, &add("longer")), long);
    let field = |name, update| Update::Fields(vec![(bytes(name), update)]);
    let put = Update::Put(bytes("value"));
    let map = ConflictPolicy::Map;
    assert_eq!(
        plan_error(map, &store, WriteContext::Coordinator, &field("longer", put.clone())),
        long
    );
    let deep = (0..9).fold(put.clone(), |update, _| field("in", update));
    assert_eq!(plan_error(map, &store, WriteContext::Coordinator, &deep), WriteError::Depth);
    let twice = Update::Fields(vec![(bytes("a"), put.clone()), (bytes("a"), put)]);
    assert_eq!(
        plan_error(map, &store, WriteContext::Coordinator, &twice),
        WriteError::DuplicateField
    );
    let empty = plan_error(set, &store, WriteContext::Coordinator, &Update::Add(Vec::new()));
    assert_eq!(empty, WriteError::Empty("set add"));
}

#[test]
fn update_must_match_the_conflict_policy() {
    let store = store_of([]);
    let kinds = [
        (ConflictPolicy::Siblings, Update::Put(KEY)),
        (ConflictPolicy::LastWriteWins, Update::Put(KEY)),
        (ConflictPolicy::Counter, Update::Increment(1)),
        (ConflictPolicy::Set, Update::Add(vec![KEY])),
        (ConflictPolicy::Map, Update::Fields(vec![(KEY, Update::Increment(1))])),
    ];
    for (policy, _) in &kinds {
        for (update_policy, update) in &kinds {
            let registers = [ConflictPolicy::Siblings, ConflictPolicy::LastWriteWins];
            let fits = update_policy == policy
                || (registers.contains(update_policy) && registers.contains(policy));
            let result = planned(*policy, &store, WriteContext::Coordinator, update);
            assert_eq!(result.is_ok(), fits, "{update:?} in {policy}: {result:?}");
        }
        assert!(planned(*policy, &store, WriteContext::Coordinator, &Update::Delete).is_ok());
    }
}

#[test]
fn counters_neither_wrap_nor_stay_stuck() {
    let counter = ConflictPolicy::Counter;
    let amount = |amount| Part::Amount(amount).encode();
    let store = store_of([amount(i64::MAX), amount(i64::MAX)]);
    let sum = i128::from(i64::MAX) * 2;
    let state = store.state(&KEY);
    assert_eq!(evaluate(counter, &state, NOW), Err(EvaluateError::Overflow(sum)));
    let more = plan_error(counter, &store, WriteContext::Coordinator, &Update::Increment(1));
    assert_eq!(more, WriteError::Overflow(sum + 1));
    let less = Update::Increment(-i64::MAX);
    assert!(
        planned(counter, &store, WriteContext::Coordinator, &less).is_ok(),
        "a decrement resolves the overflow"
    );
    let lowest = store_of([amount(i64::MIN)]);
    assert!(
        planned(counter, &lowest, WriteContext::Coordinator, &Update::Increment(i64::MAX)).is_ok()
    );
}

#[test]
fn mismatched_payload_error_includes_its_dot() {
    let store = store_of([Part::Amount(1).encode()]);
    let dot = store.record(&KEY).live().next().expect("one").0;
    let shown = evaluate(ConflictPolicy::Set, &store.state(&KEY), NOW);
    let policy = ConflictPolicy::Set;
    assert_eq!(shown, Err(EvaluateError::Misfit { dot, policy }));
    let noise = store_of([Bytes::from_static(b"\xff")]);
    let shown = evaluate(policy, &noise.state(&KEY), NOW);
    assert!(matches!(shown, Err(EvaluateError::Payload { .. })));
}

#[test]
fn context_with_too_many_gaps_is_rejected() {
    let store = store_of([bytes("value")]);
    let gaps: Dots = (1..200).map(|at| Dot::new(Actor { disk: 3, start: 1 }, at * 1000)).collect();
    let put = Update::Put(bytes("new"));
    let refusal = plan_error(ConflictPolicy::Siblings, &store, WriteContext::Client(&gaps), &put);
    assert!(matches!(refusal, WriteError::ContextBytes { max: 200, .. }), "{refusal}");
}

/// With few other parts, a context lists everything that was seen. With many, it stays small and lists only
/// the dots that it replaces.
#[test]
fn writes_of_a_part_never_replace_other_parts() {
    let default_limits = Limits::default();
    for others in [10, 1000] {
        let parts = elements(others).into_iter().map(|element| Part::Element(element).encode());
        let mut store = store_of(parts);
        let remove = Update::Remove(vec![bytes("7")]);
        let write_source = source(&store, WriteContext::Coordinator);
        let plans =
            plan(ConflictPolicy::Set, &default_limits, &store.state(&KEY), write_source, &remove);
        for planned in plans.expect("within the limits") {
            let delta = planned.delta(store.next_dot(), NOW, None);
            assert!(delta.encode().len() < 200);
            let _ = store.accept(&KEY, &delta);
        }
        assert_eq!(store.record(&KEY).live().len(), others - 1);
    }
}

#[test]
fn siblings_are_bounded_by_bytes_and_a_key_over_the_limit_can_be_replaced() {
    let policy = ConflictPolicy::Siblings;
    let value = Bytes::from(vec![7; 600]);
    let (blind, put) = (Dots::new(), Update::Put(value.clone()));
    let store = store_of([value.clone()]);
    let full = WriteError::KeyBytes { found: 1_296, max: 1_000 };
    assert_eq!(plan_error(policy, &store, WriteContext::Client(&blind), &put), full);

    let store = store_of([value.clone(), value]);
    assert!(planned(policy, &store, WriteContext::Coordinator, &put).is_ok());
    assert!(planned(policy, &store, WriteContext::Coordinator, &Update::Delete).is_ok());
}

#[test]
fn long_field_names_do_not_expand_a_small_request_without_bound() {
    let store = store_of([]);
    let nest = |update, _| Update::Fields(vec![(Bytes::from(vec![7; 4_096]), update)]);
    let update = (0..8).fold(Update::Add(elements(10_000)), nest);
    let (limits, view) = (Limits::default(), store.state(&KEY));
    let write_source = source(&store, WriteContext::Coordinator);
    match plan(ConflictPolicy::Map, &limits, &view, write_source, &update) {
        Err(WriteError::KeyBytes { found, max }) => assert!(found < max + (64 << 10)),
        other => panic!("{:?}", other.map(|planned| planned.len())),
    }
}
