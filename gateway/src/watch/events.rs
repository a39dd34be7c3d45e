//! Reads, or waits for, the events of one range after a position, on a local replica.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::etcd::mvccpb;
use quorate_proto::internal::{EventsRequest, EventsResponse};
use quorate_proto::v1;
use quorate_proto::v1::watch_event::Kind;
use quorate_raft::machine::live_values;
use quorate_raft::{
    AppliedState, Event, EventFilter, EventPosition, Group, ReadError, Subscriber, WindowRead,
};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Actor, Dot};
use quorate_types::limits::{CLOCK_OFFSET_MAX, MESSAGE_MAX_BYTES};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Api, ExpiryClock, KeyInterval, Mode, RangeId, Revision, Timestamp, probe};
use tokio::time::Instant;

use super::stalls::STALL_CHECK_INTERVAL;
use super::tentative::{
    TentativeBatch, TentativeProgress, TentativeRequest, changed, tentative_progress_to_wire,
    tentative_request_from_wire,
};
use super::{MESSAGE_BYTES_MAX, interval_within, position_from_wire, position_to_wire};
use crate::causality::row::earlier_row;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::key::KeyRef;
use crate::request::response::{entry_bytes, key_value};
use crate::timers::{CATCH_UP_TIMEOUT, RESPONSE_TIMEOUT};
use crate::watch::Watches;

/// Maximum time that a replica waits for events before it reports its progress.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(10);
/// How many times per history retention period the position of an idle range is advanced.
const ADVANCES_PER_HISTORY: u32 = 4;
/// A client that asks for progress at least this often acts on it, as a link or a feed does. For it, the
/// position of an idle range is advanced once it is older than `PROMPT_POSITION_AGE_MAX`.
pub(super) const PROMPT_PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
const PROMPT_POSITION_AGE_MAX: Duration = Duration::from_secs(1);
/// From this many subscribers of one range on, they wait briefly to batch events. With fewer, the wait would
/// be under a millisecond, which is the timer's resolution.
const BATCHING_SUBSCRIBERS_MIN: usize = 50;
/// The batching delay per subscriber.
const BATCHING_DELAY_PER_SUBSCRIBER: Duration = Duration::from_micros(20);
/// Maximum batching delay.
const BATCHING_DELAY_MAX: Duration = Duration::from_millis(20);
/// The number of full messages that one history read fetches.
const HISTORY_READ_MESSAGES: usize = 16;
/// Maximum size of an event with its previous value. It leaves space for the message's other fields.
const EVENT_BYTES_MAX: usize = MESSAGE_MAX_BYTES - (1 << 20);

/// A request for one range's events.
#[derive(Clone, Debug)]
pub struct PageRequest {
    /// The interval of user keys; an empty end means unbounded.
    pub start: Bytes,
    /// The end of the key interval, exclusive.
    pub end: Bytes,
    /// The position to resume after; `None`: start from now.
    pub after: Option<EventPosition>,
    /// Maximum number of events in the page.
    pub events_max: usize,
    /// The size at which the page ends.
    pub bytes_max: usize,
    /// Whether to omit puts.
    pub no_puts: bool,
    /// Whether to omit deletes.
    pub no_deletes: bool,
    /// Whether events include the key's previous value.
    pub previous: bool,
    /// `None`: tentative events are not requested.
    pub tentative: Option<TentativeRequest>,
    /// A revision to close. The page is returned as soon as its position covers it, even without events.
    pub through: Option<Revision>,
    /// How long to wait for the first event.
    pub wait: Duration,
}

/// Events of one range, and the position after them.
#[derive(Debug, Default)]
pub struct Page {
    /// Tentative events come first.
    pub events: Vec<v1::WatchEvent>,
    /// The position at which the next page starts.
    pub position: EventPosition,
    /// Set if tentative events were requested.
    pub tentative: Option<TentativeProgress>,
    /// Whether the replica cannot reach a leader, or its disk is stalled or bypassed.
    pub is_isolated: bool,
}

/// A range, and the interval of its keys that is read.
pub(super) struct RangeRead<'a> {
    pub(super) keyspace: &'a KeyspaceView,
    pub(super) range: &'a RangeView,
    interval: KeyInterval,
    request: &'a PageRequest,
}

impl<'a> RangeRead<'a> {
    pub(super) fn new(
        keyspace: &'a KeyspaceView,
        range: &'a RangeView,
        request: &'a PageRequest,
    ) -> Self {
        RangeRead {
            keyspace,
            range,
            interval: interval_within(keyspace, range, &request.start, &request.end),
            request,
        }
    }

    /// Whether a kind of events is wanted.
    pub(super) const fn wants_kind(&self, kind: Kind) -> bool {
        match kind {
            Kind::Delete => !self.request.no_deletes,
            Kind::Put | Kind::Unspecified => !self.request.no_puts,
        }
    }

    pub(super) fn wanted(&self) -> EventFilter<'_> {
        EventFilter {
            interval: &self.interval,
            events_max: self.request.events_max,
            bytes_max: self.request.bytes_max,
            // A version that the log absorbs after its expiry becomes a delete event.
            no_puts: self.request.no_puts && self.keyspace.options.mode == Mode::Strong,
            no_deletes: self.request.no_deletes,
        }
    }
}

impl Watches {
    /// Serves another gateway's request for events from a local replica.
    pub(crate) async fn serve_peer_events(
        &self,
        range: RangeId,
        request: EventsRequest,
    ) -> EventsResponse {
        match self.read_peer_events(range, request).await {
            Ok(page) => EventsResponse {
                events: page.events,
                position: Some(position_to_wire(range, &page.position)),
                error: None,
                is_cut_off: page.is_isolated,
                tentative: page.tentative.as_ref().map(tentative_progress_to_wire),
            },
            Err(error) => EventsResponse { error: Some(error.into()), ..EventsResponse::default() },
        }
    }

    async fn read_peer_events(
        &self,
        range: RangeId,
        request: EventsRequest,
    ) -> Result<Page, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = crate::request::key::any_keyspace(&catalog, &request.keyspace)?;
        let moved = GatewayError::RangeMoved { range };
        let view = keyspace.ranges.iter().find(|view| view.id == range);
        let Some(view) = view else {
            return Err(moved);
        };
        let clamp = |page_request: u32, max: usize| (page_request as usize).clamp(1, max);
        let page_request = PageRequest {
            start: request.start,
            end: request.end,
            after: request.after.as_ref().map(position_from_wire),
            events_max: clamp(request.events_max, self.admission.watch_events_max()),
            bytes_max: clamp(request.bytes_max, MESSAGE_BYTES_MAX),
            no_puts: request.no_puts,
            no_deletes: request.no_deletes,
            previous: request.previous,
            tentative: request
                .tentative
                .filter(|_| keyspace.options.mode != Mode::Strong)
                .map(tentative_request_from_wire),
            through: Some(Revision(request.through)).filter(|it| !it.is_none()),
            wait: Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX),
        };
        self.local_watch_page((keyspace, view), &page_request, Instant::now() + page_request.wait)
            .await
    }

    /// The next events from the local replica, if there is one.
    pub(super) async fn local_watch_page(
        &self,
        (keyspace, range): (&KeyspaceView, &RangeView),
        request: &PageRequest,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        if keyspace.options.mode == Mode::Eventual {
            return self.local_tentative_page((keyspace, range), request, until).await;
        }
        // The caller's catalog may predate a recovery that the local replica has applied.
        let catalog = self.node.catalog();
        let start = catalog.keyspace(&keyspace.name).unwrap_or(keyspace).oldest_watch_position();
        if let Some(after) = request.after.as_ref().filter(|it| it.complete_revision() < start) {
            let from = Revision(after.complete_revision().0 + 1);
            return Err(GatewayError::HistoryRestarted { range: range.id, from, start });
        }
        let group = self.node.group(range.id).filter(|it| !it.is_filling());
        let group = group.ok_or(GatewayError::RangeMoved { range: range.id })?;
        self.local_events(&group, (keyspace, range), request, until).await
    }

    /// The next events from a local replica; an empty page if none arrive by `until`.
    async fn local_events(
        &self,
        group: &Arc<Group>,
        (keyspace, range): (&KeyspaceView, &RangeView),
        request: &PageRequest,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        let range_read = RangeRead::new(keyspace, range, request);
        // Subscribe first, so that the windows retain everything that is committed or visible from now on.
        let subscriber = group.subscribe();
        let mut reader = self.visible_reader(range.id, request)?;
        let mut applied = group.watch_applied();
        let Some(mut position) = request.after.clone() else {
            let page = self.current_position(group, keyspace).await?;
            return Ok(TentativeBatch::default().into_page(page, reader.as_ref()));
        };
        loop {
            let at = *applied.borrow_and_update();
            let tentative_batch =
                self.read_tentative(group, &range_read, reader.as_mut(), at, &position)?;
            let found = self.events_after(group, &subscriber, &range_read, &position, at);
            let (events, next, has_more) = found.await?;
            position = next;
            let settles = tentative_batch.may_settle()
                && !has_more
                && request.after.as_ref() != Some(&position);
            if !events.is_empty() || !tentative_batch.visible.is_empty() || settles {
                let page = self.events_page(group, &range_read, events, position)?;
                return Ok(tentative_batch.into_page(page, reader.as_ref()));
            }
            if has_more {
                tokio::task::yield_now().await;
                continue;
            }
            if let Some(through) = request.through {
                let is_covered = position.complete_revision() >= through;
                if is_covered || (!at.has_ended && self.is_isolated(group)) {
                    return Ok(Page { position, is_isolated: !is_covered, ..Page::default() });
                }
                // If the log is already past it, only a prepared transaction holds the position back.
                if at.revision < through && !at.has_ended {
                    group.close_in_background(through, CATCH_UP_TIMEOUT);
                }
            }
            // All of the range's events have been delivered, and its successors have the later ones.
            if at.has_ended {
                return Err(GatewayError::RangeMoved { range: range.id });
            }
            // A range that is busy with other keys must also report its progress.
            let now = Instant::now();
            let next_check = until.min(now + STALL_CHECK_INTERVAL);
            let mut is_isolated = false;
            let changed =
                changed(&mut applied, reader.as_mut().filter(|_| tentative_batch.is_read));
            match tokio::time::timeout_at(next_check, changed).await {
                Ok(Ok(())) if now < until => {
                    delay_for_batching(subscriber.subscriber_count()).await
                }
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(GatewayError::RangeMoved { range: range.id }),
                Err(_) => {
                    is_isolated = self.is_isolated(group);
                    let is_due = self.is_position_stale(group, keyspace)
                        || self.delays_progress(group, keyspace, request);
                    if !is_isolated && is_due && request.through.is_none() {
                        // If that fails, the position stays old.
                        let _ = self.advance_closed_timestamp(group).await;
                    }
                }
            }
            if is_isolated || Instant::now() >= until {
                let page = Page { position, is_isolated, ..Page::default() };
                return Ok(tentative_batch.into_page(page, reader.as_ref()));
            }
        }
    }

    /// Returns the next events after `position` that this replica has applied, the position after them, and
    /// whether there may be more.
    async fn events_after(
        &self,
        group: &Group,
        subscriber: &Subscriber,
        range_read: &RangeRead<'_>,
        position: &EventPosition,
        at: AppliedState,
    ) -> Result<(Vec<Event>, EventPosition, bool), GatewayError> {
        match subscriber.read(position, range_read.wanted()) {
            WindowRead::Events { events, position, more: has_more } => {
                Ok((events, position, has_more))
            }
            // The window has moved on, but `at` does not cover the dropped events yet. It soon will.
            WindowRead::Behind if at.closed <= position.complete_revision() => {
                Ok((Vec::new(), position.clone(), false))
            }
            // The position is older than the window, but nothing has changed since.
            WindowRead::Behind
                if at.last_change <= position.complete_revision()
                    || is_planted(Bug::WatchSkipsHistory) =>
            {
                Ok((Vec::new(), EventPosition::after(at.closed), true))
            }
            WindowRead::Behind => {
                probe!("watch: caught up from history");
                let history = &self.limits.catch_up;
                let events_max = self.admission.watch_events_max() * HISTORY_READ_MESSAGES;
                let read =
                    history.read(group, position, at.closed, events_max, range_read.wanted());
                let (events, next) = read.await?;
                Ok((events, next, true))
            }
        }
    }

    /// The position after all writes that were acknowledged before the call.
    async fn current_position(
        &self,
        group: &Group,
        keyspace: &KeyspaceView,
    ) -> Result<Page, GatewayError> {
        let range = group.range_id();
        let convert_error = |error| match error {
            ReadError::NoMajority => GatewayError::NoMajority { range, missing: Vec::new() },
            ReadError::NotLeader { .. } | ReadError::TimedOut | ReadError::Stopped => {
                GatewayError::NoLeader { range, missing: Vec::new(), hint: group.leader() }
            }
        };
        let limit = || Instant::now() + group.scaled_timeout(RESPONSE_TIMEOUT);
        group.read_barrier(limit()).await.map_err(convert_error)?;
        group.close_at(keyspace.history_start, limit()).await.map_err(convert_error)?;
        if self.is_position_stale(group, keyspace) {
            self.advance_closed_timestamp(group).await.map_err(convert_error)?;
        }
        Ok(Page {
            events: Vec::new(),
            position: EventPosition::after(group.closed()),
            ..Page::default()
        })
    }

    /// Whether the range has been idle for so long that the next write could soon put its position outside
    /// the retained history, although the watch has missed nothing.
    fn is_position_stale(&self, group: &Group, keyspace: &KeyspaceView) -> bool {
        let history = keyspace.options.history;
        let age = self.node.now().saturating_duration_since(Timestamp(group.closed().0));
        !history.is_zero() && age > history / ADVANCES_PER_HISTORY
    }

    /// Whether an idle range holds back the complete revision of a client that acts on it.
    fn delays_progress(
        &self,
        group: &Group,
        keyspace: &KeyspaceView,
        request: &PageRequest,
    ) -> bool {
        let oldest = self.node.now().saturating_sub(PROMPT_POSITION_AGE_MAX);
        keyspace.options.api == Api::Quorate
            && request.wait <= PROMPT_PROGRESS_INTERVAL
            && !is_planted(Bug::CopyWaitsForIdleRanges)
            && group.closed().0 < oldest.0
    }

    /// Advances the range's closed timestamp to a recent time.
    async fn advance_closed_timestamp(&self, group: &Group) -> Result<(), ReadError> {
        let recent = self.node.now().saturating_sub(CLOCK_OFFSET_MAX);
        let limit = Instant::now() + group.scaled_timeout(RESPONSE_TIMEOUT);
        group.close_at(Revision(recent.0), limit).await
    }

    /// Whether the local replica cannot reach a leader that has a quorum, or its disk is stalled.
    fn is_isolated(&self, group: &Group) -> bool {
        !self.node.has_working_leader(group)
            || self.node.is_disk_stalled()
            || self.node.is_disk_bypassed()
    }

    /// Converts events to protobuf, as many as fit into a message together with their previous values.
    fn events_page(
        &self,
        group: &Group,
        range_read: &RangeRead<'_>,
        events: Vec<Event>,
        mut position: EventPosition,
    ) -> Result<Page, GatewayError> {
        let mut page = Vec::with_capacity(events.len());
        let mut bytes = 0;
        let mut last = None;
        for event in events {
            if bytes >= range_read.request.bytes_max
                && let Some(last) = last
            {
                position = last;
                break;
            }
            last = Some(event.position());
            let (wire_event, size) = self.event_to_wire(group, range_read, event)?;
            bytes += size;
            if range_read.wants_kind(wire_event.kind()) {
                page.push(wire_event);
            }
        }
        Ok(Page { events: page, position, ..Page::default() })
    }

    /// Converts an event to protobuf, and returns it with the bytes of its keys and values.
    fn event_to_wire(
        &self,
        group: &Group,
        range_read: &RangeRead<'_>,
        event: Event,
    ) -> Result<(v1::WatchEvent, usize), GatewayError> {
        let mut size = event.bytes();
        let revision = event.revision;
        let key = event.key.clone();
        let is_delete = event.version.is_none();
        let mut wire_event = v1::WatchEvent {
            kind: if is_delete { Kind::Delete.into() } else { Kind::Put.into() },
            state: v1::watch_event::State::Committed.into(),
            range: range_read.range.id.0,
            ..v1::WatchEvent::default()
        };
        let user_key = user_key(range_read.keyspace, &key);
        match event.version {
            None if range_read.keyspace.options.api == Api::Etcd => {
                wire_event.entry = Some(etcd_delete_entry(group, user_key.clone(), revision)?);
            }
            None => {
                wire_event.entry = Some(v1::KeyValue {
                    key: user_key.clone(),
                    revision: revision.0,
                    ..v1::KeyValue::default()
                });
            }
            Some(version) if version.causal.is_none() => {
                wire_event.entry = Some(key_value(user_key.clone(), version));
            }
            Some(version) => {
                if range_read.request.tentative.is_some() {
                    wire_event.dots = new_dots(group, &key, &version)?;
                }
                let key_ref = KeyRef {
                    keyspace: range_read.keyspace,
                    range: range_read.range,
                    user_key: &user_key,
                    key: key.clone(),
                };
                let live = live_values(&key, Some(version)).map_err(from_engine_error)?;
                let may_be_expired =
                    live.iter().any(|(_, value)| value.expiry.is_some_and(|at| at.0 <= revision.0));
                let now = if may_be_expired {
                    group.commit_clock(revision)
                } else {
                    ExpiryClock::BEFORE_ALL
                };
                let view = self
                    .causality
                    .values_view(&key_ref, revision.0, live, now)?
                    .truncate_for_event();
                // A version without a visible value means that the key is absent, not empty.
                if view.entry.is_none() {
                    wire_event.set_kind(Kind::Delete);
                }
                let mut entry = view.entry.unwrap_or_else(|| v1::KeyValue {
                    key: user_key.clone(),
                    ..v1::KeyValue::default()
                });
                entry.revision = revision.0;
                wire_event.entry = Some(entry);
                wire_event.siblings = view.siblings;
                wire_event.typed = view.typed;
            }
        }
        if range_read.request.previous && !is_oldest_in_etcd(range_read.keyspace, group, revision) {
            size += previous(group, range_read.keyspace, &mut wire_event, &key, size)?;
        }
        Ok((wire_event, size))
    }
}

/// Waits briefly to batch more events into one message if a range has many subscribers, because each message
/// costs each subscriber as much as several events.
async fn delay_for_batching(subscribers: usize) {
    if subscribers >= BATCHING_SUBSCRIBERS_MIN {
        let subscribers = u32::try_from(subscribers).unwrap_or(u32::MAX);
        let pause =
            BATCHING_DELAY_PER_SUBSCRIBER.saturating_mul(subscribers).min(BATCHING_DELAY_MAX);
        tokio::time::sleep(pause).await;
    }
}

/// The dots of the eventual writes whose values first appear in this version. If the previous version was
/// garbage-collected, returns the dots of all of its eventual values.
fn new_dots(group: &Group, key: &Bytes, version: &Version) -> Result<Vec<String>, GatewayError> {
    let before = match group.table().get_at(key, version.revision.saturating_sub(1)) {
        Ok(before) => before,
        Err(EngineError::BelowFloor { .. }) => None,
        Err(error) => return Err(from_engine_error(error)),
    };
    let before = live_values(key, before).map_err(from_engine_error)?;
    let live = live_values(key, Some(version.clone())).map_err(from_engine_error)?;
    let was_live = |dot: &Dot| before.binary_search_by_key(dot, |(old, _)| *old).is_ok();
    let is_new = |dot: &Dot| dot.actor != Actor::LOG && !was_live(dot);
    let new = live.into_iter().map(|(dot, _)| dot).filter(is_new);
    Ok(new.map(|dot| dot.to_string()).collect())
}

/// Adds the previous value to an event, and returns its size in bytes.
fn previous(
    group: &Group,
    keyspace: &KeyspaceView,
    wire_event: &mut v1::WatchEvent,
    key: &Bytes,
    size: usize,
) -> Result<usize, GatewayError> {
    let entry = wire_event.entry.as_ref();
    let (revision, user_key) =
        entry.map_or((0, Bytes::new()), |entry| (entry.revision, entry.key.clone()));
    let before = group.table().get_at(key, revision.saturating_sub(1));
    match before {
        Ok(None) => Ok(0),
        Ok(Some(version)) => {
            // A watch must get past a version that cannot be read, such as a counter that has overflowed.
            let row = earlier_row(keyspace.options.conflict, user_key, version).ok();
            let bytes = row.as_ref().map_or(0, |row| entry_bytes(row) - row.key.len());
            wire_event.previous = row.filter(|_| size + bytes <= EVENT_BYTES_MAX);
            wire_event.previous_omitted = wire_event.previous.is_none();
            Ok(if wire_event.previous_omitted { 0 } else { bytes })
        }
        Err(EngineError::BelowFloor { .. }) => {
            wire_event.previous_omitted = true;
            Ok(0)
        }
        Err(error) => Err(from_engine_error(error)),
    }
}

/// Whether the version before an event was removed by an etcd compaction.
fn is_oldest_in_etcd(keyspace: &KeyspaceView, group: &Group, revision: Revision) -> bool {
    keyspace.options.api == Api::Etcd
        && group.etcd(|revisions| revisions.to_etcd_revision(revision) <= revisions.compacted())
}

/// A delete event in an etcd keyspace, which has its own revision numbers. The window of recent events can
/// outlast a compaction, after which the number is unknown.
fn etcd_delete_entry(
    group: &Group,
    key: Bytes,
    revision: Revision,
) -> Result<v1::KeyValue, GatewayError> {
    let Some(mod_revision) = group.etcd(|it| it.to_retained_revision(revision)) else {
        let first = Revision(group.table().floor());
        return Err(GatewayError::EventsCollected {
            range: group.range_id(),
            from: revision,
            first,
        });
    };
    let row = mvccpb::KeyValue { mod_revision, ..mvccpb::KeyValue::default() };
    Ok(v1::KeyValue {
        key,
        revision: revision.0,
        value: row.encode_to_vec().into(),
        ..v1::KeyValue::default()
    })
}

pub(super) fn user_key(keyspace: &KeyspaceView, key: &Bytes) -> Bytes {
    let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
    key.slice(prefix_bytes.min(key.len())..)
}
