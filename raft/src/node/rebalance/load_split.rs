//! Load-based splits, in keyspaces that enable them. The leader splits a busy range at the key that halves
//! its load. A range that is busy because of a single key is not split, since that would not help.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::internal as wire;
use quorate_proto::v1;

use crate::group::Group;
use crate::node::rebalance::Rebalancer;

/// A range is split once it has been busy for this long.
const BUSY_MIN: Duration = Duration::from_secs(10);
/// Two ranges merge only if their total request rate is at most the split threshold divided by this.
const MERGE_LOAD_DIVISOR: u64 = 2;
/// Maximum hot keys that a node reports. Those with the most requests are kept.
const HOT_KEYS_MAX: usize = 64;

impl Rebalancer {
    /// Updates the request rate of every local replica, and starts splitting the busiest range that this node
    /// leads.
    pub(super) fn split_busy_ranges(self: &Arc<Self>, view: &CatalogView) {
        for group in self.groups.all() {
            group.load.update_rate(self.options.range_max_requests);
        }
        let busy = self.ranges_to_split(view, CatalogView::splits_by_load).into_iter();
        let busy = busy.filter(|group| group.load.busy_for() >= BUSY_MIN);
        let candidates = busy.filter_map(|group| Some((group.load.split_key()?, group)));
        let busiest =
            candidates.max_by(|(_, one), (_, other)| one.load.rate().total_cmp(&other.load.rate()));
        if let Some((split_key, group)) = busiest {
            self.spawn_step(&group, move |rebalancer, group| async move {
                rebalancer.split_busy(&group, &split_key).await;
            });
        }
    }

    async fn split_busy(&self, group: &Group, split_key: &Bytes) {
        let (range, requests) = (group.range, group.load.rate().round());
        tracing::info!(%range, requests, "splitting busy range");
        if let Err(error) = self.split_at(range, split_key).await {
            tracing::debug!(%range, %error, "failed to start split of busy range");
        }
        // A rejected split is retried after another full busy period.
        group.load.reset();
    }

    /// Whether two adjacent ranges have little enough load to merge, according to their leaders.
    pub(super) async fn is_load_mergeable(&self, keyspace: &str, ranges: [&Group; 2]) -> bool {
        let mut requests = 0;
        for group in ranges {
            let Some(leader) = group.leader() else {
                return false;
            };
            let request = wire::StatusRequest {
                keyspace: keyspace.to_owned(),
                ..wire::StatusRequest::default()
            };
            let mut replicas = self.replica_reports(leader, request).await.into_iter();
            let reported = replicas.find(|reported| reported.range == group.range.0);
            let Some(replica) = reported.and_then(|reported| reported.replica) else {
                return false;
            };
            requests += replica.requests_per_second;
        }
        requests <= self.options.range_max_requests / MERGE_LOAD_DIVISOR
    }

    /// The hot keys of ranges that this node leads, busiest first.
    pub(crate) fn hot_keys(&self, view: &CatalogView) -> Vec<v1::HotKey> {
        let groups = self.groups.all().into_iter();
        let hot = groups.filter(|group| group.is_leader()).filter_map(|group| {
            let (keyspace, _) = view.range(group.range)?;
            let hot = group.load.hot_key()?;
            let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
            Some(v1::HotKey {
                keyspace: keyspace.name.clone(),
                key: hot.key.slice(prefix_bytes.min(hot.key.len())..),
                range: group.range.0,
                share: hot.share,
                range_requests_per_second: group.load.rate().round() as u64,
            })
        });
        let mut hot: Vec<v1::HotKey> = hot.collect();
        hot.sort_by(|one, other| key_request_rate(other).total_cmp(&key_request_rate(one)));
        hot.truncate(HOT_KEYS_MAX);
        hot
    }
}

/// The hot key's requests per second.
fn key_request_rate(hot: &v1::HotKey) -> f64 {
    hot.share * hot.range_requests_per_second as f64
}
