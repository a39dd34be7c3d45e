//! Whether this process may serve clients, and when it must stop or start over with an empty data directory.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::version::DISKS_VERSION;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, boxed_future, probe};
use tokio::time::{Instant, sleep};

use crate::node::bootstrap::FORMER_PEERS_WAIT;
use crate::node::catalog_updater::UPDATE_ATTEMPT_TIMEOUT;
use crate::node::disks::{DiskFault, MemberStatus};
use crate::node::{Inner, RaftNode};

/// A starting node that hears no peer serves after this long.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// A starting node that hears only a majority serves after this long.
const OBJECTION_TIME: Duration = Duration::from_millis(300);
const FIRST_CONTACT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which an old copy checks whether the cluster has its data.
const RESET_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive checks that must succeed. At the first, another old copy may not have been noticed yet.
const RESET_CHECKS: u32 = 2;

/// Why a process cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Departure {
    /// Its data directory is an old copy, and other nodes have all its ranges. It must restart with an empty one.
    Reset,
    /// Another process has its node ID. It must exit with this message, and leave its directory unchanged.
    Duplicate(String),
}

impl Inner {
    pub(super) fn is_removed(&self) -> bool {
        self.catalog.borrow().node(self.node).is_some_and(|node| node.removed)
    }

    /// Updates whether this node has been started among the nodes of another cluster.
    pub(super) fn check_surrounding_cluster(&self) {
        let is_foreign = self.peers.are_most_in_other_cluster();
        if !self.disks.is_in_other_cluster.swap(is_foreign, Ordering::Relaxed) && is_foreign {
            tracing::error!("this node neither votes nor serves: {}", DiskFault::OtherCluster);
        }
    }

    /// See [`RaftNode::refusal`].
    pub(super) fn refusal(&self) -> Option<String> {
        if self.is_removed() {
            return Some(format!(
                "node {} was permanently removed from the cluster and no longer serves",
                self.node
            ));
        }
        let status = if self.disks.is_in_other_cluster.load(Ordering::Relaxed) {
            MemberStatus::Barred(DiskFault::OtherCluster)
        } else if self.is_member() {
            return None;
        } else {
            self.disks.member_status.borrow().clone()
        };
        let is_barred = matches!(status, MemberStatus::Barred(_));
        status.problem(self.node, self.catalog.borrow().cluster_version()).filter(|_| is_barred)
    }
}

impl RaftNode {
    /// Why this process must refuse all client requests: it is not a member, so its writes would be lost. A member
    /// that is merely cut off has no such reason, and neither has a new node, which stores nothing.
    pub fn refusal(&self) -> Option<String> {
        self.inner.refusal().filter(|_| !is_planted(Bug::ServeWithoutMembership))
    }

    /// Whether a node, which may be this one, votes and serves as far as its disk is concerned.
    pub fn has_valid_disk(&self, node: NodeId) -> bool {
        if node == self.inner.node {
            self.inner.is_member()
        } else {
            self.inner.is_valid_member(node)
        }
    }

    /// Waits briefly until this process knows whether it is still a member. Serve no client before.
    pub async fn await_first_contact(&self) {
        let inner = &self.inner;
        let bootstrap_time =
            if inner.bootstraps_alone() { FORMER_PEERS_WAIT } else { Duration::ZERO };
        let deadline = Instant::now() + FIRST_CONTACT_TIMEOUT + bootstrap_time;
        let is_confirmed = || {
            let has_catalog = inner.catalog.borrow().epoch() > 0;
            let (peers, confirming) = (inner.peers.ids().len(), inner.peers.confirming_peers());
            // Nodes that were restored together confirm each other, so the others get time to object.
            let has_waited = inner.started_at.elapsed() >= OBJECTION_TIME;
            inner.is_member()
                && has_catalog
                && (confirming >= peers || has_waited && confirming * 2 >= peers)
        };
        while !is_confirmed() && inner.refusal().is_none() && Instant::now() < deadline {
            sleep(FIRST_CONTACT_POLL_INTERVAL).await;
        }
    }

    /// Returns once this process cannot continue.
    #[boxed_future]
    pub async fn await_departure(&self) -> Departure {
        let mut statuses = self.inner.disks.member_status.subscribe();
        let (mut passed_checks, mut logged) = (0, String::new());
        loop {
            // The sender lives as long as the node.
            let _ = statuses.wait_for(|status| matches!(status, MemberStatus::Barred(_))).await;
            match self.member_status() {
                MemberStatus::Barred(DiskFault::Duplicate) => {
                    probe!("recovery: copy of a node rejected");
                    return Departure::Duplicate(self.problem().unwrap_or_default());
                }
                MemberStatus::Barred(DiskFault::OldCopy { .. } | DiskFault::Superseded) => {
                    match self.prepare_reset().await {
                        Ok(()) => passed_checks += 1,
                        Err(obstacle) => {
                            passed_checks = 0;
                            if obstacle != logged {
                                tracing::error!("this node keeps its outdated data: {obstacle}");
                                logged = obstacle;
                            }
                        }
                    }
                }
                _ => {}
            }
            if passed_checks >= RESET_CHECKS {
                probe!("recovery: outdated data set aside");
                return Departure::Reset;
            }
            sleep(RESET_POLL_INTERVAL).await;
        }
    }

    /// Checks that this node's ranges are safe without it, and hands off the eventual writes that only it has.
    async fn prepare_reset(&self) -> Result<(), String> {
        self.check_cluster_has_data().await?;
        let Some(eventual) = self.inner.eventual.get() else { return Ok(()) };
        let handed_off = eventual.hand_off_old_copy().await;
        handed_off.map_err(|error| format!("failed to hand off its eventual writes: {error}"))
    }

    /// Checks that the catalog and every range of this node have a majority without it.
    async fn check_cluster_has_data(&self) -> Result<(), String> {
        let deadline = Instant::now() + self.scaled_timeout(UPDATE_ATTEMPT_TIMEOUT);
        let view = self.confirmed_catalog(deadline).await.ok_or(
            "the catalog has no majority without it. Start the other nodes. If most have outdated data too, stop \
             them all and see `quorate salvage --help`",
        )?;
        if view.cluster_version() < DISKS_VERSION {
            return Err(
                "the cluster cannot replace a disk before `quorate upgrade finish`".to_owned()
            );
        }
        let survey = self.survey_replicas(&view).await;
        let mut ranges = self.inner.assigned_ranges(&view);
        ranges.retain(|range| *range != RangeId::META && !survey.has_complete_majority(*range));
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
