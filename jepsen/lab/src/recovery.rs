//! Checks recovery after the last fault: all nodes must serve again in time, and replicas must converge.

use std::time::{Duration, Instant};

use quorate_proto::v1::{NodeStatus, RangeStatus, ReplicaStatus};
use quorate_types::Mode;
use serde_json::{Value as Json, json};

use crate::cluster::Cluster;
use crate::workload::KEYSPACE;

/// Maximum time after the heal for each node to serve a linearizable put.
const SERVING_TIMEOUT: Duration = Duration::from_secs(20);
/// The word that identifies a problem as diverged replicas.
const DIFFER: &str = "differ";
/// If the same replicas differ for this long, they are assumed never to converge.
const DIVERGENCE_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum further time for replicas to converge, with no hints or absorption pending.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of the recovery check.
#[derive(Clone, Debug)]
pub(crate) struct Recovery {
    /// For each node, how long it took to serve, or why it did not.
    pub(crate) serves: Vec<(usize, Result<Duration, String>)>,
    /// How long replicas took to converge, or why they did not. `None` if they cannot be inspected.
    pub(crate) converged: Option<Result<Duration, String>>,
    /// Why a third-party store does not accept and replicate a write again, if it does not.
    write_problem: Option<String>,
}

impl Recovery {
    /// Whether the cluster recovered fully and in time.
    pub(crate) fn is_complete(&self) -> bool {
        self.write_problem.is_none()
            && self.converged.as_ref().is_none_or(Result::is_ok)
            && self.serves.iter().all(|(_, serves)| serves.is_ok())
    }

    /// Describes each recovery failure.
    pub(crate) fn problems(&self) -> Vec<String> {
        let not_serving = self.serves.iter().filter_map(|(node, serves)| {
            let problem = serves.as_ref().err()?;
            Some(format!("node {node} does not serve again: {problem}"))
        });
        let differ = self.converged.as_ref().and_then(|converged| converged.as_ref().err());
        let differ = differ.map(|problem| format!("replicas did not converge: {problem}"));
        not_serving.chain(differ).chain(self.write_problem.clone()).collect()
    }

    pub(crate) fn to_json(&self) -> Json {
        let result_json = |result: &Result<Duration, String>| match result {
            Ok(after) => json!({"ms": after.as_millis() as u64}),
            Err(problem) => json!({"problem": problem}),
        };
        let serves = self.serves.iter().map(|(node, serves)| {
            let mut serves = result_json(serves);
            serves["node"] = json!(node);
            serves
        });
        json!({
            "serves": serves.collect::<Vec<_>>(),
            "same": self.converged.as_ref().map(result_json),
            "write_problem": self.write_problem,
        })
    }
}

/// Waits for the cluster to recover. All faults must already be healed. `mode` is the keyspace's mode,
/// or `None` for a third-party store, whose replicas cannot be inspected.
pub(crate) async fn recover(cluster: &Cluster, mode: Option<Mode>) -> Recovery {
    let begin = Instant::now();
    let timeout = SERVING_TIMEOUT + cluster.monitor().map_or(Duration::ZERO, |it| it.failover_time);
    let serving = cluster.ids().into_iter().map(async |id| {
        let serves = cluster.wait_until_serving(id, timeout).await;
        (id, serves.map(|_| begin.elapsed()))
    });
    let serves = futures::future::join_all(serving).await;
    let converged = match (mode, serves.iter().any(|(_, serves)| serves.is_err())) {
        (None, _) => None,
        (Some(_), true) => Some(Err("not checked because some nodes are down".to_owned())),
        (Some(mode), false) => Some(wait_for_convergence(cluster, mode, begin).await),
    };
    let write_problem = match cluster.monitor() {
        Some(monitor) => monitor.wait_until_connected().await.err(),
        None => None,
    };
    Recovery { serves, converged, write_problem }
}

async fn wait_for_convergence(
    cluster: &Cluster,
    mode: Mode,
    begin: Instant,
) -> Result<Duration, String> {
    let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
    let mut last = String::new();
    let mut since = Instant::now();
    let mut is_delivered = false;
    loop {
        let status = if is_delivered {
            check_converged(cluster, mode).await.map(|()| true)
        } else {
            check_delivered(cluster).await.map(|()| false)
        };
        let problem = match status {
            Ok(true) => return Ok(begin.elapsed()),
            // Pause once, so that receivers can process the data before replicas are first compared.
            Ok(false) => {
                is_delivered = true;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(problem) => problem,
        };
        // Corruption may be detected only now, when all data is read.
        let replaced = cluster.replace_lost().await;
        replaced.map_err(|error| error.to_string())?;
        if problem != last || !problem.contains(DIFFER) {
            (last, since) = (problem.clone(), Instant::now());
        }
        if Instant::now() >= deadline || since.elapsed() >= DIVERGENCE_TIMEOUT {
            return Err(problem);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks that all data sent between nodes has arrived. An abandoned write may still be buffered in a
/// connection that was partitioned. TCP retransmits with exponential backoff, so it can arrive seconds
/// after the heal, when the replicas already appear to have converged.
async fn check_delivered(cluster: &Cluster) -> Result<(), String> {
    let bytes = cluster.hosts().on_their_way().await;
    match bytes.map_err(|error| error.to_string())? {
        0 => Ok(()),
        bytes => Err(format!("{bytes} bytes are in flight between nodes")),
    }
}

async fn check_converged(cluster: &Cluster, mode: Mode) -> Result<(), String> {
    let (nodes, ranges) = fetch_status(cluster).await?;
    check_no_hints(&nodes)?;
    ranges.iter().try_for_each(|range| check_range_converged(range, mode))
}

async fn fetch_status(cluster: &Cluster) -> Result<(Vec<NodeStatus>, Vec<RangeStatus>), String> {
    let client = cluster.client(&cluster.endpoints(), KEYSPACE, REQUEST_TIMEOUT);
    let admin = client.map_err(|error| error.to_string())?.admin();
    // Query hints first, so that any hint delivered between the two requests is already in the replicas.
    let nodes = admin.status().await;
    let nodes = nodes.map_err(|error| error.to_string())?.nodes;
    let ranges = admin.ranges(KEYSPACE, true).await;
    let ranges = ranges.map_err(|error| error.to_string())?;
    if ranges.is_empty() {
        Err("the keyspace has no ranges".to_owned())
    } else {
        Ok((nodes, ranges))
    }
}

/// Checks that no stand-in holds a hint. Even equal replicas may all lack a hinted write.
fn check_no_hints(nodes: &[NodeStatus]) -> Result<(), String> {
    nodes.iter().try_for_each(|node| match node.hints {
        _ if !node.reachable => Err(format!("node {} does not respond", node.id)),
        0 => Ok(()),
        hints => Err(format!("node {} still has {hints} hints", node.id)),
    })
}

/// Checks that all replicas of a range are equal and have no pending work.
fn check_range_converged(range: &RangeStatus, mode: Mode) -> Result<(), String> {
    let problem = |message: String| Err(format!("range {}: {message}", range.id));
    let Some((first, others)) = range.replicas.split_first() else {
        return problem("no replicas".to_owned());
    };
    if let Some(unreachable) = range.replicas.iter().find(|replica| replica.role == "unreachable") {
        return problem(format!("node {} is unreachable", unreachable.node));
    }
    if mode != Mode::Eventual && first.hash.is_empty() {
        return problem(format!("node {} reported no hash", first.node));
    }
    for other in others {
        if mode != Mode::Eventual && first.hash_applied != other.hash_applied {
            let (a, b) = (first.hash_applied, other.hash_applied);
            return problem(format!(
                "nodes {} and {} are at log indexes {a} and {b}",
                first.node, other.node
            ));
        }
        if first.hash != other.hash {
            return problem(format!("nodes {} and {} differ", first.node, other.node));
        }
    }
    check_eventual_converged(&range.replicas).or_else(problem)
}

fn check_eventual_converged(replicas: &[ReplicaStatus]) -> Result<(), String> {
    let mut first: Option<&str> = None;
    for replica in replicas {
        let Some(eventual) = &replica.eventual else {
            continue;
        };
        let node = replica.node;
        if !eventual.filled {
            return Err(format!("node {node} is still being filled"));
        }
        if eventual.overlay_rows > 0 {
            let rows = eventual.overlay_rows;
            return Err(format!("node {node} has {rows} uncommitted keys"));
        }
        match first {
            None => first = Some(&eventual.hash),
            Some(hash) if hash != eventual.hash => {
                return Err(format!("node {node}'s eventual store differs"));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, hash: &str, applied: u64) -> ReplicaStatus {
        ReplicaStatus {
            node,
            role: "follower".to_owned(),
            hash: hash.to_owned(),
            hash_applied: applied,
            ..ReplicaStatus::default()
        }
    }

    #[test]
    fn converged_replicas_have_equal_hash_and_index() {
        let range = |replicas| RangeStatus { replicas, ..RangeStatus::default() };
        let check = |replicas| check_range_converged(&range(replicas), Mode::Mixed);
        assert_eq!(check(vec![replica(1, "a", 7), replica(2, "a", 7)]), Ok(()));
        assert!(check(vec![replica(1, "a", 7), replica(2, "b", 7)]).is_err());
        assert!(check(vec![replica(1, "a", 7), replica(2, "a", 8)]).is_err());
        assert!(check(vec![replica(1, "", 7)]).is_err());
        assert!(check(Vec::new()).is_err());
    }

    #[test]
    fn pending_hints_prevent_convergence() {
        let node = |id, hints| NodeStatus { id, hints, reachable: true, ..NodeStatus::default() };
        assert_eq!(check_no_hints(&[node(1, 0), node(2, 0)]), Ok(()));
        let kept = check_no_hints(&[node(1, 0), node(2, 3)]);
        assert_eq!(kept, Err("node 2 still has 3 hints".to_owned()));
    }
}
