//! Interrupts range leaders often and briefly, so that eventual writes keep switching between the log and the
//! replicas' own stores.

use std::time::Duration;

use quorate_storage::disk::sim::SeededRng;
use quorate_types::Mode;

use crate::draws::stream;
use crate::faults::{Fault, ScheduledFault};
use crate::plan::one_of;
use crate::schedule::Schedule;
use crate::situations::Situation;
use crate::world::{DEFAULT_KEYSPACE, World};

const DURATION_MIN_MS: u64 = 50;
/// Each interruption has one of these upper bounds. Most end before an election.
const DURATIONS_MAX_MS: [u64; 4] = [150, 300, 600, 1_500];
/// The range of the time between two interruptions.
const GAPS_MS: (u64, u64) = (100, 500);
/// The maximum length of a period of flapping.
const TIME_MAX: Duration = Duration::from_secs(8);

/// How a node is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flap {
    /// It is partitioned from all other nodes.
    Isolate,
    /// Its messages are held.
    Pause,
    /// Its disk completes no sync.
    StallDisk,
}

/// Adds one period of flapping.
pub(crate) fn add(schedule: &mut Schedule) {
    let period = schedule.dimensions.time.min(TIME_MAX);
    let start = schedule.start(&mut stream(schedule.seed, "flapping start"), 100);
    let start = start.min(schedule.time.saturating_sub(period));
    for flap in plan(schedule.seed, period) {
        schedule.push(start + flap.at, flap.duration, flap.fault);
    }
}

/// Consecutive interruptions that end within `time`.
pub(crate) fn plan(seed: u64, time: Duration) -> Vec<ScheduledFault> {
    let mut rng = SeededRng::new(seed ^ 0xf1a9);
    let (mut planned, mut at) = (Vec::new(), Duration::ZERO);
    loop {
        at += Duration::from_millis(GAPS_MS.0 + rng.below(GAPS_MS.1 - GAPS_MS.0));
        let spread_ms = one_of(&mut rng, &DURATIONS_MAX_MS) - DURATION_MIN_MS;
        let duration = Duration::from_millis(DURATION_MIN_MS + rng.below(spread_ms));
        if at + duration > time {
            return planned;
        }
        let flap = one_of(&mut rng, &[Flap::Isolate, Flap::Pause, Flap::StallDisk]);
        let fault = Fault::FlapLeader(rng.next_u64(), flap);
        planned.push(ScheduledFault { number: planned.len(), at, duration, fault });
        at += duration;
    }
}

impl World {
    /// The leader of a range that clients use, in a `mixed` keyspace if there is one.
    fn busy_leader(&self, choice: u64) -> Option<usize> {
        let catalog = self.any_process()?.raft.catalog();
        let mut keyspaces = Vec::from_iter(catalog.keyspaces());
        keyspaces.retain(|it| it.name != DEFAULT_KEYSPACE);
        if keyspaces.iter().any(|it| it.options.mode == Mode::Mixed) {
            keyspaces.retain(|it| it.options.mode == Mode::Mixed);
        }
        let nodes = Vec::from_iter(self.all());
        let ranges = keyspaces.iter().flat_map(|it| &it.ranges);
        let leaders = Vec::from_iter(ranges.filter_map(|it| self.leader_among(it.id, &nodes)));
        leaders.get(choice as usize % leaders.len().max(1)).copied()
    }

    /// Interrupts the leader that the arbitrary number `choice` selects.
    pub(crate) async fn flap_leader(&self, choice: u64, flap: Flap, duration: Duration) {
        if let Some(at) = self.busy_leader(choice) {
            self.reach(Situation::LeaderFlapped);
            self.interrupt(at, flap, duration).await;
        }
    }

    /// Interrupts the node at index `at` for `duration`.
    pub(crate) async fn interrupt(&self, at: usize, flap: Flap, duration: Duration) {
        self.trace.line(|| format!("node {} is interrupted for {duration:?}", at + 1));
        match flap {
            Flap::Isolate => {
                self.partition_for((vec![at], self.others(&[at])), true, duration).await;
            }
            Flap::Pause => self.pause(at, duration),
            Flap::StallDisk => {
                self.set_stalled(at, true);
                tokio::time::sleep(duration).await;
                self.set_stalled(at, false);
            }
        }
    }
}
