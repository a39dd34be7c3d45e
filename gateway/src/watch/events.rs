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
use quorate_raft::{AppliedAt, Event, EventPosition, Found, Group, ReadError, Subscriber, Wanted};
use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Actor, Dot};
use quorate_types::limits::{CLOCK_OFFSET_MAX, MESSAGE_MAX_BYTES};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Api, KeyInterval, Mode, RangeId, Revision, Timestamp};
use tokio::time::Instant;

use super::tentative::{
    Beside, TentativeAsked, TentativeFound, asked_of_wire, changed, found_to_wire,
};
use super::{MESSAGE_BYTES_MAX, interval_within, place_of, position_of};
use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::errors::range::stored;
use crate::request::key::KeyRef;
use crate::request::response::key_value;

/// Maximum time that a peer may ask this node to wait for events.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum time for a replica to determine the current position.
const NOW_MAX: Duration = Duration::from_secs(2);
/// Interval at which a waiting replica checks that it can still reach a leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How many times per history retention period the position of an idle range is advanced.
const PLACES_PER_HISTORY: u32 = 4;
/// From this many subscribers of one range on, they wait briefly to batch events. With fewer, the wait would
/// be under a millisecond, which is the timer's resolution.
const GATHER_COMPANY_MIN: usize = 50;
/// The batching delay per subscriber.
const GATHER_TIME_EACH: Duration = Duration::from_micros(20);
/// Maximum batching delay.
const GATHER_TIME_MAX: Duration = Duration::from_millis(20);
/// The number of full messages that one history read fetches.
const STRETCH_MESSAGES: usize = 16;
/// Maximum size of an event with its previous value. It leaves space for the message's other fields.
const EVENT_BYTES_MAX: usize = MESSAGE_MAX_BYTES - (1 << 20);

/// A request for one range's events.
#[derive(Clone, Debug)]
pub struct Asked {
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
    pub tentative: Option<TentativeAsked>,
    /// How long to wait for the first event.
    pub wait: Duration,
}

/// Events of one range, and the position after them.
#[derive(Debug, Default)]
pub struct Page {
    /// Tentative events come first.
    pub events: Vec<v1::WatchEvent>,
    /// The position at which the next page starts.
    pub place: EventPosition,
    /// Set if tentative events were requested.
    pub tentative: Option<TentativeFound>,
    /// Whether the replica cannot reach a leader, or its disk is stalled.
    pub is_cut_off: bool,
}

/// A range, and the interval of its keys that is read.
pub(super) struct Reading<'a> {
    pub(super) keyspace: &'a KeyspaceView,
    pub(super) range: &'a RangeView,
    interval: KeyInterval,
    asked: &'a Asked,
}

impl<'a> Reading<'a> {
    pub(super) fn new(keyspace: &'a KeyspaceView, range: &'a RangeView, asked: &'a Asked) -> Self {
        Reading {
            keyspace,
            range,
            interval: interval_within(keyspace, range, &asked.start, &asked.end),
            asked,
        }
    }

    /// Whether a kind of events is wanted.
    pub(super) const fn takes(&self, kind: Kind) -> bool {
        match kind {
            Kind::Delete => !self.asked.no_deletes,
            Kind::Put | Kind::Unspecified => !self.asked.no_puts,
        }
    }

    pub(super) fn wanted(&self) -> Wanted<'_> {
        Wanted {
            interval: &self.interval,
            events_max: self.asked.events_max,
            bytes_max: self.asked.bytes_max,
            no_puts: self.asked.no_puts,
            no_deletes: self.asked.no_deletes,
        }
    }
}

impl Gateway {
    /// Serves another gateway's request for events from a local replica.
    pub(crate) async fn events_for_peer(
        &self,
        range: RangeId,
        request: EventsRequest,
    ) -> EventsResponse {
        match self.events_of_peer(range, request).await {
            Ok(page) => EventsResponse {
                events: page.events,
                position: Some(position_of(range, &page.place)),
                error: None,
                is_cut_off: page.is_cut_off,
                tentative: page.tentative.as_ref().map(found_to_wire),
            },
            Err(error) => EventsResponse {
                error: Some(error.into()),
                ..EventsResponse::default()
            },
        }
    }

    async fn events_of_peer(
        &self,
        range: RangeId,
        request: EventsRequest,
    ) -> Result<Page, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = crate::request::key::any_keyspace(&catalog, &request.keyspace)?;
        let moved = GatewayError::RangeMoved { range };
        let view = keyspace.ranges.iter().find(|view| view.id == range);
        let Some(view) = view else {
            return Err(moved);
        };
        let most = |asked: u32, max: usize| (asked as usize).clamp(1, max);
        let asked = Asked {
            start: request.start,
            end: request.end,
            after: request.after.as_ref().map(place_of),
            events_max: most(request.events_max, self.admission().watch_events_max()),
            bytes_max: most(request.bytes_max, MESSAGE_BYTES_MAX),
            no_puts: request.no_puts,
            no_deletes: request.no_deletes,
            previous: request.previous,
            tentative: request
                .tentative
                .filter(|_| keyspace.options.mode != Mode::Strong)
                .map(asked_of_wire),
            wait: Duration::from_millis(u64::from(request.wait_ms)).min(WAIT_MAX),
        };
        self.watch_page_here((keyspace, view), &asked, Instant::now() + asked.wait)
            .await
    }

    /// The next events from the local replica, if there is one.
    pub(super) async fn watch_page_here(
        &self,
        (keyspace, range): (&KeyspaceView, &RangeView),
        asked: &Asked,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        if keyspace.options.mode == Mode::Eventual {
            return self.visible_here((keyspace, range), asked, until).await;
        }
        // A client that resumes from before a restore may have seen data that is gone. etcd clients detect
        // that through the etcd revision.
        if let (Some(restore), Some(after)) = (&keyspace.restore, &asked.after)
            && after.whole() < restore.ended
            && keyspace.options.api == Api::Quorate
        {
            return Err(GatewayError::EventsCollected {
                range: range.id,
                from: Revision(after.whole().0 + 1),
                first: Revision(restore.ended.0 + 1),
            });
        }
        let group = self.node().group(range.id);
        let group = group.ok_or(GatewayError::RangeMoved { range: range.id })?;
        self.events_here(&group, (keyspace, range), asked, until)
            .await
    }

    /// The next events from a local replica; an empty page if none arrive by `until`.
    async fn events_here(
        &self,
        group: &Arc<Group>,
        (keyspace, range): (&KeyspaceView, &RangeView),
        asked: &Asked,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        let reading = Reading::new(keyspace, range, asked);
        // Subscribe first, so that the windows retain everything that is committed or visible from now on.
        let subscriber = group.subscribe();
        let mut reader = self.visible_reader(range.id, asked)?;
        let mut applied = group.watch_applied();
        let Some(mut place) = asked.after.clone() else {
            let page = self.now_at(group, keyspace).await?;
            return Ok(Beside::default().into_page(page, reader.as_ref()));
        };
        loop {
            let at = *applied.borrow_and_update();
            let beside = self.look_beside(group, &reading, reader.as_mut(), at, &place)?;
            let found = self.behind(group, &subscriber, &reading, &place, at);
            let (events, next, more) = found.await?;
            place = next;
            let settles = beside.settles() && !more && asked.after.as_ref() != Some(&place);
            if !events.is_empty() || !beside.visible.is_empty() || settles {
                let page = self.events_page(group, &reading, events, place)?;
                return Ok(beside.into_page(page, reader.as_ref()));
            }
            if more {
                tokio::task::yield_now().await;
                continue;
            }
            // All of the range's events have been delivered, and its successors have the later ones.
            if at.has_ended {
                return Err(GatewayError::RangeMoved { range: range.id });
            }
            // A range that is busy with other keys must also report its progress.
            let now = Instant::now();
            let look = until.min(now + LEADER_CHECK_INTERVAL);
            let mut is_cut_off = false;
            let changed = changed(&mut applied, reader.as_mut().filter(|_| beside.is_read));
            match tokio::time::timeout_at(look, changed).await {
                Ok(Ok(())) if now < until => gather(subscriber.company()).await,
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(GatewayError::RangeMoved { range: range.id }),
                Err(_) => {
                    is_cut_off = self.is_cut_off(group);
                    if !is_cut_off && self.is_old(group, keyspace) {
                        // If that fails, the position stays old.
                        let _ = self.bring_up(group).await;
                    }
                }
            }
            if is_cut_off || Instant::now() >= until {
                let page = Page {
                    place,
                    is_cut_off,
                    ..Page::default()
                };
                return Ok(beside.into_page(page, reader.as_ref()));
            }
        }
    }

    /// Returns the next events after `place` that this replica has applied, the position after them, and
    /// whether there may be more.
    async fn behind(
        &self,
        group: &Group,
        subscriber: &Subscriber,
        reading: &Reading<'_>,
        place: &EventPosition,
        at: AppliedAt,
    ) -> Result<(Vec<Event>, EventPosition, bool), GatewayError> {
        match subscriber.read(place, reading.wanted()) {
            Found::Events {
                events,
                place,
                more,
            } => Ok((events, place, more)),
            // The window has moved on, but `at` does not cover the dropped events yet. It soon will.
            Found::Behind if at.closed <= place.whole() => Ok((Vec::new(), place.clone(), false)),
            // The position is older than the window, but nothing has changed since.
            Found::Behind
                if at.last_change <= place.whole() || is_planted(Bug::WatchSkipsHistory) =>
            {
                Ok((Vec::new(), EventPosition::behind(at.closed), true))
            }
            Found::Behind => {
                let history = &self.watches().catch_up;
                let events_max = self.admission().watch_events_max() * STRETCH_MESSAGES;
                let read = history.read(group, place, at.closed, events_max, reading.wanted());
                let (events, next) = read.await?;
                Ok((events, next, true))
            }
        }
    }

    /// The position after all writes that were acknowledged before the call.
    async fn now_at(&self, group: &Group, keyspace: &KeyspaceView) -> Result<Page, GatewayError> {
        let range = group.range_id();
        let refused = |error| match error {
            ReadError::NoMajority => GatewayError::NoMajority {
                range,
                missing: Vec::new(),
            },
            ReadError::NotLeader { .. } | ReadError::TimedOut | ReadError::Stopped => {
                GatewayError::NoLeader {
                    range,
                    missing: Vec::new(),
                    hint: group.leader(),
                }
            }
        };
        let read = group.read_barrier(Instant::now() + NOW_MAX).await;
        read.map_err(refused)?;
        if self.is_old(group, keyspace) {
            self.bring_up(group).await.map_err(refused)?;
        }
        Ok(Page {
            events: Vec::new(),
            place: EventPosition::behind(group.closed()),
            ..Page::default()
        })
    }

    /// Whether the range has been idle for so long that the next write could soon put its position outside
    /// the retained history, although the watch has missed nothing.
    fn is_old(&self, group: &Group, keyspace: &KeyspaceView) -> bool {
        let history = keyspace.options.history;
        let age = self
            .node()
            .now()
            .saturating_duration_since(Timestamp(group.closed().0));
        !history.is_zero() && age > history / PLACES_PER_HISTORY
    }

    /// Advances the range's closed timestamp to a recent time.
    async fn bring_up(&self, group: &Group) -> Result<(), ReadError> {
        let lately = self.node().now().saturating_sub(CLOCK_OFFSET_MAX);
        let limit = Instant::now() + NOW_MAX;
        group.close_at(Revision(lately.0), limit).await
    }

    /// Whether the local replica cannot reach a leader, or its disk is stalled.
    fn is_cut_off(&self, group: &Group) -> bool {
        let hears = |leader| leader == self.node_id() || self.node().peer_reachable(leader);
        !group.leader().is_some_and(hears) || self.node().is_disk_stalled()
    }

    /// Converts events to protobuf, as many as fit into a message together with their previous values.
    fn events_page(
        &self,
        group: &Group,
        reading: &Reading<'_>,
        events: Vec<Event>,
        mut place: EventPosition,
    ) -> Result<Page, GatewayError> {
        let mut page = Vec::with_capacity(events.len());
        let mut bytes = 0;
        let mut last = None;
        for event in events {
            if bytes >= reading.asked.bytes_max
                && let Some(last) = last
            {
                place = last;
                break;
            }
            last = Some(event.place());
            let (told, size) = self.told_event(group, reading, event)?;
            bytes += size;
            page.push(told);
        }
        Ok(Page {
            events: page,
            place,
            ..Page::default()
        })
    }

    /// Converts an event to protobuf, and returns it with the bytes of its keys and values.
    fn told_event(
        &self,
        group: &Group,
        reading: &Reading<'_>,
        event: Event,
    ) -> Result<(v1::WatchEvent, usize), GatewayError> {
        let mut size = event.bytes();
        let revision = event.revision;
        let key = event.key.clone();
        let is_delete = event.version.is_none();
        let mut told = v1::WatchEvent {
            kind: if is_delete {
                Kind::Delete.into()
            } else {
                Kind::Put.into()
            },
            state: v1::watch_event::State::Committed.into(),
            range: reading.range.id.0,
            ..v1::WatchEvent::default()
        };
        let user_key = user_key(reading.keyspace, &key);
        match event.version {
            None if reading.keyspace.options.api == Api::Etcd => {
                told.entry = Some(deleted_in_etcd(group, user_key.clone(), revision));
            }
            None => {
                told.entry = Some(v1::KeyValue {
                    key: user_key.clone(),
                    revision: revision.0,
                    ..v1::KeyValue::default()
                });
            }
            Some(version) if version.causal.is_none() => {
                told.entry = Some(key_value(user_key.clone(), version));
            }
            Some(version) => {
                if reading.asked.tentative.is_some() {
                    told.dots = new_names(group, &key, &version)?;
                }
                let place = KeyRef {
                    keyspace: reading.keyspace,
                    range: reading.range,
                    user_key: &user_key,
                    key: key.clone(),
                };
                // Evaluate it at its commit time, even if values have expired since.
                let shown = self
                    .shown_version_at(&place, Some(version), Timestamp(revision.0))?
                    .fit_event();
                let mut entry = shown.entry.unwrap_or_else(|| v1::KeyValue {
                    key: user_key.clone(),
                    ..v1::KeyValue::default()
                });
                entry.revision = revision.0;
                told.entry = Some(entry);
                told.siblings = shown.siblings;
                told.typed = shown.typed;
            }
        }
        if reading.asked.previous && !is_oldest_in_etcd(reading.keyspace, group, revision) {
            size += previous(group, &mut told, &key, size)?;
        }
        Ok((told, size))
    }
}

/// Waits briefly to batch more events into one message if a range has many subscribers, because each message
/// costs each subscriber as much as several events.
async fn gather(company: usize) {
    if company >= GATHER_COMPANY_MIN {
        let company = u32::try_from(company).unwrap_or(u32::MAX);
        let pause = GATHER_TIME_EACH
            .saturating_mul(company)
            .min(GATHER_TIME_MAX);
        tokio::time::sleep(pause).await;
    }
}

/// The dots of the eventual writes whose values first appear in this version. If the previous version was
/// garbage-collected, returns the dots of all of its eventual values.
fn new_names(group: &Group, key: &Bytes, version: &Version) -> Result<Vec<String>, GatewayError> {
    let before = match group
        .table()
        .get_at(key, version.revision.saturating_sub(1))
    {
        Ok(before) => before,
        Err(EngineError::BelowFloor { .. }) => None,
        Err(error) => return Err(stored(error)),
    };
    let before = live_values(key, before).map_err(stored)?;
    let live = live_values(key, Some(version.clone())).map_err(stored)?;
    let was_live = |dot: &Dot| before.binary_search_by_key(dot, |(old, _)| *old).is_ok();
    let is_new = |dot: &Dot| dot.actor != Actor::LOG && !was_live(dot);
    let new = live.into_iter().map(|(dot, _)| dot).filter(is_new);
    Ok(new.map(|dot| dot.to_string()).collect())
}

/// Adds the previous value to an event, and returns its size in bytes.
fn previous(
    group: &Group,
    told: &mut v1::WatchEvent,
    key: &Bytes,
    size: usize,
) -> Result<usize, GatewayError> {
    let entry = told.entry.as_ref();
    let (revision, user_key) = entry.map_or((0, Bytes::new()), |e| (e.revision, e.key.clone()));
    let before = group.table().get_at(key, revision.saturating_sub(1));
    match before {
        Ok(None) => Ok(0),
        Ok(Some(version)) if size + version.value.len() > EVENT_BYTES_MAX => {
            told.previous_omitted = true;
            Ok(0)
        }
        Ok(Some(version)) => {
            let bytes = version.value.len();
            told.previous = Some(key_value(user_key, version));
            Ok(bytes)
        }
        Err(EngineError::BelowFloor { .. }) => {
            told.previous_omitted = true;
            Ok(0)
        }
        Err(error) => Err(stored(error)),
    }
}

/// Whether the version before an event was removed by an etcd compaction.
fn is_oldest_in_etcd(keyspace: &KeyspaceView, group: &Group, revision: Revision) -> bool {
    keyspace.options.api == Api::Etcd
        && group.etcd(|revisions| revisions.at(revision) <= revisions.compacted())
}

/// A delete event in an etcd keyspace, which has its own revision numbers.
fn deleted_in_etcd(group: &Group, key: Bytes, revision: Revision) -> v1::KeyValue {
    let row = mvccpb::KeyValue {
        mod_revision: group.etcd(|revisions| revisions.at(revision)),
        ..mvccpb::KeyValue::default()
    };
    v1::KeyValue {
        key,
        revision: revision.0,
        value: row.encode_to_vec().into(),
        ..v1::KeyValue::default()
    }
}

pub(super) fn user_key(keyspace: &KeyspaceView, key: &Bytes) -> Bytes {
    let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
    key.slice(prefix_bytes.min(key.len())..)
}

/// The first revision that a watch needs to resume at a position.
pub(super) fn first_wanted(place: &EventPosition) -> Revision {
    Revision(place.whole().0.saturating_add(1))
}
