//! The cluster of one run, with its current disruption, and the tasks that must end before it does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Admin, Client};
use quorate_proto::etcd::etcdserverpb::RangeRequest;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_types::{Api, KeyspaceOptions, Mode};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;

use super::call::Call;
use super::http2::channel;
use crate::cluster::{Cluster, POLL_INTERVAL, READY_KEY};
use crate::error::LabError;
use crate::hosts::Link;

/// The keyspace that nodes serve to etcd's clients by default.
pub(super) const ETCD_KEYSPACE: &str = "etcd";
/// The timeout of the lab's own requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to look up the primaries of a key, which delays a request of the application.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum time for a new cluster to enable all features, and to name its leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A fault of the cluster.
#[derive(Clone, Debug)]
pub(super) enum Disruption {
    /// These nodes are partitioned from the others.
    Isolate(Vec<usize>),
    Kill(usize),
    Pause(usize),
}

#[derive(Default)]
struct State {
    /// The disruption, and when it is due to end.
    current: Option<(Disruption, Instant)>,
    last_started: Option<Instant>,
    last_ended: Option<Instant>,
    error: Option<LabError>,
}

/// A cluster that has at most one disruption at a time.
pub(super) struct Testbed {
    pub(super) cluster: Cluster,
    /// The leader of the keyspace `default` at the start. It gets all requests that no fault redirects.
    pub(super) leader: usize,
    /// The other replicas of that keyspace.
    pub(super) followers: Vec<usize>,
    pub(super) started: Instant,
    admin: Admin,
    state: tokio::sync::Mutex<State>,
    earliest_healing: Mutex<Instant>,
    /// `None` once the run is over.
    tasks: Mutex<Option<JoinSet<()>>>,
    are_requests_released: watch::Sender<bool>,
}

/// Empties the keyspace `default`, and creates that of etcd's clients.
async fn prepare_keyspaces(cluster: &Cluster) -> Result<(), LabError> {
    let client = cluster.client(&cluster.endpoints(), "default", READY_TIMEOUT)?;
    client.delete(READY_KEY).await.map_err(LabError::Prepare)?;
    let options =
        KeyspaceOptions { mode: Mode::Strong, api: Api::Etcd, ..KeyspaceOptions::default() };
    let deadline = Instant::now() + READY_TIMEOUT;
    for address in cluster.etcd_addresses() {
        let mut etcd = KvClient::new(channel(*address));
        while let Err(status) =
            etcd.range(RangeRequest { key: READY_KEY.into(), ..RangeRequest::default() }).await
        {
            // The read shows whether this has worked, now or earlier.
            let created = client.admin().create_keyspace(ETCD_KEYSPACE, &options).await;
            if Instant::now() >= deadline {
                let problem =
                    created.err().map_or(status.to_string(), |error| format!("{status}; {error}"));
                return Err(LabError::NotReady {
                    waited_seconds: READY_TIMEOUT.as_secs(),
                    problem,
                });
            }
            sleep(POLL_INTERVAL / 4).await;
        }
    }
    Ok(())
}

impl Testbed {
    /// Waits until a new cluster is ready for an application.
    pub(super) async fn prepare(cluster: Cluster) -> Result<Arc<Self>, LabError> {
        let admin = cluster.client(&cluster.endpoints(), "default", REQUEST_TIMEOUT)?.admin();
        let deadline = Instant::now() + READY_TIMEOUT;
        let range = loop {
            let ranges = async {
                admin.finish_upgrade().await?;
                admin.ranges("default", false).await
            };
            let problem = match ranges.await.map(|ranges| ranges.into_iter().next()) {
                Ok(Some(range)) if range.leader != 0 => break range,
                Ok(_) => "no leader is known".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= deadline {
                return Err(LabError::NotReady {
                    waited_seconds: READY_TIMEOUT.as_secs(),
                    problem,
                });
            }
            sleep(POLL_INTERVAL / 4).await;
        };
        prepare_keyspaces(&cluster).await?;
        let replicas = range.replicas.iter().filter(|it| it.node != range.leader);
        Ok(Arc::new(Self {
            cluster,
            leader: range.leader as usize,
            followers: replicas.map(|it| it.node as usize).collect(),
            started: Instant::now(),
            admin,
            state: tokio::sync::Mutex::default(),
            earliest_healing: Mutex::new(Instant::now()),
            tasks: Mutex::new(Some(JoinSet::new())),
            are_requests_released: watch::Sender::new(false),
        }))
    }

    /// A client of all nodes, which bypasses the proxy.
    pub(super) fn client(&self, keyspace: &str) -> Result<Client, LabError> {
        self.cluster.client(&self.cluster.endpoints(), keyspace, REQUEST_TIMEOUT)
    }

    /// The primaries of a call's key: its leader, and then the others in ascending order. Those of the keyspace
    /// `default` if the key is invalid, or no node responds in time. Never empty.
    pub(super) async fn primaries(&self, call: &Call) -> Vec<usize> {
        let key = Some(Bytes::copy_from_slice(call.key())).filter(|key| !key.is_empty());
        let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, self.admin.explain(call.keyspace(), key));
        let mut holders = lookup.await.ok().and_then(Result::ok).unwrap_or_default().holders;
        holders.retain(|it| it.primary);
        holders.sort_by_key(|it| (!it.leader, it.node));
        if holders.is_empty() {
            return [&[self.leader], &self.followers[..]].concat();
        }
        holders.iter().map(|it| it.node as usize).collect()
    }

    /// A connection to a node's port for etcd's clients, which bypasses the proxy.
    pub(super) fn etcd_channel(&self, node: usize) -> Channel {
        channel(self.cluster.etcd_addresses()[node - 1])
    }

    /// Runs a task until [`Testbed::close`] at most.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = &mut *self.tasks.lock().expect("lock is not poisoned") {
            while tasks.try_join_next().is_some() {}
            tasks.spawn(task);
        }
    }

    /// Delays a request until `deadline`. Returns false as soon as all requests are released.
    pub(super) async fn hold_until(&self, deadline: Instant) -> bool {
        let mut are_released = self.are_requests_released.subscribe();
        tokio::select! {
            () = sleep_until(deadline) => true,
            _ = are_released.wait_for(|are_released| *are_released) => false,
        }
    }

    /// Lets all delayed requests proceed.
    pub(super) fn release_requests(&self) {
        self.are_requests_released.send_replace(true);
    }

    pub(super) async fn disruption(&self) -> Option<Disruption> {
        self.state.lock().await.current.as_ref().map(|(disruption, _)| disruption.clone())
    }

    /// The time since the last disruption ended. Zero during one, and unlimited before the first.
    pub(super) async fn healthy_for(&self) -> Duration {
        match &*self.state.lock().await {
            State { current: Some(_), .. } => Duration::ZERO,
            State { last_ended, .. } => last_ended.map_or(Duration::MAX, |at| at.elapsed()),
        }
    }

    /// Lets the disruption last for `duration` from now, unless it is older than `age_max`. Returns whether it does.
    pub(super) async fn prolong(&self, duration: Duration, age_max: Duration) -> bool {
        let state = &mut *self.state.lock().await;
        let is_young = state.last_started.is_some_and(|at| at.elapsed() < age_max);
        let current = state.current.as_mut().filter(|_| is_young);
        current.map(|(_, end)| *end = Instant::now() + duration).is_some()
    }

    /// Waits at most `timeout` until a node has applied what the other replicas of a keyspace have. Returns whether it has.
    pub(super) async fn wait_for_catch_up(
        &self,
        node: usize,
        keyspace: &str,
        timeout: Duration,
    ) -> bool {
        let Ok(admin) = self.client(keyspace).map(|client| client.admin()) else { return false };
        let mut wanted = BTreeMap::new();
        let wait = async {
            loop {
                let ranges = admin.ranges(keyspace, false).await.unwrap_or_default();
                let mut is_done = true;
                for range in &ranges {
                    let latest = range.replicas.iter().map(|it| it.applied.max(it.committed)).max();
                    let wanted = *wanted.entry(range.id).or_insert(latest.unwrap_or_default());
                    let mut own = range.replicas.iter().filter(|it| it.node == node as u64);
                    let are_reachable = range.replicas.iter().all(|it| it.role != "unreachable");
                    is_done &=
                        range.leader != 0 && are_reachable && own.all(|it| it.applied >= wanted);
                }
                if is_done {
                    return;
                }
                sleep(POLL_INTERVAL / 4).await;
            }
        };
        tokio::time::timeout(timeout, wait).await.is_ok()
    }

    /// Starts a disruption that ends after `duration`, unless one is in effect.
    pub(super) async fn disrupt(&self, disruption: Disruption, duration: Duration) {
        let state = &mut *self.state.lock().await;
        if state.current.is_some() {
            return;
        }
        let cluster = &self.cluster;
        let result = match &disruption {
            Disruption::Isolate(side) => cluster.block_links(0, self.links_of(side)).await,
            Disruption::Kill(node) => cluster.node(*node).await.kill().await.map(drop),
            Disruption::Pause(node) => cluster.node(*node).await.pause().map(drop),
        };
        state.error = state.error.take().or(result.err());
        state.last_started = Some(Instant::now());
        state.current = Some((disruption, Instant::now() + duration));
    }

    fn links_of(&self, side: &[usize]) -> BTreeSet<Link> {
        let nodes = self.cluster.ids();
        let links =
            nodes.iter().flat_map(|from| nodes.iter().map(|to| Link { from: *from, to: *to }));
        links.filter(|link| side.contains(&link.from) != side.contains(&link.to)).collect()
    }

    /// Makes [`Testbed::heal`] wait until `delay` from now.
    pub(super) fn delay_healing(&self, delay: Duration) {
        *self.earliest_healing.lock().expect("lock is not poisoned") = Instant::now() + delay;
    }

    /// Ends the disruption. Returns whether there was one.
    pub(super) async fn heal(&self) -> bool {
        let earliest = *self.earliest_healing.lock().expect("lock is not poisoned");
        sleep_until(earliest).await;
        self.heal_if(|_| true).await
    }

    async fn heal_if(&self, is_due: impl FnOnce(Instant) -> bool) -> bool {
        let state = &mut *self.state.lock().await;
        let Some((disruption, _)) = state.current.take_if(|(_, end)| is_due(*end)) else {
            return false;
        };
        let result = match disruption {
            Disruption::Isolate(_) => self.cluster.block_links(0, BTreeSet::new()).await,
            Disruption::Kill(node) => self.cluster.start_node(node).await,
            Disruption::Pause(node) => self.cluster.node(node).await.resume(),
        };
        state.error = state.error.take().or(result.err());
        state.last_ended = Some(Instant::now());
        true
    }

    /// Ends each disruption when it is due. Never returns.
    pub(super) async fn end_disruptions(self: Arc<Self>) {
        loop {
            sleep(EXPIRY_POLL_INTERVAL).await;
            self.heal_if(|end| Instant::now() >= end).await;
        }
    }

    /// Stops all tasks and nodes.
    ///
    /// # Errors
    ///
    /// A disruption failed to start or to end, or a node has crashed.
    pub(super) async fn close(&self) -> Result<(), LabError> {
        let tasks = self.tasks.lock().expect("lock is not poisoned").take();
        tasks.unwrap_or_default().shutdown().await;
        let crashes = self.cluster.crashes().await;
        self.cluster.close().await;
        if !crashes.is_empty() {
            let hint = "this is a bug in Quorate, unless another program killed the process";
            return Err(LabError::refused(crashes.join("; "), hint));
        }
        self.state.lock().await.error.take().map_or(Ok(()), Err)
    }
}
