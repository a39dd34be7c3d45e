//! Strong updates of counters, sets and maps, concurrent with tentative ones: what a strong read has
//! returned is never lost.

use bytes::Bytes;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::typed_value;
use quorate_types::Reason;
use quorate_types::causal::Update;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Call, Causal, Leveled, batch, compare_and_set, delete, get, mixed, op_put, put, scan, txn,
    update,
};

const KEY: &str = "k";

async fn change(world: &TestCluster, node: usize, (keyspace, change): (&str, Update), at: &str) {
    world.call(node, update(keyspace, KEY, change).at(at)).await;
}

/// The value that a linearizable read returns.
async fn committed(world: &TestCluster, keyspace: &str) -> typed_value::Value {
    let got = world.call(0, get(keyspace, KEY)).await;
    got.typed.unwrap().value.unwrap()
}

fn add(element: &'static str) -> Update {
    Update::Add(vec![element.into()])
}

fn set_field(name: &'static str, value: &'static str) -> Update {
    Update::Fields(vec![(name.into(), Update::Put(value.into()))])
}

#[test]
fn an_increment_keeps_other_committed_increments() {
    with_cluster(91, |world| async move {
        world.create("counter", mixed("counter")).await;
        let holders = world.replicas("counter", KEY).0;
        let (one, other) = (holders[0], holders[1]);
        let by = |amount| ("counter", Update::Increment(amount));
        change(&world, one, by(100), "linearizable").await;
        change(&world, other, by(10), "linearizable").await;
        // This subsumes the 100, and is not yet absorbed when the next update commits.
        change(&world, one, by(1_000), "eventual:one").await;
        change(&world, other, by(1), "linearizable").await;
        let typed_value::Value::Counter(sum) = committed(&world, "counter").await else {
            panic!("expected a counter");
        };
        assert!(sum >= 111, "{sum}: 111 were committed");
    });
}

#[test]
fn a_delete_with_an_old_context_commits_no_amount_twice() {
    with_cluster(91, |world| async move {
        world.create("counter", mixed("counter")).await;
        let (_, [node, _]) = world.followers("counter", KEY).await;
        let by = |amount| ("counter", Update::Increment(amount));
        change(&world, node, by(1), "linearizable").await;
        let context = world.call(node, get("counter", KEY)).await.receipt.unwrap().context;
        change(&world, node, by(10), "eventual:quorum").await;
        // This subsumes the 10, and the delete carries it to the log.
        change(&world, node, by(100), "eventual:one").await;
        world.call(node, delete("counter", KEY).at("eventual:quorum").with_context(context)).await;
        assert_eq!(committed(&world, "counter").await, typed_value::Value::Counter(110));
    });
}

#[test]
fn an_add_keeps_other_committed_elements() {
    with_cluster(92, |world| async move {
        world.create("set", mixed("set")).await;
        let holders = world.replicas("set", KEY).0;
        let (one, other) = (holders[0], holders[1]);
        change(&world, one, ("set", add("e")), "linearizable").await;
        // This replaces the first add, and is not yet absorbed when the next one commits.
        change(&world, one, ("set", add("e")), "eventual:one").await;
        change(&world, other, ("set", add("z")), "linearizable").await;
        let typed_value::Value::Set(set) = committed(&world, "set").await else {
            panic!("expected a set");
        };
        assert_eq!(set.elements, ["e", "z"]);
    });
}

#[test]
fn a_field_update_keeps_other_committed_fields() {
    with_cluster(93, |world| async move {
        world.create("map", mixed("map")).await;
        let holders = world.replicas("map", KEY).0;
        let (one, other) = (holders[0], holders[1]);
        change(&world, one, ("map", set_field("e", "1")), "linearizable").await;
        change(&world, one, ("map", set_field("e", "2")), "eventual:one").await;
        change(&world, other, ("map", set_field("z", "3")), "linearizable").await;
        let typed_value::Value::Map(map) = committed(&world, "map").await else {
            panic!("expected a map");
        };
        let names: Vec<&Bytes> = map.fields.iter().map(|field| &field.name).collect();
        assert_eq!(names, ["e", "z"]);
    });
}

#[test]
fn a_counter_rejects_puts_and_scans_as_its_sum() {
    with_cluster(94, |world| async move {
        world.create("counter", mixed("counter")).await;
        change(&world, 0, ("counter", Update::Increment(5)), "linearizable").await;
        let operations = vec![op_put(KEY, "7")];
        let mut unconditional = compare_and_set("counter", "other", State::Absent(true), "7");
        unconditional.expect = None;
        let writes = [
            put("counter", KEY, "7").untyped(),
            unconditional.untyped(),
            batch("counter", operations.clone()).untyped(),
            txn("counter", operations).untyped(),
        ];
        for write in writes {
            let refused = world.request(0, write).await.unwrap_err();
            assert_eq!(refused.reason(), Some(Reason::PolicyMismatch), "{refused}");
        }
        let scan = scan("counter", "");
        let rows = world.call(0, scan).await.entries;
        let rows: Vec<_> = rows.iter().map(|row| (&row.key[..], &row.value[..])).collect();
        assert_eq!(rows, [(KEY.as_bytes(), &b"5"[..])]);
        assert_eq!(committed(&world, "counter").await, typed_value::Value::Counter(5));
    });
}
