//! Watches under random faults. Through any node, and across kills, partitions, leader changes and snapshot
//! installs, a watch sees exactly the committed versions of its keys, once and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_gateway::WatchService;
use quorate_proto::v1;
use quorate_proto::v1::watch_event::Kind;
use quorate_proto::v1::watch_server::Watch;
use quorate_simulate::EPOCH;
use quorate_types::causal::Actor;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::mixed::checks::await_converged;
use crate::mixed::clients::{key, start_clients};
use crate::mixed::requests::{Outcome, WriteContext};
use crate::mixed::run::{assert_bug_detected, run_seeds};
use crate::mixed::storm::{Storm, faults};
use crate::mixed::tentative_checker::{Counts, TentativeChecker};
use crate::mixed::world::{Settings, SharedCluster, TIMEOUT, TestCluster};
use crate::requests::{LINEARIZABLE, history};
use crate::tasks::{Stop, Workers};

const WATCHERS: u64 = 5;
/// A watcher switches to another node if its stream is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Revision, key, and whether it was deleted.
type Event = (u64, Bytes, bool);

/// A client that watches, and leaves its gateway for another one at any time.
struct Watcher {
    world: SharedCluster,
    number: u64,
    request: v1::WatchRequest,
    positions: BTreeMap<u64, v1::WatchPosition>,
    /// The watch delivers only events after this revision.
    start_revision: Option<u64>,
    received: Vec<Event>,
    complete: Arc<AtomicU64>,
    /// Set for a tentative watch.
    tentative_checker: Option<TentativeChecker>,
}

impl Watcher {
    fn new(world: &SharedCluster, number: u64, counts: Option<&Counts>) -> Watcher {
        Watcher {
            world: world.clone(),
            number,
            request: v1::WatchRequest {
                keyspace: world.keyspace().to_owned(),
                prefix: Bytes::from_static(b"key-"),
                // Half of the watchers start at the beginning, the others at the current revision.
                from_revision: if number.is_multiple_of(2) { EPOCH.0 } else { 0 },
                progress_interval_ms: 200,
                tentative: counts.is_some(),
                ..v1::WatchRequest::default()
            },
            positions: BTreeMap::new(),
            start_revision: None,
            received: Vec::new(),
            complete: Arc::default(),
            tentative_checker: counts.map(TentativeChecker::new),
        }
    }

    async fn run(mut self, stop: Stop) -> Watcher {
        while !stop.is_set() {
            self.watch_once(&stop).await;
            let pause = self.world.random_below(100);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self
    }

    /// Watches at a random node until the stream ends, or for a random number of messages.
    async fn watch_once(&mut self, stop: &Stop) {
        let Some(mut process) = self.world.process(self.world.random_node()) else {
            return;
        };
        let mut request = self.request.clone();
        request.positions = self.positions.values().cloned().collect();
        let service = WatchService::new(process.gateway.watches().clone());
        let mut messages = match service.watch(tonic::Request::new(request)).await {
            Ok(opened) => opened.into_inner(),
            Err(status) => return self.check_status(&status),
        };
        if let Some(tentative_checker) = &mut self.tentative_checker {
            tentative_checker.start_stream();
        }
        // Number of messages to read before disconnecting.
        let mut left = if self.world.percent(30) { self.world.random_below(20) } else { u64::MAX };
        while left > 0 && !stop.is_set() {
            left -= 1;
            let message = tokio::select! {
                biased;
                _ = process.alive.changed() => return,
                message = tokio::time::timeout(SILENCE_MAX, messages.next()) => message,
            };
            match message {
                Ok(Some(Ok(message))) => self.handle_message(message),
                Ok(Some(Err(status))) => return self.check_status(&status),
                Ok(None) | Err(_) => return,
            }
            // A slow reader falls behind the in-memory event buffer.
            if self.world.percent(10) {
                let pause = self.world.random_below(400);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
    }

    fn check_status(&self, status: &tonic::Status) {
        let transient = [tonic::Code::Unavailable, tonic::Code::DeadlineExceeded];
        if !transient.contains(&status.code()) {
            self.report_violation(&format!("is refused: {status}"));
        }
    }

    fn report_violation(&self, problem: &str) {
        self.world.report_violation(format!("watcher {} {problem}", self.number));
    }

    fn handle_message(&mut self, mut message: v1::WatchResponse) {
        self.world.count_response();
        let tentative_checker = self.tentative_checker.as_mut();
        for wrong in tentative_checker
            .map_or(Vec::new(), |tentative_checker| tentative_checker.check_message(&mut message))
        {
            self.report_violation(&format!("found that {wrong}"));
        }
        for event in message.events {
            let is_delete = event.kind() == Kind::Delete;
            let entry = event.entry.unwrap_or_default();
            let received = (entry.revision, entry.key, is_delete);
            if let Some(last) = self.received.last()
                && (last.0, &last.1) >= (received.0, &received.1)
            {
                self.report_violation(&format!("received {received:?} after {last:?}"));
            }
            self.received.push(received);
        }
        for position in message.positions {
            self.positions.insert(position.range, position);
        }
        self.start_revision.get_or_insert(match self.request.from_revision {
            0 => message.complete_revision,
            _ => 0,
        });
        self.complete.store(message.complete_revision, Ordering::Relaxed);
    }

    /// Compares the received events with the committed history up to a revision.
    fn check_events(&self, committed: &BTreeSet<Event>, until: u64) {
        let start_revision = self.start_revision.unwrap_or(0);
        let within = |received: &&Event| received.0 > start_revision && received.0 <= until;
        let received: BTreeSet<&Event> = self.received.iter().filter(within).collect();
        let wanted: BTreeSet<&Event> = committed.iter().filter(within).collect();
        for lost in wanted.difference(&received) {
            self.report_violation(&format!("missed {lost:?}, started at {start_revision}"));
        }
        for other in received.difference(&wanted) {
            self.report_violation(&format!("received {other:?}, which was not committed"));
        }
    }
}

impl Watcher {
    /// Checks that each eventual write that was visible in the log appeared in a committed event.
    fn check_dots(&self, visible_dots: &BTreeSet<String>) {
        let Some(tentative_checker) =
            self.tentative_checker.as_ref().filter(|_| self.request.from_revision > 0)
        else {
            return;
        };
        for lost in visible_dots.difference(&tentative_checker.all_committed) {
            self.report_violation(&format!("missed the commit of {lost}"));
        }
    }
}

impl TestCluster {
    /// All committed versions of keys.
    async fn committed(&self, keys: &[String]) -> BTreeSet<Event> {
        let mut committed = BTreeSet::new();
        for key in keys {
            let request = history(self.keyspace(), key);
            let outcome = self.request(self.random_node(), SILENCE_MAX, request);
            let Outcome::Done(history) = outcome.await else {
                panic!("seed {}: no history after healing", self.seed);
            };
            assert!(history.floor < EPOCH.0, "history is longer than a storm");
            committed.extend(history.entries.into_iter().filter_map(|entry| {
                let version = entry.version?;
                Some((version.revision, version.key, entry.deleted))
            }));
        }
        committed
    }
}

impl TestCluster {
    /// The dots of all eventual writes that were visible in the log.
    async fn visible_dots(&self, keys: &[String]) -> BTreeSet<String> {
        let mut visible_dots = BTreeSet::new();
        for key in keys {
            let dots = self.history(key).await.into_iter().flat_map(|(_, live)| live);
            let named = dots.filter(|dot| dot.actor != Actor::LOG);
            visible_dots.extend(named.map(|dot| dot.to_string()));
        }
        visible_dots
    }
}

/// With `counts`, the watches are tentative.
async fn watched_storm(world: SharedCluster, storm: Storm, counts: Option<Counts>) {
    let watchers = (0..WATCHERS).map(|at| Watcher::new(&world, at, counts.as_ref()));
    let watchers: Vec<Watcher> = watchers.collect();
    let tentative_checker = watchers.iter().filter_map(|it| it.tentative_checker.as_ref());
    let open: Vec<_> =
        tentative_checker.map(|tentative_checker| tentative_checker.pending.clone()).collect();
    let complete: Vec<_> = watchers.iter().map(|it| it.complete.clone()).collect();
    let watching = Workers::spawn(&world, watchers, |_, watcher, stop| watcher.run(stop));
    let clients = start_clients(&world, storm);
    faults(&world, storm).await;
    clients.finish().await;
    world.heal_all().await;
    await_converged(&world).await;
    // A final write: once a watcher reaches it, it must have all earlier ones.
    let (leader, write_context) = (world.leader().await, WriteContext::default());
    let last = world.put(leader, "last", "", LINEARIZABLE, &write_context);
    let until = last.await.unwrap().revision;
    let deadline = Instant::now() + TIMEOUT;
    for (number, complete) in complete.iter().enumerate() {
        let problem = async || {
            let complete = complete.load(Ordering::Relaxed);
            (complete < until).then(|| format!("watcher {number} stuck at {complete}, not {until}"))
        };
        world.check_by(deadline, 50, problem).await;
    }
    let problem = async || {
        let left: u64 = open.iter().map(|it| it.load(Ordering::Relaxed)).sum();
        (left > 0).then(|| format!("{left} tentative writes are never committed"))
    };
    world.check_by(deadline, 50, problem).await;
    watching.stop.set();
    let keys: Vec<String> = (0..storm.keys).map(key).collect();
    let committed = world.committed(&keys).await;
    let visible_dots = world.visible_dots(&keys).await;
    for watcher in watching.finish().await {
        watcher.check_events(&committed, until);
        watcher.check_dots(&visible_dots);
    }
}

#[test]
fn each_version_comes_once_and_in_order() {
    run_seeds(&Settings::default(), |world| watched_storm(world, Storm::ALL, None));
}

#[test]
fn each_version_comes_once_while_many_are_written() {
    run_seeds(&Settings::default(), |world| watched_storm(world, Storm::BUSY, None));
}

/// A write of the eventual store is told once as tentative and once as committed.
#[test]
fn each_write_is_reported_once_as_tentative_and_then_resolved() {
    let counts = Counts::default();
    for storm in [Storm::ALL, Storm::BUSY] {
        run_seeds(&Settings::default(), |world| watched_storm(world, storm, Some(counts.clone())));
    }
    let all = [&counts.tentative, &counts.committed, &counts.settled];
    let [tentative, committed, settled] = all.map(|count| count.load(Ordering::Relaxed));
    println!("{tentative} tentative, of which {committed} are shown and {settled} settled besides");
    let is_enough = tentative > 100 && committed > 50 && settled > 5;
    assert!(is_enough, "too few events to be meaningful");
}

fn assert_detected(bug: Bug) {
    assert_bug_detected(400, &Settings::with_bug(bug), &[" missed "], |world| {
        watched_storm(world, Storm::BUSY, None)
    });
}

#[test]
fn detects_tentative_event_after_commit() {
    let settings = Settings::with_bug(Bug::WatchCommittedAsTentative);
    assert_bug_detected(400, &settings, &["tentative after it was committed"], |world| {
        watched_storm(world, Storm::BUSY, Some(Counts::default()))
    });
}

#[test]
fn detects_watch_skipping_history() {
    assert_detected(Bug::WatchSkipsHistory);
}

#[test]
fn detects_partial_revision_treated_as_complete() {
    assert_detected(Bug::WatchWholeRevisions);
}

#[test]
fn detects_subscribers_missing_a_snapshot() {
    assert_detected(Bug::FeedOverSnapshot);
}
