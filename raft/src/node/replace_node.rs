//! Replaces a lost node with a node that has a different ID.
//!
//! For each range of the lost node, the catalog assigns the new node, which opens an empty replica. The
//! range's leader adds it as a learner, waits until it has caught up, and then swaps the voters in one
//! membership change. The node that received the request drives the process, one range at a time.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{self, CatalogView, RangeView};
use quorate_cluster::placement::ranges_on_node;
use quorate_cluster::replacement::with_replacement;
use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::node::catalog_updater::UpdateError;
use crate::node::status::node_only_request;
use crate::node::{Inner, RaftNode};

const CATALOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The replacement fails if a range makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// A node that still sends heartbeats after this long counts as alive, even if it responds to no request.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for a replacement that has just started to be detected as reachable.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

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
        view.node(old).ok_or(ReplaceError::Unknown(old))?;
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
        let view = self.await_rebuild(view, old).await?;
        let mut ranges = Vec::new();
        if view.meta_voters().iter().any(|n| *n == old || *n == replacement) {
            ranges.push(RangeId::META);
        }
        let is_affected =
            |r: &&RangeView| r.replicas.iter().any(|n| *n == old || *n == replacement);
        ranges.extend(
            view.keyspaces().iter().flat_map(|k| k.ranges.iter().filter(is_affected)).map(|r| r.id),
        );
        for (done, range) in ranges.iter().enumerate().filter(|_| !view.is_dead(old)) {
            let reporter = ProgressReporter {
                progress: &progress,
                range: *range,
                replacement,
                total: ranges.len(),
                done,
            };
            reporter.report("").await;
            self.inner.replace_in_range(*range, old, replacement, &reporter).await?;
        }
        self.inner.await_eventual_data(replacement).await;
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        self.update_catalog(deadline, |base| Ok(catalog::with_node_removed(base, old))).await?;
        let step = format!("node {old} was permanently removed");
        let (total, done) = (ranges.len(), ranges.len());
        let _ = progress.send(ReplaceStep { replacement, total, done, step }).await;
        Ok(replacement)
    }

    /// Waits while the cluster rebuilds the replicas of `old` on its own. Returns the catalog after that.
    async fn await_rebuild(
        &self,
        mut view: Arc<CatalogView>,
        old: NodeId,
    ) -> Result<Arc<CatalogView>, ReplaceError> {
        let (mut left, mut progressed_at) = (0, Instant::now());
        let was_dead = view.is_dead(old);
        while was_dead
            && let ranges = ranges_on_node(&view, old)
            && let Some(&range) = ranges.first()
        {
            if !view.is_dead(old) {
                return Err(ReplaceError::Alive(old));
            }
            if std::mem::replace(&mut left, ranges.len()) != ranges.len() {
                progressed_at = Instant::now();
            } else if progressed_at.elapsed() >= STALL_TIMEOUT {
                let problem = "the rebuild makes no progress; see `quorate status`".to_owned();
                return Err(ReplaceError::Range { range, problem });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
            view = self.catalog();
        }
        Ok(view)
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
        let deadline = Instant::now() + DETECTION_TIMEOUT;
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
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }

    async fn replace_in_range(
        &self,
        range: RangeId,
        old: NodeId,
        replacement: NodeId,
        reporter: &ProgressReporter<'_>,
    ) -> Result<(), ReplaceError> {
        let deadline = Instant::now() + CATALOG_TIMEOUT;
        let change =
            |base: &wire::Catalog| catalog::with_replica_replaced(base, range, old, replacement);
        self.updater.update_catalog(deadline, change).await?;
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        let mut problem = "no replica responds".to_string();
        let mut attempt = 0;
        let mut hint = None;
        while Instant::now() < deadline {
            let members = self.members(range, old);
            let Some(to) =
                hint.take().or_else(|| members.get(attempt % members.len().max(1)).copied())
            else {
                break;
            };
            attempt += 1;
            let request = wire::ReplaceVoter {
                old: old.0,
                with: self.catalog.borrow().replica_id(range, replacement),
            };
            match self.request_replace(range, to, request).await {
                Ok(response) if response.done => return Ok(()),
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

    fn members(&self, range: RangeId, old: NodeId) -> Vec<NodeId> {
        let view = self.catalog.current();
        let mut members = match view.range(range) {
            Some((_, range)) => range.replicas.clone(),
            None => view.meta_voters(),
        };
        members.retain(|m| *m != old);
        members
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
