//! Background work that makes replicas converge: hinted handoff (`hinted_handoff`), Merkle tree repair and filling
//! the replicas of a moved range (`repair`), closing the dots that no write will use (`retire_incarnations`), and
//! dropping the tombstones that no write needs (`tombstones`).

mod foreign_dots;
pub(crate) mod hinted_handoff;
mod inherited_dots;
mod merging;
mod old_copy;
pub(crate) mod repair;
mod repair_history;
pub(crate) mod repair_requests;
mod replica_moves;
pub(crate) mod retire_incarnations;
pub(crate) mod takeover;
mod tombstones;

use std::sync::Arc;
use std::time::Duration;

use quorate_types::NodeId;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::anti_entropy::repair::Repairer;
use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::host::Host;

/// Starts the background repair task, which runs one comparison at a time.
pub(crate) fn start(repairer: &Arc<Repairer>, closer: &Arc<DotCloser>) -> AbortHandle {
    let signals = repairer.host.signals.clone();
    let (repairer, closer) = (Arc::downgrade(repairer), Arc::downgrade(closer));
    let task = tokio::spawn(async move {
        let (mut closed, mut advanced) = (Instant::now(), Instant::now());
        let mut horizon_round = 0;
        for round in 0_u64.. {
            let Some((repairer, closer)) = repairer.upgrade().zip(closer.upgrade()) else { return };
            let pause = repairer.host.options.repair_interval;
            closer.close_overlay_gaps(round).await;
            repairer.compare_all(round).await;
            closer.prepare_merges().await;
            closer.close_foreign_dots(round).await;
            if closed.elapsed() >= repairer.host.options.close_interval {
                closer.close_all().await;
                closed = Instant::now();
            }
            if advanced.elapsed() >= tombstones::HORIZON_INTERVAL {
                closer.advance_horizons(horizon_round).await;
                horizon_round += 1;
                advanced = Instant::now();
            }
            drop((repairer, closer));
            tokio::select! {
                biased;
                () = signals.repair.notified() => {}
                () = quorate_timers::next_round(pause) => {}
            }
        }
    });
    task.abort_handle()
}

/// Keeps background traffic within its budget.
async fn throttle(host: &Host, node: NodeId, bytes: usize) {
    host.peers.pace(node, bytes).await;
    let budget = host.options.background_bytes_per_second.max(1) as f64;
    tokio::time::sleep(Duration::from_secs_f64(bytes as f64 / budget)).await;
}
