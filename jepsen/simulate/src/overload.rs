//! Overloads a healthy cluster, after the workload. Requests then cost CPU time, the CPUs stall for a while, and puts
//! keep arriving at a fixed rate. Service must return, although the clients retry without a budget.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_cluster::environment::Clock;
use quorate_gateway::request::gate::SimulatedCpu;
use quorate_proto::v1::{self, pipeline_request::Request};
use tokio::time::{Instant, sleep_until, timeout};

use crate::draws::{between, log_uniform, stream};
use crate::request::{Level, PROBE_KEY, put_request};
use crate::workload::FIRST_CLIENT;
use crate::world::{DEFAULT_KEYSPACE, SharedWorld};

/// The CPU time of a request on each node that admits it.
const COST: Duration = Duration::from_millis(8);
/// The additional CPU time of a resent eventual write, which searches for its first attempt.
const SEARCH_COST: Duration = COST.saturating_mul(4);
const LEVELS: [Level; 2] =
    [Level::Linearizable, Level::Eventual { copies: v1::Copies::Quorum, strict: false }];
/// Half of what one node can serve.
const ARRIVAL_INTERVAL: Duration = COST.saturating_mul(2);
/// The timeout of an attempt, as in the client libraries.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
const ATTEMPTS: u32 = 5;
/// Puts that start this long after the stall must succeed.
const RECOVERY_TIME: Duration = Duration::from_secs(8);
const CHECKED_TIME: Duration = Duration::from_millis(500);

/// One CPU that runs tasks in the order of their arrival.
#[derive(Debug)]
struct Cpu {
    idle_at: Mutex<Instant>,
    /// Later requests are free again, so that the remaining checks can use the usual timeouts.
    until: Instant,
}

impl Cpu {
    fn schedule(&self, cost: Duration) -> Instant {
        let (mut idle_at, now) = (self.idle_at.lock(), Instant::now());
        if now >= self.until {
            return now;
        }
        *idle_at = now.max(*idle_at) + cost;
        *idle_at
    }
}

impl SimulatedCpu for Cpu {
    fn schedule_request(&self) -> Instant {
        self.schedule(COST)
    }

    fn schedule_costly_work(&self) {
        self.schedule(SEARCH_COST);
    }

    fn idle_at(&self) -> Instant {
        self.until.min(*self.idle_at.lock())
    }
}

/// Stalls all CPUs under load, and reports a violation if puts still fail long afterwards.
pub(crate) async fn stall_under_load(world: &SharedWorld) {
    // The clients' timeouts assume ordinary disks and links.
    if world.scaled(ATTEMPT_TIMEOUT) > ATTEMPT_TIMEOUT
        || world.plan.settings.link_bytes_per_second > 0
    {
        return;
    }
    let rng = &mut stream(world.plan.execution_seed, "overload");
    let (started, stall) = (Instant::now(), Duration::from_millis(log_uniform(rng, 1_500, 4_000)));
    let checked_from = started + stall + RECOVERY_TIME;
    let until = checked_from + CHECKED_TIME + ATTEMPT_TIMEOUT * ATTEMPTS;
    for process in world.processes() {
        let cpu = Cpu { idle_at: Mutex::new(started + stall), until };
        process.gateway.admission().gate().simulate(Arc::new(cpu));
    }
    let (node, level) = (world.healthy_node(), LEVELS[between(rng, 0, 1) as usize]);
    world.trace.line(|| format!("overload: all CPUs stall for {stall:?} under {level:?} puts"));
    let arrivals = (0..).map(|count| started + ARRIVAL_INTERVAL * count);
    // The load continues while the checked puts retry.
    let arrivals = arrivals.take_while(|at| *at < checked_from + 3 * ATTEMPT_TIMEOUT);
    let puts = arrivals.zip(2 * FIRST_CLIENT..).map(|(at, client)| async move {
        sleep_until(at).await;
        let is_served = put_with_retries(world, node, level, client).await;
        is_served || !(checked_from..checked_from + CHECKED_TIME).contains(&at)
    });
    let failed = join_all(puts).await.into_iter().filter(|is_fine| !is_fine).count();
    if failed > 0 {
        world.report_delay(format!(
            "liveness: {failed} puts failed {RECOVERY_TIME:?} after a stall of {stall:?}, at half of the capacity"
        ));
    }
    sleep_until(until).await;
}

/// Each put has a client of its own, whose ID is `client`.
async fn put_with_retries(world: &SharedWorld, node: usize, level: Level, client: u64) -> bool {
    let (started, first_tried) = (Instant::now(), world.clock(node).now().0);
    for _ in 0..ATTEMPTS {
        let Some(mut process) = world.process(node) else { return true };
        let retry_age_us = Some(started.elapsed().as_micros() as u64);
        let id = v1::RequestId { client, sequence: 1, first_tried, retry_age_us, clock: 0 };
        let put = put_request(DEFAULT_KEYSPACE, PROBE_KEY, 0, level);
        let put = Request::Put(v1::PutRequest { request_id: Some(id), ..put });
        let retry_at = Instant::now() + ATTEMPT_TIMEOUT / 10;
        let served = timeout(ATTEMPT_TIMEOUT, process.serve(put, ATTEMPT_TIMEOUT)).await;
        if matches!(served, Ok(Some(Ok(_)))) {
            return true;
        }
        sleep_until(retry_at).await;
    }
    false
}
