//! Queries over values, executed on the replicas: index lookups (`by_index`, and `range_rows` for one range),
//! and aggregates (`aggregate`). Uniqueness checks for writes are in `strong::unique`.
//!
//! Levels and snapshots work as in scans (`scan`).

pub(crate) mod aggregate;
pub(crate) mod by_index;
mod long_terms;
pub(crate) mod lowercase;
pub(crate) mod range_rows;
mod token;

use std::sync::Arc;

use quorate_cluster::catalog::RangeView;
use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;
use quorate_types::{ReadLevel, Revision};

use crate::causality::Causality;
use crate::eventual::EventualPath;
use crate::request::errors::GatewayError;
use crate::request::opaque::ClusterTag;
use crate::routing::Router;
use crate::scan::{Scanner, no_history};
use crate::strong::StrongPath;
use crate::strong::range_page::Scan;

/// Runs index lookups and aggregates on the replicas, and merges their results.
pub(crate) struct Queries {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) cluster: ClusterTag,
    pub(crate) router: Arc<Router>,
    pub(crate) causality: Arc<Causality>,
    pub(crate) strong: Arc<StrongPath>,
    pub(crate) eventual: Arc<EventualPath>,
    pub(crate) scanner: Arc<Scanner>,
}

impl Queries {
    /// The revision at which all ranges are read; `None` if the only range chooses it, or if there is no
    /// snapshot.
    ///
    /// # Errors
    ///
    /// The level guarantees a snapshot, but the keyspace keeps no history.
    async fn snapshot_revision(
        &self,
        scan: &Scan<'_>,
        ranges: &[&RangeView],
        at: Option<Revision>,
    ) -> Result<Option<Revision>, GatewayError> {
        if scan.is_eventual() || (!scan.keeps_history() && scan.level == ReadLevel::Stale) {
            return Ok(at);
        }
        if !scan.keeps_history() {
            return Err(no_history(scan));
        }
        match at {
            None if ranges.len() > 1 => self.scanner.snapshot(scan, ranges).await,
            chosen => Ok(chosen),
        }
    }
}

/// The target range, if the request was forwarded.
pub(crate) fn forwarded_range<'a>(scan: &Scan<'a>) -> Result<Option<&'a RangeView>, GatewayError> {
    let Some(range) = scan.context.forwarded.map(|forwarded| forwarded.range) else {
        return Ok(None);
    };
    let view = scan.keyspace.ranges.iter().find(|view| view.id == range);
    view.map(Some).ok_or(GatewayError::RangeMoved { range })
}
