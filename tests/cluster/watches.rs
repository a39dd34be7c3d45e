//! Watches on real processes: leader failures, stalled readers, and the command line.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::{Client, WatchEvent, WatchKind, WatchOptions};
use quorate_proto::v1;
use quorate_proto::v1::watch_client::WatchClient;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinHandle;

use crate::harness::{Cluster, READY_TIMEOUT, count_from_env, signal, wait_until};

/// Maximum time to wait for an event.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Default number of failovers. Set `QUORATE_FAIL_OVERS=20` for a long run.
const DEFAULT_KILLS: usize = 2;
const WRITES_PER_STEP: usize = 100;
const KEYS: u64 = 20;

/// Puts and deletes in a loop, and records the acknowledged writes.
struct Writer {
    stop: Arc<AtomicBool>,
    count: Arc<std::sync::atomic::AtomicUsize>,
    task: JoinHandle<BTreeMap<u64, (String, Option<String>)>>,
}

impl Writer {
    fn start(client: Client) -> Writer {
        let stop = Arc::new(AtomicBool::new(false));
        let count = Arc::default();
        let (task_stop, task_count) = (Arc::clone(&stop), Arc::clone(&count));
        let task = tokio::spawn(async move {
            let mut acknowledged = BTreeMap::new();
            for number in 0_u64.. {
                if task_stop.load(Ordering::Acquire) {
                    break;
                }
                let key = format!("w/{:02}", number % KEYS);
                let value = (number % 7 != 3).then(|| number.to_string());
                let revision = match &value {
                    Some(value) => client.put(key.clone(), value.clone()).await.unwrap().revision,
                    None => {
                        let deleted = client.delete(key.clone()).await.unwrap();
                        if deleted.deleted == 0 {
                            continue;
                        }
                        deleted.revision
                    }
                };
                acknowledged.insert(revision.0, (key, value));
                let task_count: &std::sync::atomic::AtomicUsize = &task_count;
                task_count.fetch_add(1, Ordering::Relaxed);
            }
            acknowledged
        });
        Writer { stop, count, task }
    }

    async fn wait_for_progress(&self) {
        let goal = self.count.load(Ordering::Relaxed) + WRITES_PER_STEP;
        wait_until("writes", READY_TIMEOUT, async || self.count.load(Ordering::Relaxed) >= goal)
            .await;
    }

    async fn finish(self) -> BTreeMap<u64, (String, Option<String>)> {
        self.stop.store(true, Ordering::Release);
        self.task.await.unwrap()
    }
}

fn spawn_watcher(
    client: &Client,
    options: WatchOptions,
    last_key: &'static str,
) -> JoinHandle<Vec<WatchEvent>> {
    let client = client.clone();
    tokio::spawn(async move {
        let mut watch = client.watch(options).await.unwrap();
        let mut received = Vec::new();
        loop {
            let event = watch.next().await.unwrap();
            let is_end = event.entry.key == last_key;
            received.push(event);
            if is_end {
                return received;
            }
        }
    })
}

fn events_to_writes(events: &[WatchEvent]) -> Vec<(u64, (String, Option<String>))> {
    let convert = |event: &WatchEvent| {
        let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
        let value = (event.kind == WatchKind::Put).then(|| text(&event.entry.value));
        (event.entry.revision.0, (text(&event.entry.key), value))
    };
    events.iter().map(convert).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn events_arrive_once_and_in_order_across_leader_and_gateway_failures() {
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client();
    let first = client.put("w/first", "").await.unwrap().revision;
    // Half of the watches start at the first revision, the rest at the current one. Endpoints are rotated.
    let mut watchers = Vec::new();
    for number in 0..6 {
        let watcher = cluster.client_preferring(number);
        let options = WatchOptions {
            from: number.is_multiple_of(2).then_some(first),
            ..WatchOptions::prefix("w/")
        };
        watchers.push(spawn_watcher(&watcher, options, "w/last"));
    }
    let writer = Writer::start(cluster.client());
    let kills = count_from_env("QUORATE_FAIL_OVERS", DEFAULT_KILLS);
    let mut interrupted_watches = [0; 2];
    for round in 0..2 * kills {
        writer.wait_for_progress().await;
        let leader = cluster.leader().await;
        let open = cluster.watches().await;
        // Alternately kill the leader and the other node that serves the most watches.
        let gateways = open.iter().filter(|(node, _)| *node != leader);
        let gateway = gateways.max_by_key(|(_, open)| *open).unwrap().0;
        let killed = [leader, gateway][round % 2];
        interrupted_watches[round % 2] += open.iter().find(|(node, _)| *node == killed).unwrap().1;
        cluster.node(killed).kill();
        writer.wait_for_progress().await;
        cluster.restart(&[killed]).await;
    }
    assert!(
        interrupted_watches.iter().all(|interrupted_watches| *interrupted_watches > 0),
        "{interrupted_watches:?}: the killed nodes served no watches"
    );
    let acknowledged = writer.finish().await;
    let last = client.put("w/last", "").await.unwrap().revision;
    let mut all = acknowledged.clone();
    all.insert(first.0, ("w/first".to_owned(), Some(String::new())));
    all.insert(last.0, ("w/last".to_owned(), Some(String::new())));
    let all: Vec<_> = all.into_iter().collect();
    for watchers in watchers {
        let received = tokio::time::timeout(TIMEOUT, watchers).await.unwrap().unwrap();
        let received = events_to_writes(&received);
        // All watches started before the first kill. Those without a start revision lack earlier events.
        assert!(
            all.ends_with(&received),
            "{} of {}: events were lost or duplicated",
            received.len(),
            all.len()
        );
        assert!(received.len() * 2 > all.len(), "{} of {}", received.len(), all.len());
    }
    eprintln!(
        "{} events, each once at 6 watchers; {kills} leaders killed with {} watches, and {kills} \
         other gateways with {}",
        all.len(),
        interrupted_watches[0],
        interrupted_watches[1]
    );
}

/// Watches that are never read use bounded memory on the node and do not affect other watches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watches_that_are_never_read_cost_bounded_memory() {
    const UNREAD: usize = 200;
    const VALUE_BYTES: usize = 64 << 10;
    const PUTS: usize = 600;
    /// Allows a few HTTP/2 windows and one message per watch, plus the log and memtables. Buffering all
    /// events for every watch would take far more.
    const GROWTH_MAX_KIB: u64 = 400 << 10;
    let mut cluster = Cluster::start(1).await;
    let address = format!("http://{}", cluster.node(1).listen);
    let client = cluster.client();
    let mut unread = Vec::new();
    for _ in 0..UNREAD {
        // A stalled reader accepts only as much as the client's flow control window.
        let channel = tonic::transport::Endpoint::from_shared(address.clone())
            .unwrap()
            .initial_stream_window_size(64 << 10)
            .connect()
            .await
            .unwrap();
        let request = v1::WatchRequest {
            keyspace: "default".to_owned(),
            prefix: "big/".into(),
            ..v1::WatchRequest::default()
        };
        unread.push(WatchClient::new(channel).watch(request).await.unwrap());
    }
    let before = cluster.node(1).resident_kib();
    let reader = spawn_watcher(&client, WatchOptions::prefix("big/"), "big/last");
    // Make sure that this watch is established before the writes.
    let mut stalled = client.watch(WatchOptions::prefix("big/")).await.unwrap();
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    for number in 0..PUTS {
        client.put(format!("big/{}", number % 10), value.clone()).await.unwrap();
    }
    client.put("big/last", "").await.unwrap();
    let received = tokio::time::timeout(TIMEOUT, reader).await.unwrap().unwrap();
    assert!(received.len() > PUTS / 2);
    assert!(received.windows(2).all(|pair| pair[0].entry.revision < pair[1].entry.revision));
    // A watch that was stalled during the writes still receives all events.
    let mut late = Vec::new();
    while late.len() <= PUTS {
        late.push(stalled.next().await.unwrap().entry.revision);
    }
    assert!(late.is_sorted_by(|convert, next| convert < next));
    let after = cluster.node(1).resident_kib();
    let growth_kib = after.saturating_sub(before);
    eprintln!(
        "{UNREAD} unread watches of {PUTS} values of {VALUE_BYTES} bytes: {growth_kib} KiB more"
    );
    assert!(growth_kib < GROWTH_MAX_KIB, "{growth_kib} KiB");
}

/// The command streams one JSON object per line, exits with 0 on Ctrl-C, and reports misuse by exit code.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_prints_events_as_they_come() {
    let mut cluster = Cluster::start(3).await;
    let mut command = cluster.command("watch c/ --output json --previous");
    command.stdout(Stdio::piped()).stdin(Stdio::null());
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    // Writes made before the watch is established are not reported, so repeat the put.
    let started = Instant::now();
    let (mut first, mut last) = (Value::Null, 0);
    while first.is_null() {
        assert!(started.elapsed() < TIMEOUT, "no event");
        last = put(&cluster, "one").await;
        let line = tokio::time::timeout(Duration::from_millis(300), lines.next_line()).await;
        if let Ok(line) = line {
            first = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        }
    }
    assert_eq!(first["type"], "put");
    assert_eq!(first["key"], "c/k");
    assert_eq!(first["value"], "one");
    assert_eq!(first["state"], "committed");
    assert!(first["dot"].is_null());
    cluster.kill_leader().await;
    let second = put(&cluster, "two").await;
    assert!(second > last);
    let line = loop {
        let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap();
        let line: Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        if line["value"] == "two" {
            break line;
        }
    };
    assert_eq!(line["revision"].as_u64(), Some(second));
    assert_eq!(line["previous"]["value"], "one");
    signal(child.id().unwrap(), "INT");
    let status = tokio::time::timeout(TIMEOUT, child.wait()).await.unwrap().unwrap();
    assert_eq!(status.code(), Some(0));
    // With a start revision and a limit, in text format.
    let from = last.to_string();
    let ran = cluster.expect(0, &["watch", "c/", "--from", &from, "--limit", "2"]).await;
    assert_eq!(ran.text(), format!("{last}\tput\tc/k\tone\n{second}\tput\tc/k\ttwo"));
    for (code, arguments) in [
        (2, &["watch", "p", "--key", "k"][..]),
        (2, &["watch", "--from", "0"]),
        (1, &["watch", "--from", "9000000000000000"]),
        (3, &["watch", "--keyspace", "nowhere"]),
    ] {
        cluster.expect(code, arguments).await;
    }
}

async fn put(cluster: &Cluster, value: &str) -> u64 {
    let ran = cluster.expect(0, &["put", "c/k", value, "--output", "json"]).await;
    ran.json()["revision"].as_u64().unwrap()
}
