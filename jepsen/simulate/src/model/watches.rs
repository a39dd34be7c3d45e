//! The watches of the model workload. One reads the keyspace's whole log at the end, and all others must agree with it.
//!
//! A tentative watch reports a write as tentative at most once, and never after its commit. It resolves a write once:
//! in a committed event, or as settled if the log never showed the value.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_gateway::WatchService;
use quorate_proto::v1::watch_event::{Kind, State};
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{WatchRequest, WatchResponse};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::call::Part;
use super::committed::{Log, Version};
use super::{Generator, Problem};
use crate::cluster::READY_TIMEOUT;
use crate::request::{PROBE_KEY, encode_key};
use crate::situations::Situation;

/// How long a client reads one stream.
const WATCH_TIME: Duration = Duration::from_millis(800);
/// Maximum pause of a slow reader between two messages.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// The writes that one stream has reported. Each range numbers its own, so a dot identifies a write only with its key.
#[derive(Default)]
struct Reported {
    tentative: BTreeSet<(String, Bytes)>,
    resolved: BTreeSet<(String, Bytes)>,
}

impl Reported {
    /// Records a message. Returns the first rule that it violates.
    fn record(&mut self, message: &WatchResponse) -> Result<(), String> {
        for event in &message.events {
            let key = event.entry.as_ref().map(|it| it.key.clone()).unwrap_or_default();
            for dot in &event.dots {
                let write = (dot.clone(), key.clone());
                if event.state() != State::Tentative {
                    self.tentative.remove(&write);
                    if !self.resolved.insert(write) {
                        return Err(format!("{dot} is resolved twice"));
                    }
                } else if self.resolved.contains(&write) {
                    return Err(format!("{dot} is tentative after it was committed"));
                } else if !self.tentative.insert(write) {
                    return Err(format!("{dot} is tentative twice"));
                }
            }
        }
        for dot in &message.settled {
            let count = self.resolved.len();
            self.resolved.extend(self.tentative.iter().filter(|it| it.0 == *dot).cloned());
            self.tentative.retain(|it| it.0 != *dot);
            if self.resolved.len() == count {
                return Err(format!("{dot} is settled, but no tentative write has it"));
            }
        }
        Ok(())
    }
}

fn versions(message: &WatchResponse) -> impl Iterator<Item = (String, Version)> {
    message.events.iter().filter_map(|event| {
        let entry = event.entry.as_ref().filter(|it| it.key != encode_key(PROBE_KEY))?;
        let parts = Part::all(Some(entry), &event.siblings, event.typed.as_ref());
        let version =
            Version { revision: entry.revision, exists: event.kind() == Kind::Put, parts };
        Some((String::from_utf8_lossy(&entry.key).into_owned(), version))
    })
}

/// A watch from a revision must deliver the log's versions from there on, in order, and whole revisions.
pub(super) fn check(
    log: &Log,
    from: u64,
    events: &[(String, Version)],
    compares_parts: bool,
) -> Option<(String, Problem, String)> {
    let last = events.last()?.1.revision;
    let versions = log.iter().flat_map(|(key, versions)| versions.iter().map(move |it| (key, it)));
    let expected = Vec::from_iter(versions.filter(|(_, it)| (from..=last).contains(&it.revision)));
    let is_delivered = |(key, version): &(&String, &Version)| {
        let same = events.iter().find(|it| it.0 == **key && it.1.revision == version.revision);
        same.is_some_and(|it| it.1 == **version || !compares_parts)
    };
    let source = format!("a watch from {from}");
    if let Some((key, version)) = expected.iter().find(|it| !is_delivered(it)) {
        return Some((
            (*key).clone(),
            ("missing-event".into(), format!("{version:?} is missing")),
            source,
        ));
    }
    (expected.len() != events.len() || !events.is_sorted_by_key(|it| it.1.revision))
        .then(|| (events[0].0.clone(), ("unexpected-event".into(), format!("{events:?}")), source))
}

impl Generator {
    /// Passes the messages of a watch at a random node to `receive`, until that returns false or `time` has passed.
    async fn stream(
        &mut self,
        request: WatchRequest,
        time: Duration,
        mut receive: impl FnMut(&WatchResponse) -> bool,
    ) -> Option<Result<(), Status>> {
        let at = self.node();
        let mut process = self.model.world.process(at)?;
        let service = WatchService::new(process.gateway.watches().clone());
        let (keyspace, started) = (self.keyspace(), Instant::now());
        let until = started + time;
        let request = WatchRequest { keyspace, progress_interval_ms: 200, ..request };
        let opened = timeout_at(until, service.watch(tonic::Request::new(request)));
        let mut messages = match process.run_while_alive(opened).await?.ok()? {
            Ok(response) => response.into_inner().boxed(),
            Err(status) => futures::stream::iter([Err(status)]).boxed(),
        };
        loop {
            match process.run_while_alive(timeout_at(until, messages.next())).await?.ok()?? {
                Ok(message) if receive(&message) => {}
                Ok(_) => return Some(Ok(())),
                Err(status) => {
                    self.model.world.check_watch(at, started, self.keyspace(), &status);
                    return Some(Err(status));
                }
            }
            if time == WATCH_TIME && self.random.percent(20) {
                sleep(self.random.between(Duration::ZERO, PAUSE_MAX)).await;
            }
        }
    }

    pub(super) async fn watch(&mut self) {
        let (from_revision, mut events) = (self.revision.max(self.model.origin.1), Vec::new());
        let request = WatchRequest { from_revision, previous: true, ..WatchRequest::default() };
        let mut previous = Vec::new();
        let receive = |message: &WatchResponse| {
            events.extend(versions(message));
            let pairs =
                message.events.iter().filter_map(|it| it.previous.clone().zip(it.entry.clone()));
            previous.extend(pairs.filter(|(it, _)| it.key != encode_key(PROBE_KEY)));
            true
        };
        self.stream(request, WATCH_TIME, receive).await;
        for (previous, entry) in previous {
            self.record_version("the previous value in a watch", &previous, entry.revision - 1);
        }
        self.model.record.lock().watches.push((from_revision, events));
    }

    /// Watches the other clients' writes, while the keyspace has one range. Those of several have no unique dots.
    pub(super) async fn watch_tentative(&mut self) {
        let (model, keyspace, mut reported) =
            (self.model.clone(), self.keyspace(), Reported::default());
        let receive = |message: &WatchResponse| {
            let has_one_range = model.world.range_count(&keyspace) == 1;
            if has_one_range && let Err(problem) = reported.record(message) {
                model.world.report_violation(format!("{keyspace}: tentative watch: {problem}"));
            }
            has_one_range
        };
        let request = WatchRequest { tentative: true, ..WatchRequest::default() };
        self.stream(request, WATCH_TIME, receive).await;
        let is_resolved = !reported.tentative.is_disjoint(&reported.resolved);
        model.world.reach_if(is_resolved, Situation::TentativeEventResolved);
    }

    /// Reads all versions up to at least `revision`. `None` if wrong clocks have ended the history.
    pub(super) async fn read_log(&mut self, revision: u64) -> Result<Option<Log>, String> {
        let mut log = Log::new();
        let receive = |message: &WatchResponse| {
            for (key, version) in versions(message) {
                log.entry(key).or_insert_with(|| vec![Version::default()]).push(version);
            }
            message.complete_revision < revision
        };
        let from_revision = self.model.origin.1 - READY_TIMEOUT.as_micros() as u64;
        let request = WatchRequest { from_revision, ..WatchRequest::default() };
        let result = self.stream(request, READY_TIMEOUT, receive).await;
        let are_clocks_in_bounds = self.model.world.truth.lock().are_clocks_in_bounds();
        match result {
            Some(Ok(())) => Ok(Some(log)),
            Some(Err(it)) if it.code() == Code::OutOfRange && !are_clocks_in_bounds => Ok(None),
            other => Err(format!("unreadable log after recovery: {other:?}")),
        }
    }
}
