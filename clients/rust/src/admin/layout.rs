//! Reads where a keyspace's keys are stored, for predictions of its availability.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_availability::{Layout, LayoutNode, LayoutRange};
use quorate_proto::v1;
use quorate_types::{FieldError, Mode, NodeId};

use super::{Admin, RetryPolicy};
use crate::error::ClientError;

/// Leaders measure their ranges after the first request for sizes. This many requests wait for that.
const SIZE_ATTEMPTS: usize = 12;
const SIZE_INTERVAL: Duration = Duration::from_millis(250);

impl Admin {
    /// Returns the cluster's nodes and the replicas of a keyspace, without reading any key.
    ///
    /// Hash buckets have equal weights. Ranges that were split are weighted by their size on disk, unless a
    /// leader does not report that within 3 s.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `KEYSPACE_NOT_FOUND`.
    pub async fn layout(&self, keyspace: &str) -> Result<Layout, ClientError> {
        let options = self.keyspace(keyspace).await?.and_then(|found| found.options);
        let options = options.unwrap_or_default();
        let mut ranges = self.ranges(keyspace, false).await?;
        let mode = options.mode.parse::<Mode>();
        let mode = mode.map_err(|error| FieldError::new("keyspace", error.to_string()))?;
        let buckets = BTreeSet::from_iter(ranges.iter().map(|range| range.bucket));
        let mut sizes: Option<Vec<u64>> = None;
        let attempts = if buckets.len() < ranges.len() { SIZE_ATTEMPTS } else { 0 };
        for _ in 0..attempts {
            let request =
                v1::RangesRequest { keyspace: keyspace.to_owned(), hash: false, sizes: true };
            let response = self.call(RetryPolicy::Always, request, async |mut admin, request| {
                admin.ranges(request).await
            });
            ranges = response.await?.ranges;
            sizes = ranges.iter().map(size_bytes).collect();
            if sizes.is_some() {
                break;
            }
            tokio::time::sleep(SIZE_INTERVAL).await;
        }
        let sizes = sizes.filter(|sizes| sizes.iter().any(|size| *size > 0));
        let ranges = ranges.iter().enumerate().map(|(index, range)| LayoutRange {
            primaries: primaries(range, options.replication as usize),
            weight: sizes.as_ref().map_or(1.0, |sizes| sizes[index] as f64),
        });
        let ranges = ranges.collect();
        let nodes = self.status().await?.nodes.into_iter().map(|node| LayoutNode {
            id: NodeId(node.id),
            zone: node.zone,
            region: node.region,
            is_up: node.reachable,
        });
        Ok(Layout { mode, nodes: nodes.collect(), ranges })
    }
}

/// The replicas of a range, without the additional learner of a move. Other learners are members that are starting.
fn primaries(range: &v1::RangeStatus, replication: usize) -> Vec<NodeId> {
    let (learners, mut members): (Vec<_>, Vec<_>) =
        range.replicas.iter().partition(|replica| replica.role == "learner");
    let missing = replication.saturating_sub(members.len());
    members.extend(learners.into_iter().take(missing));
    members.iter().map(|replica| NodeId(replica.node)).collect()
}

fn size_bytes(range: &v1::RangeStatus) -> Option<u64> {
    range.replicas.iter().find_map(|replica| replica.size_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn primaries_of(roles: &[&str]) -> Vec<u64> {
        let replica = |(node, role): (u64, &&str)| v1::ReplicaStatus {
            node,
            role: (*role).to_owned(),
            ..v1::ReplicaStatus::default()
        };
        let replicas = (1..).zip(roles).map(replica).collect();
        let range = v1::RangeStatus { replicas, ..v1::RangeStatus::default() };
        primaries(&range, 3).iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_starting_member_is_a_primary_but_the_target_of_a_move_is_not() {
        assert_eq!(primaries_of(&["learner", "leader", "follower"]), [2, 3, 1]);
        assert_eq!(primaries_of(&["learner", "leader", "follower", "unreachable"]), [2, 3, 4]);
    }
}
