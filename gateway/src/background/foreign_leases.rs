//! Deletes keys whose lease is kept in another range and has ended. The leader of a range with such keys asks
//! the leases' home ranges which leases have ended, and proposes a `LeaseCut` entry to its own log.
//!
//! Polling needs no list of ranges to notify and survives any restart. A key that was attached while its
//! lease was ending is found by the next poll.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_raft::Group;
use quorate_raft::machine::leases::LeaseKey;
use quorate_types::RangeId;
use quorate_types::limits::TIMEOUT_DEFAULT;
use tokio::time::Instant;

use crate::strong::StrongPath;

/// The pause between two polling rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of leases in one query, and in one log entry.
const LEASES_PER_QUERY_MAX: usize = 1_000;
/// Maximum number of concurrent queries.
const CONCURRENT_QUERIES_MAX: usize = 8;

/// A query to one home range: the leases to ask about, and the group whose keys are attached to them.
struct LeaseQuery<'a> {
    keyspace: &'a KeyspaceView,
    home: &'a RangeView,
    group: Arc<Group>,
    leases: Vec<LeaseKey>,
}

/// Polls until the gateway is dropped.
pub(crate) async fn run(strong: Weak<StrongPath>) {
    while let Some(strong) = strong.upgrade() {
        poll_leases(&strong).await;
        drop(strong);
        quorate_timers::next_round(POLL_INTERVAL).await;
    }
}

async fn poll_leases(strong: &StrongPath) {
    let catalog = strong.node().catalog();
    let mut queries = Vec::new();
    for group in strong.node().active_groups().iter().filter(|group| group.is_leader()) {
        let Some((keyspace, _)) = catalog.range(group.range_id()) else { continue };
        // A merged range inherits the keys of leases that ended just before the merge.
        let owns_all = matches!(&keyspace.ranges[..], [only] if only.lineage.ancestors.is_empty());
        if !owns_all && !keyspace.is_closed() && catalog.serves(group.range_id()) {
            collect_queries(keyspace, group, &mut queries);
        }
    }
    stream::iter(queries)
        .for_each_concurrent(CONCURRENT_QUERIES_MAX, |query| run_query(strong, query))
        .await;
}

fn collect_queries<'a>(
    keyspace: &'a KeyspaceView,
    group: &Arc<Group>,
    queries: &mut Vec<LeaseQuery<'a>>,
) {
    let mut after = None;
    loop {
        let leases = group.foreign_leases(after, LEASES_PER_QUERY_MAX);
        let Some(last) = leases.last().copied() else {
            return;
        };
        after = Some(last);
        let mut by_home: BTreeMap<RangeId, LeaseQuery<'a>> = BTreeMap::new();
        for name in leases {
            let (home, _) = keyspace.route(&name.id.home_key());
            let query = by_home.entry(home.id).or_insert_with(|| LeaseQuery {
                keyspace,
                home,
                group: Arc::clone(group),
                leases: Vec::new(),
            });
            query.leases.push(name);
        }
        queries.extend(by_home.into_values());
    }
}

async fn run_query(strong: &StrongPath, query: LeaseQuery<'_>) {
    let LeaseQuery { keyspace, home, group, leases } = query;
    let deadline = Instant::now() + TIMEOUT_DEFAULT;
    let deleted = strong.delete_keys_if_ended(keyspace, home, &group, &leases, deadline);
    if let Err(error) = deleted.await {
        tracing::debug!(range = %group.range_id(), ?error, "failed to delete keys of ended leases");
    }
}
