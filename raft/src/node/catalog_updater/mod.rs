//! Changes the catalog by compare-and-set in the meta range: the requesting side and the meta leader's side.

mod version;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{CATALOG_KEY, CatalogError, CatalogView};
use quorate_cluster::transport::{Calls, NODE};
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, version_of};
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, Conditional, Write, command};
use quorate_proto::v1::Expect;
use quorate_proto::v1::expect::State;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, boxed_future};
use tokio::time::Instant;

use crate::group::{Group, ProposeError};
use crate::machine::ApplyOutcome;
use crate::node::RaftNodeOptions;
use crate::node::catalog::CatalogStore;
use crate::node::groups::Groups;
use crate::node::peers::Peers;

/// Timeout for one catalog update attempt on a low-latency network.
pub(crate) const UPDATE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay before a failed update is repeated.
pub(crate) const UPDATE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum attempts to fetch the latest catalog before rejecting a change based on an older copy.
const FETCH_ATTEMPTS_MAX: usize = 6;

/// Why the catalog was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The change was rejected. No effect.
    #[error(transparent)]
    Refused(#[from] CatalogError),
    /// The meta range did not respond in time. The change may or may not have been made.
    #[error("the meta range did not respond in time")]
    TimedOut,
}

/// The result of asking one node to update the catalog.
enum UpdateOutcome {
    Done,
    /// The update conflicted with another. Contains the current catalog.
    Conflict(Box<wire::Catalog>),
    /// Retry, at the given node if the leader is known.
    Redirect(Option<NodeId>),
}

/// Reads and writes the catalog on the meta leader, which may be this node.
pub(crate) struct CatalogUpdater {
    node: NodeId,
    options: Arc<RaftNodeOptions>,
    calls: Arc<Calls>,
    groups: Arc<Groups>,
    catalog: Arc<CatalogStore>,
    peers: Arc<Peers>,
    /// The number of attempts at nodes that were not connected, over all updates.
    blind_attempts: AtomicUsize,
    /// When the last successful refresh began. Locked during a refresh.
    refreshed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl CatalogUpdater {
    pub(crate) fn new(
        options: Arc<RaftNodeOptions>,
        calls: Arc<Calls>,
        groups: Arc<Groups>,
        catalog: Arc<CatalogStore>,
        peers: Arc<Peers>,
    ) -> CatalogUpdater {
        CatalogUpdater {
            node: NodeId(options.node.id),
            options,
            calls,
            groups,
            catalog,
            peers,
            blind_attempts: AtomicUsize::new(0),
            refreshed_at: tokio::sync::Mutex::default(),
        }
    }

    /// See [`crate::RaftNode::update_catalog`].
    pub(crate) async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.retry_update(deadline, &change).await
    }

    /// Like `update_catalog`, for background work, which has no deadline and is repeated if it fails.
    pub(crate) async fn try_change(
        &self,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.retry_update(Instant::now() + self.attempt_timeout(), &change).await
    }

    /// The body of `update_catalog`. It is not generic, so that it is compiled only once.
    #[boxed_future]
    async fn retry_update(
        &self,
        deadline: Instant,
        change: &(dyn Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync),
    ) -> Result<Arc<CatalogView>, UpdateError> {
        let mut base = self.catalog.borrow().wire().clone();
        let mut hint = None;
        let mut attempt = 0;
        while Instant::now() < deadline {
            let next = match change(&base) {
                Ok(next) => next,
                // The local copy may be stale, so fetch the latest catalog before rejecting.
                Err(error) => match self.fetch_latest_catalog(hint, attempt, deadline).await {
                    Some(newest) if newest.epoch > base.epoch => {
                        base = newest;
                        continue;
                    }
                    _ => return Err(error.into()),
                },
            };
            let to = hint.take().or_else(|| self.meta_candidate(attempt));
            attempt += 1;
            match self.try_update(to, base.epoch, &next).await {
                UpdateOutcome::Done => return self.await_epoch(next.epoch, deadline).await,
                UpdateOutcome::Conflict(current) => base = *current,
                UpdateOutcome::Redirect(next_node) => {
                    hint = next_node;
                    tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
                }
            }
        }
        Err(UpdateError::TimedOut)
    }

    /// Adopts the latest catalog, and returns whether it could. See [`crate::RaftNode::confirmed_catalog`].
    #[boxed_future]
    pub(crate) async fn refresh(&self, deadline: Instant) -> bool {
        let called_at = Instant::now();
        let refreshed = async {
            let mut refreshed_at = self.refreshed_at.lock().await;
            while refreshed_at.is_none_or(|at| at <= called_at) {
                let started = Instant::now();
                if let Some(newest) = self.fetch_latest_catalog(None, 0, deadline).await {
                    if newest.epoch > self.catalog.current().epoch() {
                        self.catalog.adopt(newest);
                    }
                    *refreshed_at = Some(started);
                    break;
                }
                if !self.reaches_meta_majority() {
                    return false;
                }
                tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
            }
            true
        };
        let cut_off = async {
            tokio::time::sleep(self.attempt_timeout()).await;
            while self.reaches_meta_majority() {
                tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            is_refreshed = refreshed => is_refreshed,
            _ = tokio::time::timeout_at(deadline, cut_off) => false,
        }
    }

    fn reaches_meta_majority(&self) -> bool {
        let voters = self.catalog.current().meta_voters();
        voters.iter().filter(|it| self.peers.is_connected_to(**it)).count() * 2 > voters.len()
    }

    /// Fetches the latest catalog by sending an update that always conflicts. Follows leader hints, because a
    /// joining node knows only addresses and may first reach a node that is not the leader.
    #[boxed_future]
    pub(crate) async fn fetch_latest_catalog(
        &self,
        mut hint: Option<NodeId>,
        attempt: usize,
        deadline: Instant,
    ) -> Option<wire::Catalog> {
        let introduction =
            wire::Catalog { nodes: vec![self.options.node.clone()], ..wire::Catalog::default() };
        for attempt in (attempt..).take(FETCH_ATTEMPTS_MAX) {
            let to = hint.take().or_else(|| self.meta_candidate(attempt));
            // This epoch never exists, so the update always conflicts.
            match self.try_update(to, u64::MAX, &introduction).await {
                UpdateOutcome::Conflict(current) => return Some(*current),
                UpdateOutcome::Done => return None,
                UpdateOutcome::Redirect(next_node) => hint = next_node,
            }
            if Instant::now() >= deadline {
                return None;
            }
            if hint.is_none() {
                tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
            }
        }
        None
    }

    /// The meta leader if it is known and connected, otherwise another node to try. Any member learns a moved node's
    /// address from its request, and then sends it the current catalog.
    fn meta_candidate(&self, attempt: usize) -> Option<NodeId> {
        let leader = self.groups.get(RangeId::META).and_then(|g| g.leader());
        if let Some(leader) = leader.filter(|leader| self.peers.is_connected_to(*leader)) {
            return Some(leader);
        }
        let mut known: Vec<NodeId> = self.options.meta_voters();
        known.extend(self.options.join.iter().map(|(id, _)| *id));
        known.extend(self.catalog.borrow().nodes().iter().map(|n| n.id));
        known.retain(|id| *id != self.node);
        // A silent node uses up an update's timeout. So connected nodes come first, and the others take turns across
        // updates: a joining node is connected to none.
        let index = attempt.checked_rem(known.len())?;
        let (connected, others): (Vec<_>, Vec<_>) =
            known.into_iter().partition(|id| self.peers.is_connected_to(*id));
        let next_other =
            || others[self.blind_attempts.fetch_add(1, Ordering::Relaxed) % others.len()];
        Some(connected.get(index).copied().unwrap_or_else(next_other))
    }

    async fn try_update(
        &self,
        to: Option<NodeId>,
        expected_epoch: u64,
        next: &wire::Catalog,
    ) -> UpdateOutcome {
        let Some(to) = to else {
            return UpdateOutcome::Redirect(None);
        };
        let update = wire::CatalogUpdate {
            expected_epoch,
            next: Some(next.clone()),
            version: CLUSTER_VERSION.0,
        };
        let response = if to == self.node {
            self.serve_update(update).await
        } else {
            match self.calls.request(to, NODE, update, self.attempt_timeout()).await {
                Ok(response) => response,
                Err(_) => return UpdateOutcome::Redirect(None),
            }
        };
        self.peers.try_addresses(&response.moved);
        match response {
            wire::CatalogUpdated { done: true, .. } => UpdateOutcome::Done,
            wire::CatalogUpdated { current: Some(current), .. } => {
                UpdateOutcome::Conflict(Box::new(current))
            }
            wire::CatalogUpdated { leader_hint, .. } => {
                UpdateOutcome::Redirect((leader_hint != 0).then_some(NodeId(leader_hint)))
            }
        }
    }

    /// The timeout of one attempt. It allows for slow disks, because the retry of an update that was committed after
    /// its timeout conflicts with that update.
    fn attempt_timeout(&self) -> Duration {
        let view = self.catalog.current();
        let disk_margin = self.peers.disk_margin(view.replicas(RangeId::META));
        self.peers.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT) + disk_margin
    }

    async fn await_epoch(
        &self,
        epoch: u64,
        deadline: Instant,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        let mut watch = self.catalog.subscribe();
        let reached = watch.wait_for(|c| c.epoch() >= epoch);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(catalog)) => Ok(catalog.clone()),
            Ok(Err(_)) | Err(_) => Err(UpdateError::TimedOut),
        }
    }

    /// Executes a catalog update on the meta leader.
    pub(crate) async fn serve_update(&self, update: wire::CatalogUpdate) -> wire::CatalogUpdated {
        let redirect = |hint: Option<NodeId>| wire::CatalogUpdated {
            leader_hint: hint.map_or(0, |n| n.0),
            moved: self.peers.unregistered_addresses(),
            ..Default::default()
        };
        let Some(meta) = self.groups.get(RangeId::META) else {
            return redirect(None);
        };
        if !meta.is_leader() {
            return redirect(meta.leader());
        }
        let deadline = Instant::now() + self.attempt_timeout();
        if meta.read_barrier(deadline).await.is_err() {
            return redirect(meta.leader());
        }
        let Ok((current, expect)) = stored_catalog(&meta) else {
            return redirect(None);
        };
        let is_blind = is_planted(Bug::BlindCatalog) && update.expected_epoch < current.epoch;
        let Some(next) = update.next.filter(|_| current.epoch == update.expected_epoch || is_blind)
        else {
            return wire::CatalogUpdated { current: Some(current), ..Default::default() };
        };
        // An older binary may have dropped fields that it does not know.
        let (version, needed) = (ClusterVersion(update.version), version_of(&current));
        if version < needed {
            let problem = format!(
                "the change comes from a binary of version {version}; the cluster is at version {needed}"
            );
            tracing::warn!(problem, "refused to change the catalog");
            return wire::CatalogUpdated { problem, ..Default::default() };
        }
        match meta.propose(replace_catalog(&next, expect), deadline).await {
            Ok(proposed) => match proposed.applied.outcome {
                ApplyOutcome::Compared { succeeded: true, .. } => {
                    wire::CatalogUpdated { done: true, ..Default::default() }
                }
                _ => redirect(Some(self.node)),
            },
            Err(ProposeError::NotLeader { hint }) => redirect(hint),
            Err(_) => redirect(None),
        }
    }
}

/// Reads the catalog from the meta range, with the precondition for replacing it by compare-and-set.
fn stored_catalog(meta: &Group) -> Result<(wire::Catalog, State), ()> {
    match meta.table().get(CATALOG_KEY) {
        Ok(Some(version)) => {
            let catalog = wire::Catalog::decode(version.value).map_err(drop)?;
            Ok((catalog, State::Revision(version.revision)))
        }
        Ok(None) => Ok((wire::Catalog::default(), State::Absent(true))),
        Err(_) => Err(()),
    }
}

fn replace_catalog(next: &wire::Catalog, expect: State) -> Command {
    let write = Write {
        key: Bytes::from_static(CATALOG_KEY),
        value: next.encode_to_vec().into(),
        ..Write::default()
    };
    let conditional = Conditional {
        amendments: Vec::new(),
        write: Some(write),
        expect: Some(Expect { state: Some(expect) }),
        delete: false,
        siblings: Vec::new(),
    };
    let operation = Some(command::Operation::Conditional(conditional));
    Command { operation, ..Command::default() }
}
