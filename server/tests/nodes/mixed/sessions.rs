//! Sessions that switch gateways, levels and stores while nodes are killed and partitioned. Each must read
//! its own writes, read monotonically, and overwrite what it has seen. As a control, the same run without
//! tokens must violate this.
//!
//! `QUORATE_OPERATIONS` sets the minimum number of responses; `cargo test --release` can handle a million.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_seeds::number_from;
use quorate_types::causal::Dot;

use crate::mixed::requests::{Level, Outcome, ReadResult, dot_from_response};
use crate::mixed::run::run;
use crate::mixed::storm::{Storm, faults};
use crate::mixed::world::{Settings, SharedCluster};

const CLIENTS: u64 = 8;
const KEYS_SHARED: u64 = 4;
const KEYS_OWN: u64 = 2;
const NEW_SESSION: &[u8] = &[0];
/// Number of preceding steps printed with a violation.
const LOG_LINES_SHOWN: usize = 12;
const SEEDS: u64 = 6;
/// Number of seeds within which a run without tokens must show a violation.
const CONTROL_SEEDS: u64 = 30;

/// State shared by all sessions of a run.
#[derive(Default)]
struct SharedState {
    /// For each acknowledged write, the writes to its key that its session had seen.
    replaces: BTreeMap<Dot, BTreeSet<Dot>>,
    token_bytes: Vec<usize>,
    operations: u64,
    refused: u64,
}

/// What a session knows of a key.
#[derive(Clone, Debug, Default)]
struct KeyHistory {
    /// Writes that the session has read or made.
    seen: BTreeSet<Dot>,
    /// Those writes that it replaced or saw replaced.
    gone: BTreeSet<Dot>,
    /// The operations on the key, for debugging a violation.
    log: Vec<String>,
}

struct Session {
    world: SharedCluster,
    shared: Arc<Mutex<SharedState>>,
    number: u64,
    /// Empty in a run without tokens.
    token: Bytes,
    keys: BTreeMap<String, KeyHistory>,
    /// Incremented after a write with an unknown outcome, which may still apply, so its key is not reused.
    generation: u64,
    sequence: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Put,
    Delete,
}

fn rungs(levels: &[(v1::Level, v1::Copies, u32)]) -> Vec<v1::Rung> {
    let rung = |(level, copies, budget_ms): &(v1::Level, v1::Copies, u32)| v1::Rung {
        level: *level as i32,
        copies: *copies as i32,
        budget_ms: *budget_ms,
        // Maximum staleness of a bounded read.
        staleness_max_ms: 3_000 * u32::from(*level == v1::Level::Bounded),
        ..v1::Rung::default()
    };
    levels.iter().map(rung).collect()
}

impl Session {
    fn consistency(&self, rungs: Vec<v1::Rung>) -> Option<v1::Consistency> {
        Some(v1::Consistency {
            rungs,
            session_token: self.token.clone(),
            ..v1::Consistency::default()
        })
    }

    fn read_rungs(&self) -> Vec<v1::Rung> {
        use v1::Level::{Bounded, Eventual, Linearizable, Session, Stale};
        let none = v1::Copies::Unspecified;
        match self.world.random_below(8) {
            0 => rungs(&[(Linearizable, none, 0)]),
            1 => rungs(&[(Stale, none, 0)]),
            2 => rungs(&[(Bounded, none, 0)]),
            3 if !self.token.is_empty() => rungs(&[(Session, none, 0)]),
            4 => rungs(&[(Eventual, v1::Copies::Quorum, 0)]),
            5 => rungs(&[(Linearizable, none, 50), (Eventual, v1::Copies::One, 0)]),
            _ => rungs(&[(Eventual, v1::Copies::One, 0)]),
        }
    }

    fn write_rungs(&self) -> Vec<v1::Rung> {
        use v1::Level::{Eventual, Linearizable};
        let none = v1::Copies::Unspecified;
        match self.world.random_below(6) {
            0 | 1 => rungs(&[(Linearizable, none, 0)]),
            2 => rungs(&[(Linearizable, none, 100), (Eventual, v1::Copies::One, 0)]),
            3 => rungs(&[(Eventual, v1::Copies::Quorum, 0)]),
            _ => rungs(&[(Eventual, v1::Copies::One, 0)]),
        }
    }

    fn key(&self) -> String {
        if self.world.percent(50) {
            return format!("shared-{}", self.world.random_below(KEYS_SHARED));
        }
        let (slot, generation) = (self.world.random_below(KEYS_OWN), self.generation);
        // Also use other sessions' keys, of their first generation.
        let other = 1 + self.world.random_below(CLIENTS);
        if other == self.number || self.world.percent(70) {
            format!("own-{}-{slot}-{generation}", self.number)
        } else {
            format!("own-{other}-{slot}-0")
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>, pause_max_millis: u64) {
        while !stop.load(Ordering::Relaxed) {
            let pause = self.world.random_below(pause_max_millis);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let key = self.key();
            let mine =
                key.starts_with("shared") || key.starts_with(&format!("own-{}-", self.number));
            match self.world.random_below(100) {
                0..30 if mine => self.write(&key, Write::Put).await,
                30..36 if mine => self.write(&key, Write::Delete).await,
                _ => self.read(&key).await,
            }
        }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(50 + self.world.random_below(800))
    }

    fn record_receipt(&mut self, receipt: Option<&v1::Receipt>) {
        let mut shared = self.shared.lock();
        shared.operations += 1;
        if self.token.is_empty() {
            return;
        }
        let token = &receipt.unwrap().session_token;
        assert!(!token.is_empty(), "response has no session token");
        shared.token_bytes.push(token.len());
        self.token = token.clone();
    }

    async fn write(&mut self, key: &str, write: Write) {
        self.sequence += 1;
        let at = self.world.random_node();
        let (keyspace, name) = (self.world.keyspace().to_owned(), key.as_bytes().to_vec());
        let consistency = self.consistency(self.write_rungs());
        let request = match write {
            Write::Put => Request::Put(v1::PutRequest {
                keyspace,
                key: name.into(),
                value: format!("{}-{}", self.number, self.sequence).into(),
                consistency,
                ..v1::PutRequest::default()
            }),
            Write::Delete => Request::Delete(v1::DeleteRequest {
                keyspace,
                key: name.into(),
                consistency,
                ..v1::DeleteRequest::default()
            }),
        };
        let outcome = self.world.request(at, self.timeout(), request).await;
        let (dot, receipt) = match outcome {
            Outcome::Done(Response::Put(put)) => {
                (dot_from_response(&put.dot, put.revision), put.receipt)
            }
            Outcome::Done(Response::Delete(gone)) => {
                (dot_from_response(&gone.dot, gone.revision), gone.receipt)
            }
            Outcome::Done(other) => panic!("{other:?}"),
            Outcome::Refused(reason) => {
                let history = self.keys.entry(key.to_owned()).or_default();
                history.log.push(format!("write at {at} refused: {reason}"));
                return self.shared.lock().refused += 1;
            }
            Outcome::Unknown(_) => {
                self.generation += 1;
                return;
            }
        };
        let level = receipt.as_ref().and_then(|of| of.level).unwrap().level;
        self.record_receipt(receipt.as_ref());
        let history = self.keys.entry(key.to_owned()).or_default();
        let word = if write == Write::Put { "put" } else { "delete" };
        let replayed = receipt.is_some_and(|of| of.replayed);
        let log = format!("{word} at {at}, level {level}: {dot}, replayed {replayed}");
        history.log.push(log);
        let replaced = std::mem::take(&mut history.seen);
        history.gone.extend(replaced.iter().copied());
        history.seen.insert(dot);
        if write == Write::Delete {
            // A delete is visible only through the values that it removed.
            history.seen.clear();
        }
        self.shared.lock().replaces.insert(dot, replaced);
    }

    async fn read(&mut self, key: &str) {
        let at = self.world.random_node();
        let request = Request::Get(v1::GetRequest {
            keyspace: self.world.keyspace().to_owned(),
            key: Bytes::copy_from_slice(key.as_bytes()),
            consistency: self.consistency(self.read_rungs()),
            at_revision: 0,
        });
        let outcome = self.world.request(at, self.timeout(), request).await;
        let got = match outcome {
            Outcome::Done(Response::Get(got)) => got,
            Outcome::Done(other) => panic!("{other:?}"),
            Outcome::Refused(_) => return self.shared.lock().refused += 1,
            Outcome::Unknown(_) => return,
        };
        self.record_receipt(got.receipt.as_ref());
        let level = got.receipt.as_ref().unwrap().level;
        let level = level.map_or(0, |rung| rung.level);
        let has_context = got
            .receipt
            .as_ref()
            .is_some_and(|receipt| !receipt.context.is_empty());
        let shown = ReadResult::from_response(got, Level::Linearizable);
        // The context covers a prefix of the log, including replaced values that the read omits.
        let context = has_context.then(|| self.world.decode_context(key, &shown.context));
        let label = format!("session {} at {at}, level {level}, {key}", self.number);
        self.check_read(key, &shown, context.as_ref(), &label);
    }

    fn check_read(
        &mut self,
        key: &str,
        shown: &ReadResult,
        context: Option<&quorate_types::causal::Dots>,
        label: &str,
    ) {
        let live: BTreeSet<Dot> = shown.values.keys().copied().collect();
        let history = self.keys.entry(key.to_owned()).or_default();
        let mut violations = Vec::new();
        for dot in live.intersection(&history.gone) {
            violations.push(format!("{label}: {dot} reappeared"));
        }
        for dot in history.seen.difference(&live) {
            // If another write replaced the value, the read's context must still cover it.
            if context.is_some_and(|context| !context.contains(*dot)) {
                violations.push(format!("{label}: {dot} is not known any more"));
            }
            // A session's own key has one writer, and this read is between two of its writes.
            if key.starts_with(&format!("own-{}-", self.number)) && live.is_empty() {
                violations.push(format!("{label}: own write {dot} is not there"));
            }
        }
        {
            let shared = self.shared.lock();
            for dot in &live {
                let replaced = shared.replaces.get(dot).into_iter().flatten();
                for old in replaced.filter(|old| live.contains(old)) {
                    violations.push(format!(
                        "{label}: {dot} does not replace {old}, which it followed"
                    ));
                }
            }
        }
        let replaced: Vec<Dot> = history.seen.difference(&live).copied().collect();
        history.gone.extend(replaced);
        history.seen = live;
        let shown: Vec<String> = history.seen.iter().map(Dot::to_string).collect();
        history.log.push(format!("{label} shows {shown:?}"));
        if !violations.is_empty() {
            let log = &history.log[history.log.len().saturating_sub(LOG_LINES_SHOWN)..];
            self.world
                .report_violation(format!("{violations:?} after {log:#?}"));
        }
    }
}

async fn storm_of_sessions(
    world: SharedCluster,
    shared: Arc<Mutex<SharedState>>,
    tokens: bool,
    parameters: Storm,
) {
    let stop = Arc::new(AtomicBool::new(false));
    let token = Bytes::from_static(if tokens { NEW_SESSION } else { &[] });
    let sessions = (1..=CLIENTS).map(|number| {
        let session = Session {
            world: world.clone(),
            shared: shared.clone(),
            number,
            token: token.clone(),
            keys: BTreeMap::new(),
            generation: 0,
            sequence: 0,
        };
        tokio::spawn(session.run(stop.clone(), parameters.pause_max_millis))
    });
    let sessions: Vec<_> = sessions.collect();
    faults(&world, parameters).await;
    world.heal_all().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    stop.store(true, Ordering::Relaxed);
    for session in sessions {
        session.await.unwrap();
    }
}

const STORM: Storm = Storm {
    faults: 8,
    pause_max_millis: 20,
    ..Storm::ALL
};

#[test]
fn sessions_hold_across_gateways_levels_and_stores() {
    let name = "sessions_hold_across_gateways_levels_and_stores";
    let first = number_from("QUORATE_SEED").unwrap_or(0);
    let seeds = number_from("QUORATE_SEEDS").unwrap_or(SEEDS);
    let wanted = number_from("QUORATE_OPERATIONS").unwrap_or(0);
    let (mut failed, mut operations, mut refused) = (Vec::new(), 0, 0);
    let mut token_bytes: Vec<usize> = Vec::new();
    let mut seed = first;
    while seed < first + seeds || operations < wanted {
        let shared = Arc::<Mutex<SharedState>>::default();
        let shown = run(seed, Settings::default(), |world| {
            storm_of_sessions(world, shared.clone(), true, STORM)
        });
        if !shown.violations.is_empty() {
            println!("seed {seed} failed: {:#?}", shown.violations);
            failed.push(seed);
        }
        let mut shared = shared.lock();
        operations += shared.operations;
        refused += shared.refused;
        token_bytes.append(&mut shared.token_bytes);
        seed += 1;
    }
    token_bytes.sort_unstable();
    let at = |part: usize| token_bytes[token_bytes.len() * part / 1_000];
    println!(
        "{} seeds, {operations} operations, {refused} refused, tokens of {} bytes (p50), {} (p99), \
         {} (longest)",
        seed - first,
        at(500),
        at(990),
        token_bytes[token_bytes.len() - 1]
    );
    assert!(failed.is_empty(), "{name} fails with seeds {failed:?}");
    assert!(operations >= (seed - first) * 100, "too few operations");
    // Stopped nodes count as rejections too.
    assert!(refused < operations * 2, "too many rejections");
    assert!(at(990) <= 1_280, "tokens are too long: {}", at(990));
}

#[test]
fn the_same_run_without_tokens_violates_session_guarantees() {
    for seed in 0..CONTROL_SEEDS {
        let shared = Arc::<Mutex<SharedState>>::default();
        let shown = run(seed, Settings::default(), |world| {
            storm_of_sessions(world, shared, false, STORM)
        });
        if let Some(found) = shown.violations.first() {
            println!(
                "found with seed {seed}: {} violations, the first: {found}",
                shown.violations.len()
            );
            return;
        }
    }
    panic!("no violation in {CONTROL_SEEDS} seeds without tokens");
}
