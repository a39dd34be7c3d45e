//! The set workload: elements, one per key, are added and never removed. A read is a scan in small pages, and
//! must find all elements added before it.

use std::time::Duration;

use serde_json::{Value as Json, json};

use super::{Client, FINAL_READ_TIMEOUT, to_completion};
use crate::history::{Call, CallOutcome, Recorder};
use crate::request::{Level, RequestResult, Write, decode_value};
use crate::world::World;

impl Client {
    pub(super) async fn element(&mut self) {
        if self.rng.percent(15) {
            let (at, timeout) = (self.node(), self.random_timeout());
            let outcome = read_set(&self.world, &self.recorder, self.number, at, timeout).await;
            self.renew_after(outcome);
            return;
        }
        let element = self.keys.value();
        let (at, timeout) = (self.node(), self.random_timeout());
        let call = self.keyless_call("add", json!(element));
        let write = Write {
            keyspace: self.recorder.workload().keyspace(),
            key: element,
            value: Some(element),
            level: Level::Linearizable,
            context: None,
            request_id: Some(self.next_request_id(at)),
        };
        let written = self.world.write(at, write, timeout).await;
        let (end, value) = to_completion(&written, |()| json!(element));
        self.end(&call, end, &value);
    }
}

/// Reads all elements through one node and records the read in the history.
pub(super) async fn read_set(
    world: &World,
    recorder: &Recorder,
    client: u64,
    at: usize,
    timeout: Duration,
) -> CallOutcome {
    let call = Call::keyless(client, "read", Json::Null);
    recorder.begin(&call);
    let scanned = world.scan(at, recorder.workload(), "key-", timeout).await;
    let (end, value) = to_completion(&RequestResult::from(scanned), |rows| {
        // Liveness checks write 0, which is not an element.
        let values = rows.iter().map(|row| decode_value(&row.value));
        values.filter(|element| *element != 0).collect()
    });
    recorder.end(&call, end, &value);
    end
}

/// Performs the final reads at every node.
pub(super) async fn finish(world: &World, recorder: &Recorder, first: u64) {
    for at in world.healthy_nodes() {
        read_set(world, recorder, first + at as u64, at, FINAL_READ_TIMEOUT).await;
    }
}
