//! Queries over values, executed on the replicas: index lookups (`by_index`, and `range_rows` for one range),
//! and aggregates (`aggregate`). Uniqueness checks for writes are in `strong::unique`.
//!
//! Levels and snapshots work as in scans (`strong::scan`).

pub(crate) mod aggregate;
pub(crate) mod by_index;
mod lowercase;
pub(crate) mod range_rows;
mod token;

use quorate_cluster::catalog::RangeView;
use quorate_types::{ReadLevel, Revision};

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::strong::range_page::Scan;
use crate::strong::scan::no_history;

impl Gateway {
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
            None if ranges.len() > 1 => self.snapshot(scan, ranges).await,
            chosen => Ok(chosen),
        }
    }
}

/// The target range, if the request was forwarded.
fn forwarded_range<'a>(scan: &Scan<'a>) -> Result<Option<&'a RangeView>, GatewayError> {
    let Some(range) = scan.context.forwarded.map(|forwarded| forwarded.range) else {
        return Ok(None);
    };
    let view = scan.keyspace.ranges.iter().find(|view| view.id == range);
    view.map(Some).ok_or(GatewayError::RangeMoved { range })
}
