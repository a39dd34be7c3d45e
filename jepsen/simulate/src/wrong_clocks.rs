//! Clock errors of minutes to decades, and the check that they leave no damage once they are corrected.

use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use tokio::time::{Instant, sleep};

use crate::draws::stream;
use crate::faults::{Fault, ScheduledFault};
use crate::final_checks::RECOVERY_TIMEOUT;
use crate::plan::{Family, one_of};
use crate::request::{Level, PROBE_KEY, get_request, put_request};
use crate::schedule::Schedule;
use crate::workload::Workload;
use crate::world::{DEFAULT_KEYSPACE, World};

const NODES_MAX: u64 = 7;
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 1_440 * MINUTE_MS;
const ERRORS_MS: [i64; 6] =
    [MINUTE_MS, DAY_MS, 365 * DAY_MS, 3_650 * DAY_MS, -DAY_MS, -18_000 * DAY_MS];
/// Other clock faults move revisions by less than this.
const SMALL_LEAD_MAX: Duration = Duration::from_secs(10);
const RESTART_DELAY: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const TTL: Duration = Duration::from_secs(2);

/// In some seeds, adds one large error. It affects one node or all, while they run or when they start.
pub(crate) fn add(schedule: &mut Schedule, workloads: &[Workload]) {
    let rng = &mut stream(schedule.seed, "wrong clocks");
    if !schedule.enables(rng, &[(Family::Clocks, 70), (Family::All, 15)]) {
        return;
    }
    let (at, duration) = (schedule.start(rng, 50), schedule.duration(rng, 1_000));
    let (node, mut error_ms) = (rng.below(NODES_MAX), one_of(rng, &ERRORS_MS));
    let (is_everywhere, is_at_start) = (rng.percent(50), rng.percent(50));
    if is_everywhere && workloads.contains(&Workload::Watches) {
        // Its last watchers read the whole history, which rightly ends when all clocks pass it.
        error_ms = error_ms.min(MINUTE_MS);
    }
    for node in if is_everywhere { 0..NODES_MAX } else { node..node + 1 } {
        schedule.push(at, duration, Fault::ClockSkew(node, error_ms));
        if is_at_start {
            schedule.push(at, RESTART_DELAY, Fault::Kill(node));
        }
    }
    if is_at_start && !is_everywhere {
        // Of three nodes, only one is left to contradict the wrong clock.
        schedule.push(at, duration, Fault::Kill(node + 1));
    }
}

impl World {
    /// Whether the plan sets several clocks far ahead. The nodes must then take that time for the true one.
    fn may_follow_wrong_clocks(&self) -> bool {
        let is_ahead = |it: &&ScheduledFault| matches!(it.fault, Fault::ClockSkew(_, MINUTE_MS..));
        self.plan.faults.iter().filter(is_ahead).count() > 1
    }

    /// Checks a healed cluster whose clocks were out of bounds. The error is a violation of progress.
    pub(crate) async fn check_corrected_clocks(&self) -> Result<(), String> {
        if self.truth.lock().are_clocks_in_bounds() {
            return Ok(());
        }
        let processes = self.healthy_nodes().filter_map(|at| self.process(at));
        let lead = processes.map(|it| it.raft.expiry_clock().lead).max().unwrap_or_default();
        if lead > SMALL_LEAD_MAX && !self.may_follow_wrong_clocks() {
            self.report_violation(format!(
                "corrected clocks: one wrong clock moved revisions ahead by {lead:?}"
            ));
        }
        let workloads = self.plan.workloads.iter();
        let with_log = workloads.filter(|it| it.mode() != "eventual" && **it != Workload::Etcd);
        let others = with_log.map(|it| v1::KeyspaceInterval {
            keyspace: it.keyspace().to_owned(),
            ..v1::KeyspaceInterval::default()
        });
        let snapshot = v1::ScanRequest {
            keyspace: DEFAULT_KEYSPACE.to_owned(),
            snapshot_with: others.collect(),
            limit: 1,
            ..v1::ScanRequest::default()
        };
        self.serve_with_retries(Request::Scan(snapshot)).await?;
        self.check_expiry().await
    }

    async fn check_expiry(&self) -> Result<(), String> {
        let started = Instant::now();
        let put = v1::PutRequest {
            ttl_ms: TTL.as_millis() as u64,
            ..put_request(DEFAULT_KEYSPACE, PROBE_KEY, 0, Level::Linearizable)
        };
        self.serve_with_retries(Request::Put(put)).await?;
        let deadline = Instant::now() + TTL + SMALL_LEAD_MAX;
        let get = Request::Get(get_request(DEFAULT_KEYSPACE, PROBE_KEY, Level::Linearizable));
        while matches!(self.serve_with_retries(get.clone()).await?, Response::Get(got) if got.found)
        {
            if Instant::now() > deadline {
                return Err(format!("a TTL of {TTL:?} does not expire"));
            }
            sleep(POLL_INTERVAL).await;
        }
        let lived = started.elapsed();
        if lived + POLL_INTERVAL < TTL {
            self.report_violation(format!(
                "corrected clocks: a TTL of {TTL:?} expired after {lived:?}"
            ));
        }
        Ok(())
    }

    async fn serve_with_retries(&self, request: Request) -> Result<Response, String> {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            match self
                .serve(self.healthy_node(), self.scaled(REQUEST_TIMEOUT), request.clone())
                .await
            {
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                result => return result.map_err(|failure| failure.message),
            }
        }
    }
}
