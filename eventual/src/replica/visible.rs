//! A replica's recently visible writes, kept in one in-memory window that all subscribers share. Writes never
//! wait for a subscriber: the oldest are evicted, and a subscriber that lagged is told how many it missed.
//! The window is not persisted.
//!
//! Not here: whether the log has committed a write, and the events that clients receive.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::KeyInterval;
use quorate_types::causal::{self, Actor, Clock, Dot, Dots, KeyState, Record};
use tokio::sync::watch;
use tokio::time::Instant;

use super::overlay::Row;
use super::{Replica, State};

/// Most writes in the window of one replica.
const WINDOW_WRITES_MAX: usize = 4_096;
/// Most bytes of keys and values in the window. A single write always fits.
const WINDOW_BYTES_MAX: usize = 1 << 20;
/// Estimated memory overhead per write.
const WRITE_OVERHEAD_BYTES: usize = 200;
/// How long a window is kept after its last subscriber leaves.
const LINGER: Duration = Duration::from_secs(30);
/// Most writes examined per read, because the replica's lock is held meanwhile.
const EXAMINED_WRITES_MAX: usize = 1_024;

/// A write of one key that became visible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisibleWrite {
    /// The encoded key.
    pub key: Bytes,
    /// The new dots. Empty if a repair brought a delete, whose dot it does not know.
    pub dots: Vec<Dot>,
    /// The key's live values after the write, without a context.
    pub state: KeyState,
}

impl VisibleWrite {
    fn bytes(&self) -> usize {
        let values = self.state.live().map(|(_, value)| value.payload.len());
        self.key.len() + values.sum::<usize>() + WRITE_OVERHEAD_BYTES
    }
}

/// A position in the stream of visible writes of one incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisiblePosition {
    /// The incarnation that numbers the writes.
    pub actor: Actor,
    /// The number of writes before this position.
    pub number: u64,
}

/// The result of a subscriber's read.
#[derive(Debug, PartialEq, Eq)]
pub struct VisibleBatch {
    /// The writes, in the order in which they became visible.
    pub writes: Vec<VisibleWrite>,
    /// The position to resume from.
    pub position: VisiblePosition,
    /// How many writes, of any key of the replica, were evicted before they could be read.
    pub missed: u64,
}

/// The window of one replica, and the channel that wakes its subscribers.
pub(super) struct VisibleWindow {
    is_enabled: bool,
    subscribers: usize,
    last_unsubscribed_at: Instant,
    writes: VecDeque<VisibleWrite>,
    bytes: usize,
    /// The number of writes so far, including those before the window.
    end: u64,
    changed: watch::Sender<u64>,
}

impl Default for VisibleWindow {
    fn default() -> VisibleWindow {
        VisibleWindow {
            is_enabled: false,
            subscribers: 0,
            last_unsubscribed_at: Instant::now(),
            writes: VecDeque::new(),
            bytes: 0,
            end: 0,
            changed: watch::Sender::default(),
        }
    }
}

impl VisibleWindow {
    /// Continues the window of a range that has split, so that its positions stay valid in this successor.
    pub(super) fn continue_from(&mut self, parent: &VisibleWindow) {
        self.is_enabled |= parent.is_enabled;
        self.last_unsubscribed_at = Instant::now();
        (self.writes, self.bytes, self.end) = (parent.writes.clone(), parent.bytes, parent.end);
        self.wake_subscribers();
    }

    /// Whether a subscriber reads the window, or may soon return to it.
    pub(super) fn is_read(&self) -> bool {
        self.is_enabled && (self.subscribers > 0 || self.last_unsubscribed_at.elapsed() < LINGER)
    }

    pub(super) fn wake_subscribers(&self) {
        self.changed.send_replace(self.end);
    }

    /// The dots of a step that are new to a record, excluding those of the log. If the window is off, only
    /// counts the step and returns `None`.
    pub(super) fn new_dots(
        &mut self,
        record: &Record,
        clock: &Clock,
        dots: impl Iterator<Item = Dot>,
    ) -> Option<Vec<Dot>> {
        let is_new = |dot: &Dot| dot.actor != Actor::LOG && !record.knows(clock, *dot);
        self.should_record().then(|| dots.filter(is_new).collect())
    }

    fn should_record(&mut self) -> bool {
        if self.is_enabled && self.subscribers == 0 && self.last_unsubscribed_at.elapsed() >= LINGER
        {
            self.is_enabled = false;
            (self.writes, self.bytes) = (VecDeque::new(), 0);
        }
        if !self.is_enabled {
            self.end += 1;
        }
        self.is_enabled
    }

    fn push(&mut self, write: VisibleWrite) {
        self.end += 1;
        self.bytes += write.bytes();
        self.writes.push_back(write);
        while self.writes.len() > WINDOW_WRITES_MAX
            || (self.bytes > WINDOW_BYTES_MAX && self.writes.len() > 1)
        {
            let Some(oldest) = self.writes.pop_front() else {
                break;
            };
            self.bytes -= oldest.bytes();
        }
        self.wake_subscribers();
    }

    fn read(
        &self,
        from: u64,
        interval: &KeyInterval,
        (writes_max, bytes_max): (usize, usize),
    ) -> (Vec<VisibleWrite>, u64, u64) {
        let start = self.end - self.writes.len() as u64;
        let missed = start.saturating_sub(from);
        let mut at = from.max(start);
        let skip = usize::try_from(at - start).unwrap_or(usize::MAX);
        let (mut found, mut bytes) = (Vec::new(), 0);
        for write in self.writes.iter().skip(skip).take(EXAMINED_WRITES_MAX) {
            if found.len() >= writes_max || bytes >= bytes_max {
                break;
            }
            at += 1;
            if interval.contains(&write.key) {
                bytes += write.bytes();
                found.push(write.clone());
            }
        }
        (found, at, missed)
    }
}

/// A subscription to the writes that become visible in a local replica. The window is kept while one exists.
pub struct VisibleSubscriber {
    replica: Arc<Replica>,
    changed: watch::Receiver<u64>,
}

impl std::fmt::Debug for VisibleSubscriber {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VisibleSubscriber").finish_non_exhaustive()
    }
}

impl VisibleSubscriber {
    pub(crate) fn new(replica: Arc<Replica>) -> VisibleSubscriber {
        let changed = {
            let visible = &mut replica.state.lock().visible;
            visible.subscribers += 1;
            visible.is_enabled = true;
            visible.changed.subscribe()
        };
        VisibleSubscriber { replica, changed }
    }

    /// The position after all writes that are visible now.
    pub fn current_position(&self) -> VisiblePosition {
        VisiblePosition { actor: self.replica.actor, number: self.replica.state.lock().visible.end }
    }

    /// Reads the writes after `from`. `limits` limits their number and their bytes; the write that reaches the
    /// byte limit is the last. If `from` belongs to another incarnation, reads from the start of the window.
    pub fn read(
        &mut self,
        from: VisiblePosition,
        interval: &KeyInterval,
        limits: (usize, usize),
    ) -> VisibleBatch {
        self.changed.mark_unchanged();
        let is_same_incarnation = from.actor == self.replica.actor;
        let state = self.replica.state.lock();
        let (writes, number, missed) =
            state.visible.read(if is_same_incarnation { from.number } else { 0 }, interval, limits);
        let position = VisiblePosition { actor: self.replica.actor, number };
        if number < state.visible.end {
            self.changed.mark_changed();
        }
        VisibleBatch { writes, position, missed: if is_same_incarnation { missed } else { 0 } }
    }

    /// Returns once there are writes that the last read did not examine, or the range has ended.
    pub async fn changed(&mut self) {
        if self.changed.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl Drop for VisibleSubscriber {
    fn drop(&mut self) {
        let visible = &mut self.replica.state.lock().visible;
        visible.subscribers = visible.subscribers.saturating_sub(1);
        visible.last_unsubscribed_at = Instant::now();
    }
}

impl Replica {
    /// Publishes a step's effect on a key to subscribers. `dots`: the new dots, or `None` if the window is
    /// off.
    pub(super) fn publish(
        &self,
        state: &mut State,
        key: &Bytes,
        before: &Record,
        dots: Option<Vec<Dot>>,
        after: Option<&Record>,
    ) {
        let (Some(dots), Some(after)) = (dots, after) else {
            return;
        };
        // In a `mixed` range, the log reports the removals that a repair brings.
        let is_removed = !self.has_log()
            && before.live().len() > after.live().len()
            && causal::has_value(before.live());
        if dots.is_empty() && !is_removed {
            return;
        }
        let Ok((committed, _)) = self.committed(key) else {
            return;
        };
        let view = self.view_of(state, &Row::stored(after.clone()), committed);
        state.visible.push(VisibleWrite {
            key: key.clone(),
            dots,
            // Drop the context to save memory.
            state: KeyState::new(view.live().cloned(), Dots::new()),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(counter: u64, key: &'static str) -> VisibleWrite {
        let actor = Actor { disk: 1, start: 1 };
        VisibleWrite {
            key: Bytes::from_static(key.as_bytes()),
            dots: vec![Dot::new(actor, counter)],
            state: KeyState::default(),
        }
    }

    fn window(count: u64) -> VisibleWindow {
        let mut visible =
            VisibleWindow { is_enabled: true, subscribers: 1, ..VisibleWindow::default() };
        for counter in 1..=count {
            assert!(visible.should_record());
            visible.push(write(counter, if counter % 2 == 0 { "even" } else { "odd" }));
        }
        visible
    }

    #[test]
    fn pages_of_any_size_show_each_write_once_and_in_order() {
        let visible = window(7);
        let interval = KeyInterval::with_prefix(b"odd");
        for size in 1..5 {
            let (mut at, mut counters) = (0, Vec::new());
            while at < visible.end {
                let (found, next, missed) = visible.read(at, &interval, (size, usize::MAX));
                assert!(next > at && missed == 0);
                counters.extend(found.iter().map(|write| write.dots[0].counter));
                at = next;
            }
            assert_eq!(counters, [1, 3, 5, 7], "{size}");
        }
    }

    #[test]
    fn evicted_writes_are_counted_as_missed() {
        let extra = 10;
        let mut visible = window(WINDOW_WRITES_MAX as u64 + extra);
        let (found, at, missed) = visible.read(3, &KeyInterval::all(), (9, 1));
        assert_eq!((missed, found[0].dots[0].counter), (extra - 3, extra + 1));
        assert_eq!(at, extra + 1);
        // Writes made while there was no subscriber are counted too.
        visible.is_enabled = false;
        let end = visible.end;
        (visible.writes, visible.bytes) = (VecDeque::new(), 0);
        assert!(!visible.should_record());
        let (found, at, missed) = visible.read(end, &KeyInterval::all(), (9, usize::MAX));
        assert_eq!((found.len(), at, missed), (0, end + 1, 1));
    }

    #[test]
    fn a_large_write_fits_alone() {
        let mut visible = window(3);
        let mut large = write(4, "even");
        large.key = vec![b'k'; WINDOW_BYTES_MAX].into();
        visible.push(large);
        assert_eq!(visible.writes.len(), 1);
        assert_eq!(visible.read(0, &KeyInterval::all(), (9, usize::MAX)).2, 3);
    }
}
