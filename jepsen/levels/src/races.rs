//! Steps that make only requests of a majority, on keys of their own, while a fault forces some of them to fall back
//! from the log.

use crate::keys::Keyspace;
use crate::request::{Action, Request};
use crate::worker::Worker;

const LADDERS: [&str; 7] = [
    "linearizable",
    "eventual:quorum",
    "eventual:quorum",
    "eventual:quorum",
    "eventual:quorum,strict",
    "eventual:quorum,strict",
    "linearizable@300ms > eventual:quorum",
];

impl Worker {
    /// The keyspace of [`Worker::majority_step`].
    pub const RACE_KEYSPACE: &str = Keyspace::Values.name();

    /// Overwrites or reads `key` at `node`, without a session, a context or a retry elsewhere.
    pub async fn majority_step(&mut self, key: &str, is_put: bool, node: u64) {
        let ladder = self.pick(&LADDERS);
        self.step_at(key, is_put, ladder, node).await;
    }

    /// As [`Worker::majority_step`], with the given ladder.
    pub async fn step_at(&mut self, key: &str, is_put: bool, ladder: &'static str, node: u64) {
        let action = if is_put { Action::Put(self.workload.unique()) } else { Action::Get };
        let request = Request::new(Keyspace::Values, key, action, ladder);
        self.call(Request { pinned_to: Some(node), ..request }).await;
    }
}
