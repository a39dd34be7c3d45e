//! How a node returns to its cluster after its data directory was rolled back.
//!
//! Once all its ranges have a majority without it, it sets its data aside, and registers an empty directory as its next
//! disk. If an operator has recovered a range from it, the directory itself becomes the next disk, with only that range.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_proto::{internal as wire, v1};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, chain, probe};
use tokio::time::{Instant, sleep};

use super::Departure;
use crate::node::catalog_updater::UPDATE_ATTEMPT_TIMEOUT;
use crate::node::disks::DISK_GROUP;
use crate::node::{Inner, RaftNode, StartError};

/// Interval at which an old copy checks whether the cluster has its data.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive checks that must succeed. At the first, another old copy may not have been noticed yet.
const RESET_CHECKS: u32 = 2;

/// Outdated data that a node has set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldCopy {
    /// Its directory.
    pub dir: PathBuf,
    /// Its size on disk.
    pub bytes: u64,
}

impl Inner {
    /// The old copies that have not been deleted, oldest first.
    pub(crate) fn old_copies(&self) -> impl Iterator<Item = &OldCopy> {
        let exists = |it: &&OldCopy| self.env.disk.exists(&it.dir).unwrap_or(true);
        self.options.old_copies.iter().filter(exists)
    }

    /// Why this node must not register its new directory yet: its replicas would fill the disk, and their ranges would
    /// then refuse writes.
    pub(crate) fn lack_of_space_to_rejoin(&self) -> Option<String> {
        if self.membership.has_belonged() {
            return None;
        }
        let OldCopy { dir, bytes } = self.old_copies().last()?;
        let headroom_bytes = self.disk_space.report()?.headroom_bytes;
        (headroom_bytes < *bytes).then(|| {
            format!(
                "node {} needs about {} MiB to catch up, but its disk has {} MiB to spare; delete or move {}, \
                 which holds its outdated data, or enlarge the disk",
                self.node,
                bytes >> 20,
                headroom_bytes >> 20,
                dir.display()
            )
        })
    }

    /// Describes the stored replicas, if the directory is an old copy.
    pub(crate) fn old_replicas(&self) -> Vec<wire::ReplicaReport> {
        if !self.membership.state.borrow().is_old_copy() {
            return Vec::new();
        }
        // A replica whose table is unreadable fails when it is opened.
        let tables = BTreeMap::from_iter(self.engine.ranges().unwrap_or_default());
        let logs = BTreeSet::from_iter(self.log.groups());
        let report = |range: RangeId| {
            let (log, table) =
                (logs.contains(&range.0).then(|| self.log.group(range.0)), tables.get(&range.0));
            let logged = log.as_ref().and_then(|log| log.last()).map(|id| (id.term, id.index));
            let flushed = table.and_then(|it| it.position).map(|at| (at.term, at.index));
            let (term, index) = logged.max(flushed)?;
            let voted_term = log.and_then(|log| log.vote()).map_or(0, |vote| vote.term);
            Some(wire::ReplicaReport {
                range: range.0,
                replica: Some(v1::ReplicaStatus {
                    term: term.max(voted_term),
                    ..Default::default()
                }),
                revision: table.map_or(0, |it| it.last_revision),
                last: Some(wire::LogId { term, index }),
                ..wire::ReplicaReport::default()
            })
        };
        self.assigned_ranges(&self.catalog.current()).into_iter().filter_map(report).collect()
    }

    /// The ranges that an operator has recovered from this node's old copy.
    fn recovered_ranges(&self, view: &CatalogView) -> BTreeSet<RangeId> {
        let mut ranges = self.assigned_ranges(view);
        ranges.retain(|range| view.awaits_old_copy(*range, self.node));
        ranges
    }

    /// After [`Departure::Restart`], deletes all data but that of the recovered ranges. Call it before anything is opened.
    pub(crate) async fn keep_only_recovered_ranges(&self) -> Result<(), StartError> {
        let kept = self.recovered_ranges(&self.catalog.current());
        if kept.is_empty() || self.membership.has_belonged() {
            return Ok(());
        }
        let is_outdated = |id: &RangeId| {
            id.0 != DISK_GROUP && !kept.contains(&RangeId(id.0 & !RangeId::EVENTUAL_STORE_BIT))
        };
        for id in self.stored_ids()?.into_iter().filter(is_outdated) {
            self.drop_data(id).await;
        }
        if self.stored_ids()?.iter().any(is_outdated) {
            return Err(StartError::OutdatedData);
        }
        Ok(())
    }
}

impl RaftNode {
    /// Waits until this old copy may restart. Returns `None` if the directory turns out to have another fault.
    pub(super) async fn retire_old_copy(&self) -> Option<Departure> {
        let (mut passed_checks, mut logged) = (0, String::new());
        while self.inner.membership.state.borrow().is_old_copy() {
            match self.try_retire(passed_checks + 1 >= RESET_CHECKS).await {
                Ok(Some(departure)) => return Some(departure),
                Ok(None) => passed_checks += 1,
                Err(obstacle) => {
                    passed_checks = 0;
                    if obstacle != logged {
                        tracing::error!("this node keeps its outdated data: {obstacle}");
                        logged = obstacle;
                    }
                }
            }
            sleep(RESET_POLL_INTERVAL).await;
        }
        None
    }

    /// Checks that this node's ranges are safe without it, and hands off the eventual writes that only it has. After the
    /// last check, returns how it must restart.
    async fn try_retire(&self, is_last_check: bool) -> Result<Option<Departure>, String> {
        let inner = &self.inner;
        self.check_cluster_has_data().await?;
        if let Some(eventual) = inner.eventual.get() {
            let handed_off = eventual.hand_off_old_copy().await;
            handed_off
                .map_err(|error| format!("failed to hand off its eventual writes: {error}"))?;
        }
        if !is_last_check {
            return Ok(None);
        }
        if inner.recovered_ranges(&self.catalog()).is_empty() {
            probe!("recovery: outdated data set aside");
            return Ok(Some(Departure::Reset));
        }
        // The next process finds the recovered ranges in this copy of the catalog.
        let persisted = inner.catalog.persist().await.map_err(|error| chain(&error))?;
        if inner.recovered_ranges(&persisted).is_empty() {
            return Ok(None);
        }
        inner.save_new_disk_id().await.map_err(|error| chain(&error))?;
        Ok(Some(Departure::Restart))
    }

    /// Checks that the catalog and every range of this node have a majority without it, or were recovered from it.
    async fn check_cluster_has_data(&self) -> Result<(), String> {
        let deadline = Instant::now() + self.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        let view = self.confirmed_catalog(deadline).await.ok_or(
            "the catalog has no majority without it. Start the other nodes. If most have outdated data too, stop \
             them all and see `quorate salvage --help`",
        )?;
        let survey = self.survey_replicas(&view).await;
        let mut ranges = self.inner.assigned_ranges(&view);
        ranges.retain(|range| {
            *range != RangeId::META
                && !view.awaits_old_copy(*range, self.inner.node)
                && !survey.has_complete_majority(*range)
        });
        match ranges.first() {
            Some(range) if !is_planted(Bug::DiscardLastCopy) => Err(format!(
                "{} range(s), such as range {range}, have no majority without it. Start their other nodes. If these \
                 are lost or outdated too, run `quorate range recover`",
                ranges.len()
            )),
            Some(_) | None => Ok(()),
        }
    }
}
