//! Load-based splits, in keyspaces that enable them. The leader splits a busy range at the key that halves
//! its load. A range that is busy because of a single key is not split, since that would not help.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::CatalogView;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::group::Group;
use crate::node::status::of_no_replica;
use crate::node::{Inner, RaftNode};

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A range is split once it has been busy for this long.
const BUSY_MIN: Duration = Duration::from_secs(10);
/// Two ranges merge only if their total request rate is at most the split threshold divided by this.
const JOINED_PART: u64 = 2;
/// Maximum hot keys that a node reports. Those with the most requests are kept.
const HOT_KEYS_MAX: usize = 64;

impl Inner {
    /// Updates the request rate of every local replica, and starts splitting the busiest range that this node
    /// leads.
    pub(crate) fn split_busy_ranges(self: &Arc<Self>, view: &CatalogView, looked: &mut Instant) {
        if looked.elapsed() < LOOK_INTERVAL {
            return;
        }
        *looked = Instant::now();
        for group in self.all_groups() {
            group.load.look(self.options.range_max_requests);
        }
        let busy = self.ranges_to_split(view).into_iter();
        let busy = busy.filter(|group| group.load.busy_for() >= BUSY_MIN);
        let found = busy.filter_map(|group| Some((group.load.middle()?, group)));
        let busiest =
            found.max_by(|(_, one), (_, other)| one.load.rate().total_cmp(&other.load.rate()));
        if let Some((middle, group)) = busiest {
            self.step(&group, move |inner, group| async move {
                inner.split_busy(&group, &middle).await;
            });
        }
    }

    async fn split_busy(&self, group: &Group, middle: &Bytes) {
        let (range, requests) = (group.range, group.load.rate().round());
        tracing::info!(%range, requests, "splitting busy range");
        if let Err(error) = self.split_at(range, middle).await {
            tracing::debug!(%range, %error, "failed to start split of busy range");
        }
        // A rejected split is retried after another full busy period.
        group.load.begin_anew();
    }

    /// Whether two adjacent ranges have little enough load to merge, according to their leaders.
    pub(crate) async fn may_be_one(&self, keyspace: &str, ranges: [&Group; 2]) -> bool {
        let mut requests = 0;
        for group in ranges {
            let Some(leader) = group.leader() else {
                return false;
            };
            let asked = wire::StatusRequest {
                keyspace: keyspace.to_owned(),
                ..wire::StatusRequest::default()
            };
            let report = self.ask_report(leader, asked).await;
            let mut replicas = report.into_iter().flat_map(|report| report.replicas);
            let told = replicas.find(|told| told.range == group.range.0);
            let Some(replica) = told.and_then(|told| told.replica) else {
                return false;
            };
            requests += replica.requests_per_second;
        }
        requests <= self.options.range_max_requests / JOINED_PART
    }

    /// The hot keys of ranges that this node leads, busiest first.
    pub(crate) fn hot_keys(&self, view: &CatalogView) -> Vec<v1::HotKey> {
        let groups = self.all_groups().into_iter();
        let hot = groups
            .filter(|group| group.is_leader())
            .filter_map(|group| {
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
        hot.sort_by(|one, other| requests_for(other).total_cmp(&requests_for(one)));
        hot.truncate(HOT_KEYS_MAX);
        hot
    }
}

/// The hot key's requests per second.
fn requests_for(hot: &v1::HotKey) -> f64 {
    hot.share * hot.range_requests_per_second as f64
}

impl RaftNode {
    /// The hot keys of ranges that a node leads. Empty if the node does not respond.
    pub async fn hot_keys_of(&self, node: NodeId) -> Vec<v1::HotKey> {
        let report = self.inner.ask_report(node, of_no_replica()).await;
        report.map_or_else(Vec::new, |report| report.hot_keys)
    }
}
