//! Operator-requested merges of two adjacent ranges. The call starts the merge or reports its progress. The
//! merge continues independently of the caller: see `quorate_cluster::merges`.

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::merges::{nearer, with_merge};
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::{Mode, encode_key};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::key::{any_keyspace, is_open};
use crate::request::validate;

impl Gateway {
    /// Starts merging the two ranges that meet at a key. Reports progress if the merge has already started,
    /// and reports it as done if no range starts at the key.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the reason why the ranges cannot be merged.
    pub async fn merge_range(
        &self,
        request: &v1::MergeRangeRequest,
        deadline: Instant,
    ) -> Result<v1::MergeRangeResponse, GatewayError> {
        self.learn_keyspace(&request.keyspace).await;
        let catalog = self.node().catalog();
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        is_open(keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let at = encode_key(keyspace.id, &keyspace.options.partitioning, &request.key);
        if let Some(told) = told(&catalog, keyspace, &at) {
            return Ok(told);
        }
        let change = |base: &wire::Catalog| with_merge(base, keyspace.id.0, &at);
        let changed = self.change_topology(deadline, "key", change).await?;
        let keyspace = any_keyspace(&changed, &request.keyspace)?;
        told(&changed, keyspace, &at)
            .ok_or_else(|| GatewayError::internal("ranges to merge not found"))
    }
}

/// Returns the progress of the merge at a key, or `None` if it still has to be started.
fn told(
    catalog: &CatalogView,
    keyspace: &KeyspaceView,
    at: &[u8],
) -> Option<v1::MergeRangeResponse> {
    let answer =
        |range: u64, done: bool, step: String| Some(v1::MergeRangeResponse { range, done, step });
    // Skip a range that has successors: if it is being split at this key, its halves can be merged again.
    let is_inside = |range: &&RangeView| {
        let keys = &range.interval;
        keys.contains(at) && keys.start != at && range.lineage.heirs.is_empty()
    };
    if let Some(heir) = keyspace.all_ranges().find(is_inside) {
        let id = heir.id;
        return match heir.lineage.parents[..] {
            [left, right] => {
                let step = format!("closing ranges {left} and {right}");
                answer(id.0, false, step)
            }
            _ => answer(id.0, true, format!("merged into range {id}")),
        };
    }
    let mut served = keyspace.ranges.iter();
    let right = served.clone().find(|range| range.interval.start == at)?;
    let left = served.find(|range| range.interval.end == at)?;
    let merge = right.lineage.merge.as_ref()?;
    let is_naming = keyspace.options.mode == Mode::Mixed && merge.old_names.is_empty();
    let step = match nearer(catalog, right, left) {
        Some((from, to)) => format!("moving range {} from node {from} to node {to}", right.id),
        None if is_naming => "collecting eventual writes from all nodes".to_owned(),
        None => format!("pausing the logs of ranges {} and {}", left.id, right.id),
    };
    answer(0, false, step)
}
