//! Watches that include tentative writes from the eventual store, tested through the command line.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

use crate::harness::Cluster;

/// Maximum time to wait for the expected output.
const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for another line before repeating the put.
const PUT_INTERVAL: Duration = Duration::from_millis(500);

/// A running `watch` command and its output so far.
struct WatchProcess {
    _child: Child,
    lines: Lines<BufReader<ChildStdout>>,
    printed: Vec<String>,
}

impl WatchProcess {
    fn start(cluster: &Cluster, arguments: &[&str]) -> WatchProcess {
        let mut command = cluster.command(arguments);
        command.stdout(Stdio::piped()).stdin(Stdio::null());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        WatchProcess { _child: child, lines, printed: Vec::new() }
    }

    /// Repeats the put and reads the output until the callback finds a match in it.
    async fn put_until<T>(
        &mut self,
        cluster: &Cluster,
        put: &[&str],
        matcher: impl Fn(&[String]) -> Option<T>,
    ) -> T {
        let started = Instant::now();
        loop {
            assert!(started.elapsed() < TIMEOUT, "no match in {:?}", self.printed);
            cluster.expect(0, put).await;
            while let Ok(line) = tokio::time::timeout(PUT_INTERVAL, self.lines.next_line()).await {
                self.printed.push(line.unwrap().expect("the watch exited"));
                if let Some(found) = matcher(&self.printed) {
                    return found;
                }
            }
        }
    }
}

/// Returns the index and result of the first line that matches.
fn find<T>(lines: &[String], matcher: impl Fn(&str) -> Option<T>) -> Option<(usize, T)> {
    let mut all = lines.iter().enumerate();
    all.find_map(|(index, line)| Some((index, matcher(line)?)))
}

/// Returns a dot that one line reports as tentative and a later line as committed.
fn find_tentative_then_committed(lines: &[String]) -> Option<String> {
    let tentative = |line: &str| {
        let rest = line.strip_prefix("tentative\tput\tt/k\tvalue\t")?;
        let dot = rest.to_owned();
        let committed = format!("\tput\tt/k\tvalue\tdecided {dot}");
        let (index, ()) = find(lines, |line| line.ends_with(&committed).then_some(()))?;
        Some((dot, index))
    };
    let (index, (dot, committed)) = find(lines, tentative)?;
    assert!(index < committed, "{lines:?}");
    Some(dot)
}

/// The same for JSON output. Returns both lines.
fn find_tentative_then_committed_json(lines: &[String]) -> Option<(Value, Value)> {
    let lines: Vec<Value> = lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let last = lines.last()?;
    let is_first = |line: &&Value| line["state"] == "tentative" && line["dots"] == last["dots"];
    let first = lines.iter().find(is_first)?;
    (last["state"] == "committed").then(|| (first.clone(), last.clone()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_is_printed_as_tentative_then_committed() {
    let cluster = Cluster::start(3).await;
    let put = ["put", "t/k", "value", "--level", "eventual:one"];
    let mut text = WatchProcess::start(&cluster, &["watch", "t/", "--tentative"]);
    let mut json =
        WatchProcess::start(&cluster, &["watch", "t/", "--tentative", "--output", "json"]);
    let dot = text.put_until(&cluster, &put, find_tentative_then_committed).await;
    assert!(dot.contains(':'), "{dot}");
    let (tentative, committed) =
        json.put_until(&cluster, &put, find_tentative_then_committed_json).await;
    for line in [&tentative, &committed] {
        assert_eq!(line["type"], "put");
        assert_eq!(line["key"], "t/k");
        assert_eq!(line["value"], "value");
    }
    assert!(tentative["revision"].is_null() && committed["revision"].is_u64());
    for (name, mode) in [("fixed", "strong"), ("loose", "eventual")] {
        cluster.expect(0, &["keyspace", "create", name, "--mode", mode]).await;
    }
    let mut loose = WatchProcess::start(&cluster, &["watch", "--keyspace", "loose", "--tentative"]);
    let put = ["put", "k", "v", "--keyspace", "loose", "--level", "eventual:one"];
    let line = loose.put_until(&cluster, &put, |lines| lines.first().cloned()).await;
    assert!(line.starts_with("tentative\tput\tk\tv\t"), "{line}");
    for refused in [
        &["watch", "--tentative", "--keyspace", "fixed"][..],
        &["watch", "--keyspace", "loose"],
        &["watch", "--tentative", "--from", "7", "--keyspace", "loose"],
    ] {
        cluster.expect(2, refused).await;
    }
}
