//! Reads events that are older than the window of recent events from a range's history, in log order.
//!
//! History is sorted by key, so finding the earliest events after a position means scanning all changes since
//! that position. One scan therefore lists many writes without their values, which are then read a few pages at a time.
//! Reads yield between steps, and only a few run at a time. Both results are cached, for the same watch's next page and
//! for other watches of the same keys.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::{Event, EventFilter, EventPosition, Group};
use quorate_storage::engine::{EngineError, KeyWrite};
use quorate_types::batches::Batch;
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::{KeyInterval, RangeId, Revision};
use tokio::sync::Semaphore;
use tracing_mutex::parkinglot::Mutex;

use super::earliest::{EarliestWrites, ListedWrite};
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;

/// Maximum number of concurrent history reads for watches on one node.
const READS_MAX: usize = 2;
/// Maximum number of keys in one step of such a read.
const STEP_KEYS_MAX: usize = 512;
/// Maximum bytes of keys and values that one read returns, apart from its last event.
const SPAN_BYTES_MAX: usize = 4 << 20;
/// Maximum number of reads in one node's cache.
const CACHE_ENTRIES_MAX: usize = 64;

/// Limits the history reads of a node, and caches their results.
#[derive(Debug)]
pub(crate) struct CatchUp {
    reads: Semaphore,
    events: Cache<Event>,
    listings: Cache<ListedWrite>,
}

/// An LRU cache.
#[derive(Debug)]
struct Cache<T> {
    /// The most recently used span is last.
    spans: Mutex<VecDeque<Arc<Span<T>>>>,
    bytes_max: usize,
}

/// All events of a key interval between two positions.
#[derive(Debug)]
struct Span<T> {
    range: RangeId,
    interval: KeyInterval,
    from: EventPosition,
    to: EventPosition,
    events: Vec<T>,
    bytes: usize,
}

impl<T> Span<T> {
    /// Whether it has the events that directly follow `from`.
    fn covers(&self, range: RangeId, interval: &KeyInterval, from: &EventPosition) -> bool {
        let reaches = |position: &EventPosition, other: &EventPosition| match position
            .revision
            .cmp(&other.revision)
        {
            std::cmp::Ordering::Equal => match (&position.key, &other.key) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(key), Some(other)) => key >= other,
            },
            order => order.is_gt(),
        };
        self.range == range
            && self.interval == *interval
            && reaches(from, &self.from)
            && !reaches(from, &self.to)
    }
}

impl Span<Event> {
    /// The events after `from` that a watch wants, and the position after them.
    fn page(&self, from: &EventPosition, wanted: EventFilter<'_>) -> (Vec<Event>, EventPosition) {
        let passed = |event: &Event| !from.is_before(event.revision, &event.key);
        let first = self.events.partition_point(passed);
        let (mut page, mut bytes) = (Vec::new(), 0);
        for (index, event) in self.events.iter().enumerate().skip(first) {
            if page.len() >= wanted.events_max || bytes >= wanted.bytes_max {
                return (page, self.events[index - 1].position());
            }
            if wanted.matches(&event.key, event.version.is_none()) {
                bytes += event.bytes();
                page.push(event.clone());
            }
        }
        (page, self.to.clone())
    }
}

fn total_bytes<T>(spans: &VecDeque<Arc<Span<T>>>) -> usize {
    spans.iter().map(|span| span.bytes).sum()
}

impl<T> Cache<T> {
    fn new(bytes_max: usize) -> Cache<T> {
        Cache { spans: Mutex::default(), bytes_max }
    }

    fn get(
        &self,
        range: RangeId,
        interval: &KeyInterval,
        from: &EventPosition,
    ) -> Option<Arc<Span<T>>> {
        let mut spans = self.spans.lock();
        let index = spans.iter().position(|span| span.covers(range, interval, from))?;
        let span = spans.remove(index)?;
        spans.push_back(span.clone());
        Some(span)
    }

    fn insert(&self, span: Span<T>) -> Arc<Span<T>> {
        let (mut spans, span) = (self.spans.lock(), Arc::new(span));
        spans.push_back(span.clone());
        while spans.len() > CACHE_ENTRIES_MAX
            || (total_bytes(&spans) > self.bytes_max && spans.len() > 1)
        {
            spans.pop_front();
        }
        span
    }
}

impl CatchUp {
    pub(super) fn new(memory: MemoryLimit) -> CatchUp {
        let bytes = memory.bytes(Budget::WatchCache) / 2;
        CatchUp {
            reads: Semaphore::new(READS_MAX),
            events: Cache::new(bytes),
            listings: Cache::new(bytes),
        }
    }

    pub(super) fn cached_bytes(&self) -> usize {
        let event_bytes = total_bytes(&self.events.spans.lock());
        event_bytes + total_bytes(&self.listings.spans.lock())
    }

    /// Returns the next events after `from`, up to `through`, and the position after them. A cache miss reads
    /// up to `events_max` events from history.
    ///
    /// # Errors
    ///
    /// [`GatewayError::EventsCollected`], or a storage error.
    pub(crate) async fn read(
        &self,
        group: &Group,
        from: &EventPosition,
        through: Revision,
        events_max: usize,
        wanted: EventFilter<'_>,
    ) -> Result<(Vec<Event>, EventPosition), GatewayError> {
        let (range, interval) = (group.range_id(), wanted.interval);
        if let Some(span) = self.events.get(range, interval, from) {
            return Ok(span.page(from, wanted));
        }
        let permit = self.reads.acquire().await;
        let _permit = permit
            .map_err(|_| GatewayError::internal("the semaphore for history reads is closed"))?;
        // Another watch may have read it meanwhile.
        if let Some(span) = self.events.get(range, interval, from) {
            return Ok(span.page(from, wanted));
        }
        metrics::counter!("quorate_watch_history_reads_total").increment(1);
        let listing = match self.listings.get(range, interval, from) {
            Some(listing) => listing,
            None => {
                let bytes_max = self.listings.bytes_max / READS_MAX;
                self.listings.insert(list_writes(group, from, through, interval, bytes_max).await?)
            }
        };
        let span = read_values(group, &listing, from, events_max).await?;
        Ok(self.events.insert(span).page(from, wanted))
    }
}

/// Converts the failure to read the events after `from`.
fn read_error(group: &Group, from: &EventPosition, error: EngineError) -> GatewayError {
    match error {
        EngineError::BelowFloor { floor, .. } => GatewayError::EventsCollected {
            range: group.range_id(),
            from: Revision(from.complete_revision().0.saturating_add(1)),
            first: Revision(floor.saturating_add(1)),
        },
        other => from_engine_error(other),
    }
}

/// Lists the earliest writes after `from` that fit in `bytes_max`, up to `through`.
async fn list_writes(
    group: &Group,
    from: &EventPosition,
    through: Revision,
    interval: &KeyInterval,
    bytes_max: usize,
) -> Result<Span<ListedWrite>, GatewayError> {
    let changes = group.table().changes(from.complete_revision().0);
    let changes = changes.map_err(|error| read_error(group, from, error))?;
    let mut earliest = EarliestWrites::new(bytes_max);
    let mut next = Some(interval.start.clone());
    while let Some(start) = next {
        let mut visit = |written: &KeyWrite<'_>| {
            let revision = Revision(written.revision);
            if revision <= through
                && from.is_before(revision, written.key)
                && earliest.accepts(revision, written.key)
            {
                earliest.insert(ListedWrite {
                    revision,
                    key: written.key[..].into(),
                    is_delete: written.is_delete(),
                    author: written.author(),
                });
            }
        };
        let bounds = (&start, &interval.end);
        next = changes
            .walk(bounds, Batch::Read.size(STEP_KEYS_MAX), &mut visit)
            .map_err(from_engine_error)?;
        tokio::task::yield_now().await;
    }
    let (events, to) = earliest.finish(through);
    let bytes = events.iter().map(ListedWrite::bytes).sum();
    Ok(Span {
        range: group.range_id(),
        interval: interval.clone(),
        from: from.clone(),
        to,
        events,
        bytes,
    })
}

/// Reads the values of the next `events_max` listed writes after `from`, or of fewer large ones.
async fn read_values(
    group: &Group,
    listing: &Span<ListedWrite>,
    from: &EventPosition,
    events_max: usize,
) -> Result<Span<Event>, GatewayError> {
    let first = listing.events.partition_point(|it| !from.is_before(it.revision, &it.key));
    let (mut events, mut bytes, mut to) = (Vec::<Event>::new(), 0, listing.to.clone());
    for ListedWrite { revision, key, is_delete, author } in &listing.events[first..] {
        let is_full = events.len() >= events_max || bytes >= SPAN_BYTES_MAX;
        if let Some(last) = events.last().filter(|_| is_full) {
            to = last.position();
            break;
        }
        // Also for a delete: an event must not be served once it has been collected.
        let version = group.table().get_at(key, revision.0);
        let version = version.map_err(|error| read_error(group, from, error))?;
        if version.as_ref().map(|it| it.revision) != (!is_delete).then_some(revision.0) {
            return Err(GatewayError::internal("the history lacks a write that it has listed"));
        }
        let key = Bytes::copy_from_slice(key);
        let event = Event { key, revision: *revision, version, author: *author };
        bytes += event.bytes();
        events.push(event);
        if events.len().is_multiple_of(STEP_KEYS_MAX) {
            tokio::task::yield_now().await;
        }
    }
    let (range, interval) = (listing.range, listing.interval.clone());
    Ok(Span { range, interval, from: from.clone(), to, events, bytes })
}
