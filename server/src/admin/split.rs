//! Operator-requested range splits. The call starts the split or reports its progress. The split continues
//! independently of the caller: see `quorate_cluster::splits`.

use quorate_cluster::catalog::{CatalogView, KeyspaceView, RangeView};
use quorate_cluster::splits::with_split;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::any_keyspace;
use quorate_gateway::request::validate;
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_types::Mode;
use tokio::time::Instant;

use crate::admin::Admin;

impl Admin<'_> {
    /// Starts splitting the range that contains a key, which becomes the first key of the right half. Reports
    /// progress if the split has already started, and reports it as done if a range starts at the key.
    ///
    /// # Errors
    ///
    /// `FIELD_INVALID`, with the reason why the range cannot be split there.
    pub async fn split_range(
        self,
        request: &v1::SplitRangeRequest,
        deadline: Instant,
    ) -> Result<v1::SplitRangeResponse, GatewayError> {
        self.router().catalog_with(&request.keyspace, deadline).await?;
        let catalog = self.freshest_catalog(deadline).await;
        let keyspace = any_keyspace(&catalog, &request.keyspace)?;
        validate::key("key", &request.key, &keyspace.options)?;
        let (range, split_key) = keyspace.route(&request.key);
        if let Some(halves) = halves(keyspace, &split_key) {
            return Ok(split_progress(keyspace, halves));
        }
        let has_space = self.node().check_space_for_split(range.id).await;
        has_space.map_err(|problem| GatewayError::field("key", problem))?;
        let change = |base: &wire::Catalog| with_split(base, range.id, &split_key);
        let progress = |view: &CatalogView| {
            let keyspace = any_keyspace(view, &request.keyspace).ok()?;
            halves(keyspace, &split_key).map(|halves| split_progress(keyspace, halves))
        };
        let changed =
            self.start_operation(deadline, "key", change, |view| progress(view).is_some()).await?;
        if let Some(progress) = progress(&changed) {
            return Ok(progress);
        }
        if any_keyspace(&changed, &request.keyspace)?.route(&request.key).0.id == range.id {
            return Err(GatewayError::internal("split produced no successor ranges"));
        }
        // This node has learned of the split together with a later merge. The caller's next poll splits again.
        let step = "the halves were merged; splitting again".to_owned();
        Ok(v1::SplitRangeResponse { step, ..Default::default() })
    }
}

/// Returns the ranges on both sides of `split_key`, if it is a range boundary.
fn halves<'a>(keyspace: &'a KeyspaceView, split_key: &[u8]) -> Option<[&'a RangeView; 2]> {
    // If several ranges match, the newest is the one that will serve.
    let newest = |found: Vec<&'a RangeView>| found.into_iter().max_by_key(|range| range.id);
    let all = || keyspace.all_ranges();
    let left = newest(all().filter(|range| range.interval.end == split_key).collect())?;
    let right = newest(all().filter(|range| range.interval.start == split_key).collect())?;
    Some([left, right])
}

fn split_progress(
    keyspace: &KeyspaceView,
    [left, right]: [&RangeView; 2],
) -> v1::SplitRangeResponse {
    let is_pending = |range: &&RangeView| !range.lineage.parents.is_empty();
    let step = match [left, right].into_iter().find(is_pending) {
        Some(range) if range.lineage.has_started => {
            "waiting for the other half to elect a leader".to_owned()
        }
        Some(range) => {
            let parents = range.lineage.parents.iter().map(ToString::to_string);
            let parents: Vec<String> = parents.collect();
            let action = match keyspace.options.mode {
                Mode::Eventual => "copying and closing",
                Mode::Strong | Mode::Mixed => "closing",
            };
            format!("{action} range {}", parents.join(", "))
        }
        None => format!("split into ranges {} and {}", left.id, right.id),
    };
    v1::SplitRangeResponse {
        ranges: vec![left.id.0, right.id.0],
        done: ![left, right].iter().any(is_pending),
        step,
    }
}
