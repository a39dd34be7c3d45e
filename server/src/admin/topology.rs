//! Operator-requested topology changes: moving a replica, draining a node and removing a node.
//!
//! Each call starts the operation or reports its progress. The operation continues independently of the
//! caller: see `quorate_cluster::moves`. Progress comes from the newest catalog, because a stale copy can show
//! the requested state although a later operation has changed it.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView, with_node_removed};
use quorate_cluster::dead_nodes::{is_lost, with_lost};
use quorate_cluster::moves::{with_draining, with_move};
use quorate_cluster::placement::{Placement, check_drainable, ranges_on_node};
use quorate_cluster::version::{ClusterVersion, clear_skipped, version_of};
use quorate_gateway::catalog_changes::topology_error;
use quorate_gateway::health::reports::META_NAME;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_raft::UpdateError;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::admin::Admin;

/// Maximum time to wait for live nodes to be detected as reachable.
const PEER_DETECTION_TIMEOUT: Duration = Duration::from_secs(2);
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of reasons for a blocked drain in one response.
const BLOCKED_REASONS_MAX: usize = 10;

impl Admin<'_> {
    /// Starts moving a replica, or reports the progress of the move.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the reason why the replica cannot be moved.
    pub async fn move_range(
        self,
        request: &v1::MoveRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MoveRangeResponse, GatewayError> {
        let view = self.freshest_catalog(deadline).await;
        let (range, from) = (RangeId(request.range), NodeId(request.from));
        let (holders, moves) = (view.replicas(range), view.moves(range));
        if holders.is_empty() {
            let reason = format!("range {range} not found; list ranges with `quorate ranges`");
            return Err(GatewayError::field("range", reason));
        }
        let in_flight = moves.current.filter(|current| current.from == from.0);
        let until = deadline.min(Instant::now() + PEER_DETECTION_TIMEOUT);
        let to = match (request.to, in_flight) {
            (0, Some(current)) => NodeId(current.to),
            (0, None) => self.choose_target(&view, range, from, until).await?,
            (to, _) => NodeId(to),
        };
        let response = |done, step: String| v1::MoveRangeResponse { to: to.0, done, step };
        if in_flight.is_some_and(|current| current.to == to.0) {
            return Ok(response(false, self.catch_up_progress(range, to).await));
        }
        let has_moved = holders.contains(&to) && !holders.contains(&from);
        if has_moved && moves.leaving.contains(&from.0) {
            let step = format!("node {from} is handing off its data");
            return Ok(response(false, step));
        }
        if has_moved {
            return Ok(response(true, format!("node {to} holds range {range}")));
        }
        // Skip the majority check if the move is invalid anyway, so that the error gives that reason.
        while with_move(view.wire(), range, from, to).is_ok()
            && let Some(reason) = self.would_lack_majority(holders, from, to)
        {
            // Wait and retry: a node that has just started has not heard from its peers yet.
            if Instant::now() >= until {
                return Err(GatewayError::field("to", format!("range {range} {reason}")));
            }
            tokio::time::sleep(PEER_POLL_INTERVAL).await;
        }
        if !self.node().has_space_for_replica(to, self.known_size(&view, range, to).await) {
            return Err(GatewayError::field(
                "to",
                format!("node {to} has no disk space for range {range}"),
            ));
        }
        let change = |base: &wire::Catalog| with_move(base, range, from, to);
        let has_started = |view: &CatalogView| {
            let current = view.moves(range).current;
            current.is_some_and(|current| (current.from, current.to) == (from.0, to.0))
        };
        self.start_operation(deadline, "range", change, has_started).await?;
        Ok(response(false, format!("adding a replica on node {to}")))
    }

    /// A range's size, or 0 if it has not been measured or the space of `to` is unknown.
    async fn known_size(&self, view: &CatalogView, range: RangeId, to: NodeId) -> u64 {
        if self.node().has_space_for_replica(to, u64::MAX) {
            return 0;
        }
        let keyspace = view.range(range).map_or(META_NAME, |(one, _)| &one.name).to_owned();
        let request =
            wire::StatusRequest { keyspace, sizes: true, ..wire::StatusRequest::default() };
        let reports =
            self.node().reports(&request).await.into_iter().filter_map(|(_, report)| report);
        let replicas = reports.flat_map(|it| it.replicas).filter(|it| it.range == range.0);
        replicas.filter_map(|it| it.measured_bytes).max().unwrap_or(0)
    }

    /// Chooses a reachable target node for a move whose request names none.
    async fn choose_target(
        &self,
        view: &CatalogView,
        range: RangeId,
        from: NodeId,
        until: Instant,
    ) -> Result<NodeId, GatewayError> {
        let placement = Placement::new(view);
        loop {
            let is_usable = |node: NodeId| {
                self.node().peer_reachable(node) && self.node().has_space_for_replica(node, 0)
            };
            if let Some(to) = placement.target(range, from, is_usable) {
                return Ok(to);
            }
            if Instant::now() >= until {
                let reason = format!("no other reachable node can hold range {range}");
                return Err(GatewayError::field("to", reason));
            }
            tokio::time::sleep(PEER_POLL_INTERVAL).await;
        }
    }

    /// Returns the reason, if the range would have no reachable majority after the move.
    fn would_lack_majority(&self, holders: &[NodeId], from: NodeId, to: NodeId) -> Option<String> {
        let staying = holders.iter().copied().filter(|node| *node != from);
        let next: Vec<NodeId> = staying.chain([to]).collect();
        let unreachable = self.unreachable_majority(&next)?;
        Some(format!("would be left without a majority: node {unreachable} is unreachable"))
    }

    /// Lists the unreachable nodes, if the reachable ones are not a majority.
    fn unreachable_majority(&self, nodes: &[NodeId]) -> Option<String> {
        let is_unreachable = |node: &&NodeId| !self.node().peer_reachable(**node);
        let unreachable = nodes.iter().filter(is_unreachable).map(ToString::to_string);
        let unreachable: Vec<String> = unreachable.collect();
        (unreachable.len() * 2 >= nodes.len()).then(|| unreachable.join(", "))
    }

    /// Describes how far a range's new replica has caught up.
    async fn catch_up_progress(&self, range: RangeId, to: NodeId) -> String {
        let view = self.node().catalog();
        let keyspace = view.range(range).map_or(META_NAME, |(one, _)| &one.name);
        let request =
            wire::StatusRequest { keyspace: keyspace.to_owned(), ..wire::StatusRequest::default() };
        let reports = self.node().reports(&request).await;
        let applied = |report: &wire::StatusResponse| {
            let mut replicas = report.replicas.iter().filter(|one| one.range == range.0);
            replicas.next()?.replica.as_ref().map(|one| one.applied)
        };
        let applied_by_node = reports.iter().filter_map(|(node, report)| {
            let applied = applied(report.as_ref()?)?;
            Some((*node, applied))
        });
        let applied_by_node: Vec<(NodeId, u64)> = applied_by_node.collect();
        let max_applied = applied_by_node.iter().map(|(_, applied)| *applied).max().unwrap_or(0);
        match applied_by_node.iter().find(|(node, _)| *node == to) {
            Some((_, target_applied)) if *target_applied > 0 => {
                format!("node {to} has applied {target_applied} of {max_applied} entries")
            }
            Some(_) => format!("node {to} is waiting for its first data"),
            None => format!("node {to} has no replica yet"),
        }
    }

    /// Starts or cancels moving a node's ranges to other nodes, and reports what the node still holds.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, naming a range that no other node could take.
    pub async fn drain_node(
        self,
        request: &v1::DrainNodeRequest,
        deadline: Instant,
    ) -> Result<v1::DrainNodeResponse, GatewayError> {
        let node = NodeId(request.node);
        let mut view = self.freshest_catalog(deadline).await;
        let is_draining = |view: &CatalogView| view.node(node).is_some_and(|one| one.draining);
        let is_change = is_draining(&view) == request.cancel && !request.progress_only;
        if is_change || view.node(node).is_none_or(|one| one.removed) {
            let change = |base: &wire::Catalog| {
                if request.cancel {
                    return self.with_drain_cancelled(base, node);
                }
                let next = with_draining(base, node, true)?;
                check_drainable(base, node).map(|()| next)
            };
            view = self.change_topology(deadline, "node", change).await?;
        }
        let held_ranges = ranges_on_node(&view, node);
        let is_moving = |range: &&RangeId| {
            let moves = view.moves(**range);
            let current = moves.current.is_some_and(|current| current.from == node.0);
            current || moves.leaving.contains(&node.0)
        };
        let count = |ranges: usize| u32::try_from(ranges).unwrap_or(u32::MAX);
        let report = self.node().node_status(node).await;
        let hints = report.as_ref().map_or(0, |status| status.hints);
        let mut blocked = self.drain_blockers(&view, node, &held_ranges);
        if report.is_none() {
            blocked.push(format!(
                "node {node} is unreachable and may hold writes for other nodes; start it, or run \
                 `quorate node remove {node} --force` if it is permanently lost"
            ));
        }
        Ok(v1::DrainNodeResponse {
            draining: is_draining(&view),
            ranges_left: count(held_ranges.len()),
            moving: count(held_ranges.iter().filter(is_moving).count()),
            hints,
            done: held_ranges.is_empty()
                && view.postponed_handoffs(node).next().is_none()
                && hints == 0
                && report.is_some(),
            blocked,
        })
    }

    /// The next catalog, in which a node can receive replicas again. A node that an upgrade has skipped must
    /// first report the cluster's version: an older binary would apply the log differently.
    fn with_drain_cancelled(
        &self,
        base: &wire::Catalog,
        node: NodeId,
    ) -> Result<wire::Catalog, CatalogError> {
        let mut next = with_draining(base, node, false)?;
        let needed = version_of(base);
        if clear_skipped(&mut next, node) && self.node().supported_version(node) < Some(needed) {
            return Err(CatalogError::Refused(format!(
                "node {node} was stopped when the cluster was upgraded to version {needed}; start it with \
                 the new binary, then retry"
            )));
        }
        Ok(next)
    }

    /// Returns the reasons why ranges cannot leave a draining node yet.
    fn drain_blockers(
        &self,
        view: &CatalogView,
        node: NodeId,
        held_ranges: &[RangeId],
    ) -> Vec<String> {
        let placement = Placement::new(view);
        let reason = |range: &RangeId| {
            let holders = view.replicas(*range);
            if let Some(unreachable) = self.unreachable_majority(holders) {
                return Some(format!("range {range} has no majority without node {unreachable}"));
            }
            let is_usable = |node: NodeId| {
                self.node().peer_reachable(node) && self.node().has_space_for_replica(node, 0)
            };
            let to = placement.target(*range, node, is_usable);
            let is_removable = view.can_remove_replica(*range, node);
            // A move in progress may free a target.
            let needs_target =
                holders.contains(&node) && !is_removable && !view.moving().contains(range);
            (needs_target && to.is_none())
                .then(|| format!("no reachable node with free space can take range {range}"))
        };
        held_ranges.iter().filter_map(reason).take(BLOCKED_REASONS_MAX).collect()
    }

    /// Removes an empty node from the cluster. With `force`, first starts to rebuild the replicas of an
    /// unreachable node.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, saying what the node still holds. Its field is `force` while a rebuild is in progress.
    pub async fn remove_node(
        self,
        request: &v1::RemoveNodeRequest,
        deadline: Instant,
    ) -> Result<v1::RemoveNodeResponse, GatewayError> {
        let node = NodeId(request.node);
        let refused = |reason: String| Err(GatewayError::field("node", reason));
        match self.node().catalog().node(node) {
            None => return refused(format!("node {node} not found")),
            // Already removed: this is a retry after a lost response.
            Some(member) if member.removed => return Ok(v1::RemoveNodeResponse {}),
            Some(_) => {}
        }
        match self.node().node_status(node).await {
            Some(status) if status.hints > 0 => {
                return refused(format!(
                    "node {node} holds {} hinted write(s) for unreachable nodes; run `quorate node drain \
                     {node}` to wait for their delivery",
                    status.hints
                ));
            }
            None if !request.force => {
                return refused(format!(
                    "node {node} is unreachable and may hold hinted writes for other nodes; start it, or \
                     use --force if it is permanently lost"
                ));
            }
            None => self.rebuild_lost_node(node, deadline).await?,
            Some(_) => {}
        }
        self.change_topology(deadline, "node", |base| {
let view = CatalogView::new(base.clone())?;
let postponed = view.postponed_handoffs(node).filter(|_| !request.force);
let held_ranges = ranges_on_node(&view, node).len() + postponed.count();
            if held_ranges > 0 {
                return Err(CatalogError::Refused(format!(
                    "node {node} holds {held_ranges} range(s); run `quorate node drain {node}` first, or `quorate \
                     node replace {node}` if its data is lost"
                )));
            }
            Ok(with_node_removed(base, node))
        })
        .await?;
        Ok(v1::RemoveNodeResponse {})
    }

    /// Gives up an unreachable node's data, and fails until its replicas have been rebuilt.
    async fn rebuild_lost_node(&self, node: NodeId, deadline: Instant) -> Result<(), GatewayError> {
        let view = self.freshest_catalog(deadline).await;
        let left = view.ranges_to_rebuild(node);
        if left == 0 {
            return Ok(());
        }
        let held_ranges = ranges_on_node(&view, node);
        if !is_lost(view.wire(), node) {
            if let Some(reason) = self.rebuild_obstacle(&view, node, &held_ranges) {
                return Err(GatewayError::field("node", reason));
            }
            self.change_topology(deadline, "node", |base| with_lost(base, node)).await?;
        }
        let mut progress = format!("rebuilding {left} range(s) of node {node} on other nodes");
        let is_down = |other: &NodeId| {
            !self.node().is_routable(*other) && !is_lost(view.wire(), *other) && *other != node
        };
        if let Some(other) = view.staying_nodes().map(|it| it.id).find(is_down) {
            progress +=
                &format!("; this may have to wait until node {other} is started or removed");
        }
        Err(GatewayError::field("force", progress))
    }

    /// Why the replicas of a lost node cannot be rebuilt, if that is so.
    fn rebuild_obstacle(
        &self,
        view: &CatalogView,
        node: NodeId,
        held_ranges: &[RangeId],
    ) -> Option<String> {
        if view.replacement_of(node).is_some() && !view.is_dead(node) {
            return Some(format!(
                "node {node} is being replaced; resume with `quorate node replace {node}`"
            ));
        }
        held_ranges.iter().find_map(|range| {
            let unreachable = self.unreachable_majority(view.replicas(*range))?;
            let (keyspace, way_out) = match view.range(*range) {
                Some((keyspace, _)) => (keyspace.name.as_str(), "quorate range recover"),
                None => (META_NAME, "quorate salvage --help"),
            };
            let problem = format!(
                "range {range} of keyspace {keyspace} has no majority without node {unreachable}"
            );
            Some(format!("{problem}; start those nodes, or run `{way_out}` if they are lost"))
        })
    }

    /// Raises the cluster version to the newest one that all nodes support.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, naming the nodes that do not respond.
    pub async fn finish_upgrade(self, deadline: Instant) -> Result<ClusterVersion, GatewayError> {
        let upgraded = self.node().finish_upgrade(deadline).await;
        upgraded.map_err(|error| topology_error("upgrade", error))
    }

    /// Like [`Admin::change_topology`], but also succeeds if the catalog rejects the change because it
    /// `has_started` already: the response to an earlier attempt was lost, or another caller was faster.
    pub(super) async fn start_operation(
        &self,
        deadline: Instant,
        field: &'static str,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
        has_started: impl Fn(&CatalogView) -> bool + Send,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        match self.node().update_catalog(deadline, change).await {
            Err(refused @ UpdateError::Refused(_)) => {
                let newest = self.freshest_catalog(deadline).await;
                if has_started(&newest) {
                    return Ok(newest);
                }
                Err(topology_error(field, refused))
            }
            changed => changed.map_err(|error| topology_error(field, error)),
        }
    }
}
