//! Replaces a lost node with a node that has a different ID.
//!
//! For each range of the lost node, the catalog assigns the new node, which opens an empty replica. The
//! range's leader adds it as a learner, waits until it has caught up, and then swaps the voters in one
//! membership change. The node that received the request drives the process, one range at a time.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogView, RangeView};
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::group::Group;
use crate::node::reconcile::UpdateError;
use crate::node::status::of_no_replica;
use crate::node::{Inner, RaftNode};

const CATALOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The replacement fails if a range makes no progress for this long.
const STANDSTILL_MAX: Duration = Duration::from_secs(600);
/// A node that still sends heartbeats after this long counts as alive, even if it responds to no request.
const SILENCE_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The leader reports progress after this long.
const ANSWER_AFTER: Duration = Duration::from_millis(400);
const ANSWER_POLL: Duration = Duration::from_millis(10);

/// Progress of a replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceStep {
    /// The replacement node.
    pub with: NodeId,
    /// The total number of ranges to process.
    pub total: usize,
    /// The number of ranges completed.
    pub done: usize,
    /// A description of the current step.
    pub step: String,
}

/// Why a replacement stopped. Running it again resumes it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum ReplaceError {
    /// The node is not in the catalog.
    #[error("node {0} is not in the catalog")]
    Unknown(NodeId),
    /// No replacement node is available.
    #[error(
        "no spare node without ranges is registered; start one with a new --id and --join, then retry"
    )]
    NoSpare,
    /// The node to be replaced is still alive.
    #[error("node {0} is alive: stop it first")]
    Alive(NodeId),
    /// The catalog could not be changed.
    #[error(transparent)]
    Catalog(#[from] UpdateError),
    /// A range did not change its voters.
    #[error("range {range}: {problem}")]
    Range { range: RangeId, problem: String },
}

/// Reports progress for one range.
struct Told<'a> {
    progress: &'a mpsc::Sender<ReplaceStep>,
    range: RangeId,
    with: NodeId,
    total: usize,
    done: usize,
}

impl Told<'_> {
    async fn tell(&self, what: &str) {
        let step = ReplaceStep {
            with: self.with,
            total: self.total,
            done: self.done,
            step: format!("range {}: copying to node {}{what}", self.range, self.with),
        };
        // The receiver may be gone.
        let _ = self.progress.send(step).await;
    }
}

impl RaftNode {
    /// Replaces `old` with `with`, or by default with a registered node that has no ranges. Reports each step
    /// to `progress`.
    pub async fn replace_node(
        &self,
        old: NodeId,
        with: Option<NodeId>,
        progress: mpsc::Sender<ReplaceStep>,
    ) -> Result<NodeId, ReplaceError> {
        let view = self.catalog();
        view.node(old).ok_or(ReplaceError::Unknown(old))?;
        if self.inner.takes_part(old) && self.inner.answers(old).await {
            return Err(ReplaceError::Alive(old));
        }
        let with = match with {
            Some(with) => view
                .node(with)
                .map(|n| n.id)
                .ok_or(ReplaceError::Unknown(with))?,
            None => spare(&view, old).ok_or(ReplaceError::NoSpare)?,
        };
        let mut ranges = Vec::new();
        if view.meta_voters().iter().any(|n| *n == old || *n == with) {
            ranges.push(RangeId::META);
        }
        let held = |r: &&RangeView| r.replicas.iter().any(|n| *n == old || *n == with);
        ranges.extend(
            view.keyspaces()
                .iter()
                .flat_map(|k| k.ranges.iter().filter(held))
                .map(|r| r.id),
        );
        for (done, range) in ranges.iter().enumerate() {
            let told = Told {
                progress: &progress,
                range: *range,
                with,
                total: ranges.len(),
                done,
            };
            told.tell("").await;
            self.inner.replace_in(*range, old, with, &told).await?;
        }
        self.inner.await_filled(with).await;
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        self.update_catalog(deadline, |base| Ok(catalog::with_node_removed(base, old)))
            .await?;
        let step = format!("node {old} was permanently removed");
        let (total, done) = (ranges.len(), ranges.len());
        let _ = progress
            .send(ReplaceStep {
                with,
                total,
                done,
                step,
            })
            .await;
        Ok(with)
    }
}

/// The first registered node that holds no range and is neither removed nor draining.
fn spare(view: &CatalogView, old: NodeId) -> Option<NodeId> {
    let holds = |id: NodeId| {
        let mut ranges = view.keyspaces().iter().flat_map(|k| k.ranges.iter());
        ranges.any(|r| r.replicas.contains(&id))
    };
    let mut spares = view
        .nodes()
        .iter()
        .filter(|n| !n.removed && !n.draining && n.id != old && !holds(n.id))
        .map(|n| n.id);
    spares.next()
}

impl Inner {
    /// Whether a node is running. The failure detector still considers a node alive just after it stops, so
    /// this polls until the node responds or is detected as down.
    async fn answers(&self, node: NodeId) -> bool {
        let deadline = Instant::now() + SILENCE_MAX;
        while node == self.node || self.inbound.heard_lately(node) {
            if self.ask_report(node, of_no_replica()).await.is_some() || Instant::now() >= deadline
            {
                return true;
            }
            tokio::time::sleep(ANSWER_POLL).await;
        }
        false
    }

    async fn replace_in(
        &self,
        range: RangeId,
        old: NodeId,
        with: NodeId,
        told: &Told<'_>,
    ) -> Result<(), ReplaceError> {
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        let change = |base: &wire::Catalog| catalog::with_replica_replaced(base, range, old, with);
        self.update_catalog(deadline, change).await?;
        let mut deadline = Instant::now() + STANDSTILL_MAX;
        let mut problem = "no replica responds".to_string();
        let mut turn = 0;
        let mut hint = None;
        while Instant::now() < deadline {
            let members = self.members(range, old);
            let Some(to) = hint
                .take()
                .or_else(|| members.get(turn % members.len().max(1)).copied())
            else {
                break;
            };
            turn += 1;
            let request = wire::ReplaceVoter {
                old: old.0,
                with: self.catalog.borrow().replica_id(range, with),
            };
            match self.ask_replace(range, to, request).await {
                Ok(answer) if answer.done => return Ok(()),
                Ok(answer) => {
                    hint = (answer.leader_hint != 0).then_some(NodeId(answer.leader_hint));
                    if answer.problem != problem {
                        deadline = Instant::now() + STANDSTILL_MAX;
                        told.tell(&format!(": {}", answer.problem)).await;
                    }
                    problem = answer.problem;
                }
                Err(error) => problem = error,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(ReplaceError::Range { range, problem })
    }

    /// Whether a peer's data directory is valid and belongs to the cluster.
    fn takes_part(&self, peer: NodeId) -> bool {
        let peers = self.inbound.peers.lock();
        let state = peers.get(&peer);
        // The first release does not report its disk.
        let is_out = state.is_some_and(|state| state.disk.id != 0 && !state.member);
        !is_out && self.disks.fault_of_peer(peer).is_none()
    }

    /// Waits until a node has also received its eventual store data, or stops responding.
    async fn await_filled(&self, node: NodeId) {
        let deadline = Instant::now() + STANDSTILL_MAX;
        while Instant::now() < deadline {
            match self.ask_report(node, of_no_replica()).await {
                Some(report) if report.filling > 0 => {}
                Some(_) | None => return,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn members(&self, range: RangeId, old: NodeId) -> Vec<NodeId> {
        let view = self.catalog.borrow().clone();
        let mut members = match view.range(range) {
            Some((_, range)) => range.replicas.clone(),
            None => view.meta_voters(),
        };
        members.retain(|m| *m != old);
        members
    }

    async fn ask_replace(
        &self,
        range: RangeId,
        to: NodeId,
        request: wire::ReplaceVoter,
    ) -> Result<wire::ReplaceVoterResponse, String> {
        if to == self.node {
            let group = self.group(range).ok_or("this node has no replica yet")?;
            return Ok(group.serve_replace(&request).await);
        }
        let asking = self.calls.ask(to, range, request, STANDSTILL_MAX);
        asking.await.map_err(|error| error.to_string())
    }
}

impl Group {
    /// The leader's part of a replacement. It is done once the new replica has caught up and votes. Until
    /// then the response reports progress, and the work continues in the background.
    pub(crate) async fn serve_replace(
        self: &Arc<Self>,
        request: &wire::ReplaceVoter,
    ) -> wire::ReplaceVoterResponse {
        let answer = |done, problem: &str, leader: Option<NodeId>| wire::ReplaceVoterResponse {
            done,
            problem: problem.to_string(),
            leader_hint: leader.map_or(0, |leader| leader.0),
        };
        if !self.is_leader() {
            return answer(false, "no leader", self.leader());
        }
        self.wake();
        let old = node_of(request.old);
        let (mut wanted, _) = self.next_voters();
        wanted.retain(|id| node_of(*id) != old && node_of(*id) != node_of(request.with));
        wanted.insert(request.with);
        let until = Instant::now() + ANSWER_AFTER;
        while !self.has_voters(&wanted) {
            self.begin_change(wanted.clone());
            if Instant::now() >= until {
                let (has, all) = self.filled_of(Some(request.with));
                let problem = match has {
                    0 => "waiting for initial data".to_string(),
                    _ if has < all => format!("replicated {has} of {all} entries"),
                    _ => "caught up, waiting for a majority to promote it to voter".to_string(),
                };
                return answer(false, &problem, Some(self.node));
            }
            tokio::time::sleep(ANSWER_POLL).await;
        }
        answer(true, "", None)
    }
}
