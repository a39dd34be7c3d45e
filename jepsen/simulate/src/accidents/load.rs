//! The workload of the scenario `accidents`: writes of new keys at all levels, each of which must be found at the end.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::chain;
use tokio::time::{Instant, sleep};

use crate::node::{Process, node_index};
use crate::plan::one_of;
use crate::request::{Level, get_request, put_request};
use crate::situations::Situation;
use crate::violation::{Violation, ViolationKind};
use crate::world::{DEFAULT_KEYSPACE, World};

const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
const WRITE_PAUSE: Duration = Duration::from_millis(60);
/// The time in which a healed cluster must show all writes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(40);

const QUORUM: Level = Level::Eventual { copies: v1::Copies::Quorum, strict: false };
const ALL: Level = Level::Eventual { copies: v1::Copies::All, strict: false };
/// The keyspaces that the scenario creates, each named after its mode.
const MODES: [&str; 2] = ["strong", "eventual"];
const TARGETS: [(&str, Level); 7] = [
    ("strong", Level::Linearizable),
    ("eventual", Level::ONE),
    ("eventual", QUORUM),
    (DEFAULT_KEYSPACE, Level::Linearizable),
    (DEFAULT_KEYSPACE, Level::ONE),
    (DEFAULT_KEYSPACE, QUORUM),
    (DEFAULT_KEYSPACE, Level::Ladder),
];

/// An acknowledged write.
#[derive(Clone, Copy)]
struct Write {
    keyspace: &'static str,
    key: i64,
    level: Level,
    node: u64,
}

/// The writes of a run.
pub(super) struct Load<'a> {
    world: &'a World,
    rng: Mutex<SeededRng>,
    acknowledged: Mutex<Vec<Write>>,
}

impl<'a> Load<'a> {
    /// Creates the keyspaces.
    pub(super) async fn prepare(world: &'a World, seed: u64) -> Result<Load<'a>, String> {
        for mode in MODES {
            let options = v1::KeyspaceOptions {
                mode: mode.to_owned(),
                partitioning: "hash(2)".to_owned(),
                ..v1::KeyspaceOptions::default()
            };
            let (name, options) = (mode.to_owned(), Some(options));
            world
                .create_keyspace(v1::CreateKeyspaceRequest { name, options, ..Default::default() })
                .await?;
        }
        Ok(Load { world, rng: Mutex::new(SeededRng::new(seed)), acknowledged: Mutex::default() })
    }

    /// Writes through `processes` for `duration`. Returns the last error, if there was one.
    pub(super) async fn write(
        &self,
        processes: &[Process],
        duration: Duration,
    ) -> Result<(), String> {
        self.write_to(&TARGETS, processes, duration).await
    }

    /// As [`Load::write`], for nodes that may have no majority.
    pub(super) async fn write_eventual(&self, processes: &[Process], duration: Duration) {
        let mut targets = TARGETS.to_vec();
        targets.retain(|(_, level)| *level != Level::Linearizable);
        // Quorums may be out of reach.
        let _ = self.write_to(&targets, processes, duration).await;
    }

    async fn write_to(
        &self,
        targets: &[(&'static str, Level)],
        processes: &[Process],
        duration: Duration,
    ) -> Result<(), String> {
        let (until, mut result) = (Instant::now() + duration, Ok(()));
        while Instant::now() < until {
            let (mut process, (keyspace, level), key) = {
                let rng = &mut *self.rng.lock();
                let process = processes[rng.below(processes.len() as u64) as usize].clone();
                (process, one_of(rng, targets), (rng.next_u64() >> 1) as i64)
            };
            let node = process.raft.node_id().0;
            let request = Request::Put(put_request(keyspace, key, key, level));
            let started = Instant::now();
            match process.serve(request.clone(), WRITE_TIMEOUT).await {
                Some(Ok(_)) => {
                    self.world
                        .trace
                        .line(|| format!("node {node} has stored {keyspace}/{key} at {level}"));
                    self.world.reach(Situation::WriteAcknowledged);
                    self.acknowledged.lock().push(Write { keyspace, key, level, node });
                }
                Some(Err(error)) => {
                    result = Err(format!("node {node} at {level}: {}", chain(&error)));
                    let at = node_index(process.raft.node_id());
                    self.world.check_error(at, started, Some(&request), &error.into());
                }
                None => result = Err(format!("node {node} has stopped")),
            }
            sleep(WRITE_PAUSE).await;
        }
        result
    }

    /// Waits until `process` reads all acknowledged writes, and returns their number. Reports the first that it does not.
    pub(super) async fn check(&self, mut process: Process) -> u64 {
        let (writes, deadline) = (self.acknowledged.lock().clone(), Instant::now() + CHECK_TIMEOUT);
        let mut reported = BTreeSet::new();
        for Write { keyspace, key, level, node } in writes.iter().copied() {
            let read_level = if keyspace == "eventual" { ALL } else { Level::Linearizable };
            loop {
                let request = Request::Get(get_request(keyspace, key, read_level));
                let (kind, problem) = match process.serve(request, WRITE_TIMEOUT).await {
                    Some(Ok(Response::Get(got))) if got.found => break,
                    Some(Ok(_)) => (ViolationKind::Safety, "it is lost".to_owned()),
                    Some(Err(error)) => (ViolationKind::Progress, chain(&error)),
                    None => (ViolationKind::Progress, "the reading node has stopped".to_owned()),
                };
                if Instant::now() >= deadline {
                    if reported.insert(kind) {
                        let text = format!(
                            "node {node} acknowledged {keyspace}/{key} at {level}, but {problem}"
                        );
                        self.world.report(Violation::new(kind, text));
                    }
                    break;
                }
                sleep(WRITE_PAUSE).await;
            }
        }
        writes.len() as u64
    }
}
