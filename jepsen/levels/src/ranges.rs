//! Splits, merges and moves the workload's ranges through the administration API.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::keys::{BOUNDARIES, CONSTANT_KEYS, Keyspace};
use crate::request::{Action, Request};
use crate::worker::Worker;

/// The longest time for which a new replica is probed.
const PROBE_TIME: Duration = Duration::from_millis(400);

impl Worker {
    /// Starts a split, merge or move, which the cluster completes on its own. Returns `None` if it was refused,
    /// as it may be during a fault or another change.
    pub async fn change_ranges(&mut self) -> Option<()> {
        let (keyspace, key) = (self.pick_keyspace(), self.pick(&BOUNDARIES));
        let (admin, name) = (self.client(keyspace, None).admin(), keyspace.name());
        let ranges = admin.ranges(name, false).await.ok()?;
        let (first, last) = (ranges.first()?, ranges.last()?);
        let (range, constant) = self.pick(&[(first, CONSTANT_KEYS[0]), (last, CONSTANT_KEYS[1])]);
        let is_replica = |node: &u64| range.replicas.iter().any(|it| it.node == *node);
        let (replicas, spares): (Vec<u64>, Vec<u64>) =
            self.harness.nodes().into_iter().partition(is_replica);
        if !spares.is_empty() && !replicas.is_empty() && self.rng.percent(35) {
            let (from, to) = (self.pick(&replicas), self.pick(&spares));
            let (moved, ()) = tokio::join!(biased; admin.move_range(range.id, from, to), self.probe(keyspace, constant, to));
            moved.ok().map(drop)
        } else if ranges.len() > 1 && keyspace != Keyspace::Eventual && self.rng.percent(40) {
            let boundary = self.pick(&ranges[1..]).start;
            admin.merge_range(name, boundary).await.ok().map(drop)
        } else {
            admin.split_range(name, key.to_owned()).await.ok().map(drop)
        }
    }

    /// Reads a constant key at weak levels at a node whose replica is being filled.
    async fn probe(&mut self, keyspace: Keyspace, key: &str, node: u64) {
        let started = Instant::now();
        while keyspace == Keyspace::Values && started.elapsed() < PROBE_TIME {
            let ladder = self.pick(&["stale", "stale", "session", "eventual:one"]);
            let request = Request::new(keyspace, key, Action::Get, ladder);
            self.end_sessions();
            self.call(Request {
                in_session: ladder == "session",
                pinned_to: Some(node),
                ..request
            })
            .await;
            // The sooner a replica is created, the shorter is the time for which it is empty.
            sleep(started.elapsed() / 8 + Duration::from_millis(1)).await;
        }
    }
}
