//! Reconciles a node's catalog copy, groups and peers with the catalog, and implements catalog updates.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{self, CATALOG_KEY, CatalogError, CatalogView, KeyspaceView};
use quorate_cluster::moves::MOVES_VERSION;
use quorate_cluster::transport::NODE;
use quorate_cluster::version::{
    CLUSTER_VERSION, ClusterVersion, ENGINE_FORMAT_2_VERSION, HISTORY_QUOTAS_VERSION,
    set_bootstrap_version, too_old_to_join, version_of,
};
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, Conditional, PrefixLimits, RangeOptions, Write, command};
use quorate_proto::v1::{Expect, expect::State};
use quorate_storage::disk::run_in_background;
use quorate_types::config_keys::{config_folders, history_quota};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, PrefixQuota, RangeId, boxed_future, chain, encode_key};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::group::new_quotas::if_limited;
use crate::group::{Group, ProposeError};
use crate::machine::ApplyOutcome;
use crate::machine::dedup::WINDOW_RESULTS_DEFAULT;
use crate::node::disks::is_other_cluster;
use crate::node::rebalance::dead_nodes::Downtimes;
use crate::node::rebalance::range_costs::Surveys;
use crate::node::{Inner, RaftNode, StartError, checksummed_file};

pub(crate) const COPY_FILE: &str = "catalog.copy";
/// Timeout for one catalog update attempt on a low-latency network.
pub(crate) const UPDATE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
const UPDATE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Maximum attempts to fetch the latest catalog before rejecting a change based on an older copy.
const FETCH_ATTEMPTS_MAX: usize = 6;
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(200);
const OPTIONS_TIMEOUT: Duration = Duration::from_secs(2);
/// Name of the setting for how many results the deduplication window keeps per client.
pub const SETTING_WINDOW: &str = "window-results";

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

impl RaftNode {
    /// Updates the catalog by compare-and-set. `change` computes the next catalog from the current one, and
    /// is called again after a conflict. Returns once this node has the new catalog.
    pub async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.inner.update_catalog(deadline, change).await
    }
}

/// When each periodic scan of all ranges last ran. These scans are slow if there are many ranges.
struct LastChecks {
    voters: Instant,
    leaders: Instant,
    moves: Instant,
    merges: Instant,
    load: Instant,
    surveys: Surveys,
    downtimes: Downtimes,
}

impl Default for LastChecks {
    fn default() -> LastChecks {
        let now = Instant::now();
        LastChecks {
            voters: now,
            leaders: now,
            moves: now,
            merges: now,
            load: now,
            surveys: Surveys::default(),
            downtimes: Downtimes::default(),
        }
    }
}

/// The result of asking one node to update the catalog.
enum UpdateOutcome {
    Done,
    /// The update conflicted with another. Contains the current catalog.
    Conflict(Box<wire::Catalog>),
    /// Retry, at the given node if the leader is known.
    Redirect(Option<NodeId>),
}

impl Inner {
    pub(crate) async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.retry_update(deadline, &change).await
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

    /// Fetches the latest catalog by sending an update that always conflicts. Follows leader hints, because a
    /// joining node knows only addresses and may first reach a node that is not the leader.
    #[boxed_future]
    pub(crate) async fn fetch_latest_catalog(
        &self,
        mut hint: Option<NodeId>,
        attempt: usize,
        deadline: Instant,
    ) -> Option<wire::Catalog> {
        let introduction = wire::Catalog {
            nodes: vec![self.options.node.clone()],
            ..wire::Catalog::default()
        };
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

    /// The meta leader if it is known, otherwise another node to try.
    fn meta_candidate(&self, attempt: usize) -> Option<NodeId> {
        if let Some(leader) = self.group(RangeId::META).and_then(|g| g.leader()) {
            return Some(leader);
        }
        let mut known: Vec<NodeId> = self.meta_voters();
        known.extend(self.options.join.iter().map(|(id, _)| *id));
        known.extend(self.catalog.borrow().nodes().iter().map(|n| n.id));
        known.retain(|id| *id != self.node || self.group(RangeId::META).is_some());
        // Try reachable nodes first: a partitioned one would use up the timeout of every new update.
        known.sort_by_key(|id| !self.is_connected_to(*id));
        (!known.is_empty()).then(|| known[attempt % known.len()])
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
            let timeout = self.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
            match self.calls.request(to, NODE, update, timeout).await {
                Ok(response) => response,
                Err(_) => return UpdateOutcome::Redirect(None),
            }
        };
        match response {
            wire::CatalogUpdated { done: true, .. } => UpdateOutcome::Done,
            wire::CatalogUpdated {
                current: Some(current),
                ..
            } => UpdateOutcome::Conflict(Box::new(current)),
            wire::CatalogUpdated { leader_hint, .. } => {
                UpdateOutcome::Redirect((leader_hint != 0).then_some(NodeId(leader_hint)))
            }
        }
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

    /// Learns a new or moved node's address from the catalog update that it sends, because responses use
    /// outgoing connections. Removed nodes are ignored.
    pub(crate) fn learn_peer_address(&self, from: NodeId, update: &wire::CatalogUpdate) {
        let catalog = self.catalog.borrow();
        let removed = catalog.node(from).is_some_and(|node| node.removed);
        let nodes = update.next.iter().flat_map(|next| &next.nodes);
        let announced = nodes.filter(|node| NodeId(node.id) == from).last();
        let is_dialable =
            |node: &&wire::CatalogNode| !node.removed && can_be_dialled(&node.endpoint);
        if let Some(node) = announced.filter(is_dialable).filter(|_| !removed) {
            self.env.transport.set_peer(from, &node.endpoint);
        }
        // A node that joins through a single address needs the catalog to find the meta leader. If this
        // message is lost, its next attempt triggers another.
        let epoch = update.next.as_ref().map_or(0, |next| next.epoch);
        drop(catalog);
        if !removed && epoch == 0 {
            self.send_catalog(from, &wire::CatalogRequest { epoch });
        }
    }

    /// Sends the catalog to a node that was removed while it was down, so that it closes its replicas.
    pub(crate) fn notify_if_removed(&self, from: NodeId, epoch: u64) {
        let view = self.catalog.borrow().clone();
        if let Some(node) = view
            .node(from)
            .filter(|n| n.removed && epoch < view.epoch())
        {
            self.env.transport.set_peer(from, &node.endpoint);
            self.send_catalog(from, &wire::CatalogRequest { epoch });
        }
    }

    /// Executes a catalog update on the meta leader.
    pub(crate) async fn serve_update(&self, update: wire::CatalogUpdate) -> wire::CatalogUpdated {
        let redirect = |hint: Option<NodeId>| wire::CatalogUpdated {
            leader_hint: hint.map_or(0, |n| n.0),
            ..Default::default()
        };
        let Some(meta) = self.group(RangeId::META) else {
            return redirect(None);
        };
        if !meta.is_leader() {
            return redirect(meta.leader());
        }
        let deadline = Instant::now() + self.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        if meta.read_barrier(deadline).await.is_err() {
            return redirect(meta.leader());
        }
        let Ok((current, expect)) = stored_catalog(&meta) else {
            return redirect(None);
        };
        let is_blind = is_planted(Bug::BlindCatalog) && update.expected_epoch < current.epoch;
        let Some(next) = update
            .next
            .filter(|_| current.epoch == update.expected_epoch || is_blind)
        else {
            return wire::CatalogUpdated {
                current: Some(current),
                ..Default::default()
            };
        };
        if let Some(problem) = too_old_to_join(&current, &next, ClusterVersion(update.version)) {
            tracing::warn!(problem, "refused to register node");
            return wire::CatalogUpdated {
                problem,
                ..Default::default()
            };
        }
        match meta.propose(replace_catalog(&next, expect), deadline).await {
            Ok(proposed) => match proposed.applied.outcome {
                ApplyOutcome::Compared {
                    succeeded: true, ..
                } => wire::CatalogUpdated {
                    done: true,
                    ..Default::default()
                },
                _ => redirect(Some(self.node)),
            },
            Err(ProposeError::NotLeader { hint }) => redirect(hint),
            Err(
                ProposeError::Unknown
                | ProposeError::NoMajority
                | ProposeError::Stopped
                | ProposeError::TooLarge { .. }
                | ProposeError::Reserved
                | ProposeError::DiskFull(_)
                | ProposeError::Overloaded { .. },
            ) => redirect(None),
        }
    }

    /// Adopts a catalog if it is newer than the current one.
    pub(crate) fn adopt_encoded_catalog(&self, bytes: Bytes) {
        match wire::Catalog::decode(bytes) {
            Ok(catalog) => self.adopt_catalog(catalog),
            Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
        }
    }

    pub(crate) fn adopt_catalog(&self, catalog: wire::Catalog) {
        let is_newer = catalog.epoch > self.catalog.borrow().epoch();
        let view = {
            let mut ended = self.ended.lock();
            let is_listed =
                |range: &RangeId| catalog.ranges.iter().any(|known| known.id == range.0);
            // An older catalog may not have the range yet.
            ended.retain(|range| !is_newer || is_listed(range));
            CatalogView::with_ended(catalog, &ended)
        };
        match view {
            Ok(view) => self.publish_catalog(view),
            Err(error) => tracing::error!(%error, "ignoring invalid catalog"),
        }
    }

    fn publish_catalog(&self, view: CatalogView) {
        self.catalog.send_if_modified(|known| {
            if is_other_cluster(known.cluster_id(), view.cluster_id()) {
                tracing::error!("ignoring catalog of another cluster with the same name");
                return false;
            }
            let newer = view.epoch() > known.epoch();
            if newer {
                *known = Arc::new(view);
            }
            newer
        });
    }

    /// Loads the last catalog that this node knew, so that it can route requests and open its groups without
    /// the meta range.
    pub(crate) fn load_catalog_copy(&self) -> Result<(), StartError> {
        let path = self.options.dir.join(COPY_FILE);
        let read = checksummed_file::read::<wire::Catalog>(&*self.env.disk, &path);
        if let Some(copy) = read.map_err(StartError::CatalogCopy)? {
            let found = version_of(&copy);
            if found > CLUSTER_VERSION {
                return Err(StartError::NewerVersion { found });
            }
            // This is only a copy. The meta range is authoritative.
            *self.saved_epoch.lock() = copy.epoch;
            self.adopt_catalog(copy);
        }
        Ok(())
    }

    async fn save_catalog_copy(self: &Arc<Self>, view: &Arc<CatalogView>) -> io::Result<()> {
        if *self.saved_epoch.lock() >= view.epoch() {
            return Ok(());
        }
        let (inner, view) = (self.clone(), view.clone());
        let write = move || {
            let mut saved = inner.saved_epoch.lock();
            if *saved < view.epoch() {
                let path = inner.options.dir.join(COPY_FILE);
                checksummed_file::write(&*inner.env.disk, &path, view.wire())?;
                *saved = view.epoch();
            }
            Ok(())
        };
        self.write_in_background("catalog-copy", write).await
    }

    /// Runs a blocking `write` on a thread named `name`, and returns its result.
    pub(crate) async fn write_in_background(
        &self,
        name: &str,
        write: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let written = run_in_background(&*self.env.disk, name, write).await?;
        written.unwrap_or_else(|| Err(io::Error::other("the writer thread panicked")))
    }

    /// Registers peer addresses at startup. Those from the command line are tried if the catalog's fail, as when
    /// all nodes have moved. Returns the copy, so that [`Inner::supervise`] can detect later changes.
    pub(crate) fn register_peers(&self) -> Arc<CatalogView> {
        let copy = self.catalog.borrow().clone();
        let initial = self
            .options
            .bootstrap
            .iter()
            .map(|node| (NodeId(node.id), node.endpoint.clone()));
        for (id, address) in initial.chain(self.options.join.iter().cloned()) {
            self.env.transport.set_fallback(id, &address);
            self.env.transport.set_peer(id, &address);
        }
        self.update_peers(&CatalogView::default(), &copy);
        copy
    }

    /// Updates the peer addresses that a new catalog has changed.
    pub(crate) fn update_peers(&self, before: &CatalogView, now: &CatalogView) {
        let moved = now.nodes().iter().filter(|node| {
            let same = |old: &catalog::NodeView| old.endpoint == node.endpoint;
            !node.removed
                && can_be_dialled(&node.endpoint)
                && !before.node(node.id).is_some_and(same)
        });
        for node in moved {
            self.env.transport.set_peer(node.id, &node.endpoint);
        }
    }

    /// Opens and closes groups to match the catalog.
    ///
    /// # Errors
    /// [`StartError`]. The next call does the remaining work.
    pub(crate) async fn reconcile(self: &Arc<Self>) -> Result<(), StartError> {
        if !self.is_member() {
            return Ok(());
        }
        let _opening = self.opening.lock().await;
        let view = self.saved_catalog().await?;
        self.match_groups_to(view).await
    }

    /// Persists and returns the current catalog. After a crash, a node must not act on an older catalog than
    /// it did before.
    async fn saved_catalog(self: &Arc<Self>) -> Result<Arc<CatalogView>, StartError> {
        let view = self.catalog.borrow().clone();
        let saved = self.save_catalog_copy(&view).await;
        saved.map_err(StartError::CatalogCopy)?;
        Ok(view)
    }

    async fn match_groups_to(self: &Arc<Self>, view: Arc<CatalogView>) -> Result<(), StartError> {
        if view.cluster_version() >= ENGINE_FORMAT_2_VERSION {
            self.engine.upgrade_format();
        }
        let assigned = self.assigned_ranges(&view);
        if view.epoch() > 0 {
            let indexes = view.indexes().map(|(_, index)| index.engine_index.clone());
            self.engine.set_indexes(indexes.collect());
            self.close_unassigned(&view, &assigned).await;
            self.drop_leftovers(&view, &assigned).await?;
        }
        if view.replica_role(RangeId::META, self.node).is_some()
            && assigned.contains(&RangeId::META)
        {
            self.open_meta(&view, &[]).await?;
        }
        // A successor range is opened only once it exists locally or its parents have left the catalog.
        let ranges = view.keyspaces().iter().flat_map(KeyspaceView::all_ranges);
        let ranges = ranges.filter(|range| range.lineage.parents.is_empty());
        for range in ranges.filter(|range| assigned.contains(&range.id)) {
            self.open_group(&view, range.id, &range.interval, &range.initial_replica_ids)
                .await?;
        }
        self.open_successors(&view).await
    }

    /// The ranges that have a replica on this node according to `view`, including incoming and outgoing ones.
    pub(crate) fn assigned_ranges(&self, view: &CatalogView) -> BTreeSet<RangeId> {
        // A removed node holds no ranges, whatever is on its disk.
        if view.node(self.node).is_some_and(|node| node.removed) {
            return BTreeSet::new();
        }
        let ranges = view.keyspaces().iter().flat_map(KeyspaceView::all_ranges);
        let all = ranges.map(|range| range.id).chain([RangeId::META]);
        let mut assigned: BTreeSet<RangeId> = all
            .filter(|range| view.replica_role(*range, self.node).is_some())
            .filter(|range| !self.missed_splits.is_skipped(*range))
            .collect();
        // In cluster versions without moves, a node never gives up its meta range replica.
        if view.cluster_version() < MOVES_VERSION {
            assigned.insert(RangeId::META);
        }
        assigned
    }

    /// Closes replicas that the catalog no longer assigns to this node, or assigns under a later member ID
    /// because the range moved away and back.
    async fn close_unassigned(&self, view: &CatalogView, wanted: &BTreeSet<RangeId>) {
        let is_wanted = |group: &Arc<Group>| {
            wanted.contains(&group.range) && group.id == self.replica_id(view, group.range)
        };
        let mut gone = self.all_groups();
        gone.retain(|group| !is_wanted(group));
        for group in gone {
            self.await_successors_created(&group, wanted).await;
            self.close_replica(&group).await;
            self.drop_data(group.range).await;
        }
    }

    /// Stops a replica and unlists it. Its data stays on disk.
    pub(crate) async fn close_replica(&self, group: &Group) {
        if let Err(error) = group.raft.shutdown().await {
            tracing::warn!(range = %group.range, %error, "failed to shut down closed replica");
        }
        // Unlist the group only now: a concurrent node shutdown stops all listed groups.
        self.groups.write().remove(&group.range);
    }

    /// Deletes a range's data. The log goes first, so that a restart finds either the engine's complete,
    /// self-contained state or nothing.
    pub(crate) async fn drop_data(&self, range: RangeId) {
        let (sender, removed) = oneshot::channel();
        let done = Box::new(move |result| {
            // The receiver waits below.
            let _ = sender.send(result);
        });
        self.log.remove_group(range.0, done);
        if !matches!(removed.await, Ok(Ok(()))) {
            tracing::warn!(%range, "failed to delete the log of a closed replica");
            return;
        }
        if let Err(error) = self.engine.drop_range_in_background(range.0).await {
            tracing::warn!(%range, %error, "failed to delete the data of a closed replica");
        }
    }

    /// Deletes the data of ranges that are neither open nor assigned to this node. A crash leaves such data
    /// behind, and so does a lagging replica that creates successors which the catalog has already dropped.
    /// This must run before other replicas open, since they may cover the same keys.
    async fn drop_leftovers(
        &self,
        view: &CatalogView,
        assigned: &BTreeSet<RangeId>,
    ) -> Result<(), StartError> {
        if view.cluster_version() < MOVES_VERSION {
            return Ok(());
        }
        let is_range = |range: &RangeId| range.0 > 0 && range.0 < view.wire().next_range;
        let logs = self.log.groups().into_iter().map(RangeId);
        let stored: BTreeSet<RangeId> = logs.chain(self.stored_ranges()?).collect();
        for range in stored.difference(assigned).filter(|range| is_range(range)) {
            tracing::info!(%range, "deleting leftover replica data");
            self.drop_data(*range).await;
        }
        Ok(())
    }

    /// Reconciles the node with the catalog until it stops. On the meta leader, also creates the first
    /// catalog.
    pub(crate) async fn supervise(self: Arc<Self>, mut before: Arc<CatalogView>) {
        let mut watch = self.catalog.subscribe();
        self.bootstrap_or_join().await;
        let mut is_compared = false;
        let mut last_checks = LastChecks::default();
        loop {
            let view = watch.borrow_and_update().clone();
            if view.epoch() > 0 {
                self.check_own_disk(&view);
                if !std::mem::replace(&mut is_compared, true) {
                    self.warn_on_peer_mismatch(&view);
                }
            }
            self.update_peers(&before, &view);
            before = view.clone();
            let is_behind = match self.reconcile().await {
                Ok(()) => false,
                Err(error) => {
                    tracing::error!(error = %chain(&error), "failed to reconcile with the catalog");
                    true
                }
            };
            loop {
                self.create_initial_catalog().await;
                self.register().await;
                self.raise_version().await;
                self.repair_incarnations(&view).await;
                self.reconcile_voters(&view, &mut last_checks.voters);
                self.advance_splits(&view);
                self.split_large_ranges(&view);
                self.split_busy_ranges(&view, &mut last_checks.load);
                self.measure_requested_sizes();
                self.merge_small_ranges(&view, &mut last_checks.merges);
                self.merge_for_quotas(&view);
                self.balance_leaders(&view, &mut last_checks.leaders);
                self.finish_handoffs(&view).await;
                self.track_nodes(&view, &mut last_checks.downtimes).await;
                self.start_moves(&view, &mut last_checks.moves, &mut last_checks.surveys)
                    .await;
                self.apply_options(&view).await;
                match tokio::time::timeout(SUPERVISE_INTERVAL * self.stride(), watch.changed())
                    .await
                {
                    Ok(Ok(())) => break,
                    Ok(Err(_)) => return,
                    Err(_) if is_behind => break,
                    Err(_) => {}
                }
            }
        }
    }

    async fn create_initial_catalog(&self) {
        let missing = self.catalog.borrow().epoch() == 0;
        let is_leader = self.group(RangeId::META).is_some_and(|g| g.is_leader());
        if !missing || !is_leader || self.options.bootstrap.is_empty() {
            return;
        }
        let deadline = Instant::now() + self.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        let first = |base: &wire::Catalog| match base.epoch {
            0 => {
                let nodes = self.options.bootstrap.clone();
                let cluster = &self.options.cluster;
                let mut first = catalog::first_catalog(cluster, nodes, &self.meta_voters())?;
                self.record_initial_disks(&mut first);
                set_bootstrap_version(&mut first);
                Ok(first)
            }
            _ => Ok(base.clone()),
        };
        if let Err(error) = self.update_catalog(deadline, first).await {
            tracing::debug!(%error, "failed to create the initial catalog");
        }
    }

    /// The options that the ranges of a keyspace should have.
    pub(crate) fn range_options(
        &self,
        view: &CatalogView,
        keyspace: &KeyspaceView,
    ) -> RangeOptions {
        let window = view
            .wire()
            .settings
            .get(SETTING_WINDOW)
            .and_then(|w| w.parse().ok());
        let is_kept = view
            .retained_from(keyspace, self.clock.expiry_clock())
            .is_some();
        let history = keyspace.options.history.as_micros().max(is_kept.into());
        let mut options = RangeOptions {
            history: u64::try_from(history).unwrap_or(u64::MAX),
            window: window.unwrap_or(WINDOW_RESULTS_DEFAULT),
            ..RangeOptions::default()
        };
        if !view.is_merging_for_quota(keyspace) {
            options.quota = range_quota(view, keyspace);
            options.prefixes = range_prefix_limits(keyspace, view.cluster_version());
        }
        options
    }

    /// Updates the options of ranges that this node leads to match their keyspaces. The change goes through
    /// the log, so it takes effect at the same index on all replicas.
    async fn apply_options(&self, view: &CatalogView) {
        for keyspace in view.keyspaces() {
            let wanted = self.range_options(view, keyspace);
            for range in &keyspace.ranges {
                let Some(group) = self.group(range.id) else {
                    continue;
                };
                *group.limited_options.lock() = if_limited(&wanted);
                if !group.is_leader() || *group.shared.machine.lock().options() == wanted {
                    continue;
                }
                let operation = Some(command::Operation::Options(wanted.clone()));
                let command = Command {
                    operation,
                    ..Command::default()
                };
                let deadline = Instant::now() + OPTIONS_TIMEOUT;
                if let Err(error) = group.propose(command, deadline).await {
                    tracing::debug!(range = %range.id, %error, "failed to set range options");
                }
            }
        }
    }
}

/// False for an unspecified address such as `0.0.0.0`, which a node that bootstrapped alone may have
/// registered. A peer that dialled it would reach itself, so peers keep the address that they were given.
fn can_be_dialled(endpoint: &str) -> bool {
    let address = endpoint.parse::<std::net::SocketAddr>();
    !address.is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

/// Each range gets the whole quota if the ranges share it, and otherwise an equal part.
fn range_quota(view: &CatalogView, keyspace: &KeyspaceView) -> u64 {
    let is_shared = view.shares_quotas(keyspace);
    let ranges = if is_shared { 1 } else { keyspace.ranges.len() }.max(1) as u64;
    keyspace
        .write_options()
        .quota_bytes
        .map_or(0, |quota| (quota / ranges).max(1))
}

/// Every range of a keyspace tracks all its prefix quotas. A grant on a prefix includes
/// its configuration history, so a quota limits that too, unless the history has a quota of its own.
fn range_prefix_limits(keyspace: &KeyspaceView, version: ClusterVersion) -> Vec<PrefixLimits> {
    let options = keyspace.write_options();
    let limits_of = |prefix: &[u8], quota: PrefixQuota, history_of: &str| PrefixLimits {
        prefix: encode_key(keyspace.id, &options.partitioning, prefix),
        unseen: u32::try_from(options.partitioning.prefix_bytes()).unwrap_or(0),
        max_keys: quota.max_keys,
        max_bytes: quota.max_bytes,
        history_of: Bytes::copy_from_slice(history_of.as_bytes()),
    };
    let quotas = options.quotas.iter();
    let mut limits: Vec<PrefixLimits> = quotas
        .map(|(prefix, quota)| limits_of(prefix.as_bytes(), *quota, ""))
        .collect();
    if version < HISTORY_QUOTAS_VERSION {
        return limits;
    }
    for (prefix, quota) in &options.quotas {
        for dir in config_folders(prefix.as_bytes()) {
            let derived = limits_of(&dir, history_quota(*quota, options.value_max_bytes), prefix);
            if limits.iter().all(|other| other.prefix != derived.prefix) {
                limits.push(derived);
            }
        }
    }
    limits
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
        write: Some(write),
        expect: Some(Expect {
            state: Some(expect),
        }),
        delete: false,
        siblings: Vec::new(),
    };
    let operation = Some(command::Operation::Conditional(conditional));
    Command {
        operation,
        ..Command::default()
    }
}
