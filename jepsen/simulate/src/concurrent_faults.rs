//! Plans faults that begin together with an operation, such as a split or a leadership transfer. These
//! operations take milliseconds, so independently timed faults rarely interrupt them.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

use crate::faults::{Fault, Kind, ScheduledFault, kind};
use crate::plan::{Family, one_of};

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

/// Faults for some of the operations in `planned`, numbered after them.
pub(crate) fn plan(seed: u64, family: Family, planned: &[ScheduledFault]) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0xc0c0);
    let kinds = family.select(KINDS);
    let mut operations = planned.to_vec();
    operations.retain(|it| {
        it.fault.is_operation() && !kinds.is_empty() && rng.percent(OPERATIONS_PERCENT)
    });
    while operations.len() > FAULTS_MAX {
        operations.remove(rng.below(operations.len() as u64) as usize);
    }
    let numbered = operations.iter().zip(planned.len()..);
    numbered.map(|(operation, number)| interrupting(&mut rng, &kinds, operation, number)).collect()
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
