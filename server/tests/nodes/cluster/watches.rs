//! Watches through four gateways: events, start revisions, resuming at any node, and invalid requests.

use std::collections::BTreeMap;

use futures::StreamExt;
use quorate_gateway::{Limits, WATCHES_PER_CONNECTION_MAX, WatchService};
use quorate_proto::v1;
use quorate_proto::v1::watch_event::Kind;
use quorate_proto::v1::watch_server::Watch;
use quorate_server::admin::Administer;
use quorate_types::Reason;
use quorate_types::planted::Bug;
use tonic_types::StatusExt;

use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{
    TIMEOUT, TestCluster, deadline, eventually, run_simulated, with_cluster,
};
use crate::requests::{delete, hashed, in_mode, op_delete, op_put, text, txn};
use crate::tasks::retry;

pub fn watch(keyspace: &str, prefix: &'static str) -> v1::WatchRequest {
    v1::WatchRequest {
        keyspace: keyspace.to_owned(),
        prefix: prefix.into(),
        progress_interval_ms: 100,
        ..v1::WatchRequest::default()
    }
}

type Messages = <WatchService as Watch>::WatchStream;

/// A watch at one node.
pub struct Watcher {
    messages: Messages,
    pub positions: BTreeMap<u64, v1::WatchPosition>,
    pub events: Vec<v1::WatchEvent>,
    pub settled: Vec<String>,
    pub skipped: u64,
    complete: u64,
}

pub async fn start_watch(world: &TestCluster, node: usize, request: v1::WatchRequest) -> Watcher {
    let mut watcher = resume(world, node, request).await;
    // After the first message, all later writes are delivered.
    watcher.receive().await;
    assert!(watcher.events.is_empty(), "first message has events");
    watcher
}

pub async fn resume(world: &TestCluster, node: usize, request: v1::WatchRequest) -> Watcher {
    let service = WatchService::new(world.gateways[node].watches().clone());
    let opened = service.watch(tonic::Request::new(request)).await.unwrap();
    Watcher {
        messages: opened.into_inner(),
        positions: BTreeMap::new(),
        events: Vec::new(),
        settled: Vec::new(),
        skipped: 0,
        complete: 0,
    }
}

impl Watcher {
    pub async fn receive(&mut self) {
        let next = tokio::time::timeout(TIMEOUT, self.messages.next()).await;
        let message = next.expect("timed out").expect("a message").unwrap();
        self.record(message);
    }

    fn record(&mut self, message: v1::WatchResponse) {
        self.events.extend(message.events);
        self.settled.extend(message.settled);
        self.skipped += message.tentative_skipped;
        for position in message.positions {
            self.positions.insert(position.range, position);
        }
        self.complete = message.complete_revision;
    }

    /// Reads until `revision` is complete, and returns all events so far.
    pub async fn events_until(&mut self, revision: u64) -> Vec<String> {
        while self.complete < revision {
            self.receive().await;
        }
        self.events.iter().map(format_event).collect()
    }

    /// The error that ends the watch, if it does so within `timeout`.
    pub async fn error_within(&mut self, timeout: std::time::Duration) -> Option<tonic::Status> {
        let error = async {
            loop {
                if let Err(status) = self.messages.next().await.expect("a message") {
                    return status;
                }
            }
        };
        tokio::time::timeout(timeout, error).await.ok()
    }

    /// The request that resumes this watch at another node.
    pub fn resumed(&self, request: &v1::WatchRequest) -> v1::WatchRequest {
        v1::WatchRequest {
            positions: self.positions.values().cloned().collect(),
            ..request.clone()
        }
    }
}

/// Formats an event as `key=value` or `-key`, followed by `<value` for the previous value.
fn format_event(event: &v1::WatchEvent) -> String {
    let entry = event.entry.as_ref().unwrap();
    assert_eq!(event.state(), v1::watch_event::State::Committed);
    let now = match event.kind() {
        Kind::Put => format!("{}={}", text(&entry.key), text(&entry.value)),
        Kind::Delete => format!("-{}", text(&entry.key)),
        Kind::Unspecified => panic!("{event:?}"),
    };
    let before = event.previous.as_ref();
    let before = before.map_or(String::new(), |it| format!("<{}", text(&it.value)));
    let omitted = if event.previous_omitted { "<?" } else { "" };
    format!("{now}{before}{omitted}")
}

async fn write_some(world: &TestCluster, keyspace: &str) -> (u64, u64) {
    let first = world.put(0, keyspace, "k1", "a").await.revision;
    world.put(1, keyspace, "other", "x").await;
    world.put(2, keyspace, "k2", "b").await;
    world.put(3, keyspace, "k1", "c").await;
    world.call(0, delete(keyspace, "k1")).await;
    // Deleting a missing key produces no event.
    world.call(0, delete(keyspace, "k1")).await;
    let last = world.put(0, keyspace, "k1", "d").await.revision;
    (first, last)
}

const WRITTEN: [&str; 5] = ["k1=a", "k2=b", "k1=c", "-k1", "k1=d"];

#[test]
fn every_node_delivers_live_and_historical_events() {
    with_cluster(71, |world| async move {
        world.create("spread", hashed(4)).await;
        let bare = v1::KeyspaceOptions { history_ms: Some(0), ..v1::KeyspaceOptions::default() };
        world.create("bare", bare).await;
        for keyspace in ["default", "spread", "bare"] {
            world.put(0, keyspace, "k0", "before").await;
            let mut live = Vec::new();
            for node in 0..4 {
                live.push(start_watch(&world, node, watch(keyspace, "k")).await);
            }
            let (first, last) = write_some(&world, keyspace).await;
            // Ranges without the last write may be at a lower revision; each must reach its own last write.
            let fence = world.put(0, keyspace, "k9", "z").await.revision;
            for watcher in &mut live {
                let mut events = Vec::new();
                while events.len() < WRITTEN.len() + 1 {
                    watcher.receive().await;
                    events = watcher.events_until(0).await;
                }
                assert_eq!(events[..5], WRITTEN, "{keyspace}");
                assert_eq!(events[5], "k9=z");
            }
            assert!(first < last && last < fence);
            if keyspace == "bare" {
                continue;
            }
            for node in 0..4 {
                let request = v1::WatchRequest {
                    from_revision: first,
                    previous: true,
                    ..watch(keyspace, "k1")
                };
                let mut watcher = start_watch(&world, node, request).await;
                while watcher.events.len() < 4 {
                    watcher.receive().await;
                }
                let wanted = ["k1=a", "k1=c<a", "-k1<c", "k1=d"];
                assert_eq!(watcher.events_until(0).await, wanted, "{keyspace}");
            }
        }
    });
}

#[test]
fn a_watch_resumes_at_another_node() {
    with_cluster(72, |world| async move {
        world.create("spread", hashed(4)).await;
        for keyspace in ["default", "spread"] {
            let request = watch(keyspace, "n/");
            let mut watcher = start_watch(&world, 0, request.clone()).await;
            let (mut events, mut wanted) = (Vec::new(), Vec::new());
            for number in 0..40 {
                let key = format!("n/{:02}", number % 7);
                world.put(number % 4, keyspace, &key, &number.to_string()).await;
                wanted.push(format!("{key}={number}"));
                if number % 3 == 0 {
                    watcher.receive().await;
                    events.append(&mut watcher.events);
                    let resumed = watcher.resumed(&request);
                    watcher = start_watch(&world, (number + 1) % 4, resumed).await;
                }
            }
            while events.len() + watcher.events.len() < wanted.len() {
                watcher.receive().await;
            }
            events.append(&mut watcher.events);
            assert_eq!(events.iter().map(format_event).collect::<Vec<_>>(), wanted);
        }
    });
}

#[test]
fn keys_intervals_and_filters() {
    with_cluster(73, |world| async move {
        let (first, _) = write_some(&world, "default").await;
        let all = v1::WatchRequest { from_revision: first, ..watch("default", "") };
        let collect_events = |request: v1::WatchRequest, count: usize| {
            let world = &world;
            async move {
                let mut watcher = start_watch(world, 1, request).await;
                while watcher.events.len() < count {
                    watcher.receive().await;
                }
                let complete = watcher.complete;
                watcher.events_until(complete).await
            }
        };
        let key = v1::WatchRequest { key: "k2".into(), ..all.clone() };
        assert_eq!(collect_events(key, 1).await, ["k2=b"]);
        let interval = v1::WatchRequest { start: "k2".into(), end: "p".into(), ..all.clone() };
        assert_eq!(collect_events(interval, 2).await, ["other=x", "k2=b"]);
        let deletes = v1::WatchRequest { no_puts: true, ..all.clone() };
        assert_eq!(collect_events(deletes, 1).await, ["-k1"]);
        let puts = v1::WatchRequest { no_deletes: true, prefix: "k1".into(), ..all.clone() };
        assert_eq!(collect_events(puts, 3).await, ["k1=a", "k1=c", "k1=d"]);
    });
}

/// All writes of one entry share a revision. Each key is reported once, with its final state.
#[test]
fn a_batch_reports_each_key_once() {
    with_cluster(74, |world| async move {
        let mut watcher = start_watch(&world, 2, watch("default", "b/")).await;
        let then =
            vec![op_put("b/2", "x"), op_put("b/1", "y"), op_delete("b/3"), op_put("b/4", "z")];
        let request = txn("default", then);
        world.call(0, request).await;
        let last = world.put(0, "default", "b/9", "end").await.revision;
        let wanted = ["b/1=y", "b/2=x", "b/4=z", "b/9=end"];
        assert_eq!(watcher.events_until(last).await, wanted);
        let first = watcher.events[0].entry.as_ref().unwrap().revision;
        let again = v1::WatchRequest { from_revision: first, ..watch("default", "b/") };
        let mut history = start_watch(&world, 0, again).await;
        assert_eq!(history.events_until(last).await, wanted);
    });
}

/// Watches a transaction of three keys through a gateway that sends one event per message.
fn watch_one_revision_in_parts(seed: u64) {
    run_simulated(async {
        let limits = Limits { watch_events_max: 1, ..Limits::default() };
        let world = TestCluster::start(seed, limits).await;
        let mut watcher = start_watch(&world, 2, watch("default", "")).await;
        world.call(0, txn("default", ["a", "b", "c"].map(|key| op_put(key, "x")).into())).await;
        let last = world.put(0, "default", "d", "end").await.revision;
        assert_eq!(
            watcher.events_until(last).await,
            ["a=x", "b=x", "c=x", "d=end"],
            "missed events"
        );
    });
}

#[test]
fn a_revision_can_span_messages() {
    watch_one_revision_in_parts(0);
    assert_bug_detected(Bug::WatchWholeRevisions, "missed events", 1, watch_one_revision_in_parts);
}

/// A watcher that does not read stalls without affecting the others.
#[test]
fn a_stalled_reader_does_not_delay_others() {
    with_cluster(75, |world| async move {
        let mut slow = start_watch(&world, 1, watch("default", "s/")).await;
        let mut quick = start_watch(&world, 1, watch("default", "s/")).await;
        let mut last = 0;
        // More than the in-memory event buffer holds.
        let value = "v".repeat(16 << 10);
        for number in 0..400 {
            let key = format!("s/{}", number % 3);
            last = world.put(0, "default", &key, &value).await.revision;
        }
        assert_eq!(quick.events_until(last).await.len(), 400);
        assert_eq!(slow.events_until(last).await.len(), 400);
        let revisions = |watcher: &Watcher| {
            let revision_of = |event: &v1::WatchEvent| event.entry.as_ref().unwrap().revision;
            watcher.events.iter().map(revision_of).collect::<Vec<_>>()
        };
        assert_eq!(revisions(&slow), revisions(&quick));
        assert!(revisions(&slow).is_sorted_by(|one, next| one < next));
    });
}

pub async fn watch_error(world: &TestCluster, request: v1::WatchRequest) -> tonic::Status {
    let service = WatchService::new(world.gateways[0].watches().clone());
    let mut messages = match service.watch(tonic::Request::new(request)).await {
        Ok(opened) => opened.into_inner(),
        Err(status) => return status,
    };
    loop {
        match messages.next().await.expect("an error") {
            Ok(message) => assert!(message.events.is_empty(), "{message:?}"),
            Err(status) => return status,
        }
    }
}

#[test]
fn invalid_watch_requests_are_rejected() {
    with_cluster(76, |world| async move {
        let written = world.put(0, "default", "k", "v").await.revision;
        let eventual = in_mode("eventual");
        world.create("ev", eventual).await;
        let default = || watch("default", "k");
        let position = |range| v1::WatchPosition { range, revision: written, key: None };
        let range_id = world.range_of("default", "k");
        let range = range_id.0;
        let floors = || world.nodes.iter().filter_map(|node| node.group(range_id));
        eventually("old versions are collected", || {
            floors().all(|group| group.table().floor() > 5)
        })
        .await;
        let cases = [
            (
                v1::WatchRequest { from_revision: 5, ..default() },
                Reason::RevisionCollected,
                "the oldest revision that can be watched",
            ),
            (
                v1::WatchRequest { from_revision: written + 10_000_000, ..default() },
                Reason::RevisionFuture,
                "future",
            ),
            (
                v1::WatchRequest { no_puts: true, no_deletes: true, ..default() },
                Reason::FieldInvalid,
                "filter out all events",
            ),
            (
                v1::WatchRequest { key: "k".into(), ..default() },
                Reason::FieldInvalid,
                "but not both",
            ),
            (
                v1::WatchRequest { start: "z".into(), end: "a".into(), ..watch("default", "") },
                Reason::FieldInvalid,
                "greater than the start",
            ),
            (
                v1::WatchRequest { start: "z".into(), ..default() },
                Reason::FieldInvalid,
                "do not overlap",
            ),
            (
                v1::WatchRequest { positions: vec![position(99)], ..default() },
                Reason::FieldInvalid,
                "start again without positions",
            ),
            (
                v1::WatchRequest { positions: vec![position(range), position(range)], ..default() },
                Reason::FieldInvalid,
                "twice",
            ),
            (
                v1::WatchRequest { progress_interval_ms: 5, ..default() },
                Reason::FieldInvalid,
                "between 100 and 600000",
            ),
            (watch("none", ""), Reason::KeyspaceNotFound, "none"),
        ];
        for (request, reason, expected_text) in cases {
            let status = watch_error(&world, request.clone()).await;
            let info = status.get_details_error_info().expect("details");
            assert_eq!(info.reason, reason.as_str(), "{request:?}: {status}");
            assert!(status.message().contains(expected_text), "{expected_text}: {status}");
        }
        let collected = v1::WatchRequest { from_revision: 5, ..default() };
        let status = watch_error(&world, collected).await;
        let info = status.get_details_error_info().unwrap();
        // A watch can start at the revision in the error.
        let first = info.metadata["first_revision"].parse().unwrap();
        let from_first = v1::WatchRequest { from_revision: first, ..default() };
        let mut watcher = start_watch(&world, 0, from_first).await;
        assert_eq!(watcher.events_until(written).await, ["k=v"]);
    });
}

#[test]
fn the_watch_limit_counts_only_open_watches() {
    with_cluster(77, |world| async move {
        let mut all = Vec::new();
        for _ in 0..WATCHES_PER_CONNECTION_MAX {
            all.push(start_watch(&world, 0, watch("default", "k")).await);
        }
        let status = watch_error(&world, watch("default", "k")).await;
        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.reason, Reason::Overloaded.as_str());
        assert!(status.message().contains("another connection"), "{status}");
        all.clear();
        let service = WatchService::new(world.gateways[0].watches().clone());
        let request = || tonic::Request::new(watch("default", "k"));
        let open = async || service.watch(request()).await.map(drop);
        retry(deadline(), 10, open).await.unwrap();
    });
}

/// Dropping a keyspace ends its watches; a new keyspace with the same name is a different one.
#[test]
fn a_dropped_keyspace_ends_its_watches() {
    with_cluster(78, |world| async move {
        world.create("gone", v1::KeyspaceOptions::default()).await;
        let mut watcher = start_watch(&world, 3, watch("gone", "")).await;
        let request = v1::DropKeyspaceRequest { name: "gone".to_owned() };
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        world.gateways[0].admin().drop_keyspace(request, deadline).await.unwrap();
        let status = loop {
            match watcher.messages.next().await.expect("an error") {
                Ok(message) => assert!(message.events.is_empty()),
                Err(status) => break status,
            }
        };
        let info = status.get_details_error_info().unwrap();
        assert_eq!(info.reason, Reason::KeyspaceNotFound.as_str());
    });
}

/// A watch that is interrupted by a partition neither repeats nor skips events.
#[test]
fn a_watch_continues_after_a_partition() {
    with_cluster(79, |world| async move {
        let (leader, [follower, _]) = world.followers("default", "c").await;
        let mut watcher = start_watch(&world, follower, watch("default", "c/")).await;
        world.put(leader, "default", "c/1", "a").await;
        world.isolate(follower);
        world.put(leader, "default", "c/2", "b").await;
        let last = world.put(leader, "default", "c/3", "c").await.revision;
        world.network.heal();
        while watcher.complete < last {
            let next = tokio::time::timeout(TIMEOUT, watcher.messages.next()).await;
            match next.unwrap().unwrap() {
                Ok(message) => watcher.record(message),
                Err(status) => {
                    assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
                    let resumed = watcher.resumed(&watch("default", "c/"));
                    let events = std::mem::take(&mut watcher.events);
                    watcher = start_watch(&world, leader, resumed).await;
                    watcher.events = events;
                }
            }
        }
        assert_eq!(watcher.events_until(last).await, ["c/1=a", "c/2=b", "c/3=c"]);
    });
}

/// Regression: an idle range has only old revisions, so its watches failed as collected when they resumed
/// after a brief disconnect during which a write happened.
#[test]
#[ignore = "extended"]
fn a_watch_of_an_idle_range_survives_a_brief_disconnect() {
    with_cluster(80, |world| async move {
        let options =
            v1::KeyspaceOptions { history_ms: Some(60_000), ..v1::KeyspaceOptions::default() };
        world.create("rests", options).await;
        for was_idle in [false, true] {
            let request = watch("rests", "r/");
            let mut watcher = start_watch(&world, 1, request.clone()).await;
            if was_idle {
                let end = tokio::time::Instant::now() + std::time::Duration::from_secs(600);
                while tokio::time::Instant::now() < end {
                    watcher.receive().await;
                }
            }
            let resumed = watcher.resumed(&request);
            drop(watcher);
            let range = world.nodes[0].catalog().keyspace("rests").unwrap().ranges[0].id;
            let mut groups = world.nodes.iter().filter_map(|node| node.group(range));
            let before = groups.next().unwrap().applied().last_change.0;
            let written = world.put(0, "rests", "r/1", "now").await.revision;
            // Wait until any versions older than a minute are collected.
            tokio::time::sleep(std::time::Duration::from_secs(20)).await;
            let floors = || world.nodes.iter().filter_map(|node| node.group(range));
            // After an idle period, the floor stays at the last earlier change for a minute after this
            // write.
            let has_risen = |floor| {
                if was_idle { floor == before } else { floor > written - 60_000_000 }
            };
            eventually("the floor has risen", || {
                floors().all(|group| has_risen(group.table().floor()))
            })
            .await;
            let mut watcher = start_watch(&world, 2, resumed).await;
            assert_eq!(watcher.events_until(written).await, ["r/1=now"], "{was_idle}");
        }
    });
}

/// A watch receives progress even while other keys are written constantly. Otherwise its positions would
/// expire.
#[test]
fn a_range_busy_with_other_keys_reports_progress() {
    with_cluster(81, |world| async move {
        let mut watcher = start_watch(&world, 1, watch("default", "q/")).await;
        let busy = async {
            loop {
                world.put(0, "default", "other", "x").await;
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        let events = async {
            for _ in 0..5 {
                let goal = world.put(2, "default", "another", "x").await.revision;
                let within = std::time::Duration::from_secs(5);
                let events = tokio::time::timeout(within, watcher.events_until(goal)).await;
                assert!(events.expect("progress while others write").is_empty());
            }
        };
        tokio::select! {
            () = busy => {}
            () = events => {}
        }
    });
}
