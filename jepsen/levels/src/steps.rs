//! Chooses a worker's requests: operations, keys, levels, nodes and lost responses.

use std::time::Duration;

use crate::keys::{CONSTANT_KEYS, DIRECTORIES, FIELDS, INCREMENTS_PER_COUNTER, Keyspace};
use crate::request::{Action, Request};
use crate::worker::Worker;
use crate::workload::HISTORY;

const LINEARIZABLE: &str = "linearizable";
pub(crate) const ONE: &str = "eventual:one";
const ALL: &str = "eventual:all";
const LOG_THEN_ONE: &str = "linearizable@300ms > eventual:one";
/// Ladders are listed repeatedly to make them more likely.
const EVENTUAL_LADDERS: [&str; 10] = [
    ONE,
    ONE,
    ALL,
    ALL,
    "eventual:quorum",
    "eventual:quorum",
    "eventual:quorum,strict",
    "eventual:quorum,strict",
    "eventual:local",
    "eventual:local_quorum",
];
const LOG_WRITE_LADDERS: [&str; 4] = [
    LINEARIZABLE,
    LINEARIZABLE,
    LOG_THEN_ONE,
    "linearizable@200ms > eventual:quorum@150ms > eventual:one",
];
const LOG_READ_LADDERS: [&str; 8] = [
    LINEARIZABLE,
    LINEARIZABLE,
    LINEARIZABLE,
    "bounded:700ms",
    "session",
    "stale",
    "linearizable@250ms > stale",
    "linearizable@250ms > eventual:one",
];
/// Longer than a run, so that only a revocation ends a lease.
const LEASE_TTL: Duration = Duration::from_secs(24 * 3600);
/// More separate writes than a session token can list exactly.
const LONG_SESSION_WRITES: usize = 18;
/// Long enough for two calls of another client.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(400);

impl Worker {
    /// Makes one random call, or a few that belong together.
    pub async fn step(&mut self) {
        let keyspace = self.pick_keyspace();
        let keys = self.workload.keys();
        let (key, value) = (self.pick(&keys), self.workload.unique());
        match (keyspace, self.rng.below(100)) {
            (_, 0..2) => self.end_sessions(),
            (Keyspace::Counters | Keyspace::Sets | Keyspace::Maps, _) => {
                self.update(keyspace, &keys[1], value).await
            }
            (Keyspace::Values, 2..5) => self.revoke_lease(value).await,
            (Keyspace::Values, 5..10) => self.watch(Duration::from_millis(200)).await,
            (Keyspace::Values, 10..16) => {
                let request = self.request(keyspace, &key, Action::Txn(value));
                self.call(Request { keys: keys.into(), ..request }).await;
            }
            (_, 16..30) => self.read_and_write(keyspace, &key, value).await,
            (_, 30..50) => self.read_all(keyspace).await,
            (_, choice) => {
                let action = match choice {
                    50..60 => Action::Get,
                    60..68 => Action::Delete,
                    68..72 => Action::Batch(value),
                    _ => Action::Put(value),
                };
                self.call_and_get(keyspace, &key, action).await;
            }
        }
    }

    pub(crate) fn pick_keyspace(&mut self) -> Keyspace {
        let optional = self.workload.optional.clone();
        if self.rng.percent(65) { Keyspace::Values } else { self.pick(&optional) }
    }

    /// A request with a random level and route.
    pub(crate) fn request(&mut self, keyspace: Keyspace, key: &str, action: Action) -> Request {
        let ladder = match action {
            Action::CompareAndSet { .. } | Action::Txn(_) => LINEARIZABLE,
            _ if keyspace == Keyspace::Eventual || self.rng.percent(50) => {
                self.pick(&EVENTUAL_LADDERS)
            }
            Action::Get | Action::Scan { .. } | Action::Query => self.pick(&LOG_READ_LADDERS),
            // A batch cannot fall back from the log to an eventual level.
            Action::Batch(_) => LINEARIZABLE,
            _ => self.pick(&LOG_WRITE_LADDERS),
        };
        let can_fence = matches!(
            action,
            Action::Get | Action::Put(_) | Action::Delete | Action::CompareAndSet { .. }
        );
        let (nodes, faults) = (self.harness.nodes(), self.harness.client_faults());
        Request {
            fence: can_fence && ladder == LINEARIZABLE && self.rng.percent(25),
            in_session: ladder == "session" || self.rng.percent(25),
            pinned_to: self.rng.percent(40).then(|| self.pick(&nodes)),
            loss: self
                .rng
                .percent(faults.loss_percent)
                .then(|| Duration::from_millis(self.rng.below(300))),
            hold: (faults.hold_percent > 0 && self.rng.percent(faults.hold_percent))
                .then(|| self.hold_time()),
            ..Request::new(keyspace, key, action, ladder)
        }
    }

    /// Often reads the key at once, when replicas are most likely to differ.
    async fn call_and_get(&mut self, keyspace: Keyspace, key: &str, action: Action) {
        let request = self.request(keyspace, key, action);
        let reads = request.loss.is_some() || self.rng.percent(60);
        self.call(request).await;
        if reads {
            let request = self.request(keyspace, key, Action::Get);
            self.call(request).await;
        }
    }

    /// A write with the context of a read, or on the condition that its result still holds.
    async fn read_and_write(&mut self, keyspace: Keyspace, key: &str, value: i64) {
        let request = self.request(keyspace, key, Action::Get);
        let Some((context, values)) = self.call(request).await else {
            return;
        };
        let request =
            if keyspace == Keyspace::Values && (context.is_empty() || self.rng.percent(50)) {
                let expected = values.first().copied();
                self.request(keyspace, key, Action::CompareAndSet { expected, value })
            } else {
                let action = self.pick(&[Action::Put(value), Action::Put(value), Action::Delete]);
                // A token would add the session's values to the context.
                Request {
                    context: Some((context, values)),
                    in_session: false,
                    ..self.request(keyspace, key, action)
                }
            };
        self.call(request).await;
    }

    async fn read_all(&mut self, keyspace: Keyspace) {
        let action = if keyspace == Keyspace::Values && self.rng.percent(35) {
            Action::Query
        } else {
            Action::Scan { first_page_rows: self.pick(&[0, 0, 2]) }
        };
        let keys = self.scanned_keys();
        let request = self.request(keyspace, "", action);
        self.call(Request { keys, ..request }).await;
    }

    fn scanned_keys(&self) -> Vec<String> {
        self.workload.keys().into_iter().chain(CONSTANT_KEYS.map(String::from)).collect()
    }

    /// Scans at `node` with the ladders that need no majority.
    pub async fn weak_scans(&mut self, node: u64) {
        for ladder in ["stale", "linearizable@250ms > stale", ONE] {
            let request =
                Request::new(Keyspace::Values, "", Action::Scan { first_page_rows: 0 }, ladder);
            let keys = self.scanned_keys();
            self.call(Request { keys, pinned_to: Some(node), ..request }).await;
        }
    }

    /// Updates a counter, set or map.
    async fn update(&mut self, keyspace: Keyspace, key: &str, value: i64) {
        let (field, removes) = (self.pick(&FIELDS), self.rng.percent(30));
        let mut key = key.to_owned();
        let action = match keyspace {
            Keyspace::Counters => {
                let mut state = self.workload.state.lock();
                state.increments += 1;
                key = format!("c/{}", state.increments / INCREMENTS_PER_COUNTER);
                Action::Increment(state.increments % INCREMENTS_PER_COUNTER)
            }
            Keyspace::Sets if removes => {
                let request = self.request(keyspace, &key, Action::Get);
                let (_, elements) = self.call(request).await.unwrap_or_default();
                elements.into_iter().max().map_or(Action::SetAdd(value), Action::SetRemove)
            }
            Keyspace::Sets => Action::SetAdd(value),
            _ if removes => Action::MapRemove(field),
            _ => Action::MapPut(field, value),
        };
        self.call_and_get(keyspace, &key, action).await;
    }

    /// Attaches keys of different ranges to a lease, revokes it, and reads them.
    async fn revoke_lease(&mut self, value: i64) {
        let client = self.client(Keyspace::Values, None);
        let Ok(lease) = client.grant_lease(LEASE_TTL, None).await else {
            return;
        };
        let keys = [DIRECTORIES[0], DIRECTORIES[2]].map(|it| format!("{it}/leased-{value}"));
        let request = |key: &str, action| Request::new(Keyspace::Values, key, action, LINEARIZABLE);
        for key in &keys {
            self.call(request(key, Action::LeasedPut(lease.id, value))).await;
        }
        let loss = self.rng.percent(25).then_some(Duration::ZERO);
        self.call(Request {
            keys: keys.to_vec(),
            loss,
            ..request("", Action::Revoke(lease.id, value))
        })
        .await;
        for key in &keys {
            self.call(request(key, Action::Get)).await;
        }
    }

    /// Watches all keys, as a reader that resumes after a recent revision.
    async fn watch(&mut self, duration: Duration) {
        let revisions = self.workload.state.lock().revisions.clone();
        let oldest = revisions.into_iter().rfind(|(at, _)| at.elapsed() < HISTORY / 2);
        if let Some((_, last)) = oldest {
            let action = Action::Watch { from: last + 1, duration };
            self.call(Request::new(Keyspace::Values, "", action, LINEARIZABLE)).await;
        }
    }

    /// Puts a new key at `node`, and loses the response. Before the client retries at the next node, `other` reads
    /// and deletes the key at the first. This worker must have made no other call.
    pub async fn delete_between_attempts(mut self, mut other: Worker, node: u64) {
        self.home = Some(node);
        let value = self.workload.unique();
        let key = format!("{}/retried-{value}", DIRECTORIES[0]);
        let request = |action| Request::new(Keyspace::Values, &key, action, ONE);
        let ladder = self.pick(&[ONE, LOG_THEN_ONE]);
        let put =
            self.call(Request { ladder, loss: Some(RETRY_DELAY), ..request(Action::Put(value)) });
        let delete = async {
            tokio::time::sleep(RETRY_DELAY / 2).await;
            for action in [Action::Get, Action::Delete] {
                other
                    .call(Request { in_session: true, pinned_to: Some(node), ..request(action) })
                    .await;
            }
        };
        tokio::join!(put, delete);
    }

    /// Keeps a watch open for `duration`. It starts at `node` if this worker has made no other call.
    pub async fn watch_at(mut self, node: u64, duration: Duration) {
        self.put_at(node, "c/watched", LINEARIZABLE, false).await;
        self.home = Some(node);
        self.watch(duration).await;
    }

    /// Alternates writes with and without a session at `node`, until the token is approximate. At `other`, the
    /// session then writes a key whose value it has never seen.
    pub async fn long_session(&mut self, node: u64, other: u64) {
        let id = self.workload.unique();
        let (own, unseen, filler) =
            (format!("c/own-{id}"), format!("c/unseen-{id}"), format!("c/filler-{id}"));
        self.end_sessions();
        for round in 0..LONG_SESSION_WRITES {
            self.put_at(node, &format!("{own}-{round}"), ONE, true).await;
            self.put_at(node, if round == 1 { &unseen } else { &filler }, ONE, false).await;
        }
        let ladder = self.pick(&[LINEARIZABLE, ONE]);
        self.put_at(other, &unseen, ladder, true).await;
        self.end_sessions();
    }

    async fn put_at(&mut self, node: u64, key: &str, ladder: &'static str, in_session: bool) {
        let request =
            Request::new(Keyspace::Values, key, Action::Put(self.workload.unique()), ladder);
        self.call(Request { in_session, pinned_to: Some(node), ..request }).await;
    }

    /// Reads each written key that no other worker has finally read. The cluster must have converged.
    pub async fn final_reads(&mut self) {
        loop {
            let Some((keyspace, key)) = self.workload.state.lock().written.pop_first() else {
                return;
            };
            let uses_log = keyspace == Keyspace::Values && self.rng.percent(50);
            self.call(Request::new(
                keyspace,
                &key,
                Action::Get,
                if uses_log { LINEARIZABLE } else { ALL },
            ))
            .await;
        }
    }
}
