//! Tentative events: writes as they become visible in the eventual store of a local replica. They are read
//! from the window that its subscribers share, and skipped if the log has already committed them.
//!
//! `uncommitted` tracks which of them a client has already received.

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::{VisiblePosition, VisibleSubscriber, VisibleWrite};
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_raft::{AppliedState, EventFilter, EventPosition, Group};
use quorate_types::causal::{Actor, Dots};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, Revision};
use tokio::sync::watch;
use tokio::time::Instant;

use super::events::{Page, PageRequest, RangeRead, user_key};
use crate::request::errors::GatewayError;
use crate::request::key::KeyRef;
use crate::timers::{Backoff, READY_TIMEOUT};
use crate::watch::Watches;

/// The part of a page request that concerns tentative events.
#[derive(Clone, Debug)]
pub struct TentativeRequest {
    /// The position to resume after; `None`: start from now.
    pub(crate) after: Option<VisiblePosition>,
    /// Whether the client has tentative writes that are waiting to be reported as committed.
    pub(crate) awaits_commit: bool,
}

/// A page's metadata about tentative events.
#[derive(Clone, Debug)]
pub struct TentativeProgress {
    pub(crate) position: VisiblePosition,
    pub(crate) missed: u64,
    /// Dots that the log has committed as of the page's position; `None`: not reported.
    pub(crate) committed: Option<Dots>,
}

/// A cursor over a replica's tentative events.
pub(super) struct TentativeReader {
    subscriber: VisibleSubscriber,
    position: VisiblePosition,
    missed: u64,
    awaits_commit: bool,
}

impl TentativeReader {
    fn next(&mut self, wanted: EventFilter<'_>) -> Vec<VisibleWrite> {
        let limits = (wanted.events_max, wanted.bytes_max);
        let found = self.subscriber.read(self.position, wanted.interval, limits);
        self.position = found.position;
        self.missed += found.missed;
        found.writes
    }

    const fn progress(&self, committed: Option<Dots>) -> TentativeProgress {
        TentativeProgress { position: self.position, missed: self.missed, committed }
    }
}

/// The tentative events of a range at one moment.
#[derive(Default)]
pub(super) struct TentativeBatch {
    pub(super) visible: Vec<v1::WatchEvent>,
    /// Whether the tentative events were read.
    pub(super) is_read: bool,
    /// The dots that the log has committed, and its last revision; `None`: no write is waiting for that.
    committed: Option<(Dots, Revision)>,
}

impl TentativeBatch {
    /// Whether it may settle writes that the client is waiting for.
    pub(super) const fn may_settle(&self) -> bool {
        self.committed.is_some()
    }

    /// Adds it to a page of committed events that was read after that moment.
    pub(super) fn into_page(self, mut page: Page, reader: Option<&TentativeReader>) -> Page {
        page.events.splice(..0, self.visible);
        let committed = self.committed;
        page.tentative = reader.map(|reader| {
            // Report them only once the client has received their committed events.
            let reportable =
                committed.filter(|(_, last)| page.position.complete_revision() >= *last);
            reader.progress(reportable.map(|(dots, _)| dots))
        });
        page
    }
}

/// Returns once the log has committed more, or there is more to read.
pub(super) async fn changed(
    applied: &mut watch::Receiver<AppliedState>,
    reader: Option<&mut TentativeReader>,
) -> Result<(), watch::error::RecvError> {
    let Some(reader) = reader else {
        return applied.changed().await;
    };
    tokio::select! {
        biased;
        changed = applied.changed() => changed,
        () = reader.subscriber.changed() => Ok(()),
    }
}

impl Watches {
    /// Reads the current tentative events. Call it before reading committed events, so that a write that is
    /// committed meanwhile follows its tentative event.
    pub(super) fn read_tentative(
        &self,
        group: &Group,
        range_read: &RangeRead<'_>,
        mut reader: Option<&mut TentativeReader>,
        at: AppliedState,
        position: &EventPosition,
    ) -> Result<TentativeBatch, GatewayError> {
        // A replica that lags behind the client cannot know which events the client has received.
        let is_caught_up = at.closed >= position.revision;
        let visible = match reader.as_deref_mut().filter(|_| is_caught_up) {
            Some(reader) => self.visible_events(Some(group), range_read, reader)?,
            None => Vec::new(),
        };
        let awaits_commit =
            reader.is_some_and(|reader| reader.awaits_commit || !visible.is_empty());
        let committed =
            awaits_commit.then(|| (group.absorbed_dots().0.gapless(), group.last_committed()));
        Ok(TentativeBatch { visible, is_read: is_caught_up, committed })
    }

    /// Subscribes to local tentative events, if requested. They are retained from this call on.
    pub(super) fn visible_reader(
        &self,
        range: RangeId,
        request: &PageRequest,
    ) -> Result<Option<TentativeReader>, GatewayError> {
        let Some(tentative) = &request.tentative else {
            return Ok(None);
        };
        let subscriber = self.eventual_store.subscribe(range)?;
        Ok(Some(TentativeReader {
            position: tentative.after.unwrap_or_else(|| subscriber.current_position()),
            subscriber,
            missed: 0,
            awaits_commit: tentative.awaits_commit,
        }))
    }

    /// The next events of uncommitted writes. `group` is set if the range has a log.
    fn visible_events(
        &self,
        group: Option<&Group>,
        range_read: &RangeRead<'_>,
        reader: &mut TentativeReader,
    ) -> Result<Vec<v1::WatchEvent>, GatewayError> {
        let mut events = Vec::new();
        for mut write in reader.next(range_read.wanted()) {
            if let Some(group) = group.filter(|_| !is_planted(Bug::WatchCommittedAsTentative)) {
                let dots: Dots = write.dots.iter().copied().collect();
                let uncommitted = group.uncommitted(Some(&write.key), &dots);
                write.dots.retain(|dot| uncommitted.contains(*dot));
                if write.dots.is_empty() {
                    continue;
                }
            }
            let event = self.visible_event(range_read, write)?;
            if range_read.wants_kind(event.kind()) {
                events.push(event);
            }
        }
        Ok(events)
    }

    fn visible_event(
        &self,
        range_read: &RangeRead<'_>,
        write: VisibleWrite,
    ) -> Result<v1::WatchEvent, GatewayError> {
        use v1::watch_event::{Kind, State};
        let user_key = user_key(range_read.keyspace, &write.key);
        let key_ref = KeyRef {
            keyspace: range_read.keyspace,
            range: range_read.range,
            user_key: &user_key,
            key: write.key,
        };
        let mut view = self.causality.key_view(&key_ref, &write.state)?.truncate_for_event();
        for value in view.entry.iter_mut().chain(&mut view.siblings) {
            // A tentative write has no revision to resume from.
            value.revision = 0;
        }
        let is_delete = write.state.live().len() == 0 || view.entry.is_none();
        let entry = view.entry.filter(|_| !is_delete);
        Ok(v1::WatchEvent {
            kind: if is_delete { Kind::Delete } else { Kind::Put }.into(),
            state: State::Tentative.into(),
            entry: Some(entry.unwrap_or_else(|| v1::KeyValue {
                key: user_key.clone(),
                ..v1::KeyValue::default()
            })),
            siblings: view.siblings,
            typed: view.typed.filter(|_| !is_delete),
            range: range_read.range.id.0,
            dots: write.dots.iter().map(ToString::to_string).collect(),
            ..v1::WatchEvent::default()
        })
    }

    /// The next events from the local replica of a range without a log; an empty page if none arrive by
    /// `until`.
    pub(super) async fn local_tentative_page(
        &self,
        (keyspace, range): (&KeyspaceView, &RangeView),
        request: &PageRequest,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        let moved = || GatewayError::RangeMoved { range: range.id };
        // After a split, the successors have the range's window.
        let serves = || self.node.catalog().serves(range.id);
        if !range.replicas.contains(&self.node.node_id()) || !serves() {
            return Err(moved());
        }
        // Another replica would not have the events since the split.
        let copy_deadline = until.min(Instant::now() + READY_TIMEOUT);
        let mut backoff = Backoff::default();
        while !self.eventual_store.has_inherited(range.id) {
            if !backoff.wait(None, copy_deadline).await {
                return Err(moved());
            }
        }
        let range_read = RangeRead::new(keyspace, range, request);
        let mut reader = self.visible_reader(range.id, request)?.ok_or_else(moved)?;
        let mut events = Vec::new();
        // A request without a position returns the start position immediately.
        while request.after.is_some() {
            events = self.visible_events(None, &range_read, &mut reader)?;
            if events.is_empty() && !serves() {
                return Err(moved());
            }
            let is_done = !events.is_empty() || Instant::now() >= until;
            let changed = tokio::time::timeout_at(until, reader.subscriber.changed());
            if is_done || changed.await.is_err() {
                break;
            }
        }
        Ok(Page { events, tentative: Some(reader.progress(None)), ..Page::default() })
    }
}

pub(super) fn tentative_request_to_wire(request: &TentativeRequest) -> wire::TentativeAsked {
    wire::TentativeAsked {
        after: request.after.map(visible_position_to_wire),
        waits: request.awaits_commit,
    }
}

pub(super) fn tentative_request_from_wire(request: wire::TentativeAsked) -> TentativeRequest {
    TentativeRequest {
        after: request.after.map(visible_position_from_wire),
        awaits_commit: request.waits,
    }
}

pub(super) fn tentative_progress_to_wire(found: &TentativeProgress) -> wire::TentativeFound {
    wire::TentativeFound {
        place: Some(visible_position_to_wire(found.position)),
        missed: found.missed,
        committed: found.committed.as_ref().map(Dots::to_bytes),
    }
}

/// Returns `None` if the message cannot be decoded.
pub(super) fn tentative_progress_from_wire(
    found: &wire::TentativeFound,
) -> Option<TentativeProgress> {
    let committed = found.committed.as_ref().map(Dots::from_bytes);
    Some(TentativeProgress {
        position: visible_position_from_wire(found.place?),
        missed: found.missed,
        committed: committed.transpose().ok()?,
    })
}

const fn visible_position_to_wire(position: VisiblePosition) -> wire::VisiblePlace {
    wire::VisiblePlace {
        disk: position.actor.disk,
        start: position.actor.start,
        number: position.number,
    }
}

const fn visible_position_from_wire(position: wire::VisiblePlace) -> VisiblePosition {
    VisiblePosition {
        actor: Actor { disk: position.disk, start: position.start },
        number: position.number,
    }
}
