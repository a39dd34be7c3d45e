//! kill -9 under load: a random node, the leader, or all nodes at once. Every acknowledged write can be
//! read back, and no value appears that was never written.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_client::ClientOptions;
use quorate_types::stable_hash;

use crate::harness::{
    CONTROL_TIMEOUT, Cluster, READY_TIMEOUT, client_options, count_from_env, retry, wait_for_port,
    wait_until,
};
use crate::load::differences;
use crate::load::{Ledger, Load, check};

const CLIENTS: usize = 8;
/// Acknowledged writes before the kill, and again after it.
const WRITES_PER_PHASE: u64 = 150;
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_ROUNDS: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Victim {
    Any,
    Leader,
    All,
}

/// This happens, for example, when the disk for the log output is full.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_cannot_be_written_serves_and_stops() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).kill();
    let log = cluster.node(1).log_to(Path::new("/dev/full"));
    cluster.node(1).start();
    cluster.node(1).log_to(&log);
    cluster.ready().await;
    assert!(cluster.node(1).terminate().await.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sigterm_right_after_the_first_response_stops_a_node_cleanly() {
    let mut cluster = Cluster::start(1).await;
    let node = cluster.node(1);
    node.kill();
    for _ in 0..3 {
        node.start();
        // The port is bound early, but the server responds only once it serves.
        wait_until("a response", READY_TIMEOUT, async || {
            let Ok(mut stream) = TcpStream::connect(node.listen) else {
                return false;
            };
            stream.set_read_timeout(Some(READY_TIMEOUT)).unwrap();
            stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
            stream.read_exact(&mut [0]).is_ok()
        })
        .await;
        let status = node.terminate().await;
        assert!(status.success(), "{status}");
    }
}

/// Its peers redial it only after a pause, and must not drop the responses to its first requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_gets_the_responses_to_its_first_requests() {
    let mut cluster = Cluster::start(3).await;
    let endpoints = vec![cluster.node(1).listen.to_string()];
    // After 0.6 s, the peers dial every 0.4 s. The restarts fall into different parts of that pause.
    for downtime_ms in [700, 800, 900, 1_000] {
        cluster.node(1).kill();
        tokio::time::sleep(Duration::from_millis(downtime_ms)).await;
        cluster.node(1).start();
        wait_for_port(cluster.node(1).listen).await;
        let client =
            cluster.connect(ClientOptions { endpoints: endpoints.clone(), ..client_options() });
        // This request waits for the hashes of all nodes for longer than the client's timeout.
        client.admin().ranges("default", true).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_one_kill_of_each_kind() {
    kill_and_check(3).await;
}

/// `QUORATE_ROUNDS=200` for the long run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_kills() {
    kill_and_check(count_from_env("QUORATE_ROUNDS", DEFAULT_ROUNDS)).await;
}

async fn kill_and_check(rounds: usize) {
    let mut cluster = Cluster::start(3).await;
    let mut all = Ledger::new();
    for round in 0..rounds {
        let victim = [Victim::Leader, Victim::Any, Victim::All][round % 3];
        let prefix = format!("round-{round}/");
        let ledger = kill_under_load(&mut cluster, round, victim, &prefix).await;
        let acknowledged = check(&cluster.client(), &prefix, &ledger).await;
        // Otherwise, data missing from one replica would only show once it became leader.
        assert_replicas_agree(&cluster).await;
        eprintln!("round {round}: {victim:?} killed, {acknowledged} acknowledged writes verified");
        all.extend(ledger);
    }
    check(&cluster.client(), "round-", &all).await;
}

/// Control for the test above: servers that respond before an entry is in the log lose acknowledged
/// writes, and the same check detects that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn ack_before_log_is_detected() {
    let mut cluster = Cluster::start_with_fault(3, "ack-before-log").await;
    let deadline = Instant::now() + CONTROL_TIMEOUT;
    for round in 0.. {
        let prefix = format!("round-{round}/");
        let ledger = kill_under_load(&mut cluster, round, Victim::Leader, &prefix).await;
        let mismatches = differences(&cluster.client(), &prefix, &ledger).await;
        if let Some(first) = mismatches.first() {
            eprintln!("round {round}: {} wrong, {first}", mismatches.len());
            return;
        }
        assert!(Instant::now() < deadline, "no write was lost in {CONTROL_TIMEOUT:?}");
    }
}

async fn kill_under_load(
    cluster: &mut Cluster,
    round: usize,
    victim: Victim,
    prefix: &str,
) -> Ledger {
    let clients = (0..CLIENTS).map(|_| cluster.client());
    let load = Load::start(clients.collect(), prefix);
    let progress = |phase| load.wait_for_writes(phase, WRITES_PER_PHASE, PROGRESS_TIMEOUT);
    progress("writes before the kill").await;
    let ids = cluster.ids();
    let killed = match victim {
        Victim::Leader => vec![cluster.leader().await],
        Victim::All => ids,
        Victim::Any => {
            let index = stable_hash(&round.to_be_bytes()) % ids.len() as u64;
            vec![ids[usize::try_from(index).unwrap()]]
        }
    };
    for id in &killed {
        cluster.node(*id).kill();
    }
    if killed.len() == 1 {
        progress("writes while one is down").await;
    }
    for id in &killed {
        cluster.node(*id).start();
    }
    progress("writes after the restart").await;
    let ledger = load.finish().await;
    cluster.ready().await;
    ledger
}

/// Waits until all replicas are at one position, and asserts that their content is the same.
async fn assert_replicas_agree(cluster: &Cluster) {
    let client = cluster.client();
    retry("replicas at one position", READY_TIMEOUT, async || {
        let mut ranges =
            client.admin().ranges("default", true).await.map_err(|it| it.to_string())?;
        let replicas = ranges.remove(0).replicas;
        let first = &replicas[0];
        if first.hash.is_empty() || replicas.iter().any(|r| r.hash_applied != first.hash_applied) {
            return Err(format!("{replicas:?}"));
        }
        assert!(replicas.iter().all(|r| r.hash == first.hash), "replicas differ: {replicas:#?}");
        Ok(())
    })
    .await;
}
