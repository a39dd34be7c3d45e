//! Reads events that are older than the window of recent events from a range's history, in log order.
//!
//! History is sorted by key, so finding the earliest events after a position means scanning all changes since
//! that position. Such a read yields between steps, and only a few run at a time. The results are cached, for
//! the same watch's next page and for other watches of the same keys.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_raft::{Event, EventFilter, EventPosition, Group};
use quorate_storage::engine::{EngineError, KeyWrite};
use quorate_types::batches::Batch;
use quorate_types::memory::{Budget, MemoryLimit};
use quorate_types::{KeyInterval, RangeId, Revision};
use tokio::sync::Semaphore;
use tracing_mutex::parkinglot::Mutex;

use super::earliest::EarliestEvents;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;

/// Maximum number of concurrent history reads for watches on one node.
const READS_MAX: usize = 2;
/// Maximum number of keys in one step of such a read.
const STEP_KEYS_MAX: usize = 512;
/// Maximum bytes of keys and values that one read returns, unless its only event is larger.
const SPAN_BYTES_MAX: usize = 4 << 20;
/// Maximum number of reads in one node's cache.
const CACHE_ENTRIES_MAX: usize = 64;

/// Limits the history reads of a node, and caches their results.
#[derive(Debug)]
pub(crate) struct CatchUp {
    reads: Semaphore,
    /// An LRU cache; the most recently used entry is last.
    cache: Mutex<VecDeque<Arc<EventSpan>>>,
    /// Maximum bytes of keys and values in the cache.
    cache_max_bytes: usize,
}

/// All events of a key interval between two positions.
#[derive(Debug)]
struct EventSpan {
    range: RangeId,
    interval: KeyInterval,
    from: EventPosition,
    to: EventPosition,
    events: Vec<Event>,
    bytes: usize,
}

impl EventSpan {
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

fn total_bytes(spans: &VecDeque<Arc<EventSpan>>) -> usize {
    spans.iter().map(|span| span.bytes).sum()
}

impl CatchUp {
    pub(super) fn new(memory: MemoryLimit) -> CatchUp {
        let cache_max_bytes = memory.bytes(Budget::WatchCache);
        CatchUp { reads: Semaphore::new(READS_MAX), cache: Mutex::default(), cache_max_bytes }
    }

    pub(super) fn cached_bytes(&self) -> usize {
        total_bytes(&self.cache.lock())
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
        if let Some(span) = self.cache(range, interval, from) {
            return Ok(span.page(from, wanted));
        }
        let permit = self.reads.acquire().await;
        let _permit = permit
            .map_err(|_| GatewayError::internal("the semaphore for history reads is closed"))?;
        // Another watch may have read it meanwhile.
        if let Some(span) = self.cache(range, interval, from) {
            return Ok(span.page(from, wanted));
        }
        metrics::counter!("quorate_watch_history_reads_total").increment(1);
        let (events, to) = read_history(group, from, through, events_max, interval).await?;
        let span = Arc::new(EventSpan {
            range,
            interval: interval.clone(),
            from: from.clone(),
            to,
            bytes: events.iter().map(Event::bytes).sum(),
            events,
        });
        self.insert_cached(span.clone());
        Ok(span.page(from, wanted))
    }

    fn cache(
        &self,
        range: RangeId,
        interval: &KeyInterval,
        from: &EventPosition,
    ) -> Option<Arc<EventSpan>> {
        let mut cache = self.cache.lock();
        let index = cache.iter().position(|span| span.covers(range, interval, from))?;
        let span = cache.remove(index)?;
        cache.push_back(span.clone());
        Some(span)
    }

    fn insert_cached(&self, span: Arc<EventSpan>) {
        let mut cache = self.cache.lock();
        cache.push_back(span);
        while cache.len() > CACHE_ENTRIES_MAX
            || (total_bytes(&cache) > self.cache_max_bytes && cache.len() > 1)
        {
            cache.pop_front();
        }
    }
}

async fn read_history(
    group: &Group,
    from: &EventPosition,
    through: Revision,
    events_max: usize,
    interval: &KeyInterval,
) -> Result<(Vec<Event>, EventPosition), GatewayError> {
    let changes = group.table().changes(from.complete_revision().0);
    let changes = changes.map_err(|error| match error {
        EngineError::BelowFloor { floor, .. } => GatewayError::EventsCollected {
            range: group.range_id(),
            from: Revision(from.complete_revision().0.saturating_add(1)),
            first: Revision(floor.saturating_add(1)),
        },
        other => from_engine_error(other),
    })?;
    let mut earliest = EarliestEvents::new(events_max, SPAN_BYTES_MAX);
    let mut next = Some(interval.start.clone());
    while let Some(start) = next {
        let mut visit = |written: &KeyWrite<'_>| {
            let revision = Revision(written.revision);
            if revision <= through
                && from.is_before(revision, written.key)
                && earliest.accepts(revision, written.key)
            {
                earliest.insert(Event {
                    key: written.key.clone(),
                    revision,
                    version: written.version(),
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
    Ok(earliest.finish(through))
}
