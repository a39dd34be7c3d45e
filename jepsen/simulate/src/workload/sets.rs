//! The set workload: elements, one per key, are added and never removed. A read is a scan in small pages, and
//! must find all elements added before it.

use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::{Client, FINAL_READ_TIMEOUT, to_completion};
use crate::history::{Call, CallOutcome, Recorder};
use crate::request::{Level, RequestResult, Write, decode_value};
use crate::world::World;

/// Rows per page. It is small so that scans span many pages.
const PAGE_ROWS: u32 = 7;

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
    let scanned = scan(world, recorder, at, timeout).await;
    let (end, value) = to_completion(&scanned, |elements| json!(elements));
    recorder.end(&call, end, &value);
    end
}

/// Performs the final reads at every node.
pub(super) async fn finish(world: &World, recorder: &Recorder, first: u64) {
    for at in world.healthy_nodes() {
        read_set(world, recorder, first + at as u64, at, FINAL_READ_TIMEOUT).await;
    }
}

async fn scan(
    world: &World,
    recorder: &Recorder,
    at: usize,
    timeout: Duration,
) -> RequestResult<Vec<i64>> {
    let mut elements = Vec::new();
    let mut page_token = bytes::Bytes::new();
    loop {
        let request = v1::ScanRequest {
            keyspace: recorder.workload().keyspace().to_owned(),
            // The prefix also matches the key of the final liveness check, which is filtered out below.
            prefix: bytes::Bytes::from_static(b"key-"),
            limit: PAGE_ROWS,
            page_token,
            consistency: Level::Linearizable.to_proto(),
            ..v1::ScanRequest::default()
        };
        let page = match world.send(at, timeout, Request::Scan(request)).await {
            RequestResult::Done(Response::Scan(page)) => page,
            RequestResult::Done(_) | RequestResult::Unknown => return RequestResult::Unknown,
            RequestResult::Rejected => return RequestResult::Rejected,
        };
        let found = page.entries.iter().map(|entry| decode_value(&entry.value));
        // The final liveness check writes 0, which is not an element.
        elements.extend(found.filter(|element| *element != 0));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return RequestResult::Done(elements);
        }
    }
}
