//! Plans faults that last for the rest of the workload and through the liveness check.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

use crate::faults::{Fault, Kind, ScheduledFault, kind};
use crate::plan::{Family, TIME_DEFAULT, one_of};

/// The percentage of seeds that have lasting faults.
const SEEDS_PERCENT: u64 = 60;
const FAULTS_MAX: u64 = 3;
/// When they end, measured from the start of the workload, unless the cluster is healed earlier.
const END: Duration = Duration::from_secs(16);

const KINDS: &[Kind] = &[
    kind(Family::Network, |rng| Fault::Isolate(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Partition(rng.next_u64())),
    kind(Family::Network, |rng| {
        // Half of them leave a single node without incoming messages.
        let bits = rng.next_u64();
        Fault::OneWayPartition(if bits >> 63 == 0 { bits } else { !(1 << (bits % 3)) })
    }),
    kind(Family::Network, |rng| Fault::PartialPartition(rng.next_u64(), rng.next_u64())),
    kind(Family::Network, |rng| Fault::BlockLinks(rng.next_u64() & rng.next_u64())),
    kind(Family::Network, |rng| Fault::Star(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Chain(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Pause(rng.next_u64())),
    kind(Family::Network, |rng| {
        Fault::DelayInbound(rng.next_u64(), one_of(rng, &[30, 100, 700, 1_500, 2_500]))
    }),
    kind(Family::Network, |rng| Fault::BadLinks {
        lost: rng.below(50),
        slow: rng.below(50),
        duplicated: 0,
    }),
    kind(Family::Crashes, |rng| Fault::Kill(rng.next_u64())),
    kind(Family::Disks, |rng| Fault::StallDisk(rng.next_u64())),
    kind(Family::Clocks, |rng| {
        Fault::ClockSkew(rng.next_u64(), one_of(rng, &[-450, -300, 300, 450]))
    }),
];

/// Whether a seed has lasting faults.
pub(crate) fn are_enabled(seed: u64) -> bool {
    SeededRng::new(seed ^ 0x1a57).percent(SEEDS_PERCENT)
}

/// A seed's lasting faults, numbered from `first`.
pub(crate) fn plan(seed: u64, family: Family, first: usize) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0x1a58);
    let kinds = family.select(KINDS);
    if kinds.is_empty() || !are_enabled(seed) {
        return Vec::new();
    }
    let count = 1 + rng.below(FAULTS_MAX) as usize;
    let planned = (first..first + count).map(|number| {
        let at = Duration::from_millis(rng.below(TIME_DEFAULT.as_millis() as u64));
        let fault = (one_of(&mut rng, &kinds).generate)(&mut rng);
        ScheduledFault { number, at, duration: END - at, fault }
    });
    planned.collect()
}
