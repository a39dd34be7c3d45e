//! The model of etcd's API: random transactions, watches, leases and compactions on a few keys.
//!
//! Watches of all keys collect the keyspace's log, and compactions stay within the part that has been
//! collected. At the end, `history` replays every call against that log.

mod history;
mod store;
mod watches;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::stream;
use parking_lot::Mutex;
use quorate_etcd::in_process_services;
use quorate_gateway::request::handler::Handler;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, RangeRequest,
};
use quorate_storage::disk::sim::SeededRng;
use quorate_types::prefix_end;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use self::history::{History, Lease, TxnCall};
use self::store::{PREFIX, TxnGenerator, remove_headers};
use super::{FINAL_READ_TIMEOUT, TIMEOUTS, Workload};
use crate::situations::Situation;
use crate::violation::Violation;
use crate::world::SharedWorld;

/// The TTL of all leases: etcd's minimum.
const TTL: Duration = Duration::from_secs(2);
/// The number of calls after the cluster has recovered.
const FINAL_STEPS: usize = 20;
/// Maximum time, on a healthy cluster, for the last leases to expire and the log to be collected.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Why a call has no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Compacted,
    FutureRevision,
    LeaseNotFound,
    /// The call may have taken effect.
    Unknown,
}

/// Where and how a call is sent.
#[derive(Clone, Copy, Debug)]
struct Route {
    at: usize,
    timeout: Duration,
    requires_leader: bool,
}

impl Route {
    fn request<T>(self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        if self.requires_leader {
            request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        }
        request
    }
}

/// The state that the clients of the model share.
pub(super) struct EtcdModel {
    world: SharedWorld,
    history: Mutex<History>,
    watch_tasks: Mutex<Vec<JoinHandle<()>>>,
    /// The last number that was used as a value or a lease ID.
    last_number: AtomicI64,
}

impl EtcdModel {
    pub(super) fn new(world: SharedWorld) -> Arc<EtcdModel> {
        let (history, watch_tasks, last_number) = Default::default();
        Arc::new(EtcdModel { world, history, watch_tasks, last_number })
    }

    /// Makes one random call at a random node.
    pub(super) async fn step(self: &Arc<Self>, rng: &mut SeededRng) {
        let spread_ms = (TIMEOUTS.1 - TIMEOUTS.0).as_millis() as u64;
        let route = Route {
            at: rng.below(self.world.len() as u64) as usize,
            timeout: TIMEOUTS.0 + Duration::from_millis(rng.below(spread_ms)),
            requires_leader: rng.percent(30),
        };
        // Few leases are in use at a time, and each is abandoned once there are newer ones.
        let lease = self.history.lock().leases.keys().nth_back(rng.below(3) as usize).copied();
        match (rng.below(100), lease) {
            (0..15, _) => self.start_watch(route, rng),
            (15..20, _) => self.compact(route, rng).await,
            (20..24, _) | (24..34, None) => self.grant(route).await,
            (24..32, Some(id)) => self.renew(route, id).await,
            (32..34, Some(id)) => self.revoke(route, id).await,
            _ => self.txn(route, lease.filter(|_| rng.percent(40)).unwrap_or(0), rng).await,
        }
    }

    /// Takes a few steps on the recovered cluster, waits for all leased keys to expire, and collects the rest
    /// of the log.
    pub(super) async fn finish(self: &Arc<Self>) {
        let mut rng = SeededRng::new(self.world.plan.execution_seed);
        for _ in 0..FINAL_STEPS {
            self.step(&mut rng).await;
        }
        let watches = std::mem::take(&mut *self.watch_tasks.lock());
        for watch in watches {
            if let Err(error) = watch.await {
                self.report(format!("a watch task failed: {error}"));
            }
        }
        let deadline = Instant::now() + self.world.scaled(FINISH_TIMEOUT);
        let nodes = Vec::from_iter(self.world.healthy_nodes());
        let mut state = None;
        for at in nodes.into_iter().cycle().take_while(|_| Instant::now() < deadline) {
            let timeout = self.world.scaled(FINAL_READ_TIMEOUT);
            let route = Route { at, timeout, requires_leader: false };
            let range_end = prefix_end(PREFIX.as_bytes());
            let all = RangeRequest { key: PREFIX.into(), range_end, ..RangeRequest::default() };
            let read =
                self.call(route, async |it| KvClient::new(it).range(route.request(all)).await);
            state = read.await.ok().map(tonic::Response::into_inner);
            self.collect_log(route).await;
            if let Some(state) = &state
                && state.kvs.iter().all(|row| row.lease == 0)
                && state.header.is_some_and(|it| it.revision < self.history.lock().log_end())
            {
                return;
            }
        }
        if !self.world.exempt_corrupt_node() {
            let end = self.history.lock().log_end();
            self.world.report_stall(format!(
                "etcd: leases remain, or watches stop before {end}: {state:?}"
            ));
        }
    }

    /// Returns the first violation in the history.
    pub(super) fn check(&self) -> Option<Violation> {
        let problem = self.history.lock().check(&self.world).err()?;
        Some(Violation::safety(format!("etcd: {problem}")))
    }

    fn report(&self, problem: String) {
        self.world.report_violation(format!("etcd: {problem}"));
    }

    fn next_number(&self) -> i64 {
        self.last_number.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Runs a call on a node's services. Errors that do not depend on the data must have a cause.
    async fn call<T, F: Future<Output = Result<T, Status>>>(
        &self,
        route: Route,
        send: impl FnOnce(Handler) -> F,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let Some(mut process) = self.world.process(route.at) else {
            tokio::time::sleep(TIMEOUTS.0).await;
            return Err(Failure::Unknown);
        };
        let keyspace = Workload::Etcd.keyspace().to_owned();
        let sent = send(in_process_services(process.gateway.clone(), keyspace));
        let result = process.run_while_alive(sent).await.ok_or(Failure::Unknown)?;
        result.map_err(|status| match status.message() {
            text if text.ends_with("has been compacted") => Failure::Compacted,
            text if text.ends_with("is a future revision") => Failure::FutureRevision,
            text if text.ends_with("lease not found") => Failure::LeaseNotFound,
            _ => {
                self.world.check_status(route.at, started, None, &status);
                Failure::Unknown
            }
        })
    }

    async fn txn(&self, route: Route, lease: i64, rng: &mut SeededRng) {
        let (recent, compacted) = {
            let history = self.history.lock();
            (history.revision, history.compacted)
        };
        let writes = rng.percent(55);
        let serializable = !writes && rng.percent(35);
        let value = self.next_number().to_string().into();
        let request = TxnGenerator { rng, value, lease, recent, writes, serializable }.txn();
        let sent = route.request(request.clone());
        let result = self.call(route, async |it| KvClient::new(it).txn(sent).await).await;
        let mut history = self.history.lock();
        let outcome = match result.map(tonic::Response::into_inner) {
            Ok(mut response) => {
                let revision = response.header.unwrap_or_default().revision;
                history.revision = history.revision.max(revision);
                self.world.reach_if(writes, Situation::WriteAcknowledged);
                remove_headers(&mut response);
                Some((revision, response))
            }
            Err(Failure::Unknown) => None,
            Err(Failure::FutureRevision) if serializable => return,
            Err(Failure::LeaseNotFound) if lease != 0 => return record_end(&mut history, lease),
            Err(Failure::Compacted) if store::may_read_before(&request, history.compacted_max) => {
                return self.world.reach(Situation::EtcdReadCompacted);
            }
            Err(failure) => return self.report(format!("{failure:?} for {request:?}")),
        };
        let (revision_min, compacted_min) = if serializable { (0, 0) } else { (recent, compacted) };
        history.txns.push(TxnCall { request, revision_min, compacted_min, outcome });
    }

    async fn compact(&self, route: Route, rng: &mut SeededRng) {
        let revision = {
            let mut history = self.history.lock();
            let revision = history.log_end() - 1 - rng.below(4) as i64;
            if revision <= history.compacted_max {
                return;
            }
            history.compacted_max = revision;
            revision
        };
        let request = route.request(CompactionRequest { revision, physical: false });
        let result = self.call(route, async |it| KvClient::new(it).compact(request).await).await;
        let mut history = self.history.lock();
        match result {
            Ok(_) => history.compacted = history.compacted.max(revision),
            Err(Failure::Unknown) => {}
            Err(Failure::Compacted) if history.compacted_max > revision => {}
            Err(failure) => self.report(format!("{failure:?} for a compaction at {revision}")),
        }
    }

    async fn grant(&self, route: Route) {
        let (id, alive_until) = (self.next_number(), Instant::now() + TTL);
        let request = route.request(LeaseGrantRequest { id, ttl: TTL.as_secs() as i64 });
        if self
            .call(route, async |it| LeaseClient::new(it).lease_grant(request).await)
            .await
            .is_ok()
        {
            let lease = Lease { alive_until, may_be_revoked: false, ended: None };
            self.history.lock().leases.insert(id, lease);
        }
    }

    async fn renew(&self, route: Route, id: i64) {
        let started = Instant::now();
        let request = route.request(stream::iter([LeaseKeepAliveRequest { id }]));
        let renewal = self.call(route, async |services| {
            LeaseClient::new(services).lease_keep_alive(request).await?.into_inner().message().await
        });
        let Ok(Ok(Some(response))) = timeout(route.timeout, renewal).await else {
            return;
        };
        let mut history = self.history.lock();
        if response.ttl == 0 {
            return record_end(&mut history, id);
        }
        let lease = history.leases.get_mut(&id).expect("the lease was granted");
        lease.alive_until = lease.alive_until.max(started + TTL);
        if lease.ended.is_some_and(|ended| ended < started) {
            self.report(format!("lease {id} was renewed after it had ended"));
        }
    }

    async fn revoke(&self, route: Route, id: i64) {
        self.history.lock().leases.entry(id).and_modify(|it| it.may_be_revoked = true);
        let request = route.request(LeaseRevokeRequest { id });
        let result = self.call(route, async |it| LeaseClient::new(it).lease_revoke(request).await);
        if matches!(result.await, Ok(_) | Err(Failure::LeaseNotFound)) {
            record_end(&mut self.history.lock(), id);
        }
    }
}

fn record_end(history: &mut History, lease: i64) {
    history.leases.entry(lease).and_modify(|it| it.ended = it.ended.or(Some(Instant::now())));
}
