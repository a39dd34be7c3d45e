//! Steps that separate the attempts of one write, and change its key in between and afterwards. Each has a key of
//! its own, so that no other write hides the result from the final read.

use std::time::Duration;

use crate::keys::{DIRECTORIES, Keyspace};
use crate::request::{Action, Request};
use crate::steps::{ONE, RETRY_DELAY};
use crate::worker::Worker;

impl Worker {
    /// Writes a new key at `first`. That attempt is held or its response is lost, so the client retries at `second`,
    /// which must be the next node. `other` changes the key at one of the two, before or after the retry. This worker
    /// must have made no other call.
    pub async fn separate_attempts(mut self, mut other: Worker, first: u64, second: u64) {
        self.home = Some(first);
        let has_eventual = self.workload.optional.contains(&Keyspace::Eventual);
        let keyspace = if has_eventual && self.rng.percent(50) {
            Keyspace::Eventual
        } else {
            Keyspace::Values
        };
        let value = self.workload.unique();
        let key = format!("{}/separated-{value}", self.pick(&DIRECTORIES));
        let deletes = self.rng.percent(25);
        if deletes || self.rng.percent(25) {
            let put = Action::Put(self.workload.unique());
            let node = self.pick(&[first, second]);
            let request = other.request_at(node, keyspace, &key, put);
            other.call(request).await;
        }
        let faults = self.harness.client_faults();
        let hold = (faults.hold_percent > 0 && self.rng.percent(60)).then(|| self.hold_time());
        let action = if deletes { Action::Delete } else { Action::Put(value) };
        let request = Request {
            pinned_to: None,
            hold,
            loss: hold.is_none().then_some(RETRY_DELAY),
            ..self.request_at(first, keyspace, &key, action)
        };
        let (node, is_between) = (self.pick(&[first, second]), self.rng.percent(30));
        let change = async |other: &mut Worker| other.read_and_change(node, keyspace, &key).await;
        if is_between {
            let between = async {
                tokio::time::sleep(RETRY_DELAY / 2).await;
                change(&mut other).await;
            };
            tokio::join!(self.call(request), between);
        } else {
            self.call(request).await;
            if self.rng.percent(75) {
                change(&mut other).await;
            }
        }
        self.workload.state.lock().separated.push((keyspace, key));
    }

    /// Reads or changes some keys of [`Worker::separate_attempts`] again.
    pub async fn revisit_separated(mut self) {
        let nodes = self.harness.nodes();
        loop {
            let Some((keyspace, key)) = self.workload.state.lock().separated.pop() else {
                return;
            };
            let node = self.pick(&nodes);
            if self.rng.percent(35) {
                self.read_and_change(node, keyspace, &key).await;
            } else {
                let request = self.request_at(node, keyspace, &key, Action::Get);
                self.call(request).await;
            }
        }
    }

    /// Reads a key at `node`, and replaces or deletes it: with the read's context, in its session, or with neither.
    async fn read_and_change(&mut self, node: u64, keyspace: Keyspace, key: &str) {
        self.end_sessions();
        let (in_session, has_context) = self.pick(&[(true, false), (false, true), (false, false)]);
        let get = self.request_at(node, keyspace, key, Action::Get);
        let seen = self.call(Request { in_session: in_session || get.in_session, ..get }).await;
        let action = self.pick(&[Action::Put(self.workload.unique()), Action::Delete]);
        let context = seen.filter(|(context, _)| has_context && !context.is_empty());
        let request = self.request_at(node, keyspace, key, action);
        self.call(Request { in_session, context, ..request }).await;
    }

    /// An undisturbed request to `node`. Its level is random, but often one that an isolated node serves.
    fn request_at(&mut self, node: u64, keyspace: Keyspace, key: &str, action: Action) -> Request {
        let ladder = self.request(keyspace, key, action).ladder;
        let ladder = self.pick(&[ladder, ladder, ONE]);
        Request {
            pinned_to: Some(node),
            in_session: ladder == "session",
            ..Request::new(keyspace, key, action, ladder)
        }
    }

    /// A random time for which a first attempt is held.
    pub(crate) fn hold_time(&mut self) -> Duration {
        let (min, max) = self.harness.client_faults().hold_times;
        // Short times are more likely, because the fault that separates the attempts then still lasts.
        let spread_ms = (max - min).as_millis() as u64 / self.pick(&[1, 4]);
        min + Duration::from_millis(self.rng.below(spread_ms + 1))
    }
}
