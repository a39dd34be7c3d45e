//! Adaptive Raft timing. openraft reads its timeouts once, at startup. This module scales them by the
//! measured round-trip times (RTT) to the group's voters, so that the same settings work within a rack and
//! across continents.
//!
//! The heartbeat interval is stretched to at least the RTT to the nearest majority. Leases, election timeouts
//! and sleeps grow by the same factor. RPC timeouts additionally allow for the RTT to the farthest reachable
//! voter. During an election, `election_backoff` may stretch openraft's timers further.
//!
//! Safety does not depend on this, and replicas may use different factors: a read is confirmed by a majority
//! that responds after the read arrived, and votes are counted by term, not by time.
//!
//! `dispatch` takes the measurements, and `maintenance` updates each group's pace.

use std::collections::VecDeque;
use std::future::Future;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tracing_mutex::parkinglot::Mutex;

use crate::consensus::election_backoff::ElectionBackoff;

/// A majority counts as far at or above this RTT.
const FAR_ROUND_TRIP_MIN: Duration = Duration::from_millis(15);
/// Maximum stretch factor. Anything higher indicates a bad measurement.
const STRETCH_MAX: f64 = 50.0;
/// A longer RTT to a majority was measured across a pause.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(3);
/// RTTs added to openraft's RPC timeouts: one for the response, one for a TCP retransmission.
const RPC_MARGIN_ROUND_TRIPS: u32 = 2;
/// The added timeout before any RTT is measured: the first election may be among distant nodes.
const INITIAL_RPC_MARGIN_MICROSECONDS: u64 = 500_000;
/// Stretch factor for an idle leader. Its followers wait for eleven heartbeats, and the last acknowledgement
/// stays within the leader lease, without which the leader rejects writes.
const IDLE_STRETCH: f64 = 4.0;
/// The stretch factor is at least the node's active groups divided by this, up to [`IDLE_STRETCH`].
const GROUPS_PER_STRETCH: f64 = 25.0;
/// RTT samples kept per peer, covering the last few seconds.
const SAMPLES_MAX: usize = 31;
/// Node heartbeats that arrive closer together than this were queued in transit, and are not sampled.
const SAMPLE_GAP_MIN: Duration = Duration::from_millis(20);
/// Maximum time added to a sleep. A sleep's end is fixed when it starts, so a brief spike in the factor could
/// otherwise leave a follower without entries for most of a minute.
const PAUSE_ADDED_MAX: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The pace of the group that the current openraft task belongs to.
    static PACE: Arc<Pace>;
    /// The stretch factor, constant during one poll. openraft subtracts two instants and adds the result to a
    /// third. With two different factors, a deadline would be off by a fraction of the uptime.
    static STRETCH: f64;
}

/// The scaling of configured timings for one group on one node.
#[derive(Debug)]
pub(crate) struct Pace {
    /// The stretch factor, as `f64` bits.
    stretch: AtomicU64,
    /// RTT to the nearest majority, in microseconds.
    majority_round_trip: AtomicU64,
    /// Time added to RPC timeouts, in microseconds.
    rpc_margin: AtomicU64,
    /// The group is idle, so its leader sends heartbeats less often.
    is_idle: AtomicBool,
    /// See [`Pace::set_active_groups`].
    active_groups: AtomicUsize,
    election: Mutex<ElectionBackoff>,
    /// The factor of `election`, as `f64` bits. It is read at every poll.
    election_stretch: AtomicU64,
}

impl Default for Pace {
    fn default() -> Self {
        Pace {
            stretch: AtomicU64::new(1_f64.to_bits()),
            majority_round_trip: AtomicU64::new(0),
            rpc_margin: AtomicU64::new(INITIAL_RPC_MARGIN_MICROSECONDS),
            is_idle: AtomicBool::new(false),
            active_groups: AtomicUsize::new(0),
            election: Mutex::default(),
            election_stretch: AtomicU64::new(1_f64.to_bits()),
        }
    }
}

impl Pace {
    /// Updates the pace from the RTTs to the nearest majority (including this node) and to the farthest
    /// voter. `heartbeat` is the configured heartbeat interval.
    pub(crate) fn update(&self, majority: Duration, farthest: Duration, heartbeat: Duration) {
        let stretch = majority.as_secs_f64() / heartbeat.as_secs_f64().max(0.001);
        let stretch = stretch.clamp(1.0, STRETCH_MAX);
        self.stretch.store(stretch.to_bits(), Ordering::Relaxed);
        let store = |to: &AtomicU64, duration: Duration| {
            let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
            to.store(micros, Ordering::Relaxed);
        };
        // Reads sleep for a share of it, which a pause of minutes must not stretch.
        store(&self.majority_round_trip, majority.min(ROUND_TRIP_MAX));
        store(&self.rpc_margin, farthest * RPC_MARGIN_ROUND_TRIPS);
    }

    /// The RTT to the nearest voters that form a majority with this node.
    pub(crate) fn majority_round_trip(&self) -> Duration {
        Duration::from_micros(self.majority_round_trip.load(Ordering::Relaxed))
    }

    /// Whether the majority is so far away that requests should not wait for earlier ones to complete.
    pub(crate) fn is_far(&self) -> bool {
        self.majority_round_trip() >= FAR_ROUND_TRIP_MIN
    }

    /// Slows down an idle leader. Followers are unaffected: their election timeout is longer than
    /// [`IDLE_STRETCH`] heartbeats.
    pub(crate) fn set_idle(&self, is_idle: bool) {
        if self.is_idle.load(Ordering::Relaxed) != is_idle {
            self.is_idle.store(is_idle, Ordering::Relaxed);
        }
    }

    /// Slows heartbeats when the node has so many active groups that they would keep it busy. This
    /// applies while node heartbeats show that the leader's process is alive. Passing 0 restores the normal
    /// election timeout.
    pub(crate) fn set_active_groups(&self, groups: usize) {
        self.active_groups.store(groups, Ordering::Relaxed);
    }

    /// The last value of [`Pace::set_active_groups`].
    pub(crate) fn active_groups(&self) -> usize {
        self.active_groups.load(Ordering::Relaxed)
    }

    /// Reads or changes the election backoff, and applies its factor.
    pub(crate) fn with_election<T>(&self, access: impl FnOnce(&mut ElectionBackoff) -> T) -> T {
        let mut election = self.election.lock();
        let result = access(&mut election);
        self.election_stretch.store(election.stretch().to_bits(), Ordering::Relaxed);
        result
    }

    /// The factor applied to openraft's own timers.
    pub(crate) fn stretch_under_load(&self) -> f64 {
        let active_groups = self.active_groups() as f64 / GROUPS_PER_STRETCH;
        let election = f64::from_bits(self.election_stretch.load(Ordering::Relaxed));
        self.stretch().max(active_groups.min(IDLE_STRETCH)).max(election)
    }

    fn stretch(&self) -> f64 {
        let stretch = f64::from_bits(self.stretch.load(Ordering::Relaxed));
        if self.is_idle.load(Ordering::Relaxed) { stretch * IDLE_STRETCH } else { stretch }
    }

    /// Scales a configured duration.
    pub(crate) fn stretched(&self, duration: Duration) -> Duration {
        scale(duration, self.stretch())
    }

    /// The time added to an RPC timeout for the farthest voter.
    pub(crate) fn rpc_margin(&self) -> Duration {
        Duration::from_micros(self.rpc_margin.load(Ordering::Relaxed))
    }
}

/// Runs a future, and all tasks that openraft spawns from it, at the given pace.
pub(crate) fn with_pace<F: Future>(pace: Arc<Pace>, future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    let polled = std::future::poll_fn(move |cx| {
        let stretch = PACE.with(|pace| pace.stretch_under_load());
        STRETCH.sync_scope(stretch, || future.as_mut().poll(cx))
    });
    PACE.scope(pace, polled)
}

fn scale(duration: Duration, stretch: f64) -> Duration {
    // Leave huge durations unscaled to avoid overflow.
    if stretch > 1.0 && duration < Duration::from_secs(1 << 32) {
        duration.mul_f64(stretch)
    } else {
        duration
    }
}

fn current_stretch() -> f64 {
    STRETCH.try_with(|stretch| *stretch).unwrap_or(1.0)
}

/// The current task's pace, for a spawned task to inherit.
pub(crate) fn current() -> Arc<Pace> {
    PACE.try_with(Arc::clone).unwrap_or_default()
}

/// Scales an openraft duration for the current task.
fn stretched(duration: Duration) -> Duration {
    scale(duration, current_stretch())
}

/// Scales an openraft sleep for the current task.
pub(crate) fn scale_sleep(duration: Duration) -> Duration {
    stretched(duration).min(duration.saturating_add(PAUSE_ADDED_MAX))
}

/// Scales and extends an openraft RPC timeout for the current task.
pub(crate) fn scale_timeout(duration: Duration) -> Duration {
    PACE.try_with(|pace| pace.stretched(duration) + pace.rpc_margin()).unwrap_or(duration)
}

/// openraft's instant type. Durations added to it are scaled by the current task's pace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PacedInstant(pub(crate) tokio::time::Instant);

impl openraft::Instant for PacedInstant {
    fn now() -> Self {
        PacedInstant(tokio::time::Instant::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(stretched(duration)).map(PacedInstant)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(stretched(duration)).map(PacedInstant)
    }
}

impl Add<Duration> for PacedInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        PacedInstant(self.0 + stretched(duration))
    }
}

impl AddAssign<Duration> for PacedInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for PacedInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        PacedInstant(self.0 - stretched(duration))
    }
}

impl SubAssign<Duration> for PacedInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub for PacedInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        let elapsed = self.0 - earlier.0;
        let stretch = current_stretch();
        if stretch > 1.0 { elapsed.div_f64(stretch) } else { elapsed }
    }
}

/// Recent RTT samples for one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoundTrips {
    samples: VecDeque<Duration>,
    /// Cached, because it is read for every active group.
    median: Option<Duration>,
    /// The local heartbeat that the last sample echoed, and when it was taken.
    last: Option<(u64, tokio::time::Instant)>,
}

impl RoundTrips {
    /// Records the RTT of heartbeat `echo`. Messages queued during a partition arrive in a burst, or echo the
    /// same heartbeat many times, and count as one sample.
    pub(crate) fn record(&mut self, round_trip: Duration, echo: u64) {
        if self.last.is_some_and(|(last, at)| last == echo || at.elapsed() < SAMPLE_GAP_MIN) {
            return;
        }
        self.last = Some((echo, tokio::time::Instant::now()));
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(round_trip);
        let mut sorted: Vec<_> = self.samples.iter().copied().collect();
        sorted.sort_unstable();
        self.median = sorted.get(sorted.len() / 2).copied();
    }

    /// The median, which is insensitive to process pauses and packet loss.
    pub(crate) fn median(&self) -> Option<Duration> {
        self.median
    }
}

/// Given the RTTs to the other voters, returns the time to hear from a majority, including this node.
pub(crate) fn nearest_majority(mut others: Vec<Duration>) -> Duration {
    others.sort_unstable();
    let voters = others.len() + 1;
    // The number of other voters needed for a majority.
    let needed = voters / 2;
    let last = needed.checked_sub(1).and_then(|at| others.get(at));
    last.copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use openraft::Instant as _;

    use super::*;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn heartbeat_interval_is_at_least_one_round_trip() {
        let pace = Pace::default();
        for (round_trip, heartbeat) in [(0, 60), (5, 60), (59, 60), (80, 80), (250, 250)] {
            pace.update(ms(round_trip), ms(round_trip), ms(60));
            let stretched = pace.stretched(ms(60));
            assert!(stretched.abs_diff(ms(heartbeat)) < ms(1), "{round_trip}");
        }
        pace.update(Duration::from_secs(3_600), ms(0), ms(60));
        assert_eq!(pace.stretched(ms(60)), ms(3_000));
        assert_eq!(pace.majority_round_trip(), ROUND_TRIP_MAX);
    }

    #[test]
    fn an_idle_leader_is_slower_until_it_is_used() {
        let pace = Pace::default();
        pace.set_idle(true);
        assert_eq!(pace.stretched(ms(60)), ms(240));
        pace.set_idle(false);
        assert_eq!(pace.stretched(ms(60)), ms(60));
    }

    #[tokio::test]
    async fn load_stretch_is_capped_at_the_idle_stretch() {
        let pace = Arc::new(Pace::default());
        for (groups, heartbeat) in [(25, 60), (50, 120), (10_000, 240), (0, 60)] {
            pace.set_active_groups(groups);
            let actual = with_pace(pace.clone(), async { stretched(ms(60)) }).await;
            assert_eq!((actual, pace.stretched(ms(60))), (ms(heartbeat), ms(60)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn instants_and_timeouts_use_the_task_pace() {
        let pace = Arc::new(Pace::default());
        pace.update(ms(120), ms(200), ms(60));
        let started = PacedInstant::now();
        assert_eq!((started + ms(100)).0 - started.0, ms(100), "unscaled outside a paced task");
        with_pace(pace.clone(), async {
            assert_eq!((started + ms(100)).0 - started.0, ms(200));
            assert_eq!((started + ms(100)) - started, ms(100));
            assert_eq!(scale_timeout(ms(60)), ms(520));
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn stretch_is_constant_within_a_poll() {
        let pace = Arc::new(Pace::default());
        let started = PacedInstant::now();
        tokio::time::sleep(Duration::from_secs(86_400)).await;
        with_pace(pace.clone(), async {
            let uptime = PacedInstant::now() - started;
            pace.update(ms(120), ms(120), ms(60));
            assert_eq!(started + uptime, PacedInstant::now());
            tokio::task::yield_now().await;
            assert_eq!(stretched(ms(60)), ms(120));
        })
        .await;
    }

    #[tokio::test]
    async fn sleep_stretch_is_capped() {
        let pace = Arc::new(Pace::default());
        pace.update(ms(3_000), ms(3_000), ms(60));
        let pauses = with_pace(pace, async { (scale_sleep(ms(10)), scale_sleep(ms(1_000))) });
        assert_eq!(pauses.await, (ms(500), ms(2_000)));
    }

    async fn record_heartbeats(
        samples: &mut RoundTrips,
        echoes: impl IntoIterator<Item = u64>,
        round_trip: u64,
    ) {
        for echo in echoes {
            samples.record(ms(round_trip), echo);
            tokio::time::sleep(ms(100)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn median_ignores_one_slow_response() {
        let mut samples = RoundTrips::default();
        assert_eq!(samples.median(), None);
        record_heartbeats(&mut samples, 0..4, 5).await;
        record_heartbeats(&mut samples, [4], 3_000).await;
        assert_eq!(samples.median(), Some(ms(5)));
        record_heartbeats(&mut samples, 5..36, 80).await;
        assert_eq!(samples.median(), Some(ms(80)));
    }

    #[tokio::test(start_paused = true)]
    async fn median_ignores_heartbeats_delayed_by_a_partition() {
        let mut samples = RoundTrips::default();
        record_heartbeats(&mut samples, 0..10, 5).await;
        (10..50).for_each(|echo| samples.record(ms(3_000), echo));
        assert_eq!(samples.median(), Some(ms(5)), "a burst counts as one sample");
        record_heartbeats(&mut samples, [50; 40], 3_000).await;
        assert_eq!(samples.median(), Some(ms(5)), "repeated echoes count as one sample");
    }

    #[test]
    fn the_nearest_majority_counts() {
        let nearest = |all: &[u64]| nearest_majority(all.iter().copied().map(ms).collect());
        assert_eq!(nearest(&[]), ms(0));
        assert_eq!(nearest(&[7]), ms(7));
        assert_eq!(nearest(&[250, 5]), ms(5));
        assert_eq!(nearest(&[80, 5, 250]), ms(80));
        assert_eq!(nearest(&[80, 5, 250, 6]), ms(6));
    }
}
