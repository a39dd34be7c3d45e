//! Changes to the shape and placement of ranges: splits, merges, replica moves and leader placement, and the
//! size and cost measurements that drive them. Each replica's state for these is in `progress`, or in
//! `group::rebalance_state` if the group uses it too.

mod auto_merge;
mod auto_split;
mod dead_nodes;
mod leader_balance;
mod leader_transfer;
mod load_split;
mod merges;
mod moves;
mod progress;
mod range_costs;
mod range_sizes;
mod splits;
mod voters;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_proto::internal as wire;
use quorate_types::NodeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::Group;
use crate::group::backpressure::WriteThrottle;
use crate::node::RaftNodeOptions;
use crate::node::catalog::CatalogStore;
use crate::node::catalog_updater::CatalogUpdater;
use crate::node::groups::Groups;
use crate::node::handlers::EventualHandler;
use crate::node::peers::Peers;
use crate::node::rebalance::auto_split::NextMeasurement;
use crate::node::rebalance::dead_nodes::Downtimes;
use crate::node::rebalance::leader_balance::LeaderCheck;
use crate::node::rebalance::progress::{Progress, ProgressTable};
use crate::node::rebalance::range_costs::Surveys;
use crate::node::rebalance::range_sizes::SizeRequests;

/// Interval between scans of all local ranges for changes that are due.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// A catalog change that completes a step.
type CatalogChange =
    Box<dyn Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync>;

/// When each periodic scan of all ranges last ran. These scans are slow if there are many ranges.
pub(crate) struct LastChecks {
    scan: Instant,
    leaders: LeaderCheck,
    moves: Instant,
    surveys: Surveys,
    downtimes: Downtimes,
}

impl Default for LastChecks {
    fn default() -> LastChecks {
        let now = Instant::now();
        LastChecks {
            scan: now,
            leaders: LeaderCheck::new(now),
            moves: now,
            surveys: Surveys::default(),
            downtimes: Downtimes::default(),
        }
    }
}

/// Decides on splits, merges, moves and leadership transfers, and takes the leader's steps for them. It acts
/// through the catalog and the Raft logs, and never opens or closes a replica.
pub(crate) struct Rebalancer {
    node: NodeId,
    options: Arc<RaftNodeOptions>,
    groups: Arc<Groups>,
    catalog: Arc<CatalogStore>,
    peers: Arc<Peers>,
    updater: Arc<CatalogUpdater>,
    throttle: Arc<WriteThrottle>,
    eventual: Arc<OnceLock<Arc<dyn EventualHandler>>>,
    next_measurement: NextMeasurement,
    size_requests: SizeRequests,
    leader_count: AtomicU32,
    progress: ProgressTable,
    /// The changes that the current round has asked for, each with the state of its replica.
    changes: Mutex<Vec<(Arc<Progress>, CatalogChange)>>,
}

impl Rebalancer {
    pub(crate) fn new(
        options: Arc<RaftNodeOptions>,
        groups: Arc<Groups>,
        catalog: Arc<CatalogStore>,
        peers: Arc<Peers>,
        updater: Arc<CatalogUpdater>,
        throttle: Arc<WriteThrottle>,
        eventual: Arc<OnceLock<Arc<dyn EventualHandler>>>,
    ) -> Rebalancer {
        Rebalancer {
            node: NodeId(options.node.id),
            options,
            groups,
            catalog,
            peers,
            updater,
            throttle,
            eventual,
            next_measurement: NextMeasurement::default(),
            size_requests: SizeRequests::default(),
            leader_count: AtomicU32::new(0),
            progress: ProgressTable::default(),
            changes: Mutex::default(),
        }
    }

    /// The number of ranges that this node leads, as of the last round.
    pub(crate) fn leader_count(&self) -> u32 {
        self.leader_count.load(Ordering::Relaxed)
    }

    /// Takes the next step of each change in progress, and starts the changes that are due.
    pub(crate) async fn run_round(
        self: &Arc<Self>,
        view: &CatalogView,
        last_checks: &mut LastChecks,
    ) {
        self.progress.prune();
        let is_scan = last_checks.scan.elapsed() >= SCAN_INTERVAL;
        self.reconcile_voters(view, is_scan);
        self.advance_splits(view);
        self.store_changes();
        self.split_large_ranges(view);
        if is_scan {
            last_checks.scan = Instant::now();
            self.split_busy_ranges(view);
            self.merge_small_ranges(view);
        }
        self.measure_requested_sizes();
        self.balance_leaders(view, &mut last_checks.leaders);
        self.finish_handoffs(view).await;
        self.track_nodes(view, &mut last_checks.downtimes).await;
        self.start_moves(view, &mut last_checks.moves, &mut last_checks.surveys).await;
    }

    /// Whether a background step of a group is in progress.
    fn is_busy(&self, group: &Arc<Group>) -> bool {
        self.progress.of(group).is_busy.load(Ordering::Relaxed)
    }

    /// Runs a background step for a group, and marks the group as busy until it finishes.
    fn spawn_step<F: Future<Output = ()> + Send>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        work: impl FnOnce(Arc<Rebalancer>, Arc<Group>) -> F + Send + 'static,
    ) {
        let progress = self.progress.of(group);
        progress.is_busy.store(true, Ordering::Relaxed);
        let (rebalancer, group) = (self.clone(), group.clone());
        tokio::spawn(async move {
            work(rebalancer, group).await;
            progress.is_busy.store(false, Ordering::Relaxed);
        });
    }

    /// Marks a group as busy until [`Self::store_changes`] has stored or dropped the change.
    fn update_catalog_in_background(&self, group: &Arc<Group>, change: CatalogChange) {
        let progress = self.progress.of(group);
        progress.is_busy.store(true, Ordering::Relaxed);
        self.changes.lock().push((progress, change));
    }

    /// Stores the changes of a round in one update, without those that are refused. Separate updates would conflict.
    fn store_changes(self: &Arc<Self>) {
        let (rebalancer, changes) = (self.clone(), std::mem::take(&mut *self.changes.lock()));
        if changes.is_empty() {
            return;
        }
        tokio::spawn(async move {
            let apply = |base: &wire::Catalog| {
                let mut next = Err(CatalogError::Refused("all steps are outdated".to_owned()));
                for (_, change) in &changes {
                    next = change(next.as_ref().unwrap_or(base)).or(next);
                }
                next.map(|next| wire::Catalog { epoch: base.epoch + 1, ..next })
            };
            if let Err(error) = rebalancer.updater.try_change(apply).await {
                tracing::debug!(%error, "failed to update the catalog");
            }
            changes.iter().for_each(|(it, _)| it.is_busy.store(false, Ordering::Relaxed));
        });
    }
}
