//! Splits and merges ranges under load.

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_client::ScanOptions;

use super::runner::NemesisRunner;
use crate::cluster::{Cluster, POLL_INTERVAL, REQUEST_TIMEOUT};
use crate::error::LabError;

/// Maximum time to wait for a split or merge. After it the cluster continues on its own.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// No range is split once there are this many more ranges than the minimum.
const EXTRA_RANGES_MAX: usize = 7;
/// The number of keys from which the next split point is chosen.
const KEYS_MAX: u32 = 200;

/// A split or merge at a key.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Change {
    Split(Bytes),
    Merge(Bytes),
}

impl std::fmt::Display for Change {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (description, key) = match self {
            Change::Split(key) => ("range split at", key),
            Change::Merge(key) => ("range merge at", key),
        };
        write!(out, "{description} {}", String::from_utf8_lossy(key))
    }
}

impl NemesisRunner {
    /// Splits or merges ranges of the keyspace. The fault ends when the change completes.
    pub(super) async fn change_ranges(&mut self) -> Result<(), LabError> {
        let cluster = self.context.cluster.clone();
        let may_merge = self.context.may_merge;
        let prefers_merge = self.random.below(2) == 0 && may_merge;
        let choice = (prefers_merge, self.random.below(usize::MAX));
        let keyspace = self.context.keyspace.clone();
        let Some(change) = cluster
            .planned_change(&keyspace, self.context.ranges_min, choice)
            .await
            .filter(|change| may_merge || matches!(change, Change::Split(_)))
        else {
            return Ok(());
        };
        let description = change.to_string();
        let begin = self.begin(&description);
        let mut progress = String::new();
        let over = self.stopped.wait_for(|over| *over);
        tokio::select! {
            () = cluster.change_range(&keyspace, &change, &mut progress) => {}
            _ = over => {}
        }
        // An accepted change counts as a fault even if the run ends before it completes.
        let proof = (!progress.is_empty()).then_some(progress);
        self.end(begin, description, proof);
        Ok(())
    }
}

impl Cluster {
    /// Picks a split or merge, or `None` if none is possible now. `choice` is whether to prefer a
    /// merge, and a random number.
    async fn planned_change(
        &self,
        keyspace: &str,
        ranges_min: usize,
        choice: (bool, usize),
    ) -> Option<Change> {
        let client = self.client(&self.endpoints(), keyspace, REQUEST_TIMEOUT).ok()?;
        let ranges = client.admin().ranges(keyspace, false).await.ok()?;
        let (prefers_merge, choice) = choice;
        if ranges.len() > ranges_min && prefers_merge
            || ranges.len() >= ranges_min + EXTRA_RANGES_MAX
        {
            let boundaries: Vec<Bytes> = ranges
                .into_iter()
                .map(|range| range.start)
                .filter(|start| !start.is_empty())
                .collect();
            let boundary = boundaries.get(choice % boundaries.len().max(1))?;
            return Some(Change::Merge(boundary.clone()));
        }
        let options = ScanOptions { keys_only: true, limit: KEYS_MAX, ..ScanOptions::prefix("") };
        let page = client.scan(options).await.ok()?;
        let key = page.entries.get(choice % page.entries.len().max(1))?;
        Some(Change::Split(key.key.clone()))
    }

    /// Applies a change and stores the last reported status in `progress`, which stays empty if no node
    /// accepted the change.
    async fn change_range(&self, keyspace: &str, change: &Change, progress: &mut String) {
        let begin = Instant::now();
        while begin.elapsed() < CHANGE_TIMEOUT {
            let Ok(client) = self.client(&self.endpoints(), keyspace, REQUEST_TIMEOUT) else {
                return;
            };
            let admin = client.admin();
            let status = match change {
                Change::Split(key) => {
                    let response = admin.split_range(keyspace, key.clone()).await;
                    response.map(|response| (response.done, response.step))
                }
                Change::Merge(key) => {
                    let response = admin.merge_range(keyspace, key.clone()).await;
                    response.map(|response| (response.done, response.step))
                }
            };
            if let Ok((done, step)) = status {
                *progress = format!("{step} after {:.1?}", begin.elapsed());
                if done {
                    return;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
