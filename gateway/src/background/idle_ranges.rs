//! Advances the closed timestamps of idle ranges past the last write to their keyspace.
//!
//! Without a majority, a scan of several ranges can only use a revision that all had closed before. An idle
//! range would make that revision arbitrarily old. A keyspace without writes costs no log entries.

use std::sync::Weak;
use std::time::Duration;

use quorate_cluster::catalog::KeyspaceView;
use quorate_types::Revision;
use quorate_types::planted::{Bug, is_planted};

use crate::routing::Router;
use crate::timers::CATCH_UP_TIMEOUT;

/// The pause between two passes.
const PASS_INTERVAL: Duration = Duration::from_millis(200);
/// A closed timestamp may lag by this much for each range of its keyspace. A keyspace thus gets at most ten
/// additional log entries per second, and most ranges of a large one stay quiesced.
const LAG_PER_RANGE: Duration = Duration::from_millis(100);
/// Maximum number of ranges of one keyspace that a pass wakes, on average.
const RANGES_PER_PASS_MAX: usize = 16;

/// Runs passes until the gateway is dropped.
pub(crate) async fn run(router: Weak<Router>) {
    for pass in 0_u64.. {
        let Some(router) = router.upgrade() else { return };
        for keyspace in router.node().catalog().keyspaces() {
            // The allowed lag grows with the number of ranges, too.
            let stride = quorate_timers::stride(2 * keyspace.ranges.len());
            if keyspace.ranges.len() > 1
                && pass.is_multiple_of(stride.into())
                && !keyspace.options.history.is_zero()
                && !is_planted(Bug::CopyWaitsForIdleRanges)
            {
                advance(&router, keyspace, stride as usize * RANGES_PER_PASS_MAX);
            }
        }
        drop(router);
        quorate_timers::next_round(PASS_INTERVAL).await;
    }
}

fn advance(router: &Router, keyspace: &KeyspaceView, ranges_max: usize) {
    let node = router.node();
    let groups = || keyspace.ranges.iter().filter_map(|it| node.group(it.id));
    let last_change = groups().map(|group| group.applied().last_change).max();
    let ranges = u32::try_from(keyspace.ranges.len()).unwrap_or(u32::MAX);
    let oldest_allowed = node.now().saturating_sub(LAG_PER_RANGE * ranges);
    let due = last_change.unwrap_or_default().min(Revision(oldest_allowed.0));
    let lagging = groups().filter(|group| {
        let at = group.applied();
        // No entry can advance a range past a prepared transaction.
        at.closed < due && !at.may_write && !at.has_ended && node.has_working_leader(group)
    });
    for group in lagging.take(ranges_max) {
        // The entry closes the leader's current time, not only `due`.
        group.close_in_background(due, CATCH_UP_TIMEOUT);
    }
}
