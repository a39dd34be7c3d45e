//! The attempts of recent writes, by tag. Pure code.
//!
//! Nearly all writes have one attempt, which is only ever inserted. Those are kept in generations that are dropped
//! whole. The few retried writes are kept apart, so that a busy node does not forget them.
//!
//! A full table drops attempts early, and records up to when. A retry from before then has an unknown outcome. An
//! unreachable node cannot report that, and may hold a retry that has yet to meet its first attempt. So the memory budget
//! applies only while all nodes are reachable, and spares the attempts from before the end of a recent outage.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{Dot, Dots, KeyState, WriteTag};
use quorate_types::memory::{Budget, MemoryLimit};
use tokio::time::Instant;

/// How long an attempt is kept at least, unless the table is full.
pub(crate) const RETENTION: Duration = Duration::from_secs(600);
/// A generation ends after this time, or when it is full.
const GENERATION_TIME: Duration = Duration::from_secs(120);
/// The number of full generations in the budget.
const GENERATIONS_PER_BUDGET: usize = 8;
/// No generation begins while there are more writes than this, whatever the budget.
const WRITES_MAX: usize = 802_816;
/// The memory of a bucket in a hash table. Seven of eight can be used.
const BUCKET_BYTES: usize = size_of::<(WriteTag, KnownAttempt)>() + 1;
/// Estimated memory of a retried write.
const RETRIED_BYTES: usize = 200;
/// Most retried writes, and most attempts of each.
const RETRIED_MAX: usize = 65_536;
const ATTEMPTS_MAX: usize = 16;

/// An attempt that has taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KnownAttempt {
    pub(crate) dot: Dot,
    /// How many primaries it has read; 0: unknown.
    pub(crate) copies: u8,
    /// The code of its fallback; 0: none.
    pub(crate) fallback: u8,
    pub(crate) has_deleted_key: bool,
    /// See `Attempt::is_retry`.
    pub(crate) is_retry: bool,
}

impl KnownAttempt {
    /// An attempt of which only a value has arrived.
    pub(crate) const fn of_value(dot: Dot, is_retry: bool) -> KnownAttempt {
        KnownAttempt { dot, copies: 0, fallback: 0, has_deleted_key: false, is_retry }
    }

    /// Whether it says more than `known` about the same attempt.
    fn improves(&self, known: &KnownAttempt) -> bool {
        self.dot == known.dot && self.copies > known.copies
    }
}

struct Generation {
    started: Instant,
    /// The journal's last index before it began.
    first_index: u64,
    attempts: HashMap<WriteTag, KnownAttempt>,
    /// The number of attempts that only the journal still has. A restart reads them again, because it forgets that they
    /// were dropped.
    dropped: usize,
}

#[derive(Default)]
struct RetriedWrite {
    attempts: Vec<KnownAttempt>,
    /// The age of the latest attempt that has asked for the others.
    latest_age: Duration,
}

pub(super) struct AttemptTable {
    /// The budget of the generations.
    max_bytes: usize,
    /// Attempts from before this time were dropped for lack of memory.
    dropped_until: Option<Instant>,
    /// When a node was last unreachable.
    pub(super) outage_at: Option<Instant>,
    generations: VecDeque<Generation>,
    retried: BTreeMap<WriteTag, RetriedWrite>,
    /// The tags of `retried`, oldest first.
    retried_order: VecDeque<(Instant, WriteTag)>,
    /// The keys that may have a live value of a write with several attempts.
    pub(super) suspects: BTreeSet<Bytes>,
    /// What the journal lacks.
    pub(super) unsaved: Vec<(WriteTag, KnownAttempt)>,
    /// The journal's last index.
    pub(super) saved_index: u64,
}

impl Default for AttemptTable {
    fn default() -> AttemptTable {
        AttemptTable::new(MemoryLimit::default())
    }
}

impl AttemptTable {
    pub(super) fn new(memory: MemoryLimit) -> AttemptTable {
        AttemptTable {
            max_bytes: memory.bytes(Budget::RetryAttempts),
            dropped_until: None,
            outage_at: None,
            generations: VecDeque::new(),
            retried: BTreeMap::new(),
            retried_order: VecDeque::new(),
            suspects: BTreeSet::new(),
            unsaved: Vec::new(),
            saved_index: 0,
        }
    }

    /// The writes of a full generation. They fill a hash table, whose size is a power of two.
    fn generation_writes_max(&self) -> usize {
        let buckets = (self.max_bytes / GENERATIONS_PER_BUDGET / BUCKET_BYTES).max(8);
        (1 << buckets.ilog2()) / 8 * 7
    }

    fn generation_bytes(&self) -> usize {
        self.generations.iter().map(|it| it.attempts.capacity() * 8 / 7 * BUCKET_BYTES).sum()
    }

    /// The estimated memory of the table.
    pub(super) fn bytes(&self) -> usize {
        self.generation_bytes() + self.retried.len() * RETRIED_BYTES
    }

    pub(super) fn has_dropped_within(&self, age: Duration) -> bool {
        self.dropped_until.is_some_and(|until| until.elapsed() <= age)
    }

    /// Records an attempt. `key` is `None` if it comes from the journal.
    pub(super) fn record(&mut self, key: Option<&[u8]>, tag: WriteTag, attempt: KnownAttempt) {
        if attempt.is_retry || self.retried.contains_key(&tag) {
            return self.record_retried(key, tag, attempt);
        }
        let writes_max = self.generation_writes_max();
        if self.generations.back().is_none_or(|it| it.attempts.len() >= writes_max) {
            self.begin_generation();
        }
        let Some(generation) = self.generations.back_mut() else { return };
        if generation.attempts.get(&tag).is_none_or(|known| attempt.improves(known)) {
            generation.attempts.insert(tag, attempt);
            self.unsaved.push((tag, attempt));
        }
    }

    fn record_retried(&mut self, key: Option<&[u8]>, tag: WriteTag, attempt: KnownAttempt) {
        let attempts = &mut self.retried_write(tag).attempts;
        let known = attempts.iter().position(|known| known.dot == attempt.dot);
        let is_new = match known {
            Some(at) => attempt.improves(&attempts[at]),
            None => attempts.len() < ATTEMPTS_MAX,
        };
        if is_new {
            attempts.retain(|known| known.dot != attempt.dot);
            attempts.push(attempt);
        }
        let has_several = attempts.len() > 1;
        if is_new {
            self.unsaved.push((tag, attempt));
        }
        if let Some(key) = key.filter(|_| has_several && self.suspects.len() < RETRIED_MAX) {
            self.suspects.insert(Bytes::copy_from_slice(key));
        }
    }

    fn retried_write(&mut self, tag: WriteTag) -> &mut RetriedWrite {
        if !self.retried.contains_key(&tag) {
            if self.retried.len() >= RETRIED_MAX {
                let since = self.retried_order.front().map(|(since, _)| *since);
                self.dropped_until = self.dropped_until.max(since);
                self.forget_oldest_retry();
            }
            let attempts = self.find(tag);
            self.retried.insert(tag, RetriedWrite { attempts, latest_age: Duration::ZERO });
            self.retried_order.push_back((Instant::now(), tag));
        }
        self.retried.entry(tag).or_default()
    }

    fn forget_oldest_retry(&mut self) {
        if let Some((_, oldest)) = self.retried_order.pop_front() {
            self.retried.remove(&oldest);
        }
    }

    /// The known attempts of a write.
    pub(super) fn find(&self, tag: WriteTag) -> Vec<KnownAttempt> {
        if let Some(retried) = self.retried.get(&tag) {
            return retried.attempts.clone();
        }
        let known = self.generations.iter().filter_map(|it| it.attempts.get(&tag));
        known.max_by_key(|it| it.copies).copied().into_iter().collect()
    }

    /// Records that a write is being retried, this long after its first attempt.
    pub(super) fn record_retry(&mut self, tag: WriteTag, age: Duration) {
        let retried = self.retried_write(tag);
        retried.latest_age = retried.latest_age.max(age);
    }

    /// Whether the client has moved on from the attempt of this age.
    pub(super) fn is_overtaken(&self, tag: WriteTag, age: Duration) -> bool {
        self.retried.get(&tag).is_some_and(|it| it.latest_age > age)
            || age.is_zero() && self.has_stored_retry(tag)
    }

    pub(super) fn has_stored_retry(&self, tag: WriteTag) -> bool {
        self.retried.get(&tag).is_some_and(|it| it.attempts.iter().any(|known| known.is_retry))
    }

    /// The live values of which another attempt is dead, and whether any other live value has several attempts.
    pub(super) fn outdated(&self, state: &KeyState) -> (Dots, bool) {
        let (mut outdated, mut has_duplicates) = (Dots::new(), false);
        let context = state.context();
        for (dot, value) in state.live() {
            let Some(attempt) = value.attempt else { continue };
            let Some(retried) = self.retried.get(&attempt.tag) else { continue };
            // Without a retry among the two, one may have replaced the other.
            let is_copy =
                |it: &&KnownAttempt| it.dot != *dot && (it.is_retry || attempt.is_retry());
            for copy in retried.attempts.iter().filter(is_copy).map(|it| it.dot) {
                // Closing an incarnation also covers the writes that it lost in a crash.
                if context.contains(copy) && !state.is_live(copy) && !context.is_closed(copy.actor)
                {
                    outdated.insert(*dot);
                }
                has_duplicates = true;
            }
        }
        (outdated, has_duplicates)
    }

    fn begin_generation(&mut self) {
        while self.generations.iter().map(|it| it.attempts.len() + it.dropped).sum::<usize>()
            > WRITES_MAX
        {
            self.drop_generation_early();
        }
        let (started, first_index) = (Instant::now(), self.saved_index);
        self.generations.push_back(Generation {
            started,
            first_index,
            attempts: HashMap::new(),
            dropped: 0,
        });
    }

    fn drop_generation_early(&mut self) {
        self.drop_generation();
        let ended = self.generations.front().map_or_else(Instant::now, |next| next.started);
        self.dropped_until = self.dropped_until.max(Some(ended));
    }

    /// Retried writes outlive their generation, so they are saved again.
    fn drop_generation(&mut self) {
        self.generations.pop_front();
        for (tag, retried) in &self.retried {
            self.unsaved.extend(retried.attempts.iter().map(|attempt| (*tag, *attempt)));
        }
    }

    /// Forgets what is older than [`RETENTION`].
    pub(super) fn expire(&mut self) {
        while self.retried_order.front().is_some_and(|(since, _)| since.elapsed() > RETENTION) {
            self.forget_oldest_retry();
        }
        let newest = self.generations.back();
        if newest
            .is_some_and(|it| !it.attempts.is_empty() && it.started.elapsed() > GENERATION_TIME)
        {
            self.begin_generation();
        }
        if self.generations.get(1).is_some_and(|next| next.started.elapsed() > RETENTION) {
            self.drop_generation();
        }
    }

    /// Drops the oldest attempts from memory until the table is within its budget, except those of a recent outage.
    pub(super) fn shrink(&mut self) {
        let outage_at = self.outage_at.filter(|at| at.elapsed() <= RETENTION);
        for next in 1..self.generations.len() {
            if self.generation_bytes() <= self.max_bytes {
                return;
            }
            let oldest = &mut self.generations[next - 1];
            if outage_at.is_some_and(|at| oldest.started <= at) {
                continue;
            }
            oldest.dropped += std::mem::take(&mut oldest.attempts).len();
            self.dropped_until = self.dropped_until.max(Some(self.generations[next].started));
        }
    }

    /// The journal is not needed up to this index, once `unsaved` is in it.
    pub(super) fn obsolete_index(&self) -> u64 {
        self.generations.front().map_or(0, |oldest| oldest.first_index)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::{Actor, Attempt, Delta};

    use super::*;

    fn dot(disk: u64) -> Dot {
        Dot::new(Actor { disk, start: 1 }, 1)
    }

    fn state(live: Dot, is_retry: bool, dead: Dot) -> KeyState {
        let attempt = Some(Attempt {
            tag: WriteTag::new(7),
            delay_ms: is_retry.into(),
            read_at: quorate_types::Revision::ZERO,
        });
        let context = Dots::from_iter([dead]);
        Delta { value: Some("v".into()), attempt, context, ..Delta::no_op(live) }.state()
    }

    fn table_with_both() -> AttemptTable {
        let mut table = AttemptTable::default();
        table.record(None, WriteTag::new(7), KnownAttempt::of_value(dot(1), false));
        table.record(None, WriteTag::new(7), KnownAttempt::of_value(dot(2), true));
        table
    }

    #[tokio::test]
    async fn a_copy_is_outdated_once_the_other_is_dead() {
        let table = table_with_both();
        assert_eq!(table.outdated(&state(dot(1), false, dot(2))).0, Dots::from_iter([dot(1)]));
        assert_eq!(table.outdated(&state(dot(2), true, dot(1))).0, Dots::from_iter([dot(2)]));
        assert_eq!(table.outdated(&state(dot(2), true, dot(3))), (Dots::new(), true));
    }

    #[tokio::test]
    async fn a_retried_write_outlives_a_full_table() {
        let mut table = table_with_both();
        for number in 0..=GENERATIONS_PER_BUDGET * table.generation_writes_max() {
            table.record(
                None,
                WriteTag::new(100 + number as u64),
                KnownAttempt::of_value(dot(3), false),
            );
            table.unsaved.truncate(0);
        }
        assert_eq!(table.generations.len(), GENERATIONS_PER_BUDGET);
        assert!(table.has_dropped_within(RETENTION));
        assert_eq!(table.find(WriteTag::new(100)), []);
        assert_eq!(table.find(WriteTag::new(7)).len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_table_shrinks_to_its_budget_and_reports_what_it_has_dropped() {
        const WRITES: u64 = 2_000;
        let mut table = AttemptTable::new(MemoryLimit::new(1 << 20));
        for tag in 1..=WRITES {
            table.saved_index = tag;
            table.record(None, WriteTag::new(tag), KnownAttempt::of_value(dot(3), false));
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert!(!table.has_dropped_within(RETENTION), "a node may be unreachable");
        let journal_start = table.obsolete_index();
        table.shrink();
        assert_eq!(
            table.obsolete_index(),
            journal_start,
            "a restart must find the dropped attempts"
        );
        assert!(table.bytes() <= table.max_bytes);
        for tag in 1..=WRITES {
            let age = Duration::from_millis(WRITES + 1 - tag);
            assert!(table.has_dropped_within(age) || table.find(WriteTag::new(tag)).len() == 1);
        }
        assert!(!table.has_dropped_within(Duration::from_millis(WRITES / 4)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_attempts_of_an_outage_outlast_it_whatever_the_budget() {
        let mut table = AttemptTable::new(MemoryLimit::new(1 << 20));
        for tag in 1..=2_000 {
            table.record(None, WriteTag::new(tag), KnownAttempt::of_value(dot(3), false));
        }
        table.outage_at = Some(Instant::now());
        table.shrink();
        assert_eq!(table.find(WriteTag::new(1)).len(), 1);
        tokio::time::advance(RETENTION + Duration::from_secs(1)).await;
        table.shrink();
        assert!(table.bytes() <= table.max_bytes);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_are_kept_for_the_retention_and_no_longer() {
        let mut table = table_with_both();
        table.record(None, WriteTag::new(8), KnownAttempt::of_value(dot(3), false));
        for seconds in 1..=740 {
            tokio::time::advance(Duration::from_secs(1)).await;
            table.expire();
            if seconds <= RETENTION.as_secs() {
                assert_eq!([7, 8].map(|tag| table.find(WriteTag::new(tag)).len()), [2, 1]);
            }
        }
        assert_eq!([7, 8].map(|tag| table.find(WriteTag::new(tag)).len()), [0, 0]);
    }

    #[tokio::test]
    async fn a_search_overtakes_earlier_attempts_only() {
        let (mut table, tag) = (AttemptTable::default(), WriteTag::new(7));
        table.record_retry(tag, Duration::from_secs(2));
        let overtaken = [0, 1, 2, 3].map(|age| table.is_overtaken(tag, Duration::from_secs(age)));
        assert_eq!(overtaken, [true, true, false, false]);
    }
}
