//! Operator-requested topology changes: moving a replica, draining a node and removing a node.
//!
//! Each call starts the operation or reports its progress. The operation continues independently of the
//! caller: see `quorate_cluster::moves`.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView, with_node_removed};
use quorate_cluster::moves::{with_draining, with_move};
use quorate_cluster::placement::{Placement, held_by};
use quorate_cluster::version::ClusterVersion;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_raft::UpdateError;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use super::status::META_NAME;
use crate::gateway::Gateway;
use crate::request::errors::GatewayError;

/// Maximum time to wait for live nodes to be detected as reachable.
const HEAR_MAX: Duration = Duration::from_secs(2);
const HEAR_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of reasons for a blocked drain in one response.
const BLOCKED_MAX: usize = 10;

impl Gateway {
    /// Starts moving a replica, or reports the progress of the move.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the reason why the replica cannot be moved.
    pub async fn move_range(
        &self,
        request: &v1::MoveRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MoveRangeResponse, GatewayError> {
        let view = self.node().catalog();
        let (range, from) = (RangeId(request.range), NodeId(request.from));
        let (holders, moves) = (view.replicas(range), view.moves(range));
        if holders.is_empty() {
            let why = format!("range {range} not found; list ranges with `quorate ranges`");
            return Err(GatewayError::field("range", why));
        }
        let under_way = moves.current.filter(|current| current.from == from.0);
        let until = deadline.min(Instant::now() + HEAR_MAX);
        let to = match (request.to, under_way) {
            (0, Some(current)) => NodeId(current.to),
            (0, None) => self.free_node(&view, range, from, until).await?,
            (to, _) => NodeId(to),
        };
        let answer = |done, step: String| v1::MoveRangeResponse {
            to: to.0,
            done,
            step,
        };
        if under_way.is_some_and(|current| current.to == to.0) {
            return Ok(answer(false, self.filling(range, to).await));
        }
        let has_moved = holders.contains(&to) && !holders.contains(&from);
        if has_moved && moves.leaving.contains(&from.0) {
            let step = format!("node {from} is handing off its data");
            return Ok(answer(false, step));
        }
        if has_moved {
            return Ok(answer(true, format!("node {to} holds range {range}")));
        }
        // Skip the majority check if the move is invalid anyway, so that the error gives that reason.
        while with_move(view.wire(), range, from, to).is_ok()
            && let Some(why) = self.would_lack_majority(holders, from, to)
        {
            // Wait and retry: a node that has just started has not heard from its peers yet.
            if Instant::now() >= until {
                return Err(GatewayError::field("to", format!("range {range} {why}")));
            }
            tokio::time::sleep(HEAR_PAUSE).await;
        }
        self.change_topology(deadline, "range", |base| with_move(base, range, from, to))
            .await?;
        Ok(answer(false, format!("adding a replica on node {to}")))
    }

    /// Chooses a reachable target node for a move whose request names none.
    async fn free_node(
        &self,
        view: &CatalogView,
        range: RangeId,
        from: NodeId,
        until: Instant,
    ) -> Result<NodeId, GatewayError> {
        let placement = Placement::of(view);
        loop {
            let lives = |node: NodeId| self.node().peer_reachable(node);
            if let Some(to) = placement.target(range, from, lives) {
                return Ok(to);
            }
            if Instant::now() >= until {
                let why = format!("no other reachable node can hold range {range}");
                return Err(GatewayError::field("to", why));
            }
            tokio::time::sleep(HEAR_PAUSE).await;
        }
    }

    /// Returns the reason, if the range would have no reachable majority after the move.
    fn would_lack_majority(&self, holders: &[NodeId], from: NodeId, to: NodeId) -> Option<String> {
        let staying = holders.iter().copied().filter(|node| *node != from);
        let next: Vec<NodeId> = staying.chain([to]).collect();
        let away = self.majority_away(&next)?;
        Some(format!(
            "would be left without a majority: node {away} is unreachable"
        ))
    }

    /// Lists the unreachable nodes, if the reachable ones are not a majority.
    fn majority_away(&self, nodes: &[NodeId]) -> Option<String> {
        let is_away = |node: &&NodeId| !self.node().peer_reachable(**node);
        let away = nodes.iter().filter(is_away).map(ToString::to_string);
        let away: Vec<String> = away.collect();
        (away.len() * 2 >= nodes.len()).then(|| away.join(", "))
    }

    /// Describes how far a range's new replica has caught up.
    async fn filling(&self, range: RangeId, to: NodeId) -> String {
        let view = self.node().catalog();
        let keyspace = view.range(range).map_or(META_NAME, |(one, _)| &one.name);
        let request = wire::StatusRequest {
            keyspace: keyspace.to_owned(),
            ..wire::StatusRequest::default()
        };
        let reports = self.node().reports(&request).await;
        let applied = |report: &wire::StatusResponse| {
            let mut replicas = report.replicas.iter().filter(|one| one.range == range.0);
            replicas.next()?.replica.as_ref().map(|one| one.applied)
        };
        let known = reports.iter().filter_map(|(node, report)| {
            let applied = applied(report.as_ref()?)?;
            Some((*node, applied))
        });
        let known: Vec<(NodeId, u64)> = known.collect();
        let all = known.iter().map(|(_, applied)| *applied).max().unwrap_or(0);
        match known.iter().find(|(node, _)| *node == to) {
            Some((_, has)) if *has > 0 => format!("node {to} has applied {has} of {all} entries"),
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
        &self,
        request: &v1::DrainNodeRequest,
        deadline: Instant,
    ) -> Result<v1::DrainNodeResponse, GatewayError> {
        let node = NodeId(request.node);
        let mut view = self.node().catalog();
        let is_draining = |view: &CatalogView| view.node(node).is_some_and(|one| one.draining);
        if is_draining(&view) == request.cancel || view.node(node).is_none_or(|one| one.removed) {
            if !request.cancel {
                self.check_drainable(&view, node)?;
            }
            let change = |base: &wire::Catalog| with_draining(base, node, !request.cancel);
            view = self.change_topology(deadline, "node", change).await?;
        }
        let held = held_by(&view, node);
        let is_moving = |range: &&RangeId| {
            let moves = view.moves(**range);
            let current = moves.current.is_some_and(|current| current.from == node.0);
            current || moves.leaving.contains(&node.0)
        };
        let count = |ranges: usize| u32::try_from(ranges).unwrap_or(u32::MAX);
        let told = self.node().report_of(node).await;
        let hints = told.as_ref().map_or(0, |status| status.hints);
        Ok(v1::DrainNodeResponse {
            draining: is_draining(&view),
            ranges_left: count(held.len()),
            moving: count(held.iter().filter(is_moving).count()),
            hints,
            done: held.is_empty() && hints == 0 && told.is_some(),
            blocked: self.blocked(&view, node, &held),
        })
    }

    /// Refuses to drain a node if one of its ranges has no possible target node.
    fn check_drainable(&self, view: &CatalogView, node: NodeId) -> Result<(), GatewayError> {
        let placement = Placement::of(view);
        for range in held_by(view, node) {
            if placement.target(range, node, |_| true).is_some() {
                continue;
            }
            let name = view.range(range).map_or(META_NAME, |(one, _)| &one.name);
            let why = format!(
                "range {range} of keyspace {name} has {} replica(s), and no other node can take one; add a \
                 node first",
                view.replicas(range).len()
            );
            return Err(GatewayError::field("node", why));
        }
        Ok(())
    }

    /// Returns the reasons why ranges cannot leave a draining node yet.
    fn blocked(&self, view: &CatalogView, node: NodeId, held: &[RangeId]) -> Vec<String> {
        let placement = Placement::of(view);
        let why = |range: &RangeId| {
            let holders = view.replicas(*range);
            if let Some(away) = self.majority_away(holders) {
                return Some(format!("range {range} has no majority without node {away}"));
            }
            let lives = |node: NodeId| self.node().peer_reachable(node);
            let to = placement.target(*range, node, lives);
            let is_here = holders.contains(&node);
            (is_here && to.is_none()).then(|| format!("no reachable node can take range {range}"))
        };
        held.iter().filter_map(why).take(BLOCKED_MAX).collect()
    }

    /// Removes an empty node from the cluster.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, saying what the node still holds.
    pub async fn remove_node(
        &self,
        request: &v1::RemoveNodeRequest,
        deadline: Instant,
    ) -> Result<v1::RemoveNodeResponse, GatewayError> {
        let node = NodeId(request.node);
        let refused = |why: String| Err(GatewayError::field("node", why));
        match self.node().catalog().node(node) {
            None => return refused(format!("node {node} not found")),
            // Already removed: this is a retry after a lost response.
            Some(known) if known.removed => return Ok(v1::RemoveNodeResponse {}),
            Some(_) => {}
        }
        match self.node().report_of(node).await {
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
            Some(_) | None => {}
        }
        self.change_topology(deadline, "node", |base| {
            let held = held_by(&CatalogView::new(base.clone())?, node).len();
            if held > 0 {
                return Err(CatalogError::Refused(format!(
                    "node {node} holds {held} range(s); run `quorate node drain {node}` first, or `quorate \
                     node replace {node}` if its data is lost"
                )));
            }
            Ok(with_node_removed(base, node))
        })
        .await?;
        Ok(v1::RemoveNodeResponse {})
    }

    /// Raises the cluster version to the newest one that all nodes support.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, naming the nodes that do not respond.
    pub async fn finish_upgrade(&self, deadline: Instant) -> Result<ClusterVersion, GatewayError> {
        let risen = self.node().finish_upgrade(deadline).await;
        risen.map_err(|error| not_changed("upgrade", error))
    }

    pub(crate) async fn change_topology(
        &self,
        deadline: Instant,
        field: &'static str,
        change: impl Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync,
    ) -> Result<Arc<CatalogView>, GatewayError> {
        let changed = self.node().update_catalog(deadline, change).await;
        changed.map_err(|error| not_changed(field, error))
    }
}

fn not_changed(field: &'static str, error: UpdateError) -> GatewayError {
    match error {
        UpdateError::Refused(refused) => GatewayError::field(field, refused.to_string()),
        UpdateError::TimedOut => GatewayError::ChangeUnknown {
            name: field.to_owned(),
        },
    }
}
