//! Draws the faults of a seed and their times. The modules of special faults add theirs to the same [`Schedule`].
//!
//! Only starts and durations depend on the length of the run, so a fault keeps its number under `--time`.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;

use crate::draws::{Dimensions, Size, between, log_uniform, stream};
use crate::faults::{Fault, KINDS, ScheduledFault};
use crate::plan::Family::{All, Clocks, Regions, Topology};
use crate::plan::{Family, one_of};
use crate::workload::Workload;
use crate::{concurrent_faults, disk_faults, flapping, lasting_faults, replication, wrong_clocks};

/// Maximum number of short faults in a seed that also has lasting ones. With more, few requests would be served.
const FAULTS_WITH_LASTING_MAX: u64 = 8;
/// A fault may last this long even in a shorter run.
const DURATION_MAX_MS: u64 = 4_500;
const DURATION_MIN_MS: u64 = 40;
/// No fault starts earlier, so that some data exists that it can harm.
const WARM_UP: Duration = Duration::from_millis(500);
/// A start is one of this many fractions of the run.
const FRACTIONS: u32 = 1_000_000;

/// The faults of a seed, in the order of their numbers.
pub(crate) struct Schedule {
    pub(crate) seed: u64,
    pub(crate) family: Family,
    /// The seed's own choices, which determine the number of faults.
    pub(crate) dimensions: Dimensions,
    /// The duration of the workload, over which the faults are spread.
    pub(crate) time: Duration,
    pub(crate) faults: Vec<ScheduledFault>,
}

impl Schedule {
    /// Adds all faults. The plan drops the join and the flapping if its nodes or settings rule them out.
    pub(crate) fn fill(&mut self, workloads: &[Workload]) {
        self.add_failures();
        lasting_faults::add(self);
        self.add_operations();
        concurrent_faults::add(self);
        self.add_clock_offsets();
        if self.family == Topology && self.seed.is_multiple_of(2) {
            // Early enough for the node to receive ranges.
            let at = self.start(&mut stream(self.seed, "join"), 50);
            self.push(at, Duration::ZERO, Fault::Join);
        }
        wrong_clocks::add(self, workloads);
        disk_faults::add(self);
        // After all destructive faults, because it keeps three replicas if one destroys a copy.
        replication::add(self);
        flapping::add(self);
    }

    /// Appends a fault with the next number.
    pub(crate) fn push(&mut self, at: Duration, duration: Duration, fault: Fault) {
        self.faults.push(ScheduledFault { number: self.faults.len(), at, duration, fault });
    }

    /// Appends a fault that starts at any time, and lasts at least `min_ms`.
    pub(crate) fn push_anywhere(&mut self, rng: &mut SeededRng, min_ms: u64, fault: Fault) {
        self.push(self.start(rng, 100), self.duration(rng, min_ms), fault);
    }

    /// A time in the first `percent` of the run, in whole milliseconds as on the command line.
    pub(crate) fn start(&self, rng: &mut SeededRng, percent: u32) -> Duration {
        let end = self.time * percent / 100;
        let first = WARM_UP.min(end / 4);
        let at = first + (end - first) * rng.below(FRACTIONS.into()) as u32 / FRACTIONS;
        Duration::from_millis(at.as_millis() as u64)
    }

    /// A duration from `min_ms` to most of the run.
    pub(crate) fn duration(&self, rng: &mut SeededRng, min_ms: u64) -> Duration {
        let max_ms = DURATION_MAX_MS.max(self.time.as_millis() as u64 * 9 / 10);
        Duration::from_millis(log_uniform(rng, min_ms, max_ms))
    }

    /// A number of faults up to `max`, or up to a quarter of that in a small world.
    pub(crate) fn count(&self, rng: &mut SeededRng, max: u64) -> u64 {
        between(rng, 1, if self.dimensions.size == Size::Small { max.div_ceil(4) } else { max })
    }

    /// Returns true with the percentage that is listed for the scenario, and false if none is.
    pub(crate) fn enables(&self, rng: &mut SeededRng, percents: &[(Family, u64)]) -> bool {
        let percent = percents.iter().find(|it| it.0 == self.family).map_or(0, |it| it.1);
        // With every kind of fault in a few seconds, hardly a request would succeed.
        let is_crowded = self.family == All && self.dimensions.size == Size::Small;
        rng.percent(if is_crowded { percent * 2 / 3 } else { percent })
    }

    /// Adds faults of a random half of the scenario's kinds.
    fn add_failures(&mut self) {
        let rng = &mut stream(self.seed, "failures");
        let all = self.family.select(KINDS);
        if all.is_empty() {
            return;
        }
        let mut kinds = vec![one_of(rng, &all)];
        kinds.extend(all.into_iter().filter(|_| rng.percent(50)));
        let count = match self.count(rng, 24) {
            count if self.dimensions.size == Size::Long => count + 12,
            count if lasting_faults::are_enabled(self.seed) => count.min(FAULTS_WITH_LASTING_MAX),
            count => count,
        };
        for _ in 0..count {
            let fault = (one_of(rng, &kinds).generate)(rng);
            self.push_anywhere(rng, DURATION_MIN_MS, fault);
        }
    }

    /// Adds changes of topology, and the faults of regions.
    fn add_operations(&mut self) {
        let often = [(Topology, 80), (All, 30), (Regions, 30)];
        self.add_series("moves", &[(Topology, 100), (All, 40), (Regions, 40)], 12, |rng| {
            let [range, from, to] = [(); 3].map(|()| rng.next_u64());
            if rng.percent(80) { Fault::Move { range, from, to } } else { Fault::Drain(from) }
        });
        self.add_series("splits", &often, 6, |rng| Fault::SplitRange {
            keyspace: rng.next_u64(),
            key: rng.next_u64(),
        });
        self.add_series("merges", &often, 16, |rng| Fault::MergeRange {
            keyspace: rng.next_u64(),
            boundary: rng.next_u64(),
        });
        self.add_series("transfers", &often, 6, |rng| Fault::TransferLeadership(rng.next_u64()));
        self.add_series("leases", &[(Regions, 100)], 2, |it| {
            Fault::ExpireLeaderLease(it.next_u64())
        });
        self.add_series("regions", &[(Regions, 75)], 2, |it| Fault::IsolateRegion(it.next_u64()));
    }

    /// In the listed percentages of seeds, adds up to `count_max` faults from `generate`.
    fn add_series(
        &mut self,
        subject: &str,
        percents: &[(Family, u64)],
        count_max: u64,
        generate: fn(&mut SeededRng) -> Fault,
    ) {
        let rng = &mut stream(self.seed, subject);
        if self.enables(rng, percents) {
            for _ in 0..self.count(rng, count_max) {
                let fault = generate(rng);
                self.push_anywhere(rng, 800, fault);
            }
        }
    }

    /// In some seeds, sets three clocks off from the start, by up to 450 ms from each other, which nodes tolerate.
    fn add_clock_offsets(&mut self) {
        let rng = &mut stream(self.seed, "clock offsets");
        if self.enables(rng, &[(All, 45), (Clocks, 35)]) {
            for node in 0..3 {
                let millis = between(rng, 25, 225) as i64 * one_of(rng, &[-1, 1]);
                self.push(Duration::ZERO, Duration::ZERO, Fault::ClockJump(node, millis));
            }
        }
    }
}
