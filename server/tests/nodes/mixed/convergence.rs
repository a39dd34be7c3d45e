//! Waits until the logs have caught up, the overlays have drained and the replicas are equal.

use std::time::Duration;

use tokio::time::Instant;

use crate::mixed::world::TestCluster;

/// Simulated time within which overlays must drain.
pub const EMPTY_WITHIN: Duration = Duration::from_secs(10);
/// Simulated time within which replicas must converge.
const EQUAL_WITHIN: Duration = Duration::from_secs(30);

impl TestCluster {
    /// The overlay row count of each running primary, or `None` if one cannot report it yet.
    pub fn overlay_rows(&self) -> Option<Vec<(usize, u64)>> {
        let (range, primaries) = self.range();
        let running = primaries.into_iter().filter_map(|at| Some((at, self.process(at)?)));
        running
            .map(|(at, process)| {
                let report = process.eventual.report(range).ok()?;
                // Until the tree is built, rows are not counted.
                report.hash.map(|_| (at, report.overlay_rows))
            })
            .collect()
    }

    pub fn overlays_are_empty(&self) -> bool {
        let rows = self.overlay_rows();
        rows.is_some_and(|rows| rows.iter().all(|(_, rows)| *rows == 0))
    }

    fn hints(&self) -> u64 {
        self.processes().map(|it| it.eventual.hints().0).sum()
    }

    /// Waits until all primaries have applied the highest index that any has applied now. A snapshot that
    /// lost a chunk in a partition is resent after ten seconds, which must not count as overlay delay.
    async fn await_logs(&self, within: Duration) {
        let applied = |at: usize| self.group(at).map_or(0, |group| group.applied().index);
        let deadline = Instant::now() + within;
        self.leader().await;
        let last = self.primaries().into_iter().map(applied).max().unwrap();
        let problem = async || {
            let is_behind = self.primaries().into_iter().any(|at| applied(at) < last);
            is_behind.then(|| format!("a log is behind after {within:?}"))
        };
        self.check_by(deadline, 50, problem).await;
    }

    /// Waits until all hints are delivered and all overlays are empty.
    pub async fn await_overlays_empty(&self, within: Duration) {
        let started = Instant::now();
        while self.hints() > 0 || !self.overlays_are_empty() {
            if started.elapsed() > EQUAL_WITHIN {
                let (hints, rows) = (self.hints(), self.overlay_rows());
                return self
                    .report_violation(format!("{hints} hints and rows {rows:?} never drained"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let took = started.elapsed();
        if took > within {
            self.report_violation(format!("draining the overlays took {took:?}"));
        }
    }

    /// Waits until the logs have caught up, nothing is tentative, and the committed states are equal.
    pub async fn await_drained(&self) {
        self.await_logs(EQUAL_WITHIN).await;
        self.await_overlays_empty(EMPTY_WITHIN).await;
        self.check_by(Instant::now() + EQUAL_WITHIN, 50, async || self.difference()).await;
    }

    /// Describes how the primaries differ, if they do.
    fn difference(&self) -> Option<String> {
        let mut states = Vec::new();
        for at in self.primaries() {
            let Some(group) = self.group(at) else {
                return Some(format!("node {at} has no replica"));
            };
            match group.table().hash() {
                Ok((position, hash)) => states.push((position.index, hash)),
                Err(error) => return Some(format!("node {at}: {error}")),
            }
        }
        let same = states.iter().all(|state| *state == states[0]);
        (!same).then(|| format!("committed states differ: {states:?}"))
    }
}
