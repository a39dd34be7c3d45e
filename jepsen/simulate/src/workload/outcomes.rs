//! The `outcome` workload: adds set elements with timeouts so short that many outcomes are unknown, and then
//! asks for them. The history records what `outcome` returned, so scans of the set must agree with it.

use std::time::Duration;

use quorate_proto::v1::outcome_response::State;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_workloads::Response as Outcome;
use serde_json::json;

use super::Client;
use crate::request::{Level, put_request};
use crate::situations::Situation;

/// About twice the latency of a write without faults.
const TIMEOUT_MAX_MILLIS: u64 = 16;

impl Client {
    pub(super) async fn add_and_resolve(&mut self) {
        let (element, at) = (self.value(), self.node());
        let call = self.caller.begin("add", None, json!(element));
        let request = Request::Put(v1::PutRequest {
            request_id: Some(self.next_request_id(at)),
            ..put_request(self.keyspace(), element, element, Level::Linearizable)
        });
        let timeout = Duration::from_millis(1 + self.rng.below(TIMEOUT_MAX_MILLIS));
        let outcome = match self.world.serve(at, timeout, request).await {
            Ok(_) => Outcome::Done(json!(element), ()),
            Err(failure) if !failure.may_have_effect => Outcome::Failed(failure.message),
            Err(mut failure) => match self.resolve(failure.wire.metadata.remove("handle")).await {
                Some(is_applied) => Outcome::done_if(is_applied, json!(element)),
                None => Outcome::Unknown(failure.message),
            },
        };
        self.caller.end(call, outcome);
    }

    /// Whether the write was applied, if its range knows.
    async fn resolve(&mut self, handle: Option<String>) -> Option<bool> {
        let request = Request::Outcome(v1::OutcomeRequest { handle: handle? });
        let Ok(Response::Outcome(response)) = self.send(request).await else {
            return None;
        };
        let (is_applied, situation) = match response.state() {
            State::Applied => (true, Situation::OutcomeApplied),
            State::NotApplied => (false, Situation::OutcomeNotApplied),
            State::TooOld | State::Unspecified => return None,
        };
        self.world.reach(situation);
        Some(is_applied)
    }
}
