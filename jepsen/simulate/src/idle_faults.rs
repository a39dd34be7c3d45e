//! Interrupts an operation in an idle cluster, after the workload. Any request or further fault wakes a
//! quiesced range, so the faults of a busy run rarely test whether such a range recovers by itself.

use std::time::Duration;

use futures::future::join_all;
use quorate_storage::disk::sim::SeededRng;

use crate::concurrent_faults::{KINDS, interrupting, interrupting_change};
use crate::faults::{Fault, ScheduledFault, inject};
use crate::final_checks::await_recovery;
use crate::situations::Situation;
use crate::world::{SharedWorld, World};

/// Maximum time to wait for ranges to quiesce. Leases and TTLs keep some of them active.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(4);
/// Leaves time for a fault that begins just before the operation.
const OPERATION_DELAY: Duration = Duration::from_millis(10);
/// Maximum time for the split that a merge may need first.
const SPLIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Lets a recovered cluster become idle, starts a random operation together with a random fault, and
/// requires the cluster to recover again.
pub(crate) async fn interrupt_idle_cluster(world: &SharedWorld) {
    let quiesced = world.eventually("all ranges are idle", QUIESCE_TIMEOUT, || is_idle(world));
    world.reach_if(quiesced.await.is_ok(), Situation::IdleClusterInterrupted);
    let mut rng = SeededRng::new(world.plan.execution_seed ^ 0x1d1e);
    let last = world.plan.faults.iter().map(|it| it.number).max();
    let operation = ScheduledFault {
        number: last.map_or(0, |number| number + 1),
        at: OPERATION_DELAY,
        duration: SPLIT_TIMEOUT,
        fault: random_operation(&mut rng),
    };
    let number = operation.number + 1;
    let fault = match operation.fault {
        Fault::MergeRange { .. } if rng.percent(80) => {
            interrupting_change(&mut rng, &operation, number)
        }
        _ => interrupting(&mut rng, KINDS, &operation, number),
    };
    join_all([operation, fault].map(|it| inject(world.clone(), it))).await;
    world.heal_all().await;
    await_recovery(world).await;
}

fn random_operation(rng: &mut SeededRng) -> Fault {
    let [first, second, third] = [(); 3].map(|()| rng.next_u64());
    match rng.below(9) {
        0 => Fault::Move { range: first, from: second, to: third },
        1 => Fault::SplitRange { keyspace: first, key: second },
        2 | 3 => Fault::MergeRange { keyspace: first, boundary: second },
        _ => Fault::TransferLeadership(first),
    }
}

fn is_idle(world: &World) -> bool {
    world.ranges().into_iter().all(|(range, replicas)| {
        let mut groups = replicas.iter().filter_map(|at| world.group(*at, range));
        groups.all(|group| group.is_quiesced())
    })
}
