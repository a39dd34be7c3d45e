//! Workloads for the conflict policies `map` and `last_write_wins`, with all clients on the same keys. The
//! merged values are checked once the replicas have converged.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::WriteOptions;
use quorate_proto::v1::change::{Change, Elements, Field, Fields};
use quorate_proto::v1::{
    self, pipeline_request::Request, pipeline_response::Response, typed_value::Value,
};

use super::{Client, FINAL_READ_TIMEOUT, Workload};
use crate::request::{
    Failure, Level, decode_value, encode_key, encode_value, get_request, put_request,
};
use crate::situations::Situation;
use crate::world::World;

const ITEMS: &[u8] = b"items";
const COUNT: &[u8] = b"count";

/// What each map must contain, by key.
#[derive(Default)]
pub(super) struct ExpectedMaps(Mutex<BTreeMap<i64, ExpectedMap>>);

#[derive(Default)]
struct ExpectedMap {
    /// The elements that may be present, and whether each must be.
    items: BTreeMap<i64, bool>,
    count_min: i64,
    count_max: i64,
}

fn fields<const N: usize>(changes: [(&'static [u8], Change); N]) -> Change {
    let fields = changes.map(|(name, change)| Field {
        name: Bytes::from_static(name),
        change: Some(v1::Change { change: Some(change) }),
    });
    Change::Fields(Fields { fields: fields.into() })
}

impl Client {
    /// Updates a counter or map within the client's session.
    pub(super) async fn update(
        &mut self,
        key: i64,
        change: Change,
        level: Level,
    ) -> Result<(), Failure> {
        let request = Request::Update(v1::UpdateRequest {
            keyspace: self.keyspace().to_owned(),
            key: encode_key(key),
            change: Some(v1::Change { change: Some(change) }),
            consistency: self.with_token(level),
            ..v1::UpdateRequest::default()
        });
        if let Response::Update(done) = self.send(request).await? {
            self.world.reach(Situation::WriteAcknowledged);
            self.update_token(done.receipt);
        }
        Ok(())
    }

    /// Adds an element to one field of a map and increments another. Sometimes removes the element again.
    pub(super) async fn update_map(&mut self) {
        let (key, item, shared) = (self.key(), self.value(), self.shared.clone());
        let expect = |change: &dyn Fn(&mut ExpectedMap)| {
            change(shared.maps.0.lock().entry(key).or_default())
        };
        let elements = || Elements { elements: vec![encode_value(item)] };
        let (add, level) = (
            fields([(ITEMS, Change::Add(elements())), (COUNT, Change::Increment(1))]),
            self.any_write_level(),
        );
        let is_added = match self.update(key, add, level).await {
            Err(failure) if !failure.may_have_effect => return,
            result => result.is_ok(),
        };
        expect(&|map| {
            map.items.insert(item, is_added);
            map.count_min += i64::from(is_added);
            map.count_max += 1;
        });
        if is_added && self.rng.percent(30) {
            let level = self.any_write_level();
            match self.update(key, fields([(ITEMS, Change::Remove(elements()))]), level).await {
                Ok(()) => expect(&|map| _ = map.items.remove(&item)),
                Err(failure) => expect(&|map| _ = map.items.insert(item, !failure.may_have_effect)),
            }
        }
    }

    /// Puts a value, often concurrently with the key's other values. The ledger checks which one wins.
    pub(super) async fn put_latest(&mut self) {
        let (key, value, level) = (self.key(), self.value(), self.any_write_level());
        let context = self.rng.percent(50).then(Bytes::new);
        let harness = &self.caller.harness;
        if harness.retries() {
            let client = self.library.get_or_insert_with(|| harness.connect(&harness.nodes()));
            let ladder =
                Some(level.to_string().parse().expect("levels print in command-line syntax"));
            let options = WriteOptions { ladder, context, ..WriteOptions::default() };
            client.put_with(encode_key(key), encode_value(value), options).await.ok();
            return;
        }
        self.send(Request::Put(v1::PutRequest {
            context,
            ..put_request(self.keyspace(), key, value, level)
        }))
        .await
        .ok();
    }
}

impl ExpectedMaps {
    /// Compares the committed state of each map with the acknowledged updates.
    pub(super) async fn finish(&self, world: &World) {
        let keyspace = Workload::Maps.keyspace();
        let maps = std::mem::take(&mut *self.0.lock());
        for (key, expected) in maps {
            let get = Request::Get(get_request(keyspace, key, Level::Linearizable));
            let Ok(Response::Get(got)) =
                world.serve(world.healthy_node(), FINAL_READ_TIMEOUT, get).await
            else {
                return world.report_inconclusive(format!("{keyspace}: a final read failed"));
            };
            let fields = match got.typed.and_then(|it| it.value) {
                Some(Value::Map(map)) => map.fields,
                Some(_) | None => Vec::new(),
            };
            if let Err(problem) = expected.check(&fields) {
                world.report_violation(format!("{keyspace}: {problem} in key-{key}"));
            }
        }
    }
}

impl ExpectedMap {
    fn check(&self, fields: &[v1::typed_value::Field]) -> Result<(), String> {
        let field =
            |name: &[u8]| fields.iter().find(|it| it.name == name).cloned().unwrap_or_default();
        let items: Vec<i64> = field(ITEMS).elements.iter().map(|it| decode_value(it)).collect();
        if let Some(item) = items.iter().find(|it| !self.items.contains_key(it)) {
            return Err(format!("unexpected element {item}"));
        }
        if let Some((item, _)) =
            self.items.iter().find(|(item, is_required)| **is_required && !items.contains(item))
        {
            return Err(format!("lost element {item}"));
        }
        let (count, allowed) = (field(COUNT).counter.unwrap_or(0), self.count_min..=self.count_max);
        if !allowed.contains(&count) {
            return Err(format!("miscounted: {count} instead of {allowed:?}"));
        }
        Ok(())
    }
}
