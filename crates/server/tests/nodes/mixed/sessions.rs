//! Sessions that switch gateways, levels and stores while nodes are killed and partitioned. Each must read
//! its own writes, read monotonically, and overwrite what it has seen. As a control, the same run without
//! tokens must violate this.
//!
//! `QUORATE_OPERATIONS` sets the minimum number of responses; `cargo test --release` can handle a million.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_seeds::{number_from, seeds};
use quorate_types::causal::Dot;

use crate::mixed::requests::{Level, Outcome, QUORUM, ReadResult, STALE, dot_from_response};
use crate::mixed::run::{SEEDS_DEFAULT, assert_bug_detected, assert_no_violations, this_test};
use crate::mixed::storm::{Storm, faults};
use crate::mixed::world::{Settings, SharedCluster};
use crate::requests::{LINEARIZABLE, Leveled, NEW_SESSION, ONE, delete, get, put};
use crate::tasks::{Stop, Workers};

const CLIENTS: u64 = 8;
const KEYS_SHARED: u64 = 4;
const KEYS_OWN: u64 = 2;
/// Number of preceding steps printed with a violation.
const LOG_LINES_SHOWN: usize = 12;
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

impl Session {
    fn read_level(&self) -> Level {
        match self.world.random_below(8) {
            0 => LINEARIZABLE,
            1 => STALE,
            2 => "bounded:3000",
            3 if !self.token.is_empty() => "session",
            4 => QUORUM,
            5 => "linearizable@50 > eventual:one",
            _ => ONE,
        }
    }

    fn write_level(&self) -> Level {
        match self.world.random_below(6) {
            0 | 1 => LINEARIZABLE,
            2 => "linearizable@100 > eventual:one",
            3 => QUORUM,
            _ => ONE,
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

    async fn run(mut self, stop: Stop, pause_max_millis: u64) {
        while !stop.is_set() {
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
        let (keyspace, level, token) = (self.world.keyspace(), self.write_level(), &self.token);
        let value = format!("{}-{}", self.number, self.sequence);
        let request = match write {
            Write::Put => Request::Put(put(keyspace, key, &value).at(level).in_session(token)),
            Write::Delete => Request::Delete(delete(keyspace, key).at(level).in_session(token)),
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
        let request = get(self.world.keyspace(), key).at(self.read_level());
        let request = request.in_session(&self.token);
        let outcome = self.world.request(at, self.timeout(), request).await;
        let got = match outcome {
            Outcome::Done(got) => got,
            Outcome::Refused(_) => return self.shared.lock().refused += 1,
            Outcome::Unknown(_) => return,
        };
        self.record_receipt(got.receipt.as_ref());
        let level = got.receipt.as_ref().unwrap().level;
        let level = level.map_or(0, |rung| rung.level);
        let has_context = got.receipt.as_ref().is_some_and(|receipt| !receipt.context.is_empty());
        let shown = ReadResult::from_response(got, LINEARIZABLE);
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
                    violations
                        .push(format!("{label}: {dot} does not replace {old}, which it followed"));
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
            self.world.report_violation(format!("{violations:?} after {log:#?}"));
        }
    }
}

async fn storm_of_sessions(world: SharedCluster, shared: Arc<Mutex<SharedState>>, tokens: bool) {
    let token = if tokens { NEW_SESSION } else { Bytes::new() };
    let sessions = Workers::spawn(&world, 1..=CLIENTS, |world, number, stop| {
        let session = Session {
            world,
            shared: shared.clone(),
            number,
            token: token.clone(),
            keys: BTreeMap::new(),
            generation: 0,
            sequence: 0,
        };
        session.run(stop, STORM.pause_max_millis)
    });
    faults(&world, STORM).await;
    world.heal_all().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    sessions.finish().await;
}

const STORM: Storm = Storm { faults: 8, pause_max_millis: 20, ..Storm::ALL };

#[test]
fn sessions_hold_across_gateways_levels_and_stores() {
    let seeds = seeds(SEEDS_DEFAULT);
    let wanted = number_from("QUORATE_OPERATIONS").unwrap_or(0);
    let total = RefCell::new(SharedState::default());
    let is_needed = |seed: &u64| *seed < seeds.end || total.borrow().operations < wanted;
    let needed = (seeds.start..).take_while(is_needed);
    let runs = quorate_seeds::run_seeds(needed, &this_test(), |seed| {
        let shared = Arc::<Mutex<SharedState>>::default();
        let test = |world| storm_of_sessions(world, shared.clone(), true);
        assert_no_violations(seed, Settings::default(), test);
        let (mut total, mut shared) = (total.borrow_mut(), shared.lock());
        total.operations += shared.operations;
        total.refused += shared.refused;
        total.token_bytes.append(&mut shared.token_bytes);
        1
    });
    let total = total.into_inner();
    let (operations, refused, mut token_bytes) =
        (total.operations, total.refused, total.token_bytes);
    token_bytes.sort_unstable();
    let at = |part: usize| token_bytes[token_bytes.len() * part / 1_000];
    println!(
        "{runs} seeds, {operations} operations, {refused} refused, tokens of {} bytes (p50), {} (p99), \
         {} (longest)",
        at(500),
        at(990),
        token_bytes[token_bytes.len() - 1]
    );
    assert!(operations >= runs * 100, "too few operations");
    // Stopped nodes count as rejections too.
    assert!(refused < operations * 2, "too many rejections");
    assert!(at(990) <= 1_280, "tokens are too long: {}", at(990));
}

#[test]
fn the_same_run_without_tokens_violates_session_guarantees() {
    // Only `check_read` reports violations that list the preceding steps.
    let test = |world| storm_of_sessions(world, Arc::default(), false);
    assert_bug_detected(CONTROL_SEEDS, &Settings::default(), &["] after ["], test);
}
