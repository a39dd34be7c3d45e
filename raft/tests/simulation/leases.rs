//! Leases under leader kills, power cuts, partitions and wall clock jumps. No lease expires early by its
//! holder's clock, abandoned leases expire on time, and all replicas agree. Includes planted bugs that the
//! test must detect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{Command, LeaseGrant, Write, command::Operation};
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{Group, ProposeError};
use quorate_types::LeaseId;
use quorate_types::planted::{Bug, Bugs};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::deadline_in;
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, assert_detected, run_all};

const HOLDERS: usize = 24;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum lease TTL, in seconds.
const TTL_MAX_SECONDS: u64 = 4;
/// With a stable leader, an abandoned lease is deleted within its TTL plus this.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(2);
const CLOCK_JUMP_MAX_MICROSECONDS: u64 = 20_000_000;

/// All leases that were, or may have been, granted.
#[derive(Default)]
struct Ledger {
    next: AtomicU64,
    ids: Mutex<Vec<u64>>,
    renewals: AtomicU64,
    /// The number of leaders that were killed or lost power.
    killed: AtomicU64,
    /// The number of leaders that were partitioned.
    partitioned: AtomicU64,
    stop: AtomicBool,
}

/// A lease as its holder sees it.
struct HeldLease {
    id: u64,
    ttl: Duration,
    /// The lease is guaranteed to be alive until this time.
    lives_until: Instant,
}

impl HeldLease {
    fn key(&self) -> Bytes {
        Bytes::from(format!("leased-{}", self.id))
    }

    fn must_live(&self) -> bool {
        Instant::now() < self.lives_until
    }
}

fn leader(world: &SharedWorld) -> Option<Arc<Group>> {
    world.group(world.leader()?)
}

async fn propose(world: &SharedWorld, operation: Operation) -> Result<ApplyOutcome, ProposeError> {
    let group = leader(world).ok_or(ProposeError::Stopped)?;
    let command = Command { operation: Some(operation), ..Command::default() };
    let proposed = group.propose(command, deadline_in(REQUEST_TIMEOUT)).await?;
    Ok(proposed.applied.outcome)
}

/// Grants a lease and attaches a key to it. Returns `None` unless both are known to have succeeded.
async fn acquire(world: &SharedWorld, ledger: &Ledger) -> Option<HeldLease> {
    let id = ledger.next.fetch_add(1, Ordering::Relaxed) + 1;
    ledger.ids.lock().push(id);
    let ttl = Duration::from_secs(1 + world.random_below(TTL_MAX_SECONDS));
    let sent = Instant::now();
    let grant = LeaseGrant { id, ttl: ttl.as_micros() as u64, owner: 0 };
    propose(world, Operation::LeaseGrant(grant)).await.ok()?;
    let lease = HeldLease { id, ttl, lives_until: sent + ttl };
    let (_, key) = world.group_of(world.leader()?, "default", &lease.key())?;
    let write = Write { key, lease: id, ..Write::default() };
    match propose(world, Operation::Put(write)).await.ok()? {
        ApplyOutcome::Written { .. } => Some(lease),
        ApplyOutcome::Refused(ApplyRefusal::LeaseNotFound) => {
            if lease.must_live() {
                world.report_violation(format!("lease {id} ended early: a put is refused"));
            }
            None
        }
        other => {
            world.report_violation(format!("unexpected outcome of a put: {other:?}"));
            None
        }
    }
}

/// Renews a lease. Returns `false` if it has expired.
async fn renew(world: &SharedWorld, lease: &mut HeldLease) -> bool {
    let sent = Instant::now();
    let Some(group) = leader(world) else {
        return true;
    };
    let renewals = group.keep_alive(vec![LeaseId(lease.id)], deadline_in(REQUEST_TIMEOUT));
    match renewals.await.as_deref() {
        Ok([0]) => {
            if lease.must_live() {
                world.report_violation(format!("lease {} ended early: renewal failed", lease.id));
            }
            false
        }
        Ok(_) => {
            lease.lives_until = sent + lease.ttl;
            true
        }
        Err(_) => true,
    }
}

/// Reads the key on a random node. It must exist while the lease is guaranteed to be alive.
async fn check_key(world: &SharedWorld, lease: &HeldLease) {
    let Some((group, key)) = world.group_of(world.any_node(), "default", &lease.key()) else {
        return;
    };
    if group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await.is_err() {
        return;
    }
    // Read errors are covered by another test.
    if let Ok(None) = group.table().get(&key)
        && lease.must_live()
    {
        let remaining = lease.lives_until - Instant::now();
        world.report_violation(format!("lease {} ended early, by {remaining:?}", lease.id));
    }
    world.count_completed();
}

/// Repeatedly acquires a lease, renews it a few times, early or at the last moment, and lets it expire.
async fn run_holder(world: SharedWorld, ledger: Arc<Ledger>) {
    while !ledger.stop.load(Ordering::Relaxed) {
        let Some(mut lease) = acquire(&world, &ledger).await else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        for _ in 0..world.random_below(6) {
            let late = world.random_below(2) == 0;
            let pause = if late {
                lease.ttl + Duration::from_millis(world.random_below(300))
            } else {
                lease.ttl / 3
            };
            for _ in 0..4 {
                tokio::time::sleep(pause / 4).await;
                check_key(&world, &lease).await;
            }
            if !renew(&world, &mut lease).await {
                break;
            }
            ledger.renewals.fetch_add(1, Ordering::Relaxed);
            check_key(&world, &lease).await;
        }
        while lease.must_live() && !ledger.stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(50 + world.random_below(200))).await;
            check_key(&world, &lease).await;
        }
    }
}

async fn clocks_jump(world: SharedWorld) {
    loop {
        let node = world.any_node();
        let half = CLOCK_JUMP_MAX_MICROSECONDS as i64 / 2;
        let offset = world.random_below(CLOCK_JUMP_MAX_MICROSECONDS) as i64 - half;
        world.clock(node).set_offset(offset);
        tokio::time::sleep(Duration::from_millis(200 + world.random_below(1_000))).await;
    }
}

async fn inject_fault(world: &SharedWorld, ledger: &Ledger) {
    tokio::time::sleep(Duration::from_millis(500 + world.random_below(2_000))).await;
    let roll = world.random_below(4);
    if world.leader().is_some() {
        let lost = match roll {
            1 => &ledger.partitioned,
            _ => &ledger.killed,
        };
        lost.fetch_add(1, Ordering::Relaxed);
    }
    match roll {
        0 => world.all().for_each(|node| world.cut_power(node)),
        1 => world.isolate(world.leader().unwrap_or_default()),
        2 => world.cut_power(world.leader().unwrap_or_default()),
        _ => world.kill(world.leader().unwrap_or_default()),
    }
    tokio::time::sleep(Duration::from_millis(world.random_below(1_500))).await;
    world.heal_all().await;
}

/// With no more renewals and all nodes healthy, every lease must expire on every replica.
async fn check_all_expire(world: &SharedWorld, ledger: &Ledger) {
    world.await_leader().await;
    tokio::time::sleep(Duration::from_secs(TTL_MAX_SECONDS) + EXPIRY_DELAY_MAX).await;
    let ids = ledger.ids.lock().clone();
    if let Some(group) = leader(world) {
        for id in ids.iter().filter(|id| group.lease(LeaseId(**id)).is_some()) {
            world.report_violation(format!("lease {id} stays without being renewed"));
        }
    }
    let last = leader(world).map_or(0, |group| group.applied().index);
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    for node in world.all() {
        while world.group(node).is_none_or(|g| g.applied().index < last) {
            if Instant::now() > deadline {
                return world.report_violation(format!("node {node} does not catch up"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        for id in &ids {
            let key = format!("leased-{id}");
            let Some((group, key)) = world.group_of(node, "default", key.as_bytes()) else {
                continue;
            };
            let key_exists = group.table().get(&key).is_ok_and(|version| version.is_some());
            // If the put was lost together with the grant, the key never existed.
            if key_exists || group.lease(LeaseId(*id)).is_some() {
                world.report_violation(format!("lease {id} or its key stays at node {node} alone"));
            }
        }
    }
}

async fn leases(world: SharedWorld) {
    let ledger = Arc::new(Ledger::default());
    let clocks = tokio::spawn(clocks_jump(world.clone()));
    let holders = (0..HOLDERS).map(|_| tokio::spawn(run_holder(world.clone(), ledger.clone())));
    let holders: Vec<_> = holders.collect();
    for _ in 0..6 {
        inject_fault(&world, &ledger).await;
    }
    ledger.stop.store(true, Ordering::Relaxed);
    for holder in holders {
        holder.await.unwrap();
    }
    clocks.abort();
    world.heal_all().await;
    check_all_expire(&world, &ledger).await;
    let (granted, renewals) = (ledger.ids.lock().len(), ledger.renewals.load(Ordering::Relaxed));
    if granted < HOLDERS || renewals == 0 {
        world.report_violation(format!(
            "too little activity: {granted} leases, {renewals} keep-alives"
        ));
    }
    let lost = [&ledger.killed, &ledger.partitioned].map(|lost| lost.load(Ordering::Relaxed));
    let [killed, partitioned] = lost;
    println!(
        "{granted} leases, {renewals} keep-alives, {killed} leaders killed, {partitioned} cut off"
    );
}

fn leases_expire_on_time_and_never_early() {
    run_all(8, &Settings::default(), leases);
}

fn with_planted(planted: Bugs) -> Settings {
    Settings { planted, ..Settings::default() }
}

fn ended_early(violation: &str) -> bool {
    violation.contains("ended early")
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn lease_shortened_by_new_leader_is_detected() {
    let planted = Bug::ShortenLeases.into();
    assert_detected(10, &with_planted(planted), ended_early, leases);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn expiry_of_renewed_lease_is_detected() {
    let planted = Bug::ExpireRenewed.into();
    // A renewal must commit between the proposal of an expiry and its commit. Slow disks widen that window.
    let settings = Settings { sync_latency: Duration::from_millis(25), ..with_planted(planted) };
    assert_detected(20, &settings, ended_early, leases);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn lease_expiry_by_local_clock_is_detected() {
    let planted = Bug::RenewByOwnClock.into();
    let differ = |violation: &str| ended_early(violation) || violation.contains("stays");
    assert_detected(10, &with_planted(planted), differ, leases);
}

quorate_seeds::seeded_tests!(leases_expire_on_time_and_never_early);
