//! Whether this process may vote and serve clients, and when it must stop or start over.
//!
//! [`Membership`] owns that decision. `bootstrap`, `disks` and `dispatch` only report events to it. `state` has its
//! transitions, and `old_copy` the way back into the cluster for a data directory that was rolled back.

mod old_copy;
mod state;

use std::sync::Arc;
use std::time::Duration;

use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, boxed_future, probe};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub use self::old_copy::OldCopy;
pub(crate) use self::state::MemberEvent;
use self::state::{MemberState, MemberStatus};
use crate::node::bootstrap::FORMER_PEERS_WAIT;
use crate::node::catalog::CatalogStore;
use crate::node::disks::DiskFault;
use crate::node::{Inner, RaftNode};

/// A starting node that hears no peer serves after this long.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(1);
/// A starting node that hears only a majority serves after this long.
const OBJECTION_TIME: Duration = Duration::from_millis(300);

/// Why a process cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Departure {
    /// Its data directory is an old copy, and other nodes have all its ranges. It must restart with an empty one.
    Reset,
    /// Its data directory is an old copy from which a range was recovered. It must restart with that directory.
    Restart,
    /// Another process has its node ID. It must exit with this message, and leave its directory unchanged.
    Duplicate(String),
}

/// Decides whether this process may vote and serve.
pub(crate) struct Membership {
    node: NodeId,
    catalog: Arc<CatalogStore>,
    state: watch::Sender<MemberState>,
}

impl Membership {
    pub(crate) fn new(node: NodeId, catalog: Arc<CatalogStore>) -> Membership {
        Membership { node, catalog, state: watch::Sender::default() }
    }

    /// Applies an event, and logs a new fault. Returns whether the state has changed.
    pub(crate) fn record(&self, event: MemberEvent) -> bool {
        self.state.send_if_modified(|state| {
            let next = state.next(event);
            if let Some(fault) = next.fault().filter(|it| state.fault() != Some(*it)) {
                tracing::error!("this node neither votes nor serves: {fault}");
            }
            std::mem::replace(state, next) != *state
        })
    }

    /// Whether this node belongs to its cluster and may participate.
    pub(crate) fn is_member(&self) -> bool {
        self.state.borrow().status == MemberStatus::Member
    }

    /// Whether its directory has ever belonged to a cluster.
    pub(crate) fn has_belonged(&self) -> bool {
        self.state.borrow().has_belonged
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.catalog.borrow().node(self.node).is_some_and(|node| node.removed)
    }

    /// Why this node does not serve as a member, and how to fix it.
    pub(crate) fn problem(&self) -> Option<String> {
        let node = self.node;
        if self.is_removed() {
            return Some(format!(
                "node {node} was permanently removed from the cluster and no longer serves"
            ));
        }
        self.state.borrow().problem(node)
    }

    /// See [`RaftNode::refusal`].
    fn refusal(&self) -> Option<String> {
        let is_refusing = self.is_removed() || self.state.borrow().fault().is_some();
        is_refusing.then(|| self.problem()).flatten()
    }
}

impl Inner {
    /// Bars this node's data directory: its replicas stop voting and serving.
    pub(crate) fn bar(&self, fault: DiskFault) {
        if !self.membership.record(MemberEvent::Rejected(fault)) {
            return;
        }
        for group in self.groups.remove_all().into_values() {
            tokio::spawn(group.shut_down());
        }
    }

    /// Whether the data directory of a node, which may be this one, is valid and belongs to the cluster.
    pub(super) fn is_valid_member(&self, node: NodeId) -> bool {
        if node == self.node {
            return self.membership.is_member();
        }
        // A late heartbeat of a killed process says nothing about the disk of its successor.
        let Some(state) = self.peers.state(node).filter(|it| it.is_verified) else { return true };
        state.member && self.disks.peer_fault(node).is_none()
    }
}

impl RaftNode {
    /// How many disks this node had before its current one, or `None` if it does not participate.
    pub fn former_disks(&self) -> Option<u32> {
        self.inner.membership.is_member().then(|| self.inner.disks.own().added)
    }

    /// Why this process must refuse all client requests: it is not a member, so its writes would be lost. A member
    /// that is merely cut off has no such reason, and neither has a new node, which stores nothing.
    pub fn refusal(&self) -> Option<String> {
        self.inner.membership.refusal().filter(|_| !is_planted(Bug::ServeWithoutMembership))
    }

    /// Whether a node, which may be this one, votes and serves as far as its disk is concerned.
    pub fn has_valid_disk(&self, node: NodeId) -> bool {
        self.inner.is_valid_member(node)
    }

    /// Whether enough peers for a majority have accepted this node's disk since its start. Until then, it may be an old copy.
    pub fn is_disk_confirmed(&self) -> bool {
        self.inner.membership.is_member() && self.inner.peers.has_been_confirmed()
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
            inner.membership.is_member()
                && has_catalog
                && (confirming >= peers || has_waited && confirming * 2 >= peers)
        };
        let is_decided = || is_confirmed() || inner.membership.refusal().is_some();
        // A node that is cut off serves too.
        let _ = timeout_at(deadline, inner.peers.until(is_decided)).await;
    }

    /// Returns once this process cannot continue.
    #[boxed_future]
    pub async fn await_departure(&self) -> Departure {
        let mut states = self.inner.membership.state.subscribe();
        let is_duplicate =
            |it: &MemberState| it.status == MemberStatus::Barred(DiskFault::Duplicate);
        loop {
            // The sender lives as long as the node.
            let _ = states.wait_for(|it| it.is_old_copy() || is_duplicate(it)).await;
            if is_duplicate(&states.borrow()) {
                probe!("recovery: copy of a node rejected");
                return Departure::Duplicate(self.problem().unwrap_or_default());
            }
            if let Some(departure) = self.retire_old_copy().await {
                return departure;
            }
        }
    }
}
