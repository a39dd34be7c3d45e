//! Gives a new group its first entry, which lists its initial members and is the same on all of them.
//!
//! Usually one member writes it and replicates it. openraft refuses to initialize a replica that has voted, and a
//! replica without members never campaigns. So if the candidate fails in between, its voters write the entry directly.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::replica_ids::node_of;
use quorate_storage::log::{GroupLog, LogEntry};
use quorate_types::RangeId;

use crate::consensus::log_store::wait_synced;
use crate::consensus::types::{Entry, Membership, encode_payload, log_id};
use crate::group::Group;
use crate::node::{Inner, StartError};

/// A candidate that is still connected may only be slow, and gets this many turns.
const CONNECTED_CANDIDATE_TURNS: u32 = 5;

fn has_only_voted(log: &GroupLog) -> bool {
    log.last().is_none() && log.vote().is_some_and(|vote| vote.term > 0)
}

/// Writes the first entry of a closed replica that has voted, but has received nothing.
pub(super) async fn append_if_only_voted(log: &GroupLog, members: &[u64]) -> io::Result<()> {
    if !has_only_voted(log) {
        return Ok(());
    }
    let voters = Membership::new_with_defaults(vec![members.iter().copied().collect()], []);
    let payload = encode_payload(&Entry::new(log_id(0, 0), EntryPayload::Membership(voters)));
    log.append(vec![LogEntry { term: 0, index: 0, payload }], Box::new(|_| {}));
    wait_synced(log).await
}

impl Inner {
    /// The time that each initial member has to become the leader, before the next one tries.
    fn initialization_turn(&self) -> Duration {
        let disk_margin = self.peers.sync_times().margin(self.node);
        Duration::from_millis(self.options.election_max_ms * 3) + disk_margin
    }

    /// Initializes a new group. Any initial member may do this, since all pass the same membership. The first
    /// does it immediately so that it becomes leader; the others wait, in case the first is down.
    pub(super) fn initialize_group(&self, group: Arc<Group>, initial_members: Vec<u64>) {
        let Some(rank) = initial_members.iter().position(|r| *r == group.id) else {
            return;
        };
        let delay = self.initialization_turn() * rank as u32;
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if !matches!(group.raft.is_initialized().await, Ok(false)) {
                return;
            }
            let members: BTreeSet<u64> = initial_members.iter().copied().collect();
            if let Err(error) = group.raft.initialize(members).await {
                tracing::debug!(range = %group.range, %error, "failed to initialize Raft group");
            }
        });
    }

    /// Reopens the initial replicas whose candidate has failed before it sent them the first entry.
    pub(super) async fn reopen_voters_without_members(
        self: &Arc<Self>,
        view: &CatalogView,
    ) -> Result<(), StartError> {
        let is_initial = |group: &Group| match view.range(group.range) {
            Some((_, range)) => range.initial_replica_ids.contains(&group.id),
            None => group.range == RangeId::META && view.epoch() == 0,
        };
        let has_candidate_failed = |group: &Group| {
            let candidate = group.read_rounds.log().vote().map(|vote| node_of(vote.node));
            let is_connected = candidate.is_some_and(|node| self.peers.is_connected_to(node));
            let turns = if is_connected { CONNECTED_CANDIDATE_TURNS } else { 1 };
            group.opened_at.elapsed() >= self.initialization_turn() * turns
        };
        let mut stuck = self.groups.all();
        stuck.retain(|group| {
            group.applied().index == 0
                && is_initial(group)
                && has_only_voted(group.read_rounds.log())
                && has_candidate_failed(group)
                // A connected leader may be sending a snapshot.
                && group.leader().is_none_or(|leader| !self.peers.is_connected_to(leader))
        });
        if stuck.is_empty() {
            return Ok(());
        }
        {
            let _opening = self.opening.lock().await;
            for group in stuck {
                self.close_replica(&group).await;
                if group.range == RangeId::META {
                    self.open_meta_if_member().await?;
                }
            }
        }
        self.reconcile().await
    }
}
