//! Seeded histories of sessions and contexts during splits and merges that one node misses. A write may
//! disappear only if a write of the same key could have seen it.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::{Randomness, SeededRandomness};
use quorate_gateway::GatewayError;
use quorate_types::Effect;
use tonic::Code;

use crate::cluster::merges::merge;
use crate::cluster::session_splits::{CONVERGENCE, Client, committed};
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{mixed, sorted_values};

const SESSIONS: usize = 3;
/// Keys begin with one of these letters, and ranges are split at them.
const LETTERS: [&str; 8] = ["a", "d", "g", "j", "m", "p", "s", "v"];
/// Requests in each phase of a round. Few, so that most keys are written only once or twice.
const REQUESTS: usize = 24;

/// The writes that a client or one side of the partition may have seen: for each side, those before this
/// index in the history.
#[derive(Clone, Copy, Debug, Default)]
struct Horizon([usize; 2]);

impl Horizon {
    fn join(self, other: Horizon) -> Horizon {
        Horizon([0, 1].map(|side| self.0[side].max(other.0[side])))
    }
}

/// A put whose value is its index in the history.
#[derive(Debug)]
struct Write {
    key: String,
    session: usize,
    /// 1 for the isolated node, else 0.
    side: usize,
    horizon: Horizon,
    is_acknowledged: bool,
}

#[derive(Default)]
struct Session {
    client: Client,
    horizon: Horizon,
    /// The key and the context of its last read.
    last_read: Option<(String, Bytes)>,
}

struct History<'a> {
    world: &'a TestCluster,
    rng: SeededRandomness,
    round: usize,
    isolated: Option<usize>,
    sides: [Horizon; 2],
    sessions: Vec<Session>,
    writes: Vec<Write>,
}

fn assert_retryable(error: &GatewayError) {
    let is_retryable = matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded);
    assert!(is_retryable, "{error}");
}

impl History<'_> {
    fn below(&self, bound: usize) -> usize {
        usize::try_from(self.rng.next() % bound as u64).unwrap()
    }

    /// Checks that an acknowledged write is among the `found` values, or may have been replaced.
    fn assert_kept(&self, index: usize, found: &[String]) {
        let write = &self.writes[index];
        let replaces =
            |later: &Write| later.key == write.key && later.horizon.0[write.side] > index;
        let is_replaced = self.writes.iter().any(replaces);
        assert!(
            !write.is_acknowledged || is_replaced || found.contains(&index.to_string()),
            "write {index} is missing from {found:?}: {write:?}"
        );
    }

    async fn request(&mut self) {
        let session = self.below(SESSIONS);
        let node = match self.isolated {
            Some(isolated) if self.below(3) == 0 => isolated,
            _ => self.below(4),
        };
        let side = usize::from(self.isolated == Some(node));
        let letter = LETTERS[self.below(LETTERS.len())];
        let key = format!("{letter}{}-{}", self.round, self.below(2));
        let horizon = self.sessions[session].horizon.join(self.sides[side]);
        let has_effect = match self.below(3) {
            0 => self.read(session, node, key).await,
            _ => self.write(session, node, key, horizon).await,
        };
        if has_effect {
            self.sides[side] = horizon;
            self.sides[side].0[side] = self.writes.len();
            self.sessions[session].horizon = self.sides[side];
        }
        tokio::time::sleep(Duration::from_millis(self.rng.next() % 20)).await;
    }

    async fn read(&mut self, session: usize, node: usize, key: String) -> bool {
        let at = ["eventual:one", "session", "linearizable"][self.below(3)];
        let client = &mut self.sessions[session].client;
        let got = client.get(self.world, node, &key, at).await;
        let Ok(got) = got.inspect_err(assert_retryable) else {
            return false;
        };
        for (index, write) in self.writes.iter().enumerate() {
            if write.session == session && write.key == key {
                self.assert_kept(index, &sorted_values(&got));
            }
        }
        self.sessions[session].last_read = Some((key, got.receipt.unwrap().context));
        true
    }

    async fn write(&mut self, session: usize, node: usize, key: String, horizon: Horizon) -> bool {
        let at = match self.below(6) {
            0 => "linearizable",
            1 => "linearizable@100 > eventual:one",
            _ => "eventual:one",
        };
        let uses_context = self.below(3) == 0;
        let Session { client, last_read, .. } = &mut self.sessions[session];
        let read = last_read.take().filter(|_| uses_context);
        let key = read.as_ref().map_or(key, |(key, _)| key.clone());
        client.context = read.map(|(_, context)| context);
        let value = self.writes.len().to_string();
        let written = client.put_at(self.world, node, &key, &value, at).await;
        let written = written.inspect_err(assert_retryable);
        let has_effect = match &written {
            Ok(_) => true,
            Err(error) => error.effect() != Effect::None,
        };
        if has_effect {
            // A write that timed out may be applied at any later time.
            let unbounded = Horizon([usize::MAX; 2]);
            self.writes.push(Write {
                key,
                session,
                side: usize::from(self.isolated == Some(node)),
                horizon: if written.is_ok() { horizon } else { unbounded },
                is_acknowledged: written.is_ok(),
            });
        }
        has_effect
    }

    async fn requests(&mut self) {
        for _ in 0..REQUESTS {
            self.request().await;
        }
    }

    /// Isolates a node other than the one that asks for splits and merges.
    fn isolate(&mut self) {
        let node = [0, 2, 3][self.below(3)];
        self.world.isolate(node);
        self.isolated = Some(node);
    }

    /// Heals the partition, and checks the writes from index `first` on.
    async fn heal_and_check(&mut self, first: usize) {
        self.world.network.heal();
        self.isolated = None;
        tokio::time::sleep(CONVERGENCE).await;
        await_settled(self.world).await;
        self.sides = [Horizon([self.writes.len(); 2]); 2];
        for (index, write) in self.writes.iter().enumerate().skip(first) {
            self.assert_kept(index, &committed(self.world, &write.key).await);
        }
        self.round += 1;
    }

    async fn split_round(&mut self, at: &str) {
        let (world, first) = (self.world, self.writes.len());
        self.isolate();
        tokio::join!(split(world, KEYSPACE, at), self.requests());
        self.requests().await;
        self.heal_and_check(first).await;
    }

    /// A merge needs all nodes until its successor is in the catalog, so the node is isolated then.
    async fn merge_round(&mut self, at: &str) {
        let (world, first) = (self.world, self.writes.len());
        let is_merged = Cell::new(false);
        let merged = async {
            merge(world, at).await;
            is_merged.set(true);
        };
        let requests = async {
            let is_decided = || {
                let catalog = world.nodes[1].catalog();
                is_merged.get() || !catalog.keyspace(KEYSPACE).unwrap().inactive_ranges.is_empty()
            };
            eventually("the merge is decided", is_decided).await;
            self.isolate();
            self.requests().await;
        };
        tokio::join!(merged, requests);
        self.requests().await;
        self.heal_and_check(first).await;
    }
}

fn run(seed: u64) {
    with_cluster(seed, async |world| {
        world.create(KEYSPACE, mixed("siblings")).await;
        world.put(0, KEYSPACE, "ready", "yes").await;
        let session = |_| Session { client: Client::with_session(), ..Session::default() };
        let mut history = History {
            world: &world,
            rng: SeededRandomness::new(seed),
            round: 0,
            isolated: None,
            sides: [Horizon::default(); 2],
            sessions: (0..SESSIONS).map(session).collect(),
            writes: Vec::new(),
        };
        let other = ["g", "s"][history.below(2)];
        history.split_round("m").await;
        history.split_round(other).await;
        history.merge_round("m").await;
        history.split_round("j").await;
        let acknowledged = history.writes.iter().filter(|write| write.is_acknowledged);
        let acknowledged = acknowledged.count();
        assert!(acknowledged >= REQUESTS, "only {acknowledged} writes");
    });
}

#[test]
fn no_write_disappears_unless_its_replacement_could_have_seen_it() {
    run(410);
}
