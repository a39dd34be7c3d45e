//! Steps that bring about what random requests rarely do: a request just after an expiry, a merge around a touch, and
//! writes on both sides of a partition. Each has a key of its own, so that no other write hides its result.
//!
//! They inject no faults and check nothing. Their calls are recorded like all others.

use std::time::Duration;

use quorate_client::SESSION_BEGIN;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::{ConflictPolicy, Mode};
use tokio::time::{Instant, sleep, sleep_until};

use super::Generator;
use super::generator::delete_of;
use super::profile::TTLS_MS;
use crate::request::Level;
use crate::situations::Situation;
use crate::workload::TIMEOUTS;

/// The TTL of a value whose expiry a step waits for.
const SHORT_TTL_MS: u64 = 100;
/// The TTL of a value during whose life a partition should begin.
const MEDIUM_TTL_MS: u64 = TTLS_MS[1];
/// A TTL that outlasts a short run.
const LONG_TTL_MS: u64 = TTLS_MS[3];
/// The time that is left for a touch before a value expires.
const TOUCH_TIME: Duration = Duration::from_millis(200);
/// The longest pause after an awaited time. An expired value is normally removed within twice that.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Two nodes in a partition, by their indexes.
#[derive(Clone, Copy)]
struct Sides {
    /// It hears the most nodes.
    connected: usize,
    /// It hears the fewest.
    isolated: usize,
}

impl Generator {
    /// Begins a session, and returns a key that no other step writes.
    fn begin_race(&mut self, in_session: bool) -> String {
        self.session = (self.random.next(), SESSION_BEGIN);
        (self.in_session, self.last_get) = (Some(in_session), None);
        format!("key-r{}", self.model.keys.value())
    }

    /// `None` without a partition, and if a write of one copy could be on the disk that gets corrupted.
    fn sides(&mut self) -> Option<Sides> {
        let world = self.model.world.clone();
        let (links, nodes) = (world.blocked_links(), self.random.shuffled(world.all().collect()));
        let unheard = |at: &usize| links.iter().filter(|(_, to)| to == at).count();
        let connected = nodes.iter().copied().min_by_key(unheard)?;
        let isolated = nodes.iter().copied().max_by_key(unheard)?;
        (!links.is_empty() && !world.plan.corrupts_data()).then_some(Sides { connected, isolated })
    }

    /// Returns a little after `time`.
    async fn pause_beyond(&mut self, time: Instant) {
        sleep_until(time + self.random.between(Duration::from_millis(1), PAUSE_MAX)).await;
    }

    /// Puts a value with a TTL. If that is acknowledged, returns when the value has expired by a correct clock.
    async fn put_expiring(&mut self, key: &str, ttl_ms: u64, level: Level) -> Option<Instant> {
        let write = self.put_of(key.to_owned(), ttl_ms, 0);
        self.write(write, ttl_ms, Some(level)).await?.result.ok()?;
        Some(Instant::now() + Duration::from_millis(ttl_ms))
    }

    /// Reads a value, and uses its key again when it has expired but may not have been removed.
    pub(super) async fn race_expiry(&mut self) -> Option<()> {
        let (key, level) = (self.begin_race(true), self.write_level(true));
        let expiry = self.put_expiring(&key, SHORT_TTL_MS, level).await?;
        self.get_any(key.clone()).await?;
        self.pause_beyond(expiry).await;
        self.model.world.reach(Situation::ExpiryRaced);
        match (self.model.profile.mode, self.random.below(6)) {
            (Mode::Mixed | Mode::Eventual, 0 | 1) => _ = self.merge_seen(None).await,
            (Mode::Mixed | Mode::Strong, 2) => _ = self.compare(key.clone()).await,
            (Mode::Mixed | Mode::Strong, 3) => _ = self.change_lifetime(key.clone()).await,
            (_, 4) => _ = self.write(delete_of(key.clone()), 0, None).await,
            _ => _ = self.get_any(key.clone()).await,
        }
        self.get_any(key.clone()).await;
        self.scan_any(key).await
    }

    /// Merges a value that is touched in the meantime, or at a node that has missed the touch.
    pub(super) async fn race_touch(&mut self) -> Option<()> {
        let key = self.begin_race(false);
        if self.random.percent(50) {
            return self.miss_touch(key).await;
        }
        let (short, long) = (TTLS_MS[0], LONG_TTL_MS);
        let (first, touched) = *self.random.pick(&[(short, long), (long, short)]);
        let expiry = self.put_expiring(&key, first, Level::Linearizable).await?;
        self.get_any(key.clone()).await?;
        self.touch(key.clone(), touched).await?;
        if first == short && self.random.percent(30) {
            self.pause_beyond(expiry).await;
        }
        self.merge_seen(None).await?;
        self.get_any(key).await
    }

    /// If a partition begins during the life of a value, extends it on one side, and writes its key on the other.
    async fn miss_touch(&mut self, key: String) -> Option<()> {
        let expiry = self.put_expiring(&key, MEDIUM_TTL_MS, Level::Linearizable).await?;
        sleep_until(expiry - TOUCH_TIME).await;
        let sides = self.sides()?;
        self.pinned_to = Some(sides.connected);
        self.touch(key.clone(), LONG_TTL_MS).await?;
        self.pause_beyond(expiry).await;
        self.pinned_to = Some(sides.isolated);
        self.get(key, Level::ONE.to_proto(), 0).await?;
        self.model.world.reach(Situation::TouchMissed);
        let level = *self.random.pick(&[Level::ONE, Level::Ladder]);
        self.merge_seen(Some(level)).await.map(drop)
    }

    /// Writes a key on one side of a partition, and removes or replaces the value on the other.
    pub(super) async fn race_partition(&mut self) -> Option<()> {
        use ConflictPolicy::{LastWriteWins, Map, Set, Siblings};
        let sides = self.sides()?;
        let key = self.begin_race(false);
        self.model.world.reach(Situation::PartitionRaced);
        match (self.model.profile.policy, self.random.percent(60)) {
            (Set | Map, true) => self.remove_unreceived(key, sides).await,
            (LastWriteWins, true) => self.delete_after_unreceived(key, sides).await,
            (Siblings, true) => self.delay_first_attempt(key, sides).await,
            _ => self.delete_awaited(key, sides).await,
        }
    }

    /// Removes an element or a field with a context, at a node that may lack it.
    async fn remove_unreceived(&mut self, key: String, sides: Sides) -> Option<()> {
        let Sides { connected, isolated } = sides;
        let (first, second) = *self.random.pick(&[(connected, isolated), (isolated, connected)]);
        self.pinned_to = Some(first);
        self.add(key.clone(), Some(Level::ONE)).await?;
        self.get(key, Level::ONE.to_proto(), 0).await?;
        self.pinned_to = Some(second);
        self.remove_seen((second == isolated).then_some(Level::ONE)).await
    }

    /// Deletes a key so long after a put on the other side that all clocks order the two.
    async fn delete_after_unreceived(&mut self, key: String, sides: Sides) -> Option<()> {
        self.pinned_to = Some(sides.isolated);
        self.add(key.clone(), Some(Level::ONE)).await?;
        let spread = self.model.world.truth.lock().clock_spread().min(CLOCK_OFFSET_MAX);
        self.pause_beyond(Instant::now() + CLOCK_OFFSET_MAX + 2 * spread).await;
        self.pinned_to = Some(sides.connected);
        if self.random.percent(50) {
            self.add(key.clone(), None).await;
        }
        self.write(delete_of(key), 0, None).await.map(drop)
    }

    /// Deletes a value that all primaries have, at a node that may reach none of them.
    async fn delete_awaited(&mut self, key: String, sides: Sides) -> Option<()> {
        (self.pinned_to, self.in_session) = (Some(sides.connected), Some(true));
        self.add(key.clone(), Some(Level::ONE)).await?;
        self.await_session().await?;
        (self.pinned_to, self.in_session) = (Some(sides.isolated), Some(false));
        self.write(delete_of(key), 0, Some(Level::ONE)).await.map(drop)
    }

    /// Retries a write on one side. Its first attempt reaches the other side just after a later write there.
    async fn delay_first_attempt(&mut self, key: String, sides: Sides) -> Option<()> {
        let (world, sent) = (self.model.world.clone(), Instant::now());
        (self.pinned_to, self.withholds_attempt) = (Some(sides.connected), true);
        let write = self.put_or_delete(key.clone(), 0);
        self.write(write, 0, Some(Level::ONE)).await;
        let attempt = self.withheld_attempt.take()?;
        self.pinned_to = Some(sides.isolated);
        self.add(key, Some(Level::ONE)).await?;
        // The retry cannot wait for a clock that was set back during the partition.
        let spread = world.truth.lock().clock_spread();
        (spread <= CLOCK_OFFSET_MAX).then_some(())?;
        sleep(spread).await;
        world.reach(Situation::AttemptHeld);
        world.serve_unanswered(sides.isolated, TIMEOUTS.1, attempt, sent).await;
        Some(())
    }
}
