//! How long writes stall when the leader is killed, or is stopped gracefully and transfers leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions};
use tokio::task::JoinHandle;

use crate::harness::{Cluster, Node, READY_TIMEOUT, count_from_env, wait_until};

const DEFAULT_ROUNDS: usize = 5;
/// The target is 2.5 s. The margin allows for slow test machines.
const KILLED_GAP_MAX: Duration = Duration::from_secs(5);
/// The target is 150 ms.
const STOPPED_GAP_MAX: Duration = Duration::from_millis(1500);
/// Puts acknowledged before the leader stops, and again afterwards.
const PUTS_PER_PHASE: usize = 50;

/// A client that puts in a loop and records when each put was acknowledged.
struct PutLoop {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    task: JoinHandle<Vec<String>>,
}

impl PutLoop {
    fn start(client: Client) -> PutLoop {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged = Arc::new(Mutex::new(vec![Instant::now()]));
        let (stop_flag, ack_times) = (Arc::clone(&stop), Arc::clone(&acknowledged));
        let task = tokio::spawn(async move {
            let mut failures = Vec::new();
            for number in 0_u64.. {
                if stop_flag.load(Ordering::Acquire) {
                    break;
                }
                match client.put("loop", number.to_string()).await {
                    Ok(_) => ack_times.lock().push(Instant::now()),
                    Err(error) => failures.push(error.to_string()),
                }
            }
            failures
        });
        PutLoop { stop, acknowledged, task }
    }

    async fn wait_for_progress(&self) {
        let count = || self.acknowledged.lock().len();
        let goal = count() + PUTS_PER_PHASE;
        wait_until("puts", READY_TIMEOUT, async || count() >= goal).await;
    }

    /// Stops the loop. Returns the longest gap between acknowledged puts, and the errors.
    async fn finish(self) -> (Duration, Vec<String>) {
        self.stop.store(true, Ordering::Release);
        let failures = self.task.await.unwrap();
        let times = self.acknowledged.lock();
        let gaps = times.windows(2).map(|pair| pair[1] - pair[0]);
        (gaps.max().unwrap_or_default(), failures)
    }
}

fn report(label: &str, mut gaps: Vec<Duration>) -> Duration {
    gaps.sort_unstable();
    let (median, worst) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    eprintln!("{label}: median {median:.0?}, worst {worst:.0?} of {gaps:.0?}");
    worst
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_put_fails_when_the_leader_is_stopped_or_killed() {
    let mut cluster = Cluster::start(3).await;
    let puts = PutLoop::start(cluster.client());
    puts.wait_for_progress().await;
    let leader = cluster.leader().await;
    let status = cluster.node(leader).terminate().await;
    assert!(status.success(), "{status}");
    puts.wait_for_progress().await;
    cluster.restart(&[leader]).await;
    cluster.kill_leader().await;
    puts.wait_for_progress().await;
    let (_, failures) = puts.finish().await;
    assert!(failures.is_empty(), "{failures:?}");
}

/// `QUORATE_FAIL_OVERS=30` for the long run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn puts_resume_after_leader_is_killed() {
    let gaps = measure_gaps(ClientOptions::default(), async |leader| leader.kill()).await;
    let worst = report("kill -9 of the leader, longest gap", gaps);
    assert!(worst <= KILLED_GAP_MAX, "{worst:?}");
}

/// Ends one leader after another during puts, none of which may fail. Returns the longest gap of each round.
async fn measure_gaps(options: ClientOptions, end: impl AsyncFn(&mut Node)) -> Vec<Duration> {
    let mut cluster = Cluster::start(3).await;
    let mut gaps = Vec::new();
    for _ in 0..count_from_env("QUORATE_FAIL_OVERS", DEFAULT_ROUNDS) {
        let leader = cluster.leader().await;
        let puts = PutLoop::start(cluster.client_with(options.clone()));
        puts.wait_for_progress().await;
        end(cluster.node(leader)).await;
        puts.wait_for_progress().await;
        let (gap, failures) = puts.finish().await;
        assert!(failures.is_empty(), "{failures:?}");
        gaps.push(gap);
        cluster.restart(&[leader]).await;
    }
    gaps
}

async fn stop_leaders(options: ClientOptions, label: &str) {
    let stop = async |leader: &mut Node| {
        let started = Instant::now();
        let status = leader.terminate().await;
        eprintln!("node {} stopped in {:.0?}", leader.id, started.elapsed());
        assert!(status.success(), "{status}");
    };
    let worst = report(label, measure_gaps(options, stop).await);
    assert!(worst <= STOPPED_GAP_MAX, "{worst:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn graceful_leader_stop_causes_short_gap() {
    stop_leaders(ClientOptions::default(), "SIGTERM of the leader, longest gap").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn graceful_leader_stop_causes_short_gap_with_long_timeouts() {
    let long_timeouts = ClientOptions {
        timeout: Duration::from_secs(5),
        attempt_timeout: Duration::from_secs(5),
        ..ClientOptions::default()
    };
    stop_leaders(long_timeouts, "SIGTERM of the leader, attempts of 5 s, longest gap").await;
}
