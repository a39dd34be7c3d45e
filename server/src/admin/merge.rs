//! Operator-requested merges of two adjacent ranges. The call starts the merge or reports its progress. The
//! merge continues independently of the caller: see `quorate_cluster::merges`.

use std::time::Duration;

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::merges::{next_aligning_move, with_merge};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::{any_keyspace, check_open};
use quorate_gateway::request::validate;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::{Mode, NodeId, encode_key};
use tokio::time::Instant;

use crate::admin::Admin;

/// Maximum time to wait for the heartbeat of a node that may have just returned.
const RETURN_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Admin<'_> {
    /// Starts merging the two ranges that meet at a key. Reports progress if the merge has already started,
    /// and reports it as done if no range starts at the key.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the reason why the ranges cannot be merged.
    pub async fn merge_range(
        self,
        request: &v1::MergeRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MergeRangeResponse, GatewayError> {
        self.router().catalog_with(&request.keyspace, deadline).await?;
        let catalog = self.freshest_catalog(deadline).await;
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        check_open(keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let merge_key = encode_key(keyspace.id, &keyspace.options.partitioning, &request.key);
        if let Some(told) = merge_progress(&catalog, keyspace, &merge_key) {
            return Ok(told);
        }
        let change = |base: &wire::Catalog| with_merge(base, keyspace.id.0, &merge_key);
        if change(catalog.wire()).is_ok() {
            self.check_merge_nodes(&catalog, keyspace, &merge_key, deadline).await?;
        }
        let progress = |view: &CatalogView| {
            let keyspace = any_keyspace(view, &request.keyspace).ok()?;
            merge_progress(view, keyspace, &merge_key)
        };
        let changed =
            self.start_operation(deadline, "key", change, |view| progress(view).is_some()).await?;
        // The caller's next poll starts the merge again, or learns why it cannot start.
        let step = "the merge was aborted; starting it again".to_owned();
        Ok(progress(&changed).unwrap_or(v1::MergeRangeResponse { range: 0, done: false, step }))
    }

    /// Rejects a merge that needs an unreachable node. It would be aborted, and a caller that polls for its
    /// progress would start it again forever.
    async fn check_merge_nodes(
        &self,
        catalog: &CatalogView,
        keyspace: &KeyspaceView,
        merge_key: &[u8],
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        // The right range moves to the left one's nodes. Any node may hold eventual writes.
        let left = keyspace.ranges.iter().find(|range| range.interval.end == merge_key);
        let is_needed = |node: &NodeId| {
            keyspace.options.mode == Mode::Mixed
                || left.is_some_and(|it| it.replicas.contains(node))
        };
        let members = catalog.nodes().iter().filter(|node| !node.removed);
        let needed: Vec<NodeId> = members.map(|node| node.id).filter(is_needed).collect();
        let now = Instant::now();
        let until = now + RETURN_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        for node in needed {
            while !self.node().peer_reachable(node) {
                if Instant::now() >= until {
                    let problem = format!(
                        "the ranges cannot be merged while node {node} is unreachable; retry when it is back"
                    );
                    return Err(GatewayError::field("key", problem));
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Returns the progress of the merge at a key, or `None` if it still has to be started.
fn merge_progress(
    catalog: &CatalogView,
    keyspace: &KeyspaceView,
    merge_key: &[u8],
) -> Option<v1::MergeRangeResponse> {
    let response =
        |range: u64, done: bool, step: String| Some(v1::MergeRangeResponse { range, done, step });
    // Skip a range that has successors: if it is being split at this key, its halves can be merged again.
    let is_inside = |range: &&RangeView| {
        let keys = &range.interval;
        keys.contains(merge_key) && keys.start != merge_key && range.lineage.successors.is_empty()
    };
    if let Some(successor) = keyspace.all_ranges().find(is_inside) {
        let id = successor.id;
        return match successor.lineage.parents[..] {
            [left, right] => {
                let step = format!("closing ranges {left} and {right}");
                response(id.0, false, step)
            }
            _ => response(id.0, true, format!("merged into range {id}")),
        };
    }
    let mut served = keyspace.ranges.iter();
    let right = served.clone().find(|range| range.interval.start == merge_key)?;
    let left = served.find(|range| range.interval.end == merge_key)?;
    let merge = right.lineage.merge.as_ref()?;
    let is_collecting_dots = keyspace.options.mode == Mode::Mixed && merge.old_names.is_empty();
    let step = match next_aligning_move(catalog, right, left) {
        Some((from, to)) => format!("moving range {} from node {from} to node {to}", right.id),
        None if is_collecting_dots => "collecting eventual writes from all nodes".to_owned(),
        None => format!("pausing the logs of ranges {} and {}", left.id, right.id),
    };
    response(0, false, step)
}
