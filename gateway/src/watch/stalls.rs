//! Decides when a watch ends because this node cannot deliver its events, so that its client tries another.
//!
//! | watch | ends if, for [`STALL_TIMEOUT`] |
//! | --- | --- |
//! | in revision order | one range is stalled |
//! | per range | all ranges are stalled |
//! | tentative | this node is in a minority, unless the watch was opened there |
//!
//! A minority still accepts eventual writes, and each reconnect would lose some of their tentative events.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::Instant;

use super::WatchSpec;
use crate::request::errors::GatewayError;
use crate::routing::attempt::has_majority;
use crate::watch::Watches;

/// Longer than an election. Detecting a partition takes up to 3 s more.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a watch, and a replica that waits for its events, check that they can still make progress.
pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The ranges of one watch that make no progress.
#[derive(Debug)]
pub(super) struct Stalls {
    since: BTreeMap<RangeId, Instant>,
    /// The last check at which this node reached a majority of the nodes.
    last_in_majority: Option<Instant>,
}

impl Stalls {
    pub(super) fn new(watches: &Watches) -> Stalls {
        Stalls {
            since: BTreeMap::new(),
            last_in_majority: watches.is_in_majority().then(Instant::now),
        }
    }

    /// Records the result of a range's latest page.
    pub(super) fn record(&mut self, range: RangeId, is_stalled: bool) {
        if is_stalled {
            self.since.entry(range).or_insert_with(Instant::now);
        } else {
            self.since.remove(&range);
        }
    }

    /// Whether a range's latest page was stalled.
    pub(super) fn contains(&self, range: RangeId) -> bool {
        self.since.contains_key(&range)
    }

    /// Records that events were sent. A replay of history goes on for as long as it has any.
    pub(super) fn record_delivery(&mut self) {
        self.since.clear();
    }

    /// Checks a watch that currently follows `ranges`.
    ///
    /// # Errors
    ///
    /// The transient error that ends the watch: `NO_MAJORITY` or `NO_LEADER`.
    pub(super) fn check(
        &mut self,
        watches: &Watches,
        spec: &WatchSpec,
        mut ranges: impl Iterator<Item = RangeId> + Clone,
    ) -> Result<(), GatewayError> {
        if watches.is_in_majority() {
            self.last_in_majority = Some(Instant::now());
        }
        // A client that has moved to another node of the same minority should not wait again.
        let timeout = self.last_in_majority.map_or(Duration::ZERO, |_| STALL_TIMEOUT);
        let is_overdue = |since: &Instant| since.elapsed() >= timeout;
        let is_stalled = |range: &RangeId| self.since.get(range).is_some_and(is_overdue);
        let stalled = if spec.tentative {
            ranges.next().filter(|_| self.last_in_majority.as_ref().is_some_and(is_overdue))
        } else if spec.is_ordered || ranges.clone().all(|range| is_stalled(&range)) {
            ranges.find(is_stalled)
        } else {
            None
        };
        stalled.map_or(Ok(()), |range| Err(watches.stall_error(range)))
    }
}

impl Watches {
    fn is_in_majority(&self) -> bool {
        let catalog = self.node.catalog();
        let nodes = catalog.nodes().iter().filter(|node| !node.removed);
        let routable = nodes.clone().filter(|it| self.node.is_routable(it.id));
        routable.count() * 2 > nodes.count()
    }

    fn stall_error(&self, range: RangeId) -> GatewayError {
        let catalog = self.node.catalog();
        let Some((_, view)) = catalog.range(range) else {
            return GatewayError::RangeMoved { range };
        };
        let missing = self.router.unreachable_replicas(view);
        if has_majority(view, &missing) {
            GatewayError::NoLeader { range, missing, hint: None }
        } else {
            GatewayError::NoMajority { range, missing }
        }
    }
}
