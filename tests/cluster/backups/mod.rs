//! Backup, restore and salvage: what is restored, what must stay monotonic, and what is rejected.

mod commands;
mod point_in_time;
mod round_trip;
mod s3;
mod salvage;
mod whole;

use crate::harness::Cluster;

/// Starts a cluster with no keys.
async fn start_empty_cluster(nodes: u64) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    cluster.expect(0, "delete ready").await;
    cluster.expect(0, "upgrade finish").await;
    cluster
}
