//! Moves a replica's writes in transit on: sends those at `one` to the log in batches, and replicates what the log has
//! not committed in time. One task per replica runs while it has such writes.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_proto::internal::Store;
use quorate_types::causal::Dots;
use quorate_types::{NodeId, RangeId, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::write::replicate::{Replication, StoredWrite};
use crate::coordinator::write::replicator::Replicator;
use crate::dependencies::{Proposal, RangePlacement};
use crate::host::Host;
use crate::mixed::RaftLogs;
use crate::replica::{OutgoingWrite, Replica};
use crate::timing::{BATCH_DELAY, RECHECK_INTERVAL};

/// The pause while no write at `one` is in transit.
const IDLE_PAUSE: Duration = Duration::from_millis(10);
/// A batch that is not committed within this time takes the Dynamo path, unless the log or this node is just slow.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(100);
/// The limit in those cases.
const COMMIT_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// The mean time between two measurements of a peer, at least.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How many measurements may follow each other sooner, so that a burst of writes yields an estimate.
const PROBE_BURST: u32 = 32;

/// Runs the tasks of all replicas.
pub(crate) struct Transit {
    host: Arc<Host>,
    logs: Arc<RaftLogs>,
    replicator: Arc<Replicator>,
    /// When the measurements of each peer so far would have ended at the mean interval.
    probed_until: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Transit {
    pub(crate) fn new(logs: Arc<RaftLogs>, replicator: Arc<Replicator>) -> Transit {
        Transit { host: logs.host.clone(), logs, replicator, probed_until: Mutex::default() }
    }

    /// Starts the task of a replica.
    pub(super) fn start(self: &Arc<Self>, replica: &Arc<Replica>) {
        tokio::spawn(run(Arc::downgrade(self), Arc::downgrade(replica)));
    }

    /// Runs one round, and returns whether writes are left.
    async fn advance(&self, replica: &Arc<Replica>) -> bool {
        let batch = replica.next_batch();
        if !batch.is_empty() {
            let (peers, stats) = (self.peers(replica.range), &self.replicator.replication_stats);
            // Until the commit, the estimates of staleness must count the batch as in flight.
            peers.iter().for_each(|node| stats.record_sent(*node, batch[0].since));
            let is_committed = self.commit(replica, &batch).await;
            replica.end_batch(is_committed);
            for node in peers {
                stats.record_finished(node, batch[0].since, false);
                if is_committed {
                    self.probe(node, replica.range, &batch[0]);
                }
            }
        }
        let Some(placement) = self.host.placements.place(replica.range) else {
            // The end of a range turns its writes into hints.
            return !replica.has_ended() && !self.host.placements.was_dropped(replica.range);
        };
        let is_primary = placement.holders.is_primary(self.host.node);
        let Some(failed) = replica.settle_in_transit(is_primary) else { return false };
        for write in failed.into_iter().filter(|_| is_primary) {
            probe!("route: failed batch replicated");
            self.replicate(replica, &placement, write);
        }
        true
    }

    /// Returns whether the log has committed the batch.
    async fn commit(&self, replica: &Replica, batch: &[OutgoingWrite]) -> bool {
        let dots: Dots = batch.iter().map(|write| write.delta.dot).collect();
        let writes = batch.iter().filter(|write| !write.delta.is_no_op());
        let items: Vec<_> = writes.map(|it| (it.key.clone(), it.delta.state().encode())).collect();
        let keys = items.len() as u64;
        let proposal = Proposal::Writes { items, dots: dots.to_bytes() };
        let started = Instant::now();
        let is_committed = tokio::select! {
            biased;
            it = self.logs.propose(replica.range, &proposal, started + COMMIT_TIMEOUT_MAX) => it.is_ok(),
            () = sleep_while_running(replica.log_latency.timeout(COMMIT_TIMEOUT)) => false,
        };
        replica.log_latency.record(started.elapsed(), is_committed);
        if is_committed {
            let (lag, now) =
                (metrics::histogram!("quorate_absorption_lag_seconds"), Instant::now());
            batch.iter().for_each(|write| lag.record((now - write.since).as_secs_f64()));
            metrics::counter!("quorate_absorbed_keys_total").increment(keys);
            metrics::counter!("quorate_absorptions_total").increment(1);
        }
        is_committed
    }

    /// The other primaries of a range.
    fn peers(&self, range: RangeId) -> Vec<NodeId> {
        let placement = self.host.placements.place(range);
        let primaries = placement.iter().flat_map(|it| it.holders.primaries.iter().copied());
        primaries.filter(|node| *node != self.host.node).collect()
    }

    /// Measures when a primary has applied a committed write, for the estimates of staleness.
    fn probe(&self, node: NodeId, range: RangeId, write: &OutgoingWrite) {
        let (mut probed_until, now) = (self.probed_until.lock(), Instant::now());
        let until = probed_until.entry(node).or_insert(now);
        if *until <= now + PROBE_INTERVAL * PROBE_BURST {
            *until = now.max(*until) + PROBE_INTERVAL;
            let key = write.key.clone();
            tokio::spawn(self.replicator.clone().probe(node, range, key, write.since));
        }
    }

    /// Sends a write that is in the local overlay to the other holders. No client waits for them.
    fn replicate(&self, replica: &Arc<Replica>, placement: &RangePlacement, write: OutgoingWrite) {
        let (key, deltas) = (write.key, vec![write.delta.encode()]);
        let stored = StoredWrite {
            dot: write.delta.dot,
            store: Store { key, deltas, holders_wanted: 1, ..Store::default() },
            memory: false,
            replica: replica.clone(),
            is_local_primary: true,
            counts_as_primary: true,
            pending_sync: None,
        };
        Replication::begin(&self.replicator, stored, self.host.targets(&placement.holders));
    }
}

/// Sleeps in short steps, so that the time in which this node gets no CPU time mostly does not count.
async fn sleep_while_running(time: Duration) {
    for _ in 0..time.as_millis().div_ceil(RECHECK_INTERVAL.as_millis()) {
        tokio::time::sleep(RECHECK_INTERVAL).await;
    }
}

async fn run(transit: Weak<Transit>, replica: Weak<Replica>) {
    loop {
        let is_busy = replica.upgrade().is_some_and(|it| it.has_hints_in_transit());
        tokio::time::sleep(if is_busy { BATCH_DELAY } else { IDLE_PAUSE }).await;
        let Some((transit, replica)) = transit.upgrade().zip(replica.upgrade()) else { return };
        if !transit.advance(&replica).await {
            return;
        }
    }
}
