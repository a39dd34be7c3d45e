//! Replaces a lost node with a node that has a different ID.
//!
//! For each range of the lost node, the catalog assigns the new node, which opens an empty replica. The
//! range's leader adds it as a learner, waits until it has caught up, and then swaps the voters in one
//! membership change. The node that received the request drives the process, one range at a time. It follows
//! the splits and merges that happen meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogView};
use quorate_cluster::placement::{all_ranges, ranges_on_node};
use quorate_cluster::replacement::{check_is_settled, with_replacement};
use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::group::phase::DISCOVERY_TIME;
use crate::node::catalog_updater::UpdateError;
use crate::node::status::node_only_request;
use crate::node::{Inner, RaftNode};

const CATALOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The replacement fails if a range makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// A node that still sends heartbeats after this long counts as alive, even if it responds to no request.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Progress of a replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplaceStep {
    /// The replacement node.
    pub replacement: NodeId,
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
    /// The node is no longer a member.
    #[error("node {0} has already been replaced or removed")]
    Removed(NodeId),
    /// No replacement node is available.
    #[error(
        "no spare node without ranges is registered; start one with a new --id and --join, then retry, or \
         use the remaining nodes with `quorate node remove --force`"
    )]
    NoSpare,
    /// The replacement node cannot be used. Nothing was changed.
    #[error("{0}")]
    Unsuitable(String),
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
struct ProgressReporter<'a> {
    progress: &'a mpsc::Sender<ReplaceStep>,
    range: RangeId,
    replacement: NodeId,
    total: usize,
    done: usize,
}

impl ProgressReporter<'_> {
    async fn report(&self, detail: &str) {
        let step = ReplaceStep {
            replacement: self.replacement,
            total: self.total,
            done: self.done,
            step: format!("range {}: copying to node {}{detail}", self.range, self.replacement),
        };
        // The receiver may be gone.
        let _ = self.progress.send(step).await;
    }
}

/// Whether a range lists the replacement, and has neither ended nor started a move, which changes the voters itself.
fn can_change_voters(view: &CatalogView, range: RangeId, replacement: NodeId) -> bool {
    view.replicas(range).contains(&replacement)
        && view.moves(range).current.is_none()
        && (range == RangeId::META || view.serves(range))
}

impl RaftNode {
    /// Replaces `old` with `replacement`, or by default with the node of an interrupted replacement, or else
    /// with a reachable spare. Reports each step to `progress`.
    pub async fn replace_node(
        &self,
        old: NodeId,
        replacement: Option<NodeId>,
        progress: mpsc::Sender<ReplaceStep>,
    ) -> Result<NodeId, ReplaceError> {
        let view = self.catalog();
        if view.node(old).ok_or(ReplaceError::Unknown(old))?.removed {
            return Err(ReplaceError::Removed(old));
        }
        if self.inner.is_valid_member(old) && self.inner.is_running(old).await {
            return Err(ReplaceError::Alive(old));
        }
        let replacement = self.inner.choose_replacement(&view, old, replacement).await?;
        let record = |base: &wire::Catalog| with_replacement(base, old, replacement);
        let view = match self.update_catalog(Instant::now() + CATALOG_TIMEOUT, record).await {
            Err(UpdateError::Refused(why)) => {
                return Err(ReplaceError::Unsuitable(why.to_string()));
            }
            recorded => recorded?,
        };
        let done = self.replace_ranges(view, old, replacement, &progress).await?;
        self.inner.await_eventual_data(replacement).await;
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        self.update_catalog(deadline, |base| Ok(catalog::with_node_removed(base, old))).await?;
        let step = format!("node {old} was permanently removed");
        let _ = progress.send(ReplaceStep { replacement, total: done, done, step }).await;
        Ok(replacement)
    }

    /// Replaces `old` in each range, or waits while the cluster rebuilds its replicas on its own. Returns the number of
    /// ranges that it has processed.
    async fn replace_ranges(
        &self,
        mut view: Arc<CatalogView>,
        old: NodeId,
        replacement: NodeId,
        progress: &mpsc::Sender<ReplaceStep>,
    ) -> Result<usize, ReplaceError> {
        let (was_dead, mut done) = (view.is_dead(old), BTreeSet::new());
        let (mut left, mut progressed_at) = (Vec::new(), Instant::now());
        loop {
            let is_left = |range: &RangeId| {
                view.replicas(*range).iter().any(|it| [old, replacement].contains(it))
                    && !done.contains(range)
            };
            let mut ranges = Vec::from_iter(all_ranges(&view).into_iter().filter(is_left));
            if was_dead {
                ranges = ranges_on_node(&view, old);
            }
            ranges.sort_by_key(|range| *range != RangeId::META);
            let Some(&first) = ranges.first() else { return Ok(done.len()) };
            if was_dead && !view.is_dead(old) {
                return Err(ReplaceError::Alive(old));
            }
            // A split may be waiting for the new voter of a range that already lists it.
            let is_ready = |range: &&RangeId| {
                can_change_voters(&view, **range, replacement)
                    || check_is_settled(&view, **range).is_ok()
            };
            if let Some(&range) = ranges.iter().find(is_ready).filter(|_| !was_dead) {
                let (total, done_before) = (done.len() + ranges.len(), done.len());
                let reporter =
                    ProgressReporter { progress, range, replacement, total, done: done_before };
                if self.inner.replace_in_range(range, old, replacement, &reporter).await? {
                    done.insert(range);
                }
            } else if ranges != left {
                (left, progressed_at) = (ranges, Instant::now());
            } else if progressed_at.elapsed() < STALL_TIMEOUT {
                tokio::time::sleep(RETRY_PAUSE).await;
            } else {
                let problem = "its rebuild, move, split or merge has stalled; see `quorate advise`";
                return Err(ReplaceError::Range { range: first, problem: problem.to_owned() });
            }
            view = self.catalog();
        }
    }
}

impl Inner {
    /// Returns the first candidate that responds. An unreachable one would stall the replacement after the
    /// catalog has assigned it a range.
    async fn choose_replacement(
        &self,
        view: &CatalogView,
        old: NodeId,
        requested: Option<NodeId>,
    ) -> Result<NodeId, ReplaceError> {
        let candidates = match requested.or_else(|| view.replacement_of(old)) {
            Some(node) => vec![view.node(node).ok_or(ReplaceError::Unknown(node))?.id],
            None => view.spares_for(old),
        };
        let first = *candidates.first().ok_or(ReplaceError::NoSpare)?;
        let deadline = Instant::now() + DISCOVERY_TIME;
        loop {
            for node in &candidates {
                if self.peers.is_connected_to(*node)
                    && self.request_report(*node, node_only_request()).await.is_some()
                {
                    return Ok(*node);
                }
            }
            if Instant::now() >= deadline {
                return Err(ReplaceError::Unsuitable(format!(
                    "the replacement, node {first}, is unreachable; start it, or name another with --with"
                )));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether a node is running. The failure detector still considers a node alive just after it stops, so
    /// this polls until the node responds or is detected as down.
    async fn is_running(&self, node: NodeId) -> bool {
        let deadline = Instant::now() + LIVENESS_TIMEOUT;
        while node == self.node || self.peers.is_alive(node) {
            if self.request_report(node, node_only_request()).await.is_some()
                || Instant::now() >= deadline
            {
                return true;
            }
            self.peers.news().changed().await;
        }
        false
    }

    /// Returns `false` if the range has started another change meanwhile, or has ended.
    async fn replace_in_range(
        &self,
        range: RangeId,
        old: NodeId,
        replacement: NodeId,
        reporter: &ProgressReporter<'_>,
    ) -> Result<bool, ReplaceError> {
        reporter.report("").await;
        let change = |base: &wire::Catalog| {
            // Committing nothing still brings this node's catalog up to date.
            let view = CatalogView::new(base.clone())?;
            if check_is_settled(&view, range).is_err() {
                return Ok(catalog::next_epoch(base));
            }
            catalog::with_replica_replaced(base, range, old, replacement)
        };
        self.updater.update_catalog(Instant::now() + CATALOG_TIMEOUT, change).await?;
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        let mut problem = "no replica responds".to_string();
        let mut attempt = 0;
        let mut hint = None;
        while Instant::now() < deadline {
            let view = self.catalog.current();
            if !can_change_voters(&view, range, replacement) {
                return Ok(false);
            }
            let members = view.replicas(range);
            let to = hint.take().unwrap_or(members[attempt % members.len()]);
            attempt += 1;
            let request =
                wire::ReplaceVoter { old: old.0, with: view.replica_id(range, replacement) };
            match self.request_replace(range, to, request).await {
                Ok(response) if response.done => return Ok(true),
                Ok(response) => {
                    hint = (response.leader_hint != 0).then_some(NodeId(response.leader_hint));
                    if response.problem != problem {
                        deadline = Instant::now() + STALL_TIMEOUT;
                        reporter.report(&format!(": {}", response.problem)).await;
                    }
                    problem = response.problem;
                }
                Err(error) => problem = error,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Err(ReplaceError::Range { range, problem })
    }

    /// Waits until a node has also received its eventual store data, or stops responding.
    async fn await_eventual_data(&self, node: NodeId) {
        let deadline = Instant::now() + STALL_TIMEOUT;
        while Instant::now() < deadline {
            match self.request_report(node, node_only_request()).await {
                Some(report) if report.filling > 0 => {}
                Some(_) | None => return,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn request_replace(
        &self,
        range: RangeId,
        to: NodeId,
        request: wire::ReplaceVoter,
    ) -> Result<wire::ReplaceVoterResponse, String> {
        if to == self.node {
            let group = self.groups.get(range).ok_or("this node has no replica yet")?;
            return Ok(group.serve_replace(&request).await);
        }
        let call = self.calls.request(to, range, request, STALL_TIMEOUT);
        call.await.map_err(|error| error.to_string())
    }
}
