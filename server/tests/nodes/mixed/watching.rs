//! Watches under random faults. Through any node, and across kills, partitions, leader changes and snapshot
//! installs, a watch sees exactly the committed versions of its keys, once and in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_gateway::WatchService;
use quorate_proto::v1::watch_event::Kind;
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::causal::Actor;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::mixed::asking::{Asked, Level, Saw};
use crate::mixed::clients::{Clients, key};
use crate::mixed::judge::await_whole;
use crate::mixed::run::{must_be_found, run_all};
use crate::mixed::storm::{Storm, faults};
use crate::mixed::twice::{Counts, Twice};
use crate::mixed::world::{EPOCH, PATIENCE, Settings, Shared, World};

const WATCHERS: u64 = 5;
/// A watcher switches to another node if its stream is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Revision, key, and whether it was deleted.
type Told = (u64, Bytes, bool);

/// A client that watches, and leaves its gateway for another one at any time.
struct Watcher {
    world: Shared,
    number: u64,
    request: v1::WatchRequest,
    positions: BTreeMap<u64, v1::WatchPosition>,
    /// The watch delivers only events after this revision.
    begun: Option<u64>,
    told: Vec<Told>,
    complete: Arc<AtomicU64>,
    /// Set for a tentative watch.
    twice: Option<Twice>,
}

impl Watcher {
    fn new(world: &Shared, number: u64, counts: Option<&Counts>) -> Watcher {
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
            begun: None,
            told: Vec::new(),
            complete: Arc::default(),
            twice: counts.map(Twice::new),
        }
    }

    async fn run(mut self, stop: Arc<AtomicBool>) -> Watcher {
        while !stop.load(Ordering::Relaxed) {
            self.follow_one(&stop).await;
            let pause = self.world.roll(100);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self
    }

    /// Watches at a random node until the stream ends, or for a random number of messages.
    async fn follow_one(&mut self, stop: &AtomicBool) {
        let Some(mut process) = self.world.process(self.world.any()) else {
            return;
        };
        let mut request = self.request.clone();
        request.positions = self.positions.values().cloned().collect();
        let service = WatchService::new(process.gateway.clone());
        let mut messages = match service.watch(tonic::Request::new(request)).await {
            Ok(opened) => opened.into_inner(),
            Err(status) => return self.refused(&status),
        };
        if let Some(twice) = &mut self.twice {
            twice.begin();
        }
        // Number of messages to read before disconnecting.
        let mut left = if self.world.percent(30) {
            self.world.roll(20)
        } else {
            u64::MAX
        };
        while left > 0 && !stop.load(Ordering::Relaxed) {
            left -= 1;
            let message = tokio::select! {
                biased;
                _ = process.life.changed() => return,
                message = tokio::time::timeout(SILENCE_MAX, messages.next()) => message,
            };
            match message {
                Ok(Some(Ok(message))) => self.take(message),
                Ok(Some(Err(status))) => return self.refused(&status),
                Ok(None) | Err(_) => return,
            }
            // A slow reader falls behind the in-memory event buffer.
            if self.world.percent(10) {
                let pause = self.world.roll(400);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
    }

    fn refused(&self, status: &tonic::Status) {
        let passing = [tonic::Code::Unavailable, tonic::Code::DeadlineExceeded];
        if !passing.contains(&status.code()) {
            self.report_violation(&format!("is refused: {status}"));
        }
    }

    fn report_violation(&self, what: &str) {
        self.world
            .report_violation(format!("watcher {} {what}", self.number));
    }

    fn take(&mut self, mut message: v1::WatchResponse) {
        self.world.count_answer();
        let twice = self.twice.as_mut();
        for wrong in twice.map_or(Vec::new(), |twice| twice.take(&mut message)) {
            self.report_violation(&format!("found that {wrong}"));
        }
        for event in message.events {
            let is_delete = event.kind() == Kind::Delete;
            let entry = event.entry.unwrap_or_default();
            let told = (entry.revision, entry.key, is_delete);
            if let Some(last) = self.told.last()
                && (last.0, &last.1) >= (told.0, &told.1)
            {
                self.report_violation(&format!("received {told:?} after {last:?}"));
            }
            self.told.push(told);
        }
        for position in message.positions {
            self.positions.insert(position.range, position);
        }
        self.begun.get_or_insert(match self.request.from_revision {
            0 => message.complete_revision,
            _ => 0,
        });
        self.complete
            .store(message.complete_revision, Ordering::Relaxed);
    }

    /// Compares the received events with the committed history up to a revision.
    fn judge(&self, committed: &BTreeSet<Told>, until: u64) {
        let begun = self.begun.unwrap_or(0);
        let within = |told: &&Told| told.0 > begun && told.0 <= until;
        let told: BTreeSet<&Told> = self.told.iter().filter(within).collect();
        let wanted: BTreeSet<&Told> = committed.iter().filter(within).collect();
        for lost in wanted.difference(&told) {
            self.report_violation(&format!("missed {lost:?}, started at {begun}"));
        }
        for other in told.difference(&wanted) {
            self.report_violation(&format!("received {other:?}, which was not committed"));
        }
    }
}

impl Watcher {
    /// Checks that each eventual write that was visible in the log appeared in a committed event.
    fn judge_names(&self, shown: &BTreeSet<String>) {
        let Some(twice) = self
            .twice
            .as_ref()
            .filter(|_| self.request.from_revision > 0)
        else {
            return;
        };
        for lost in shown.difference(&twice.named) {
            self.report_violation(&format!("missed the commit of {lost}"));
        }
    }
}

impl World {
    /// All committed versions of keys.
    async fn committed(&self, keys: &[String]) -> BTreeSet<Told> {
        let mut committed = BTreeSet::new();
        for key in keys {
            let request = v1::HistoryRequest {
                keyspace: self.keyspace().to_owned(),
                key: Bytes::copy_from_slice(key.as_bytes()),
                ..v1::HistoryRequest::default()
            };
            let asked = self.ask(self.any(), SILENCE_MAX, Request::History(request));
            let Asked::Done(Response::History(history)) = asked.await else {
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

impl World {
    /// The dots of all eventual writes that were visible in the log.
    async fn shown(&self, keys: &[String]) -> BTreeSet<String> {
        let mut shown = BTreeSet::new();
        for key in keys {
            let dots = self
                .history(key)
                .await
                .into_iter()
                .flat_map(|(_, live)| live);
            let named = dots.filter(|dot| dot.actor != Actor::LOG);
            shown.extend(named.map(|dot| dot.to_string()));
        }
        shown
    }
}

/// With `counts`, the watches are tentative.
async fn watched_storm(world: Shared, storm: Storm, counts: Option<Counts>) {
    let stop = Arc::new(AtomicBool::new(false));
    let watchers = (0..WATCHERS).map(|at| Watcher::new(&world, at, counts.as_ref()));
    let watchers: Vec<Watcher> = watchers.collect();
    let twice = watchers.iter().filter_map(|it| it.twice.as_ref());
    let open: Vec<_> = twice.map(|twice| twice.open.clone()).collect();
    let complete: Vec<_> = watchers.iter().map(|it| it.complete.clone()).collect();
    let watching: Vec<_> = watchers
        .into_iter()
        .map(|watcher| tokio::spawn(watcher.run(stop.clone())))
        .collect();
    let clients = Clients::start(&world, storm.clients, storm.keys, storm.pause_max_millis);
    faults(&world, storm).await;
    clients.stop().await;
    world.make_whole().await;
    await_whole(&world).await;
    // A final write: once a watcher reaches it, it must have all earlier ones.
    let (leader, saw) = (world.leader().await, Saw::default());
    let last = world.put(leader, "last", "", Level::Linearizable, &saw);
    let until = last.await.unwrap().revision;
    let deadline = Instant::now() + PATIENCE;
    for (number, complete) in complete.iter().enumerate() {
        while complete.load(Ordering::Relaxed) < until {
            if Instant::now() > deadline {
                let complete = complete.load(Ordering::Relaxed);
                world
                    .report_violation(format!("watcher {number} stuck at {complete}, not {until}"));
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
    let left = || {
        open.iter()
            .map(|it| it.load(Ordering::Relaxed))
            .sum::<u64>()
    };
    while left() > 0 {
        if Instant::now() > deadline {
            world.report_violation(format!("{} tentative writes are never committed", left()));
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    stop.store(true, Ordering::Relaxed);
    let keys: Vec<String> = (0..storm.keys).map(key).collect();
    let committed = world.committed(&keys).await;
    let shown = world.shown(&keys).await;
    for watching in watching {
        let watcher = watching.await.unwrap();
        watcher.judge(&committed, until);
        watcher.judge_names(&shown);
    }
}

#[test]
fn each_version_comes_once_and_in_order() {
    let name = "each_version_comes_once_and_in_order";
    run_all(name, 12, &Settings::default(), |world| {
        watched_storm(world, Storm::ALL, None)
    });
}

#[test]
fn each_version_comes_once_while_many_are_written() {
    let name = "each_version_comes_once_while_many_are_written";
    run_all(name, 5, &Settings::default(), |world| {
        watched_storm(world, Storm::BUSY, None)
    });
}

/// A write of the eventual store is told once as tentative and once as committed.
#[test]
fn each_tentative_write_comes_once_and_then_what_the_log_made_of_it() {
    let name = "each_write_is_reported_once_as_tentative_and_then_resolved";
    let counts = Counts::default();
    for (seeds, storm) in [(8, Storm::ALL), (3, Storm::BUSY)] {
        run_all(name, seeds, &Settings::default(), |world| {
            watched_storm(world, storm, Some(counts.clone()))
        });
    }
    let all = [&counts.tentative, &counts.committed, &counts.settled];
    let [tentative, committed, settled] = all.map(|count| count.load(Ordering::Relaxed));
    println!("{tentative} tentative, of which {committed} are shown and {settled} settled besides");
    let is_enough = tentative > 100 && committed > 50 && settled > 5;
    assert!(is_enough, "too few events to be meaningful");
}

fn must_notice(settings: &Settings) {
    must_be_found(400, settings, |world| {
        watched_storm(world, Storm::BUSY, None)
    });
}

#[test]
fn a_tentative_write_that_the_log_has_committed_is_noticed() {
    let planted = Bug::WatchTellsCommitted.into();
    let settings = Settings {
        planted,
        ..Settings::default()
    };
    must_be_found(400, &settings, |world| {
        watched_storm(world, Storm::BUSY, Some(Counts::default()))
    });
}

#[test]
fn a_watch_that_skips_what_is_not_recent_is_noticed() {
    let planted = Bug::WatchSkipsHistory.into();
    must_notice(&Settings {
        planted,
        ..Settings::default()
    });
}

#[test]
fn a_watch_that_takes_a_part_of_a_revision_for_all_is_noticed() {
    let planted = Bug::WatchWholeRevisions.into();
    must_notice(&Settings {
        planted,
        ..Settings::default()
    });
}

#[test]
fn followers_that_do_not_hear_of_a_snapshot_are_noticed() {
    let planted = Bug::FeedOverSnapshot.into();
    must_notice(&Settings {
        planted,
        ..Settings::default()
    });
}
