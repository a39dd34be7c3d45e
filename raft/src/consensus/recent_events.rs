//! An in-memory window of a range's recently committed events, shared by all subscribers.
//!
//! Apply appends to the window and never waits for subscribers: the oldest events are evicted when it is
//! full. A subscriber that falls behind reads the range's MVCC history until it catches up. The window exists
//! only while it has subscribers, plus a grace period for those that are about to return.
//!
//! Events are ordered by revision, then by key, so a position is a revision and an optional key. Waiting for
//! events and reading history are implemented elsewhere.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering as Memory};
use std::time::Duration;

use bytes::Bytes;
use quorate_storage::engine::Version;
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::{Author, KeyInterval, Revision, invariant};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// Default maximum number of events in one range's window.
pub(crate) const WINDOW_EVENTS_MAX_DEFAULT: usize = 8_192;
/// Maximum bytes of keys and values in one range's window. A single event always fits.
const WINDOW_BYTES_MAX: usize = 2 << 20;
/// The byte limit per window when the node is over its total budget.
const WINDOW_BYTES_OVER_BUDGET: usize = 64 << 10;
/// Estimated memory overhead per event.
const EVENT_OVERHEAD_BYTES: usize = 160;
/// Keys and values up to this size are copied, so that they do not pin the buffer that they arrived in.
const COPY_BYTES_MAX: usize = 1024;
/// How long a window is kept that has no subscriber.
const LINGER: Duration = Duration::from_secs(30);
/// Backups poll rarely, and a missed event costs them a full range scan. A window used by a backup therefore
/// lingers this many times longer, and is this many times larger while the node has memory to spare.
const BACKUP_WINDOW_FACTOR: u8 = 6;
/// Maximum events examined per read, which bounds how long apply is blocked.
const EXAMINED_MAX: usize = 2_048;

/// A committed put or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The encoded key.
    pub key: Bytes,
    /// The revision of the change.
    pub revision: Revision,
    /// The new version, or `None` for a delete.
    pub version: Option<Version>,
    /// The author of the change.
    pub author: Author,
}

impl Event {
    /// Bytes of key and value.
    pub fn bytes(&self) -> usize {
        let version = self.version.as_ref();
        let causal = version.and_then(|version| version.causal.as_ref());
        self.key.len() + version.map_or(0, |v| v.value.len()) + causal.map_or(0, Bytes::len)
    }

    /// The position just after this event.
    pub fn position(&self) -> EventPosition {
        EventPosition { revision: self.revision, key: Some(self.key.clone()) }
    }
}

/// A position in a range's event order: after a key within a revision, or after the whole revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventPosition {
    /// The last revision covered, fully or in part.
    pub revision: Revision,
    /// The last key covered in that revision, or `None` for all keys.
    pub key: Option<Bytes>,
}

impl EventPosition {
    /// The position after all events of a revision.
    pub const fn after(revision: Revision) -> EventPosition {
        EventPosition { revision, key: None }
    }

    /// Whether the given event comes after this position.
    pub fn is_before(&self, revision: Revision, key: &[u8]) -> bool {
        match revision.cmp(&self.revision) {
            Ordering::Less => false,
            Ordering::Greater => true,
            Ordering::Equal => self.key.as_ref().is_some_and(|last| key > last.as_ref()),
        }
    }

    /// The highest revision whose events all come before this position.
    pub fn complete_revision(&self) -> Revision {
        match self.key {
            None => self.revision,
            Some(_) => Revision(self.revision.0.saturating_sub(1)),
        }
    }
}

/// The result of reading the window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WindowRead {
    /// The window starts after the reader's position. The gap must be read from history.
    Behind,
    /// The next events, and the position after them.
    Events {
        /// Events by revision, then by key.
        events: Vec<Event>,
        /// The position to resume from.
        position: EventPosition,
        /// Whether more events are already available.
        more: bool,
    },
}

/// The filter and limits of a read.
#[derive(Clone, Copy, Debug)]
pub struct EventFilter<'a> {
    /// The interval of encoded keys to include.
    pub interval: &'a KeyInterval,
    /// Maximum number of events.
    pub events_max: usize,
    /// The read ends with the event that brings keys and values to this size.
    pub bytes_max: usize,
    /// Leave out puts.
    pub no_puts: bool,
    /// Leave out deletes.
    pub no_deletes: bool,
}

impl EventFilter<'_> {
    /// Whether an event passes the filter.
    pub fn matches(&self, key: &[u8], is_delete: bool) -> bool {
        let is_excluded = if is_delete { self.no_deletes } else { self.no_puts };
        !is_excluded && self.interval.contains(key)
    }
}

/// The window of one range. A pure data structure.
#[derive(Debug, Default)]
struct Window {
    is_active: bool,
    /// Whether a backup reads this window.
    has_backup_reader: bool,
    subscribers: usize,
    /// When the last subscriber left.
    left_at: Option<Instant>,
    /// The window has all events above this revision, up to `end`.
    start: Revision,
    end: Revision,
    events: VecDeque<Event>,
    bytes: usize,
    /// Events after `end`, in order. They are withheld because a prepared transaction may still commit at a
    /// lower revision.
    withheld: Vec<Event>,
}

impl Window {
    fn add_subscriber(&mut self, closed: Revision, complete: Revision) {
        self.subscribers += 1;
        self.left_at = None;
        if !self.is_active {
            self.restart(closed, complete);
            self.is_active = true;
        }
    }

    fn remove_subscriber(&mut self, now: Instant) {
        self.subscribers = self.subscribers.saturating_sub(1);
        if self.subscribers == 0 {
            self.left_at = Some(now);
        }
    }

    /// Restarts the window after everything applied so far. Events above `complete` are not yet delivered.
    fn restart(&mut self, closed: Revision, complete: Revision) {
        self.events.clear();
        self.withheld.clear();
        self.bytes = 0;
        (self.start, self.end) = (closed, complete);
    }

    /// Frees the window if it has had no subscriber for the linger time.
    fn free_if_unused(&mut self, now: Instant) {
        let linger =
            if self.has_backup_reader { LINGER * BACKUP_WINDOW_FACTOR.into() } else { LINGER };
        let lingered = |left: Instant| now.saturating_duration_since(left) >= linger;
        if self.is_active && self.left_at.is_some_and(lingered) {
            self.is_active = false;
            self.has_backup_reader = false;
            self.events = VecDeque::new();
            self.withheld = Vec::new();
            self.bytes = 0;
        }
    }

    fn push(&mut self, events: Vec<Event>, end: Revision, (events_max, bytes_max): (usize, usize)) {
        if !self.is_active {
            return;
        }
        for event in self.release_in_order(events, end, events_max) {
            self.bytes += event.bytes() + EVENT_OVERHEAD_BYTES;
            self.events.push_back(event);
        }
        self.end = self.end.max(end);
        invariant!(
            self.events.back().is_none_or(|event| event.revision <= self.end),
            "a range is complete only up to its oldest reservation: watches must see no later event"
        );
        invariant!(
            self.withheld.first().is_none_or(|event| event.revision > end),
            "the window of recent events has every event up to its end: none may be withheld"
        );
        while self.events.len() > events_max || (self.bytes > bytes_max && self.events.len() > 1) {
            let Some(oldest) = self.events.pop_front() else {
                break;
            };
            self.bytes -= oldest.bytes() + EVENT_OVERHEAD_BYTES;
            self.start = self.start.max(oldest.revision);
        }
    }

    /// Returns the events up to `end` in order, and withholds later ones.
    fn release_in_order(
        &mut self,
        events: Vec<Event>,
        end: Revision,
        withheld_max: usize,
    ) -> Vec<Event> {
        let mut last = self.events.back().map_or(self.start, |one| one.revision);
        let is_ordered = |event: &Event| {
            let before = std::mem::replace(&mut last, event.revision);
            before <= event.revision && event.revision <= end
        };
        if self.withheld.is_empty() && events.iter().all(is_ordered) {
            return events;
        }
        // A transaction's writes below the window's start are read from history.
        let new = events.into_iter().filter(|one| one.revision > self.start);
        self.withheld.extend(new);
        self.withheld
            .sort_by(|left, right| (left.revision, &left.key).cmp(&(right.revision, &right.key)));
        let first_withheld = self.withheld.partition_point(|event| event.revision <= end);
        let later = self.withheld.split_off(first_withheld);
        let events_out = std::mem::replace(&mut self.withheld, later);
        if let Some(last) = self.withheld.last().filter(|_| self.withheld.len() > withheld_max) {
            let closed = last.revision;
            self.restart(closed, end);
            return Vec::new();
        }
        events_out
    }

    fn read(&self, from: &EventPosition, filter: EventFilter<'_>) -> WindowRead {
        if !self.is_active || from.complete_revision() < self.start {
            return WindowRead::Behind;
        }
        let first =
            self.events.partition_point(|event| !from.is_before(event.revision, &event.key));
        let mut found = Vec::new();
        let (mut position, mut bytes) = (from.clone(), 0);
        for (examined, event) in self.events.iter().skip(first).enumerate() {
            let is_full = found.len() >= filter.events_max || bytes >= filter.bytes_max;
            if is_full || examined >= EXAMINED_MAX {
                return WindowRead::Events { events: found, position, more: true };
            }
            position = event.position();
            if filter.matches(&event.key, event.version.is_none()) {
                bytes += event.bytes();
                found.push(event.clone());
            }
        }
        let end = EventPosition::after(self.end);
        WindowRead::Events {
            events: found,
            position: if from.complete_revision() < self.end { end } else { from.clone() },
            more: false,
        }
    }
}

/// A range's window, shared between apply and readers.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventFeed {
    window: Arc<Mutex<Window>>,
    /// The budget shared by all windows of the node.
    budget: EventBudget,
}

/// The per-window event limit, and the total bytes in all of a node's windows.
#[derive(Clone, Debug)]
pub(crate) struct EventBudget {
    events_max: usize,
    /// Above this total, each window shrinks.
    bytes_max: usize,
    bytes: Arc<AtomicUsize>,
}

impl Default for EventBudget {
    fn default() -> Self {
        EventBudget::new(WINDOW_EVENTS_MAX_DEFAULT, MemoryLimit::default())
    }
}

impl EventBudget {
    /// Creates a budget with `events_max` events per range.
    pub(crate) fn new(events_max: usize, memory: MemoryLimit) -> EventBudget {
        let bytes_max = memory.bytes(Budget::EventWindows);
        EventBudget { events_max, bytes_max, bytes: Arc::default() }
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.bytes.load(Memory::Relaxed)
    }
}

impl EventFeed {
    /// Makes this window count against the node's budget.
    pub(crate) fn set_budget(&mut self, budget: &EventBudget) {
        self.budget = budget.clone();
    }

    /// Whether events are needed. Called before a batch under the state machine's lock, which is still held
    /// for [`EventFeed::push`], so no subscription can start between the two.
    pub(crate) fn is_active(&self) -> bool {
        self.window.lock().is_active
    }

    /// Adds the events of a batch, in order. `end`: no later event has a revision at or below it.
    pub(crate) fn push(&self, mut events: Vec<Event>, end: Revision) {
        for event in &mut events {
            event.key = copy_if_small(std::mem::take(&mut event.key));
            if let Some(version) = &mut event.version {
                version.value = copy_if_small(std::mem::take(&mut version.value));
            }
        }
        self.update_window(|window| {
            let all = self.budget.used_bytes();
            let is_over_budget = all > self.budget.bytes_max;
            let can_enlarge = window.has_backup_reader && all < self.budget.bytes_max / 2;
            let factor = if can_enlarge { BACKUP_WINDOW_FACTOR.into() } else { 1 };
            let bytes_max =
                if is_over_budget { WINDOW_BYTES_OVER_BUDGET } else { WINDOW_BYTES_MAX };
            window.push(
                events,
                end,
                (self.budget.events_max.saturating_mul(factor), bytes_max * factor),
            );
        });
    }

    /// Clears the window after the range's state was replaced, since the events that led to it are unknown.
    pub(crate) fn restart(&self, closed: Revision, complete: Revision) {
        self.update_window(|window| window.restart(closed, complete));
    }

    /// Frees the memory of a window that has no subscriber.
    pub(crate) fn free_if_unused(&self, now: Instant) {
        self.update_window(|window| window.free_if_unused(now));
    }

    /// Subscribes if the window is already active, which needs no synchronization with apply.
    pub(crate) fn subscribe_if_active(&self) -> Option<Subscriber> {
        let mut window = self.window.lock();
        if !window.is_active {
            return None;
        }
        // The window keeps its start, so the arguments are unused.
        window.add_subscriber(Revision::ZERO, Revision::ZERO);
        drop(window);
        Some(Subscriber { feed: self.clone() })
    }

    /// Subscribes. Both revisions come from the state machine, which the caller must have locked.
    pub(crate) fn subscribe(&self, closed: Revision, complete: Revision) -> Subscriber {
        self.window.lock().add_subscriber(closed, complete);
        Subscriber { feed: self.clone() }
    }

    fn update_window(&self, change: impl FnOnce(&mut Window)) {
        let mut window = self.window.lock();
        let before = window.bytes;
        change(&mut window);
        let after = window.bytes;
        drop(window);
        // Wrapping arithmetic also handles a decrease.
        self.budget.bytes.fetch_add(after.wrapping_sub(before), Memory::Relaxed);
    }
}

/// A subscription to a range. It keeps the window active.
#[derive(Debug)]
pub struct Subscriber {
    feed: EventFeed,
}

impl Subscriber {
    /// Reads the next events after a position. Blocks apply for a bounded time.
    pub fn read(&self, from: &EventPosition, filter: EventFilter<'_>) -> WindowRead {
        self.feed.window.lock().read(from, filter)
    }

    /// Enlarges the window and extends its linger time, for a backup.
    pub(crate) fn enlarge_for_backup(&self) {
        self.feed.window.lock().has_backup_reader = true;
    }

    /// The number of subscribers on this replica, including this one.
    pub fn subscriber_count(&self) -> usize {
        self.feed.window.lock().subscribers
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.feed.window.lock().remove_subscriber(Instant::now());
    }
}

/// Copies small values into their own allocation.
fn copy_if_small(bytes: Bytes) -> Bytes {
    if bytes.len() > COPY_BYTES_MAX {
        return bytes;
    }
    Bytes::copy_from_slice(&bytes)
}

/// Appends one entry's events in key order, keeping only the last change of each key. `existed` reports
/// whether a key existed before the entry. It is called only for keys that the entry both put and deleted.
pub(crate) fn append_entry_events<E>(
    changes: impl IntoIterator<Item = Event>,
    mut existed: impl FnMut(&Bytes) -> Result<bool, E>,
    events: &mut Vec<Event>,
) -> Result<(), E> {
    let first = events.len();
    events.extend(changes);
    if events.len() - first < 2 {
        return Ok(());
    }
    events[first..].sort_by(|left, right| left.key.cmp(&right.key));
    let entry = events.split_off(first);
    let mut entry = entry.into_iter().peekable();
    let mut was_put = false;
    while let Some(event) = entry.next() {
        was_put |= event.version.is_some();
        if entry.peek().is_some_and(|next| next.key == event.key) {
            continue;
        }
        let has_effect = event.version.is_some() || !was_put || existed(&event.key)?;
        if has_effect {
            events.push(event);
        }
        was_put = false;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn event(revision: u64, key: &'static str) -> Event {
        let version =
            Version { revision, expiry: None, value: Bytes::from_static(b"v"), causal: None };
        Event {
            author: Author::NONE,
            key: Bytes::from_static(key.as_bytes()),
            revision: Revision(revision),
            version: Some(version),
        }
    }

    fn delete(revision: u64, key: &'static str) -> Event {
        Event { version: None, ..event(revision, key) }
    }

    fn window(events: Vec<Event>, end: u64) -> Window {
        let mut window = Window::default();
        window.add_subscriber(Revision(10), Revision(10));
        window.push(events, Revision(end), MAX);
        window
    }

    fn at(revision: u64, key: Option<&'static str>) -> EventPosition {
        EventPosition {
            revision: Revision(revision),
            key: key.map(|key| Bytes::from_static(key.as_bytes())),
        }
    }

    const MAX: (usize, usize) = (WINDOW_EVENTS_MAX_DEFAULT, WINDOW_BYTES_MAX);
    const ALL: KeyInterval = KeyInterval::all();

    fn filter(events_max: usize) -> EventFilter<'static> {
        static ALL_KEYS: std::sync::OnceLock<KeyInterval> = std::sync::OnceLock::new();
        EventFilter {
            interval: ALL_KEYS.get_or_init(|| ALL),
            events_max,
            bytes_max: usize::MAX,
            no_puts: false,
            no_deletes: false,
        }
    }

    /// Reads page by page to the end.
    fn all(
        window: &Window,
        mut from: EventPosition,
        filter: EventFilter<'_>,
    ) -> Option<(Vec<String>, EventPosition)> {
        let mut names = Vec::new();
        loop {
            let WindowRead::Events { events, position, more } = window.read(&from, filter) else {
                return None;
            };
            let name = |e: &Event| format!("{}{}", e.revision, String::from_utf8_lossy(&e.key));
            names.extend(events.iter().map(name));
            from = position;
            if !more {
                return Some((names, from));
            }
        }
    }

    #[test]
    fn reads_resume_from_any_position_at_any_page_size() {
        let events = [event(11, "a"), event(11, "c"), event(13, "b")];
        let window = window(events.to_vec(), 15);
        for page in [1, 2, 9] {
            let from = |position| all(&window, position, filter(page)).unwrap();
            assert_eq!(from(at(10, None)).0, ["11a", "11c", "13b"]);
            assert_eq!(from(at(11, Some("a"))).0, ["11c", "13b"]);
            assert_eq!(from(at(11, Some("b"))).0, ["11c", "13b"]);
            assert_eq!(from(at(11, None)).0, ["13b"]);
            assert_eq!(from(at(13, Some("b"))), (vec![], at(15, None)));
            // Ahead of the window: no events yet, and the position is unchanged.
            assert_eq!(from(at(99, None)), (vec![], at(99, None)));
        }
        assert_eq!(all(&window, at(9, None), filter(9)), None);
        assert_eq!(all(&window, at(10, Some("a")), filter(9)), None);
    }

    #[test]
    fn filtered_events_are_skipped() {
        let window = window(vec![event(11, "a"), delete(12, "a"), event(13, "b")], 13);
        let interval = KeyInterval::with_prefix(b"b");
        let only = |wanted| all(&window, at(10, None), wanted).unwrap().0;
        let puts = EventFilter { no_deletes: true, ..filter(9) };
        let deletes = EventFilter { no_puts: true, ..filter(9) };
        let prefix = EventFilter { interval: &interval, ..filter(9) };
        assert_eq!(only(puts), ["11a", "13b"]);
        assert_eq!(only(deletes), ["12a"]);
        assert_eq!(only(prefix), ["13b"]);
    }

    #[test]
    fn oldest_events_are_evicted_and_the_gap_is_reported() {
        let mut window = window(vec![event(11, "a"), event(11, "b"), event(12, "a")], 12);
        let one = event(1, "a").bytes() + EVENT_OVERHEAD_BYTES;
        window.push(vec![event(13, "a")], Revision(13), (9, 3 * one));
        // One event of revision 11 remains, but the other was evicted, so the revision cannot be served.
        assert_eq!(all(&window, at(10, None), filter(9)), None);
        assert_eq!(all(&window, at(11, Some("a")), filter(9)), None);
        let (names, _) = all(&window, at(11, None), filter(9)).unwrap();
        assert_eq!(names, ["12a", "13a"]);
        // One event always fits, however large.
        window.push(vec![event(14, "a")], Revision(14), (9, 0));
        let (names, _) = all(&window, at(13, None), filter(9)).unwrap();
        assert_eq!(names, ["14a"]);
        assert_eq!(window.bytes, one);
    }

    #[test]
    fn window_lingers_after_the_last_subscriber() {
        let mut window = window(vec![event(11, "a")], 11);
        let start = Instant::now();
        window.free_if_unused(start + 10 * LINGER);
        assert!(window.is_active);
        window.remove_subscriber(start);
        window.free_if_unused(start + LINGER / 2);
        assert!(all(&window, at(10, None), filter(9)).is_some());
        window.add_subscriber(Revision(11), Revision(11));
        window.remove_subscriber(start + LINGER);
        window.free_if_unused(start + LINGER + LINGER / 2);
        assert!(window.is_active);
        window.free_if_unused(start + 2 * LINGER);
        assert_eq!((window.is_active, window.bytes), (false, 0));
        window.push(vec![event(12, "a")], Revision(12), MAX);
        // A restarted window has no earlier events.
        window.add_subscriber(Revision(12), Revision(12));
        assert_eq!(all(&window, at(11, None), filter(9)), None);
        assert_eq!(all(&window, at(12, None), filter(9)), Some((vec![], at(12, None))));
    }

    #[test]
    fn transaction_writes_are_delivered_in_revision_order() {
        let mut window = window(vec![event(11, "a")], 11);
        let from = || at(10, None);
        // A transaction has been prepared since revision 12.
        window.push(vec![event(13, "b"), event(15, "a")], Revision(11), MAX);
        assert_eq!(all(&window, from(), filter(9)).unwrap().0, ["11a"]);
        window.push(vec![event(14, "c"), event(17, "d")], Revision(17), MAX);
        let events_out = all(&window, from(), filter(2)).unwrap();
        assert_eq!(events_out.0, ["11a", "13b", "14c", "15a", "17d"]);
        assert_eq!(events_out.1, at(17, None));
        // All in one batch, then a window that starts while a transaction is prepared.
        window.push(vec![event(20, "a"), event(19, "b")], Revision(20), MAX);
        assert_eq!(all(&window, at(17, None), filter(9)).unwrap().0, ["19b", "20a"]);
        let mut late = Window::default();
        late.add_subscriber(Revision(30), Revision(25));
        late.push(vec![event(28, "a"), event(31, "b")], Revision(31), MAX);
        assert_eq!(all(&late, at(25, None), filter(9)), None, "must be read from history");
        assert_eq!(all(&late, at(30, None), filter(9)).unwrap().0, ["31b"]);
        // Withheld events that exceed the window's capacity must be read from history.
        let many = (40..50).map(|revision| event(revision, "a")).collect();
        late.push(many, Revision(35), (5, WINDOW_BYTES_MAX));
        late.push(vec![event(36, "c")], Revision(50), MAX);
        assert_eq!(all(&late, at(35, None), filter(9)), None);
    }

    #[test]
    fn entry_yields_one_event_per_key_in_order() {
        let events_out = |changes: Vec<Event>, key_existed: bool| {
            let mut events = vec![event(1, "z")];
            let existed = |_: &Bytes| Ok::<bool, ()>(key_existed);
            append_entry_events(changes, existed, &mut events).unwrap();
            let name = |e: &Event| {
                let sign = if e.version.is_some() { "+" } else { "-" };
                format!("{sign}{}", String::from_utf8_lossy(&e.key))
            };
            events[1..].iter().map(name).collect::<Vec<_>>()
        };
        assert_eq!(events_out(vec![event(2, "b"), event(2, "a")], true), ["+a", "+b"]);
        let twice = vec![event(2, "a"), event(2, "b"), event(2, "a")];
        assert_eq!(events_out(twice, true), ["+a", "+b"]);
        let gone = vec![event(2, "a"), delete(2, "a"), delete(2, "b")];
        assert_eq!(events_out(gone.clone(), true), ["-a", "-b"]);
        assert_eq!(events_out(gone, false), ["-b"]);
        assert_eq!(events_out(vec![delete(2, "a")], false), ["-a"]);
    }
}
