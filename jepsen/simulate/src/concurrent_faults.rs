//! Plans faults that begin together with an operation, such as a split or a leadership transfer. These
//! operations take milliseconds, so independently timed faults rarely interrupt them.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

use crate::draws::stream;
use crate::faults::{Fault, Kind, ScheduledFault, kind};
use crate::flapping::Flap;
use crate::plan::{Family, one_of};
use crate::schedule::Schedule;

/// The percentage of operations that get a fault, and the maximum number of such faults in a seed.
const OPERATIONS_PERCENT: u64 = 60;
const FAULTS_MAX: usize = 3;
/// A fault begins just before its operation, or up to this many milliseconds later.
const DELAYS_MS: [u64; 4] = [0, 0, 20, 200];
/// The shorter faults end before the failure detector notices them.
const DURATIONS_MS: [u64; 4] = [100, 300, 1_500, 4_000];
/// The percentage of splits and merges in which a node is interrupted at their decisive entry.
const CHANGES_PERCENT: u64 = 50;
/// The times of these interruptions. Requests outlast a pause, and an isolation outlasts an election.
const INTERRUPTIONS_MS: [(Flap, u64); 4] =
    [(Flap::Pause, 100), (Flap::Pause, 400), (Flap::Isolate, 1_500), OUTLASTS_HOLD];
/// A merge is aborted if a replica lags for this long.
const OUTLASTS_HOLD: (Flap, u64) = (Flap::Isolate, 7_000);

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
    // At most one of each, because more would often leave no majority to continue the change.
    for is_merge in [false, true] {
        let change = schedule.faults.iter().find(|it| match it.fault {
            Fault::SplitRange { .. } => !is_merge && rng.percent(CHANGES_PERCENT),
            Fault::MergeRange { .. } => is_merge && rng.percent(CHANGES_PERCENT),
            _ => false,
        });
        let fault = change.map(|it| interrupting_change(&mut rng, it, schedule.faults.len()));
        schedule.faults.extend(fault);
    }
}

/// A fault that waits for a decisive entry of `change`, which is a split or a merge.
pub(crate) fn interrupting_change(
    rng: &mut SeededRng,
    change: &ScheduledFault,
    number: usize,
) -> ScheduledFault {
    let is_merge = matches!(change.fault, Fault::MergeRange { .. });
    let (awaits_hold, is_leader) = (is_merge && rng.percent(75), rng.percent(40));
    let (flap, millis) = if awaits_hold { OUTLASTS_HOLD } else { one_of(rng, &INTERRUPTIONS_MS) };
    let fault = Fault::InterruptChange { awaits_hold, is_leader, flap };
    ScheduledFault { number, at: change.at, duration: Duration::from_millis(millis), fault }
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
