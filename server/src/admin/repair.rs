//! `quorate repair`: makes one primary of each range run anti-entropy repair with the other replicas now.

use std::time::Duration;

use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::keyspace;
use quorate_proto::internal::{
    EventualRequest, RepairNow, RepairedNow, eventual_request, eventual_response::Response,
};
use quorate_proto::v1;
use quorate_types::{Mode, NodeId, RangeId};

use crate::admin::Admin;

/// Maximum time to wait for another node to repair one range.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

/// The ranges to repair, and how many are done.
pub struct Repair {
    ranges: Vec<(RangeId, Vec<NodeId>)>,
    done: usize,
}

impl Admin<'_> {
    /// Selects the ranges of the named keyspace, or of all keyspaces with an eventual store if `name` is
    /// empty.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`, or `FIELD_INVALID` if the keyspace has no eventual store.
    pub fn ranges_to_repair(&self, name: &str) -> Result<Repair, GatewayError> {
        let catalog = self.node().catalog();
        if !name.is_empty() && keyspace(&catalog, name)?.options.mode == Mode::Strong {
            let problem = "a strong keyspace has no eventual store to repair; Raft keeps its replicas in sync";
            return Err(GatewayError::field("keyspace", problem));
        }
        let keyspaces = catalog.keyspaces().iter().filter(|one| {
            one.options.mode != Mode::Strong && (name.is_empty() || one.name == name)
        });
        let ranges = keyspaces.flat_map(|one| &one.ranges);
        Ok(Repair {
            ranges: ranges.map(|range| (range.id, range.replicas.clone())).collect(),
            done: 0,
        })
    }

    /// Repairs the next range. Returns `None` when all are done.
    pub(crate) async fn repair_next(self, repair: &mut Repair) -> Option<v1::RepairProgress> {
        let (range, replicas) = repair.ranges.get(repair.done)?;
        let repaired = self.repair_range(*range, replicas).await;
        repair.done += 1;
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let (repaired, problem) = match repaired {
            Ok(repaired) if repaired.missing.is_empty() => (repaired, String::new()),
            Ok(repaired) => {
                let problem = format!("failed to compare with nodes {:?}", repaired.missing);
                (repaired, problem)
            }
            Err(problem) => (RepairedNow::default(), problem),
        };
        Some(v1::RepairProgress {
            ranges_total: count(repair.ranges.len()),
            ranges_done: count(repair.done),
            range: range.0,
            keys: repaired.keys,
            bytes: repaired.bytes,
            problem,
        })
    }

    async fn repair_range(
        &self,
        range: RangeId,
        replicas: &[NodeId],
    ) -> Result<RepairedNow, String> {
        let local_id = self.node().node_id();
        if replicas.contains(&local_id) {
            let repaired = self.gateway.eventual().repair_now(range).await;
            return repaired.map_err(|error| error.to_string());
        }
        let mut reachable = replicas.iter();
        let peer = reachable.find(|node| self.node().peer_reachable(**node));
        let peer = *peer.ok_or("no replica is reachable")?;
        let request = EventualRequest {
            request: Some(eventual_request::Request::RepairNow(RepairNow {})),
            ..Default::default()
        };
        let response = self
            .node()
            .call_peer(peer, range, request, REPAIR_TIMEOUT)
            .await
            .map_err(|error| error.to_string())?;
        match response.response {
            Some(Response::RepairedNow(repaired)) => Ok(repaired),
            Some(Response::Problem(problem)) => Err(problem),
            _ => Err(format!("unexpected response from node {peer}")),
        }
    }
}
