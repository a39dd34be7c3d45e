//! Strong updates of counters, sets and maps, concurrent with tentative ones: what a strong read has
//! returned is never lost.

use bytes::Bytes;
use quorate_proto::v1::change::{Change as Of, Elements, Field, Fields};
use quorate_proto::v1::{self, pipeline_request::Request, typed_value};

use quorate_types::Reason;

use crate::cluster::keys::op_put;
use crate::cluster::world::{TestCluster, get, level, put, with_cluster};

const KEY: &str = "k";

async fn keyspace(world: &TestCluster, conflict: &str) {
    let options = v1::KeyspaceOptions {
        mode: "mixed".to_owned(),
        conflict: conflict.to_owned(),
        ..v1::KeyspaceOptions::default()
    };
    world.create(conflict, options).await;
}

async fn change(world: &TestCluster, node: usize, (keyspace, change): (&str, Of), at: &str) {
    let change = v1::Change {
        change: Some(change),
    };
    let request = Request::Update(v1::UpdateRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::from_static(KEY.as_bytes()),
        change: Some(change),
        consistency: level(at),
        ..v1::UpdateRequest::default()
    });
    world.request(node, request).await.unwrap();
}

/// The value that a linearizable read returns.
async fn committed(world: &TestCluster, keyspace: &str) -> typed_value::Value {
    let got = world.get(0, get(keyspace, KEY)).await;
    got.typed.unwrap().value.unwrap()
}

fn add(element: &'static str) -> Of {
    let elements = vec![Bytes::from_static(element.as_bytes())];
    Of::Add(Elements { elements })
}

fn set_field(name: &'static str, value: &'static str) -> Of {
    let put = Of::Put(Bytes::from_static(value.as_bytes()));
    let field = Field {
        name: Bytes::from_static(name.as_bytes()),
        change: Some(v1::Change { change: Some(put) }),
    };
    let fields = vec![field];
    Of::Fields(Fields { fields })
}

#[test]
fn an_increment_keeps_other_committed_increments() {
    with_cluster(91, |world| async move {
        keyspace(&world, "counter").await;
        let holders = world.replicas("counter", KEY).0;
        let (one, other) = (holders[0], holders[1]);
        let by = |amount| ("counter", Of::Increment(amount));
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
fn an_add_keeps_other_committed_elements() {
    with_cluster(92, |world| async move {
        keyspace(&world, "set").await;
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
        keyspace(&world, "map").await;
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
        keyspace(&world, "counter").await;
        change(&world, 0, ("counter", Of::Increment(5)), "linearizable").await;
        let operations = vec![op_put(KEY, "7")];
        let writes = [
            put("counter", KEY, "7"),
            Request::CompareAndSet(v1::CompareAndSetRequest {
                keyspace: "counter".to_owned(),
                key: Bytes::from_static(b"other"),
                value: Bytes::from_static(b"7"),
                ..v1::CompareAndSetRequest::default()
            }),
            Request::Batch(v1::BatchRequest {
                keyspace: "counter".to_owned(),
                operations: operations.clone(),
                ..v1::BatchRequest::default()
            }),
            Request::Txn(v1::TxnRequest {
                keyspace: "counter".to_owned(),
                then: operations,
                ..v1::TxnRequest::default()
            }),
        ];
        for write in writes {
            let refused = world.request(0, write).await.unwrap_err();
            assert_eq!(refused.reason(), Some(Reason::PolicyMismatch), "{refused}");
        }
        let scan = v1::ScanRequest {
            keyspace: "counter".to_owned(),
            ..v1::ScanRequest::default()
        };
        let rows = world.scan(0, scan).await.unwrap().entries;
        let rows: Vec<_> = rows
            .iter()
            .map(|row| (&row.key[..], &row.value[..]))
            .collect();
        assert_eq!(rows, [(KEY.as_bytes(), &b"5"[..])]);
        assert_eq!(
            committed(&world, "counter").await,
            typed_value::Value::Counter(5)
        );
    });
}
