//! Liveness checks at the end of a run, after all faults are healed. Within a bound of simulated time, every
//! node must serve requests, replicas must converge, and no overlay rows or hints may remain.

use std::time::Duration;

use quorate_cluster::transport::MessageFilter;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1::pipeline_request::Request;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::node::node_id;
use crate::plan::one_of;
use crate::request::{Level, PROBE_KEY, get_request, put_request};
use crate::workload::Workload;
use crate::world::{DEFAULT_KEYSPACE, SharedWorld, World};

/// Maximum time after healing for every node to serve requests and for replicas to converge.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The part of that time in which nodes must catch up. Later, background tasks would wake idle ranges.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(15);
/// How often that timeout starts while ranges keep splitting.
const CATCH_UP_ROUNDS_MAX: u32 = 4;
/// A node repairs one range after another. Between regions, both timeouts grow by this many round trips per range.
const ROUND_TRIPS_PER_RANGE: u32 = 5;
const RESTARTED_NODES: usize = 3;
/// A restarted node of a healthy cluster must catch up within this time.
const RESTART_TIMEOUT: Duration = Duration::from_secs(4);
/// The time from the last request until a node stops, and until it starts again. Each gets a random addition.
/// Together they are about the time after which ranges quiesce.
const IDLE_TIME: Duration = Duration::from_millis(1_800);
const DOWNTIME: Duration = Duration::from_millis(1_300);
const JITTER_MS: u64 = 500;
/// A restarted node misses one of these kinds of messages at first. That reorders the steps of its recovery,
/// which otherwise follow each other within milliseconds.
const LOST_AFTER_RESTART: [Option<MessageFilter>; 4] = [
    None,
    Some(|body| matches!(body, Body::Beat(_))),
    Some(|body| matches!(body, Body::Append(_))),
    Some(|body| matches!(body, Body::VoteResponse(_) | Body::ReadIndexResponse(_))),
];
const LOSS_TIME: Duration = Duration::from_millis(400);
/// The time after which the leader gives up on a lost append.
const RESEND_DELAY: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for all of these conditions, and reports a violation for any that is not met in time.
pub(crate) async fn await_recovery(world: &SharedWorld) {
    let repair_time =
        world.longest_round_trip() * ROUND_TRIPS_PER_RANGE * world.ranges().len() as u32;
    let repair_time = repair_time.min(RECOVERY_TIMEOUT);
    let timeout = world.scaled(RECOVERY_TIMEOUT) + repair_time;
    let mut deadline = Instant::now() + timeout;
    // Requests would wake idle ranges, so this comes first.
    for round in 1.. {
        let ranges = world.ranges().len();
        let catch_up_deadline = Instant::now() + world.scaled(CATCH_UP_TIMEOUT) + repair_time;
        match await_caught_up(world, catch_up_deadline).await {
            Ok(()) => break,
            // After each split, a lagging node passes its hints to the new ranges again.
            Err(_) if round < CATCH_UP_ROUNDS_MAX && world.ranges().len() > ranges => {
                deadline += world.scaled(CATCH_UP_TIMEOUT)
            }
            Err(problem) => return world.report_stall(problem),
        }
    }
    let idle = put_request(DEFAULT_KEYSPACE, PROBE_KEY, 0, Level::Linearizable);
    let probes = world.plan.workloads.iter().filter_map(|it| Some((it.keyspace(), probe(*it)?)));
    let probes: Vec<_> = probes.chain([(DEFAULT_KEYSPACE, Request::Put(idle))]).collect();
    for (keyspace, request) in probes {
        for at in world.healthy_nodes() {
            if let Err(problem) = await_serving(world, at, keyspace, &request, deadline).await {
                world.report_stall(problem);
            }
        }
    }
    let mut problem = String::new();
    // With a corrupt node, moves need not finish, and a replacement that needs that node is never filled.
    let may_fill =
        || world.has_corrupt_node() && Instant::now() + world.scaled(CATCH_UP_TIMEOUT) < deadline;
    while Instant::now() < deadline {
        match world.check_converged() {
            Ok(()) if may_fill() && is_filling_replacement(world) => {}
            Ok(()) => return,
            Err(other) => problem = other,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    world.report_stall(format!("not recovered {timeout:?} after healing: {problem}"));
}

/// Whether a replica is still fetching the data of the one that it replaces, which may be the last copy.
fn is_filling_replacement(world: &World) -> bool {
    world.ranges().into_iter().any(|(range, primaries)| {
        let mut processes = primaries.into_iter().filter_map(|at| world.process(at));
        processes.any(|process| {
            !process.raft.catalog().moves(range).leaving.is_empty()
                && !process.eventual.is_filled(range)
        })
    })
}

/// Restarts some nodes of a recovered cluster in turn. The others must serve reads meanwhile, and each node
/// must catch up before the next one stops.
pub(crate) async fn rolling_restart(world: &SharedWorld) -> Result<(), String> {
    let mut rng = SeededRng::new(world.plan.execution_seed ^ 0x4011);
    for at in 0..RESTARTED_NODES {
        let mut jitter = || Duration::from_millis(rng.below(JITTER_MS));
        wake_all_ranges(world).await;
        tokio::time::sleep(IDLE_TIME + jitter()).await;
        world.kill(at);
        let restart_at = Instant::now() + DOWNTIME + jitter();
        let read = Request::Get(get_request(DEFAULT_KEYSPACE, PROBE_KEY, Level::Linearizable));
        await_serving(
            world,
            (at + 1) % world.len(),
            DEFAULT_KEYSPACE,
            &read,
            Instant::now() + world.scaled(RECOVERY_TIMEOUT),
        )
        .await?;
        tokio::time::sleep_until(restart_at).await;
        let loss_time = LOSS_TIME + jitter();
        let mut timeout = world.scaled(RESTART_TIMEOUT);
        if let Some(is_lost) = one_of(&mut rng, &LOST_AFTER_RESTART) {
            world.network.lose_matching(node_id(at), is_lost, loss_time);
            timeout += RESEND_DELAY;
        }
        world.restart(at).await;
        let caught_up = await_caught_up(world, Instant::now() + timeout).await;
        if caught_up.is_err() && world.check_changes_complete().is_err() {
            // The cluster has begun to rebalance, and new replicas take longer.
            await_caught_up(world, Instant::now() + world.scaled(CATCH_UP_TIMEOUT)).await?;
        } else {
            caught_up?;
        }
    }
    Ok(())
}

/// Has the same effect on every range as a linearizable read.
async fn wake_all_ranges(world: &World) {
    for (range, replicas) in world.ranges() {
        if let Some(group) = replicas.iter().find_map(|at| world.group(*at, range)) {
            // A range that is electing a leader is awake anyway.
            let _ = group.read_barrier(Instant::now() + POLL_INTERVAL).await;
        }
    }
}

/// Every node must catch up even on ranges that get no request. Rolling restarts wait for that.
async fn await_caught_up(world: &World, deadline: Instant) -> Result<(), String> {
    // A split, merge or move may wait for a node with a corrupt disk forever.
    if world.exempt_corrupt_node() {
        return Ok(());
    }
    for at in world.all() {
        while let Some(process) = world.process(at)
            && let Some(range) =
                process.raft.find_lagging_range(Instant::now() + POLL_INTERVAL).await
        {
            if Instant::now() >= deadline {
                return Err(format!("unready node {}: range {range} has not caught up", at + 1));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// A request at the strongest level of a workload's keyspace.
fn probe(workload: Workload) -> Option<Request> {
    let (keyspace, level) = (workload.keyspace(), workload.strongest_level());
    Some(match workload {
        // Its keyspace does not serve the native API. The replicas are still compared.
        Workload::Etcd => return None,
        _ if workload.keeps_values() => Request::Put(put_request(keyspace, PROBE_KEY, 0, level)),
        _ => Request::Get(get_request(keyspace, PROBE_KEY, level.for_reads())),
    })
}

async fn await_serving(
    world: &World,
    at: usize,
    keyspace: &str,
    request: &Request,
    deadline: Instant,
) -> Result<(), String> {
    while let Err(failure) =
        world.serve(at, world.scaled(Duration::from_secs(2)), request.clone()).await
    {
        if Instant::now() >= deadline {
            return Err(format!(
                "node {} still does not serve {keyspace}: {}",
                at + 1,
                failure.message
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl World {
    /// Whether further checks can show anything new. A failure of progress or diagnosis ends none.
    pub(crate) fn can_take_more_faults(&self) -> bool {
        !self.is_unsafe() && !self.exempt_corrupt_node()
    }

    /// A real node rejects a log entry above the message limit, however often it is proposed.
    pub(crate) fn check_entry_sizes(&self) {
        let (bytes, limit) = (self.truth.lock().largest_entry_bytes, self.plan.message_max_bytes());
        if bytes > limit {
            self.report_violation(format!(
                "oversized log entry of {bytes} bytes; the limit is {limit}"
            ));
        }
    }

    /// Checks that all replicas have converged and have no pending work.
    pub(crate) fn check_converged(&self) -> Result<(), String> {
        self.check_changes_complete()?;
        let has_corrupt_node = self.has_corrupt_node();
        for at in self.healthy_nodes() {
            let process = self.process(at);
            let process = process.ok_or_else(|| format!("node {} is not running", at + 1))?;
            let hints = process.eventual.hints().0;
            // Hints for a node that stays down are kept.
            if hints > 0 && !has_corrupt_node {
                return Err(format!("node {} still has {hints} hints", at + 1));
            }
            let hinted = process.eventual.hint_targets();
            if let Some(other) =
                self.healthy_nodes().find(|other| hinted.contains(&node_id(*other)))
            {
                let (name, other) = (at + 1, other + 1);
                return Err(format!("node {name} still has hints for node {other}"));
            }
        }
        for (range, primaries) in self.ranges() {
            self.check_range_converged(range, &primaries)?;
        }
        Ok(())
    }

    fn check_range_converged(&self, range: RangeId, primaries: &[usize]) -> Result<(), String> {
        let mut states = Vec::new();
        let mut store_hashes = Vec::new();
        // A node whose eventual store is not open. Strong keyspaces have none on any node. In a mixed range
        // the log brings all replicas to the same state, so an unused store may stay closed.
        let mut closed = None;
        for at in primaries.iter().filter(|at| !self.is_corrupt(**at)) {
            let name = at + 1;
            let process = self.process(*at);
            let process = process.ok_or_else(|| format!("node {name} is not running"))?;
            let group = process.raft.group(range);
            let has_log = group.is_some();
            if let Some(group) = group {
                let hash = group.table().hash();
                let (position, hash) = hash.map_err(|error| format!("node {name}: {error}"))?;
                states.push((*at, position.index, hash));
            }
            if !process.eventual.has_replica(range) {
                if !has_log {
                    closed = Some(name);
                }
                continue;
            }
            let report = process.eventual.report(range);
            let report = report.map_err(|error| format!("node {name}: {error}"))?;
            let hash = report.hash;
            let hash = hash.ok_or_else(|| format!("node {name} has no hash tree yet"))?;
            if report.overlay_rows > 0 {
                let rows = report.overlay_rows;
                return Err(format!("node {name} has {rows} overlay rows"));
            }
            store_hashes.push(hash);
        }
        if let Some(name) = closed.filter(|_| !store_hashes.is_empty()) {
            let range = range.0;
            return Err(format!("node {name} has not opened its replica of range {range}"));
        }
        let range = range.0;
        if let Some((_, index, hash)) = states.first()
            && states.iter().any(|state| (state.1, state.2) != (*index, *hash))
        {
            let applied = states.iter().map(|(at, index, _)| format!("{index} at node {}", at + 1));
            let applied = applied.collect::<Vec<_>>().join(", ");
            return Err(format!(
                "range {range}: committed states differ: applied indexes are {applied}"
            ));
        }
        if store_hashes.iter().all(|hash| *hash == store_hashes[0]) {
            Ok(())
        } else {
            Err(format!("range {range}: eventual stores differ"))
        }
    }
}
