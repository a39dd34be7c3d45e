//! Plans faults that last for the rest of the workload and through the liveness check.

use std::time::Duration;

use crate::draws::stream;
use crate::faults::{Fault, Kind, kind};
use crate::plan::{Family, one_of};
use crate::schedule::Schedule;

/// The percentage of seeds that have lasting faults.
const SEEDS_PERCENT: u64 = 60;
const FAULTS_MAX: u64 = 5;
/// They end this long after the workload, unless the cluster is healed earlier.
pub(crate) const OVERRUN: Duration = Duration::from_secs(8);

const KINDS: &[Kind] = &[
    kind(Family::Network, |rng| Fault::Isolate(rng.next_u64())),
    kind(Family::Network, |rng| Fault::Partition(rng.next_u64())),
    kind(Family::Network, |rng| Fault::OneWayPartition(rng.next_u64())),
    // A single node has no incoming messages.
    kind(Family::Network, |rng| Fault::OneWayPartition(!(1 << rng.below(3)))),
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
    stream(seed, "has lasting faults").percent(SEEDS_PERCENT)
}

/// Adds a seed's lasting faults.
pub(crate) fn add(schedule: &mut Schedule) {
    let rng = &mut stream(schedule.seed, "lasting faults");
    let kinds = schedule.family.select(KINDS);
    if kinds.is_empty() || !are_enabled(schedule.seed) {
        return;
    }
    for _ in 0..schedule.count(rng, FAULTS_MAX) {
        let at = schedule.start(rng, 100);
        schedule.push(at, schedule.time + OVERRUN - at, (one_of(rng, &kinds).generate)(rng));
    }
}
