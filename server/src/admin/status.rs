//! Cluster status for operators: nodes, ranges and their replicas, and ring shares, gathered from the reports
//! of all nodes. A node that does not respond is shown as unreachable, never omitted.

use std::cmp::Reverse;
use std::collections::HashMap;

use bytes::Bytes;
use quorate_cluster::access::Permission;
use quorate_cluster::access::keys::Keys;
use quorate_cluster::access::view::Requirement;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_gateway::access::Principal;
use quorate_gateway::admin_receipt;
use quorate_gateway::health::reports::{META_NAME, Reports, node_reports, node_statuses};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::any_keyspace;
use quorate_proto::internal::{ReplicaReport, StatusRequest};
use quorate_proto::v1;
use quorate_types::{NodeId, Partitioning, RangeId};

use crate::admin::Admin;

/// Maximum number of hot keys in one response.
const HOT_KEYS_MAX: usize = 5;

impl Admin<'_> {
    /// Returns this node's view of all nodes, without hot keys.
    pub async fn status(self) -> v1::StatusResponse {
        let mut status = self.status_with_keys().await;
        status.hot_keys.clear();
        status
    }

    /// Returns the status with the hot keys that the caller may read.
    pub(crate) async fn status_for(self, principal: &Principal) -> v1::StatusResponse {
        let mut status = self.status_with_keys().await;
        status.hot_keys.retain(|hot| {
            let need = Requirement::Keys(
                (&*hot.keyspace).into(),
                Keys::One(hot.key.clone()),
                Permission::Read,
            );
            self.authorizer().authorize_one(principal, &need).is_ok()
        });
        status.hot_keys.truncate(HOT_KEYS_MAX);
        status
    }

    /// Returns the status with all hot keys. The caller must remove those that the user may not read.
    async fn status_with_keys(&self) -> v1::StatusResponse {
        let catalog = self.node().catalog();
        let reports = node_reports(self.node()).await;
        let hot_keys = hot_keys(&reports);
        v1::StatusResponse {
            nodes: node_statuses(self.node(), &catalog, reports),
            cluster: self.node().cluster().to_owned(),
            catalog_epoch: catalog.epoch(),
            answered_by: self.node().node_id().0,
            cluster_version: catalog.cluster_version().0,
            receipt: Some(admin_receipt(self.node(), catalog.epoch())),
            hot_keys,
        }
    }

    /// Returns the hot key of an explained range. Asks all reachable holders, since any of them may be the
    /// leader. The key itself is included only if it equals the key that was asked about.
    pub(crate) async fn explained_hot_key(
        self,
        key: &[u8],
        response: &v1::ExplainResponse,
    ) -> Option<v1::HotKey> {
        let reachable = response.holders.iter().filter(|holder| holder.reachable);
        let reachable: Vec<NodeId> = reachable.map(|holder| NodeId(holder.node)).collect();
        let queries = reachable.into_iter();
        let queries = queries.map(|node| async move { self.node().hot_keys_of(node).await });
        let reported = futures::future::join_all(queries).await;
        let mut reported = reported.into_iter().flatten();
        let mut hot = reported.find(|hot| hot.range == response.range)?;
        if hot.key != key {
            hot.key.clear();
        }
        Some(hot)
    }

    /// Lists all ranges, or those of one keyspace, with their replicas.
    ///
    /// # Errors
    ///
    /// `KEYSPACE_NOT_FOUND`.
    pub async fn ranges(
        self,
        request: &v1::RangesRequest,
    ) -> Result<v1::RangesResponse, GatewayError> {
        let catalog = self.node().catalog();
        let all = request.keyspace.is_empty();
        if !all {
            any_keyspace(&catalog, &request.keyspace)?;
        }
        let selected = StatusRequest {
            hash: request.hash,
            keyspace: request.keyspace.clone(),
            sizes: request.sizes,
            ..StatusRequest::default()
        };
        let reports = self.node().reports(&selected).await;
        let hot_keys = hot_keys(&reports).into_iter();
        let mut hot_keys: HashMap<u64, v1::HotKey> = hot_keys.map(|hot| (hot.range, hot)).collect();
        let mut by_range = by_range(reports);
        let mut ranges = Vec::new();
        if all {
            let meta = by_range.remove(&RangeId::META).unwrap_or_default();
            let status = v1::RangeStatus {
                id: RangeId::META.0,
                keyspace: META_NAME.to_owned(),
                ..v1::RangeStatus::default()
            };
            ranges.push(with_replicas(status, &catalog.meta_voters(), meta));
        }
        let selected = catalog.keyspaces().iter().filter(|one| all || one.name == request.keyspace);
        for keyspace in selected {
            for range in &keyspace.ranges {
                let reports = by_range.remove(&range.id).unwrap_or_default();
                let mut status = status_with_bounds(keyspace, range);
                status.hot_key = hot_keys.remove(&range.id.0);
                ranges.push(with_replicas(status, &range.replicas, reports));
            }
        }
        Ok(v1::RangesResponse { ranges })
    }

    /// Returns each node's share of the ring and the number of replicas that it holds.
    pub fn ring(&self) -> v1::RingResponse {
        let catalog = self.node().catalog();
        let mut replicas: HashMap<NodeId, u32> = HashMap::new();
        for range in catalog.keyspaces().iter().flat_map(|keyspace| &keyspace.ranges) {
            for node in &range.replicas {
                *replicas.entry(*node).or_default() += 1;
            }
        }
        let shares = catalog.ring().shares().into_iter().map(|(id, share)| {
            let node = catalog.node(id);
            v1::RingShare {
                node: id.0,
                zone: node.map(|node| node.zone.clone()).unwrap_or_default(),
                weight: node.map_or(0, |node| node.weight),
                share,
                replicas: replicas.get(&id).copied().unwrap_or(0),
            }
        });
        v1::RingResponse { shares: shares.collect() }
    }
}

/// Whether a node was stopped after it was drained. That is not a failure.
pub fn is_scaled_down(node: &v1::NodeStatus) -> bool {
    node.draining && !node.reachable && node.ranges == 0
}

/// Collects the hot keys that leaders report, busiest range first.
fn hot_keys(reports: &Reports) -> Vec<v1::HotKey> {
    let reported = reports.iter().filter_map(|(_, report)| report.as_ref());
    let mut hot: Vec<v1::HotKey> = reported.flat_map(|report| report.hot_keys.clone()).collect();
    hot.sort_by_key(|hot| Reverse(hot.range_requests_per_second));
    hot
}

fn by_range(reports: Reports) -> HashMap<RangeId, Vec<ReplicaReport>> {
    let mut by_range: HashMap<RangeId, Vec<ReplicaReport>> = HashMap::new();
    for report in reports.into_iter().filter_map(|(_, report)| report) {
        for replica in report.replicas {
            by_range.entry(RangeId(replica.range)).or_default().push(replica);
        }
    }
    by_range
}

/// Adds the replicas' reports to a range's status. A replica without a report is shown as unreachable.
fn with_replicas(
    mut status: v1::RangeStatus,
    expected: &[NodeId],
    reports: Vec<ReplicaReport>,
) -> v1::RangeStatus {
    // If replicas disagree about the leader, trust the one with the highest term.
    let term = |report: &&ReplicaReport| report.replica.as_ref().map_or(0, |replica| replica.term);
    let newest = reports.iter().filter(|report| report.leader > 0).max_by_key(term);
    // The replicas of an idle range keep naming a leader that has failed, or has lost its majority.
    let has_majority = 2 * reports.len() > expected.len();
    status.leader = newest.filter(|_| has_majority).map_or(0, |report| report.leader);
    let is_from_leader = |report: &&ReplicaReport| {
        let replica = report.replica.as_ref();
        replica.is_some_and(|replica| replica.node == status.leader)
    };
    let leader_report = reports.iter().find(is_from_leader);
    status.quotas = leader_report.map_or(Vec::new(), |report| report.quotas.clone());
    status.revision = reports.iter().map(|report| report.revision).max().unwrap_or(0);
    status.closed = reports.iter().map(|report| report.closed).max().unwrap_or(0);
    status.replicas = reports.into_iter().filter_map(|report| report.replica).collect();
    for node in expected {
        if status.replicas.iter().all(|replica| replica.node != node.0) {
            status.replicas.push(v1::ReplicaStatus {
                node: node.0,
                role: "unreachable".to_owned(),
                ..v1::ReplicaStatus::default()
            });
        }
    }
    status.replicas.sort_by_key(|replica| replica.node);
    status
}

/// Returns a range's status with its bounds decoded to user keys.
fn status_with_bounds(keyspace: &KeyspaceView, range: &RangeView) -> v1::RangeStatus {
    let partitioning = keyspace.options.partitioning;
    let user_key =
        |encoded: &Bytes| encoded.slice(partitioning.prefix_bytes().min(encoded.len())..);
    // The last range ends at the start of the next keyspace or bucket, which is not a key of this one.
    let ends_inside = matches!(partitioning, Partitioning::Ordered)
        && range.interval.end.starts_with(&keyspace.id.0.to_be_bytes());
    v1::RangeStatus {
        id: range.id.0,
        keyspace: keyspace.name.clone(),
        start: user_key(&range.interval.start),
        end: if ends_inside { user_key(&range.interval.end) } else { Bytes::new() },
        bucket: range.bucket,
        ..v1::RangeStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(node: u64, term: u64, leader: u64) -> ReplicaReport {
        let replica = v1::ReplicaStatus { node, term, ..v1::ReplicaStatus::default() };
        ReplicaReport { leader, replica: Some(replica), ..ReplicaReport::default() }
    }

    #[test]
    fn highest_term_determines_leader_and_unreachable_replicas_are_listed() {
        let expected = [NodeId(1), NodeId(2), NodeId(3)];
        let reports = vec![report(3, 5, 3), report(1, 4, 1)];
        let status = with_replicas(v1::RangeStatus::default(), &expected, reports);
        assert_eq!(status.leader, 3);
        let roles: Vec<_> = status.replicas.iter().map(|r| (r.node, r.role.as_str())).collect();
        assert_eq!(roles, [(1, ""), (2, "unreachable"), (3, "")]);
    }
}
