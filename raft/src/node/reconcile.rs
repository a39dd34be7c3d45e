//! Reconciles a node's groups and peers with the catalog.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogView, KeyspaceView};
use quorate_cluster::version::{CLUSTER_VERSION, OLDEST_VERSION, set_initial_version};
use quorate_proto::internal as wire;
use quorate_proto::internal::command;
use quorate_types::{NodeId, RangeId, chain, probe};

use crate::consensus::log_store::{await_sync, sync_callback};
use crate::group::Group;
use crate::group::range_options::range_options;
use crate::node::lost_ranges::history_start_command;
use crate::node::rebalance::LastChecks;
use crate::node::{Inner, StartError};

const SUPERVISE_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two rounds grows by one interval with this many groups, and, up to the stride of idle groups,
/// with this many rounds under one catalog.
const GROUPS_PER_SLOWDOWN: usize = 1_000;
const ROUNDS_PER_SLOWDOWN: u32 = 2;
/// Enough to hear of a newer catalog in a heartbeat, fetch it, and save it.
const CATALOG_WAIT_MAX: Duration = Duration::from_secs(2);

impl Inner {
    /// Opens and closes groups to match the catalog.
    ///
    /// # Errors
    /// [`StartError`]. The next call does the remaining work.
    pub(crate) async fn reconcile(self: &Arc<Self>) -> Result<(), StartError> {
        if !self.membership.is_member() {
            return Ok(());
        }
        let _opening = self.opening.lock().await;
        let view = self.catalog.persist().await?;
        self.peers.announce();
        self.match_groups_to(view.clone()).await?;
        self.reconciled.send_replace(view);
        Ok(())
    }

    /// The catalog epoch without which this node would refuse an eventual request; `None`: it need not wait. The
    /// successors of a split or merge need none once they are known, because their parents open them.
    pub(crate) fn epoch_needed_for(&self, range: RangeId, senders_epoch: u64) -> Option<u64> {
        let reconciled = self.reconciled.borrow().clone();
        let is_missing = range.0 >= reconciled.wire().next_range
            && self.membership.is_member()
            && (self.catalog.borrow().range(range))
                .is_none_or(|(_, known)| known.lineage.parents.is_empty());
        // A sender that reports no epoch is still ahead, because it knows the range.
        is_missing.then(|| senders_epoch.max(reconciled.epoch() + 1))
    }

    /// See [`crate::RaftNode::await_catalog`].
    pub(crate) fn await_catalog(
        &self,
        epoch: u64,
        source: Option<NodeId>,
    ) -> impl Future<Output = ()> + use<> {
        if let Some(source) = source {
            self.request_catalog(source, epoch);
        }
        let mut reconciled = self.reconciled.subscribe();
        let timeout = self.peers.scaled_timeout(CATALOG_WAIT_MAX);
        async move {
            let opened = reconciled.wait_for(|catalog| catalog.epoch() >= epoch);
            // After a timeout, the caller continues with what this node has.
            let _ = tokio::time::timeout(timeout, opened).await;
        }
    }

    async fn match_groups_to(self: &Arc<Self>, view: Arc<CatalogView>) -> Result<(), StartError> {
        let assigned = self.assigned_ranges(&view);
        if view.epoch() > 0 {
            self.engine.upgrade_format();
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
            self.open_group(&view, range.id, &range.interval, &range.initial_replica_ids).await?;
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
        all.filter(|range| view.replica_role(*range, self.node).is_some())
            .filter(|range| !self.missed_splits.is_skipped(*range))
            .collect()
    }

    /// Closes replicas that the catalog no longer assigns to this node, or assigns under a later member ID
    /// because the range moved away and back. The survivor of a recovery keeps its data for its new ID.
    async fn close_unassigned(&self, view: &CatalogView, wanted: &BTreeSet<RangeId>) {
        let is_wanted = |group: &Arc<Group>| {
            wanted.contains(&group.range) && group.id == self.replica_id(view, group.range)
        };
        let mut gone = self.groups.all();
        gone.retain(|group| !is_wanted(group));
        for group in gone {
            let id = self.replica_id(view, group.range);
            if wanted.contains(&group.range)
                && view.recovery(group.range).is_some_and(|it| it.replica == id)
            {
                probe!("recovery: range continued from one replica");
                tracing::warn!(range = %group.range, "continuing the range from this replica alone");
                self.close_replica(&group).await;
                continue;
            }
            self.await_successors_created(&group, wanted).await;
            self.close_replica(&group).await;
            self.drop_data(group.range).await;
        }
    }

    /// Stops a replica and unlists it. Its data stays on disk.
    pub(crate) async fn close_replica(&self, group: &Arc<Group>) {
        group.clone().shut_down().await;
        // Unlist the group only now: a concurrent node shutdown stops all listed groups.
        self.groups.remove(group.range);
    }

    /// Deletes a range's data. The log goes first, so that a restart finds either the engine's complete,
    /// self-contained state or nothing.
    pub(crate) async fn drop_data(&self, range: RangeId) {
        let (done, removed) = sync_callback();
        self.log.remove_group(range.0, done);
        if await_sync(removed).await.is_err() {
            tracing::warn!(%range, "failed to delete the log of a closed replica");
            return;
        }
        if let Err(error) = self.engine.drop_range_in_background(range.0).await {
            tracing::warn!(%range, %error, "failed to delete the data of a closed replica");
        }
    }

    /// The IDs of all log groups and tables, including those that are not of a Raft group.
    pub(crate) fn stored_ids(&self) -> Result<BTreeSet<RangeId>, StartError> {
        Ok(self.log.groups().into_iter().map(RangeId).chain(self.stored_ranges()?).collect())
    }

    /// Deletes the data of ranges that are neither open nor assigned to this node. A crash leaves such data
    /// behind, and so does a lagging replica that creates successors which the catalog has already dropped.
    /// This must run before other replicas open, since they may cover the same keys.
    async fn drop_leftovers(
        &self,
        view: &CatalogView,
        assigned: &BTreeSet<RangeId>,
    ) -> Result<(), StartError> {
        let is_range = |range: &RangeId| range.0 > 0 && range.0 < view.wire().next_range;
        for range in self.stored_ids()?.difference(assigned).filter(|range| is_range(range)) {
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
            self.peers.update_addresses(&before, &view);
            before = view.clone();
            let is_behind = match self.reconcile().await {
                Ok(()) => false,
                Err(error) => {
                    tracing::error!(error = %chain(&error), "failed to reconcile with the catalog");
                    true
                }
            };
            for round in 0.. {
                if let Err(error) = self.reopen_voters_without_members(&view).await {
                    tracing::error!(error = %chain(&error), "failed to reopen a new replica");
                    break;
                }
                self.create_initial_catalog().await;
                self.register().await;
                self.rebalancer.run_round(&view, &mut last_checks).await;
                self.apply_options(&view).await;
                self.advance_to_history_start(&view).await;
                // Most work follows a change of the catalog.
                let fastest = u32::try_from(self.groups.count() / GROUPS_PER_SLOWDOWN).unwrap_or(0);
                let stride = self.stride().min(1 + fastest.max(round / ROUNDS_PER_SLOWDOWN));
                tokio::select! {
                    biased;
                    changed = watch.changed() => if changed.is_ok() { break } else { return },
                    () = quorate_timers::next_round(SUPERVISE_INTERVAL * stride) => {}
                }
                if is_behind {
                    break;
                }
            }
        }
    }

    async fn create_initial_catalog(&self) {
        let missing = self.catalog.borrow().epoch() == 0;
        let is_leader = self.groups.get(RangeId::META).is_some_and(|g| g.is_leader());
        if !missing || !is_leader || self.options.bootstrap.is_empty() {
            return;
        }
        let first = |base: &wire::Catalog| match base.epoch {
            0 => {
                let nodes = self.options.bootstrap.clone();
                let cluster = &self.options.cluster;
                let mut first =
                    catalog::first_catalog(cluster, nodes, &self.options.meta_voters())?;
                self.record_initial_disks(&mut first);
                // An initial member may run the previous release. Each has sent a heartbeat before the bootstrap.
                let others = self.options.bootstrap.iter().filter(|it| it.id != self.node.0);
                let states = others.map(|it| self.peers.state(NodeId(it.id)));
                let versions = states.map(|peer| peer.map_or(OLDEST_VERSION, |it| it.version));
                set_initial_version(&mut first, versions.fold(CLUSTER_VERSION, Ord::min));
                Ok(first)
            }
            _ => Ok(base.clone()),
        };
        if let Err(error) = self.updater.try_change(first).await {
            tracing::debug!(%error, "failed to create the initial catalog");
        }
    }

    /// Advances the other ranges of a keyspace that has had a recovery. Until then, no watch could start from their
    /// revisions.
    async fn advance_to_history_start(&self, view: &CatalogView) {
        for keyspace in view.keyspaces().iter().filter(|it| !it.recovered_at().is_none()) {
            let groups = keyspace.ranges.iter().filter_map(|range| self.groups.get(range.id));
            for group in groups.filter(|group| group.is_leader()) {
                let command = history_start_command(keyspace, Some(&group.shared.machine.lock()));
                let Some(command) = command else { continue };
                if let Err(error) = group.propose(command, group.step_deadline()).await {
                    tracing::debug!(range = %group.range, %error, "failed to advance a range");
                }
            }
        }
    }

    /// Updates the options of ranges that this node leads to match their keyspaces. The change goes through
    /// the log, so it takes effect at the same index on all replicas.
    async fn apply_options(&self, view: &CatalogView) {
        for keyspace in view.keyspaces() {
            let wanted = range_options(&self.clock, view, keyspace);
            for range in &keyspace.ranges {
                let Some(group) = self.groups.get(range.id) else {
                    continue;
                };
                let applied = group.shared.machine.lock().options().clone();
                if !group.is_leader() || applied == wanted {
                    continue;
                }
                let options = command::Operation::Options(wanted.clone());
                group.propose_step(options, "set range options").await;
            }
        }
    }
}
