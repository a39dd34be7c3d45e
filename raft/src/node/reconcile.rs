//! What keeps a node in step with the catalog: its copy, its groups, its peers; and how the
//! catalog itself is changed.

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
    CLUSTER_VERSION, ClusterVersion, name_founding_version, too_old_to_join, version_of,
};
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, Conditional, PrefixLimits, RangeOptions, Write, command};
use quorate_proto::v1::{Expect, expect::State};
use quorate_storage::disk::apart;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, chain, encode_key};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::group::{Group, ProposeError};
use crate::machine::ApplyOutcome;
use crate::machine::window::WINDOW_RESULTS_DEFAULT;
use crate::node::disks::is_other_cluster;
use crate::node::range_costs::Surveys;
use crate::node::{Inner, RaftNode, StartError, sealed_file};

pub(crate) const COPY_FILE: &str = "catalog.copy";
/// A change of the catalog is given up after this long without an answer, among near nodes.
pub(crate) const UPDATE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
const UPDATE_RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Nodes that are asked for the newest catalog before a change is refused by an older one.
const NEWEST_TURNS_MAX: usize = 6;
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(200);
const OPTIONS_TIMEOUT: Duration = Duration::from_secs(2);
/// Setting: results that the exactly-once window remembers per client.
pub const SETTING_WINDOW: &str = "window-results";

/// Why the catalog was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The change itself is refused. No effect.
    #[error(transparent)]
    Refused(#[from] CatalogError),
    /// The meta range did not answer in time. Whether the change was made is not known.
    #[error("the meta range did not answer in time")]
    TimedOut,
}

impl RaftNode {
    /// Changes the catalog: `change` makes the next one from the present one, and is called again
    /// if somebody else was faster. Returns when this node has the new catalog.
    pub async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        self.inner.update_catalog(deadline, change).await
    }
}

/// When all ranges were last looked at, which takes time where there are many.
struct Looked {
    voters: Instant,
    leaders: Instant,
    moves: Instant,
    merges: Instant,
    load: Instant,
    surveys: Surveys,
}

impl Default for Looked {
    fn default() -> Looked {
        let now = Instant::now();
        Looked {
            voters: now,
            leaders: now,
            moves: now,
            merges: now,
            load: now,
            surveys: Surveys::default(),
        }
    }
}

/// What came of asking one node to change the catalog.
enum Attempt {
    Done,
    /// Somebody else changed it: this is what is there now.
    Behind(Box<wire::Catalog>),
    /// Ask again, there if it is known where.
    Elsewhere(Option<NodeId>),
}

impl Inner {
    pub(crate) async fn update_catalog(
        &self,
        deadline: Instant,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, UpdateError> {
        let mut base = self.catalog.borrow().wire().clone();
        let mut hint = None;
        let mut turn = 0;
        while Instant::now() < deadline {
            let next = match change(&base) {
                Ok(next) => next,
                // Judged by a copy that may be old: ask for the newest before refusing.
                Err(error) => match self.newest_catalog(hint, turn, deadline).await {
                    Some(newest) if newest.epoch > base.epoch => {
                        base = newest;
                        continue;
                    }
                    _ => return Err(error.into()),
                },
            };
            let to = hint.take().or_else(|| self.meta_candidate(turn));
            turn += 1;
            match self.try_update(to, base.epoch, &next).await {
                Attempt::Done => return self.await_epoch(next.epoch, deadline).await,
                Attempt::Behind(current) => base = *current,
                Attempt::Elsewhere(where_to) => {
                    hint = where_to;
                    tokio::time::sleep(UPDATE_RETRY_PAUSE).await;
                }
            }
        }
        Err(UpdateError::TimedOut)
    }

    /// Asks for a change that nobody makes, to learn what there is. Who is asked first may know
    /// no more than who leads: a node that joins has only addresses.
    pub(crate) async fn newest_catalog(
        &self,
        mut hint: Option<NodeId>,
        turn: usize,
        deadline: Instant,
    ) -> Option<wire::Catalog> {
        let introduction = wire::Catalog {
            nodes: vec![self.options.node.clone()],
            ..wire::Catalog::default()
        };
        for turn in (turn..).take(NEWEST_TURNS_MAX) {
            let to = hint.take().or_else(|| self.meta_candidate(turn));
            // An epoch that never was: it always conflicts.
            match self.try_update(to, u64::MAX, &introduction).await {
                Attempt::Behind(current) => return Some(*current),
                Attempt::Done => return None,
                Attempt::Elsewhere(where_to) => hint = where_to,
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

    /// The meta leader if it is known here, else some member of the meta range.
    fn meta_candidate(&self, turn: usize) -> Option<NodeId> {
        if let Some(leader) = self.group(RangeId::META).and_then(|g| g.leader()) {
            return Some(leader);
        }
        let mut known: Vec<NodeId> = self.meta_voters();
        known.extend(self.options.join.iter().map(|(id, _)| *id));
        known.extend(self.catalog.borrow().nodes().iter().map(|n| n.id));
        known.retain(|id| *id != self.node || self.group(RangeId::META).is_some());
        // One that is cut off takes all the time of a change that is begun anew each time.
        known.sort_by_key(|id| !self.reaches(*id));
        (!known.is_empty()).then(|| known[turn % known.len()])
    }

    async fn try_update(
        &self,
        to: Option<NodeId>,
        expected_epoch: u64,
        next: &wire::Catalog,
    ) -> Attempt {
        let Some(to) = to else {
            return Attempt::Elsewhere(None);
        };
        let update = wire::CatalogUpdate {
            expected_epoch,
            next: Some(next.clone()),
            version: CLUSTER_VERSION.0,
        };
        let answer = if to == self.node {
            self.serve_update(update).await
        } else {
            let patience = self.time_for(UPDATE_ATTEMPT_TIMEOUT);
            match self.calls.ask(to, NODE, update, patience).await {
                Ok(answer) => answer,
                Err(_) => return Attempt::Elsewhere(None),
            }
        };
        match answer {
            wire::CatalogUpdated { done: true, .. } => Attempt::Done,
            wire::CatalogUpdated {
                current: Some(current),
                ..
            } => Attempt::Behind(Box::new(current)),
            wire::CatalogUpdated { leader_hint, .. } => {
                Attempt::Elsewhere((leader_hint != 0).then_some(NodeId(leader_hint)))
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

    /// Answers travel on connections of our own making: of a node that is new, or has moved, the
    /// change that it asks for says where it is. One that was removed is not met again.
    pub(crate) fn meet(&self, from: NodeId, update: &wire::CatalogUpdate) {
        let catalog = self.catalog.borrow();
        let removed = catalog.node(from).is_some_and(|node| node.removed);
        let nodes = update.next.iter().flat_map(|next| &next.nodes);
        let said = nodes.filter(|node| NodeId(node.id) == from).last();
        let dialled = |node: &&wire::CatalogNode| !node.removed && can_be_dialled(&node.endpoint);
        if let Some(node) = said.filter(dialled).filter(|_| !removed) {
            self.seams.transport.set_peer(from, &node.endpoint);
        }
        // Who joins by one address is told by this catalog where the meta range's leader is. If it is
        // lost, the next attempt brings it.
        let epoch = update.next.as_ref().map_or(0, |next| next.epoch);
        drop(catalog);
        if !removed && epoch == 0 {
            self.give_catalog(from, &wire::CatalogRequest { epoch });
        }
    }

    /// A node that was away while it was replaced hears of it, and closes its replicas.
    pub(crate) fn tell_if_removed(&self, from: NodeId, epoch: u64) {
        let view = self.catalog.borrow().clone();
        if let Some(node) = view
            .node(from)
            .filter(|n| n.removed && epoch < view.epoch())
        {
            self.seams.transport.set_peer(from, &node.endpoint);
            self.give_catalog(from, &wire::CatalogRequest { epoch });
        }
    }

    /// The meta leader's part of a change.
    pub(crate) async fn serve_update(&self, update: wire::CatalogUpdate) -> wire::CatalogUpdated {
        let elsewhere = |hint: Option<NodeId>| wire::CatalogUpdated {
            leader_hint: hint.map_or(0, |n| n.0),
            ..Default::default()
        };
        let Some(meta) = self.group(RangeId::META) else {
            return elsewhere(None);
        };
        if !meta.is_leader() {
            return elsewhere(meta.leader());
        }
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        if meta.read_barrier(deadline).await.is_err() {
            return elsewhere(meta.leader());
        }
        let Ok((current, expect)) = stored_catalog(&meta) else {
            return elsewhere(None);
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
            tracing::warn!(problem, "a node was not registered");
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
                _ => elsewhere(Some(self.node)),
            },
            Err(ProposeError::NotLeader { hint }) => elsewhere(hint),
            Err(
                ProposeError::Unknown
                | ProposeError::NoMajority
                | ProposeError::Stopped
                | ProposeError::TooLarge { .. }
                | ProposeError::Reserved
                | ProposeError::Overloaded { .. },
            ) => elsewhere(None),
        }
    }

    /// Takes a catalog, if it is newer than the one that is known.
    pub(crate) fn offer_catalog(&self, bytes: Bytes) {
        match wire::Catalog::decode(bytes) {
            Ok(catalog) => self.take_catalog(catalog),
            Err(error) => tracing::error!(%error, "a catalog that cannot be used"),
        }
    }

    pub(crate) fn take_catalog(&self, catalog: wire::Catalog) {
        let is_newer = catalog.epoch > self.catalog.borrow().epoch();
        let view = {
            let mut ended = self.ended.lock();
            let is_there = |range: &RangeId| catalog.ranges.iter().any(|known| known.id == range.0);
            // An older catalog may not have the range yet.
            ended.retain(|range| !is_newer || is_there(range));
            CatalogView::with_ended(catalog, &ended)
        };
        match view {
            Ok(view) => self.publish_catalog(view),
            Err(error) => tracing::error!(%error, "a catalog that cannot be used"),
        }
    }

    fn publish_catalog(&self, view: CatalogView) {
        self.catalog.send_if_modified(|known| {
            if is_other_cluster(known.cluster_id(), view.cluster_id()) {
                tracing::error!("a catalog of another cluster of the same name is ignored");
                return false;
            }
            let newer = view.epoch() > known.epoch();
            if newer {
                *known = Arc::new(view);
            }
            newer
        });
    }

    /// The last catalog that this node knew, so that it can route and open its groups alone.
    pub(crate) fn load_catalog_copy(&self) -> Result<(), StartError> {
        let path = self.options.dir.join(COPY_FILE);
        let read = sealed_file::read::<wire::Catalog>(&*self.seams.disk, &path);
        if let Some(copy) = read.map_err(StartError::CatalogCopy)? {
            let found = version_of(&copy);
            if found > CLUSTER_VERSION {
                return Err(StartError::Newer { found });
            }
            // It is a copy: the meta range has the truth.
            *self.saved_epoch.lock() = copy.epoch;
            self.take_catalog(copy);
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
                sealed_file::write(&*inner.seams.disk, &path, view.wire())?;
                *saved = view.epoch();
            }
            Ok(())
        };
        let written = apart(&*self.seams.disk, "catalog-copy", write).await?;
        written.unwrap_or_else(|| Err(io::Error::other("its writer has panicked")))
    }

    /// Where the peers are when this node starts. The copy of the catalog may be old: what the
    /// operator says now is newer.
    /// Returns the copy, for [`Inner::supervise`] to see what changes after it.
    pub(crate) fn know_peers(&self) -> Arc<CatalogView> {
        let copy = self.catalog.borrow().clone();
        self.follow_peers(&CatalogView::default(), &copy);
        let transport = &self.seams.transport;
        for node in &self.options.bootstrap {
            transport.set_peer(NodeId(node.id), &node.endpoint);
        }
        for (id, address) in &self.options.join {
            transport.set_peer(*id, address);
        }
        copy
    }

    /// Takes over the addresses that a new catalog has changed.
    pub(crate) fn follow_peers(&self, before: &CatalogView, now: &CatalogView) {
        let moved = now.nodes().iter().filter(|node| {
            let same = |old: &catalog::NodeView| old.endpoint == node.endpoint;
            !node.removed
                && can_be_dialled(&node.endpoint)
                && !before.node(node.id).is_some_and(same)
        });
        for node in moved {
            self.seams.transport.set_peer(node.id, &node.endpoint);
        }
    }

    /// Opens and closes groups until they are those of the catalog.
    ///
    /// # Errors
    /// [`StartError`]; what was not done is done by the next call.
    pub(crate) async fn reconcile(self: &Arc<Self>) -> Result<(), StartError> {
        if !self.is_member() {
            return Ok(());
        }
        let _opening = self.opening.lock().await;
        let view = self.catalog.borrow().clone();
        // First on disk: after a crash a node must not act by an older one than it has acted by.
        let saved = self.save_catalog_copy(&view).await;
        saved.map_err(StartError::CatalogCopy)?;
        let held = self.held_in(&view);
        if view.epoch() > 0 {
            let indexes = view.indexes().map(|(_, index)| index.kept.clone());
            self.engine.keep_indexes(indexes.collect());
            self.close_others(&view, &held).await;
        }
        if view.part_of(RangeId::META, self.node).is_some() && held.contains(&RangeId::META) {
            self.open_meta(&view, &[]).await?;
        }
        // Heirs wait until they have begun here, or their parents are forgotten.
        let ranges = view.keyspaces().iter().flat_map(KeyspaceView::all_ranges);
        let ranges = ranges.filter(|range| range.lineage.parents.is_empty());
        for range in ranges.filter(|range| held.contains(&range.id)) {
            self.open_group(&view, range.id, &range.interval, &range.founders)
                .await?;
        }
        self.open_heirs(&view).await
    }

    /// The ranges of which a catalog has a replica on this node, coming and leaving ones too.
    pub(crate) fn held_in(&self, view: &CatalogView) -> BTreeSet<RangeId> {
        // Replaced: whatever is on this disk is not spoken for any more.
        if view.node(self.node).is_some_and(|node| node.removed) {
            return BTreeSet::new();
        }
        let ranges = view.keyspaces().iter().flat_map(KeyspaceView::all_ranges);
        let all = ranges.map(|range| range.id).chain([RangeId::META]);
        let mut held: BTreeSet<RangeId> = all
            .filter(|range| view.part_of(*range, self.node).is_some())
            .collect();
        // Before there were moves, who had the catalog's range kept it.
        if view.cluster_version() < MOVES_VERSION {
            held.insert(RangeId::META);
        }
        held
    }

    /// Closes replicas that the catalog does not have here, and those that it has under a later number:
    /// their ranges have been elsewhere meanwhile.
    async fn close_others(&self, view: &CatalogView, wanted: &BTreeSet<RangeId>) {
        let is_wanted = |group: &Arc<Group>| {
            wanted.contains(&group.range) && group.id == self.replica_id(view, group.range)
        };
        let mut gone = self.all_groups();
        gone.retain(|group| !is_wanted(group));
        for group in gone {
            self.await_handed_down(&group, wanted).await;
            if let Err(error) = group.raft.shutdown().await {
                tracing::warn!(range = %group.range, %error, "a closed replica did not stop well");
            }
            // Not before: a node that ends meanwhile stops all that are listed.
            self.groups.write().remove(&group.range);
            self.drop_data(group.range).await;
        }
    }

    /// Removes what is on disk of a range. The log goes first: a start finds either all of the engine's
    /// state, which stands for itself, or nothing.
    async fn drop_data(&self, range: RangeId) {
        let (sender, removed) = oneshot::channel();
        let done = Box::new(move |result| {
            // The receiver waits below.
            let _ = sender.send(result);
        });
        self.log.remove_group(range.0, done);
        if !matches!(removed.await, Ok(Ok(()))) {
            tracing::warn!(%range, "a closed replica's log remains");
            return;
        }
        if let Err(error) = self.engine.drop_range_apart(range.0).await {
            tracing::warn!(%range, %error, "a closed replica's keys remain");
        }
    }

    /// Removes what a crash has left of replicas that the catalog does not have here any more. Before
    /// others are opened: they may have the same keys.
    pub(crate) async fn drop_leftovers(&self) -> Result<(), StartError> {
        let view = self.catalog.borrow().clone();
        if view.cluster_version() < MOVES_VERSION || !self.is_member() {
            return Ok(());
        }
        let is_range = |range: &RangeId| range.0 > 0 && range.0 < view.wire().next_range;
        let logs = self.log.groups().into_iter().map(RangeId);
        let stored: BTreeSet<RangeId> = logs.chain(self.stored_ranges()?).collect();
        let held = self.held_in(&view);
        let left = stored.difference(&held).filter(|range| is_range(range));
        // The catalog's own range is open already, and is closed in order.
        for range in left.filter(|range| self.group(**range).is_none()) {
            tracing::info!(%range, "what was left of a replica is removed");
            self.drop_data(*range).await;
        }
        Ok(())
    }

    /// Follows the catalog for ever; on the meta leader also makes the first one.
    pub(crate) async fn supervise(self: Arc<Self>, mut before: Arc<CatalogView>) {
        let mut watch = self.catalog.subscribe();
        self.settle().await;
        let mut is_compared = false;
        let mut looked = Looked::default();
        loop {
            let view = watch.borrow_and_update().clone();
            if view.epoch() > 0 {
                self.check_own_place(&view);
                if !std::mem::replace(&mut is_compared, true) {
                    self.compare_peers(&view);
                }
            }
            self.follow_peers(&before, &view);
            before = view.clone();
            let is_behind = match self.reconcile().await {
                Ok(()) => false,
                Err(error) => {
                    tracing::error!(error = %chain(&error), "the catalog cannot be followed");
                    true
                }
            };
            loop {
                self.make_first_catalog().await;
                self.register().await;
                self.raise_version().await;
                self.renew_voters(&view, &mut looked.voters);
                self.carry_on_splits(&view);
                self.split_large_ranges(&view);
                self.split_busy_ranges(&view, &mut looked.load);
                self.measure_asked_ranges();
                self.merge_small_ranges(&view, &mut looked.merges);
                self.spread_leaders(&view, &mut looked.leaders);
                self.leave_ranges(&view).await;
                self.begin_moves(&view, &mut looked.moves, &mut looked.surveys)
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

    async fn make_first_catalog(&self) {
        let missing = self.catalog.borrow().epoch() == 0;
        let leads = self.group(RangeId::META).is_some_and(|g| g.is_leader());
        if !missing || !leads || self.options.bootstrap.is_empty() {
            return;
        }
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        let first = |base: &wire::Catalog| match base.epoch {
            0 => {
                let nodes = self.options.bootstrap.clone();
                let cluster = &self.options.cluster;
                let mut first = catalog::first_catalog(cluster, nodes, &self.meta_voters())?;
                self.name_founders(&mut first);
                name_founding_version(&mut first);
                Ok(first)
            }
            _ => Ok(base.clone()),
        };
        if let Err(error) = self.update_catalog(deadline, first).await {
            tracing::debug!(%error, "the first catalog was not made");
        }
    }

    /// Brings the options of ranges led here in line with their keyspaces'. They change at one
    /// position of the range's log.
    async fn apply_options(&self, view: &CatalogView) {
        let window = view
            .wire()
            .settings
            .get(SETTING_WINDOW)
            .and_then(|w| w.parse().ok());
        for keyspace in view.keyspaces() {
            let is_kept = view.kept_from(keyspace, self.clock.now()).is_some();
            let history = keyspace.options.history.as_micros().max(is_kept.into());
            let wanted = RangeOptions {
                history: u64::try_from(history).unwrap_or(u64::MAX),
                quota: quota_of_a_range(keyspace),
                window: window.unwrap_or(WINDOW_RESULTS_DEFAULT),
                prefixes: prefixes_of_a_range(keyspace),
            };
            for range in &keyspace.ranges {
                let Some(group) = self.group(range.id).filter(|g| g.is_leader()) else {
                    continue;
                };
                if *group.shared.machine.lock().options() == wanted {
                    continue;
                }
                let operation = Some(command::Operation::Options(wanted.clone()));
                let command = Command {
                    operation,
                    ..Command::default()
                };
                let deadline = Instant::now() + OPTIONS_TIMEOUT;
                if let Err(error) = group.propose(command, deadline).await {
                    tracing::debug!(range = %range.id, %error, "options were not set");
                }
            }
        }
    }
}

/// A node that founded its cluster alone may have said no more than that it listens on all addresses
/// of its machine: whoever dialled that would find itself. What its peers were told of it holds.
fn can_be_dialled(endpoint: &str) -> bool {
    let address = endpoint.parse::<std::net::SocketAddr>();
    !address.is_ok_and(|address| address.ip().to_canonical().is_unspecified())
}

/// A keyspace's quota is shared out evenly: each range decides by itself.
fn quota_of_a_range(keyspace: &KeyspaceView) -> u64 {
    let ranges = keyspace.ranges.len().max(1) as u64;
    keyspace
        .options
        .quota_bytes
        .map_or(0, |quota| (quota / ranges).max(1))
}

/// Keyspaces with quotas of prefixes have one range, which counts all of them.
fn prefixes_of_a_range(keyspace: &KeyspaceView) -> Vec<PrefixLimits> {
    let partitioning = &keyspace.options.partitioning;
    let quotas = keyspace.options.quotas.iter();
    quotas
        .map(|(prefix, quota)| PrefixLimits {
            prefix: encode_key(keyspace.id, partitioning, prefix.as_bytes()),
            unseen: u32::try_from(partitioning.prefix_bytes()).unwrap_or(0),
            max_keys: quota.max_keys,
            max_bytes: quota.max_bytes,
        })
        .collect()
}

/// The catalog in the meta range's keys, and what a compare-and-set must expect to replace it.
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
    };
    let operation = Some(command::Operation::Conditional(conditional));
    Command {
        operation,
        ..Command::default()
    }
}
