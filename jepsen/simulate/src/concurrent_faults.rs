//! Plans faults that begin together with an operation, such as a split or a leadership transfer. These
//! operations take milliseconds, so independently timed faults rarely interrupt them.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

use crate::draws::stream;
use crate::faults::{Fault, Kind, ScheduledFault, kind};
use crate::plan::{Family, one_of};
use crate::schedule::Schedule;

/// The percentage of operations that get a fault, and the maximum number of such faults in a seed.
const OPERATIONS_PERCENT: u64 = 60;
const FAULTS_MAX: usize = 3;
/// A fault begins just before its operation, or up to this many milliseconds later.
const DELAYS_MS: [u64; 4] = [0, 0, 20, 200];
/// The shorter faults end before the failure detector notices them.
const DURATIONS_MS: [u64; 4] = [100, 300, 1_500, 4_000];

/// All links fail. Nothing happens in a long outage, so it is always short.
const OUTAGE: Fault = Fault::BlockLinks(u64::MAX);

pub(crate) const KINDS: &[Kind] = &[
    kind(Family::Network, |rng| Fault::Isolate(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Partition(rng.next_u64())),
    kind(Family::Network, |rng| Fault::BlockLinks(rng.next_u64())),
    kind(Family::Network, |_| OUTAGE),
    kind(Family::Network, |_| OUTAGE),
    kind(Family::Crashes, |rng| Fault::PowerCut(rng.next_u64())),
];

/// Adds faults for some of the operations in the schedule.
pub(crate) fn add(schedule: &mut Schedule) {
    let mut rng = stream(schedule.seed, "concurrent faults");
    let kinds = schedule.family.select(KINDS);
    let mut operations = schedule.faults.clone();
    operations.retain(|it| {
        it.fault.is_operation() && !kinds.is_empty() && rng.percent(OPERATIONS_PERCENT)
    });
    while operations.len() > FAULTS_MAX {
        operations.remove(rng.below(operations.len() as u64) as usize);
    }
    for operation in operations {
        schedule.faults.push(interrupting(&mut rng, &kinds, &operation, schedule.faults.len()));
    }
}

/// A fault of one of `kinds` that begins together with `operation`.
pub(crate) fn interrupting(
    rng: &mut SeededRng,
    kinds: &[Kind],
    operation: &ScheduledFault,
    number: usize,
) -> ScheduledFault {
    let delay_max = one_of(rng, &DELAYS_MS);
    let delay = Duration::from_millis(rng.below(delay_max + 1));
    let fault = (one_of(rng, kinds).generate)(rng);
    let durations = if fault == OUTAGE { &DURATIONS_MS[..2] } else { &DURATIONS_MS };
    ScheduledFault {
        number,
        at: (operation.at + delay).saturating_sub(Duration::from_millis(1)),
        duration: Duration::from_millis(one_of(rng, durations)),
        fault,
    }
}
