//! Tentative events: writes as they become visible in the eventual store of a local replica. They are read
//! from the window that its subscribers share, and skipped if the log has already committed them.
//!
//! `uncommitted` tracks which of them a client has already received.

use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_eventual::{VisiblePlace, VisibleSubscriber, VisibleWrite};
use quorate_proto::internal as wire;
use quorate_proto::v1;
use quorate_raft::{AppliedAt, EventPosition, Group, Wanted};
use quorate_types::causal::{Actor, Dots};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{RangeId, Revision};
use tokio::sync::watch;
use tokio::time::Instant;

use super::events::{Asked, Page, Reading, user_key};
use crate::gateway::Gateway;
use crate::request::errors::GatewayError;
use crate::request::key::KeyRef;

/// The part of a page request that concerns tentative events.
#[derive(Clone, Debug)]
pub struct TentativeAsked {
    /// The position to resume after; `None`: start from now.
    pub(crate) after: Option<VisiblePlace>,
    /// Whether the client has tentative writes that are waiting to be reported as committed.
    pub(crate) waits: bool,
}

/// A page's metadata about tentative events.
#[derive(Clone, Debug)]
pub struct TentativeFound {
    pub(crate) place: VisiblePlace,
    pub(crate) missed: u64,
    /// Dots that the log has committed as of the page's position; `None`: not reported.
    pub(crate) committed: Option<Dots>,
}

/// A cursor over a replica's tentative events.
pub(super) struct Reader {
    subscriber: VisibleSubscriber,
    place: VisiblePlace,
    missed: u64,
    waits: bool,
}

impl Reader {
    fn next(&mut self, wanted: Wanted<'_>) -> Vec<VisibleWrite> {
        let most = (wanted.events_max, wanted.bytes_max);
        let found = self.subscriber.read(self.place, wanted.interval, most);
        self.place = found.place;
        self.missed += found.missed;
        found.writes
    }

    const fn found(&self, committed: Option<Dots>) -> TentativeFound {
        TentativeFound {
            place: self.place,
            missed: self.missed,
            committed,
        }
    }
}

/// The tentative events of a range at one moment.
#[derive(Default)]
pub(super) struct Beside {
    pub(super) visible: Vec<v1::WatchEvent>,
    /// Whether the tentative events were read.
    pub(super) is_read: bool,
    /// The dots that the log has committed, and its last revision; `None`: no write is waiting for that.
    committed: Option<(Dots, Revision)>,
}

impl Beside {
    /// Whether it may settle writes that the client is waiting for.
    pub(super) const fn settles(&self) -> bool {
        self.committed.is_some()
    }

    /// Adds it to a page of committed events that was read after that moment.
    pub(super) fn into_page(self, mut page: Page, reader: Option<&Reader>) -> Page {
        page.events.splice(..0, self.visible);
        let committed = self.committed;
        page.tentative = reader.map(|reader| {
            // Report them only once the client has received their committed events.
            let told = committed.filter(|(_, last)| page.place.whole() >= *last);
            reader.found(told.map(|(dots, _)| dots))
        });
        page
    }
}

/// Returns once the log has committed more, or there is more to read.
pub(super) async fn changed(
    applied: &mut watch::Receiver<AppliedAt>,
    reader: Option<&mut Reader>,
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

impl Gateway {
    /// Reads the current tentative events. Call it before reading committed events, so that a write that is
    /// committed meanwhile follows its tentative event.
    pub(super) fn look_beside(
        &self,
        group: &Group,
        reading: &Reading<'_>,
        mut reader: Option<&mut Reader>,
        at: AppliedAt,
        place: &EventPosition,
    ) -> Result<Beside, GatewayError> {
        // A replica that lags behind the client cannot know which events the client has received.
        let is_far = at.closed >= place.revision;
        let visible = match reader.as_deref_mut().filter(|_| is_far) {
            Some(reader) => self.visible_events(Some(group), reading, reader)?,
            None => Vec::new(),
        };
        let waits = reader.is_some_and(|it| it.waits || !visible.is_empty());
        let committed = waits.then(|| (group.taken_in().0.gapless(), group.last_committed()));
        Ok(Beside {
            visible,
            is_read: is_far,
            committed,
        })
    }

    /// Subscribes to local tentative events, if requested. They are retained from this call on.
    pub(super) fn visible_reader(
        &self,
        range: RangeId,
        asked: &Asked,
    ) -> Result<Option<Reader>, GatewayError> {
        let Some(tentative) = &asked.tentative else {
            return Ok(None);
        };
        let subscriber = self.eventual().subscribe(range)?;
        Ok(Some(Reader {
            place: tentative.after.unwrap_or_else(|| subscriber.now()),
            subscriber,
            missed: 0,
            waits: tentative.waits,
        }))
    }

    /// The next events of uncommitted writes. `group` is set if the range has a log.
    fn visible_events(
        &self,
        group: Option<&Group>,
        reading: &Reading<'_>,
        reader: &mut Reader,
    ) -> Result<Vec<v1::WatchEvent>, GatewayError> {
        let mut told = Vec::new();
        for mut write in reader.next(reading.wanted()) {
            if let Some(group) = group.filter(|_| !is_planted(Bug::WatchTellsCommitted)) {
                let dots: Dots = write.dots.iter().copied().collect();
                let uncommitted = group.uncommitted(Some(&write.key), &dots);
                write.dots.retain(|dot| uncommitted.contains(*dot));
                if write.dots.is_empty() {
                    continue;
                }
            }
            let event = self.visible_event(reading, write)?;
            if reading.takes(event.kind()) {
                told.push(event);
            }
        }
        Ok(told)
    }

    fn visible_event(
        &self,
        reading: &Reading<'_>,
        write: VisibleWrite,
    ) -> Result<v1::WatchEvent, GatewayError> {
        use v1::watch_event::{Kind, State};
        let user_key = user_key(reading.keyspace, &write.key);
        let place = KeyRef {
            keyspace: reading.keyspace,
            range: reading.range,
            user_key: &user_key,
            key: write.key,
        };
        let mut shown = self.shown(&place, &write.state)?.fit_event();
        for value in shown.entry.iter_mut().chain(&mut shown.siblings) {
            // A tentative write has no revision to resume from.
            value.revision = 0;
        }
        let is_delete = write.state.live().len() == 0 || shown.entry.is_none();
        let entry = shown.entry.filter(|_| !is_delete);
        Ok(v1::WatchEvent {
            kind: if is_delete { Kind::Delete } else { Kind::Put }.into(),
            state: State::Tentative.into(),
            entry: Some(entry.unwrap_or_else(|| v1::KeyValue {
                key: user_key.clone(),
                ..v1::KeyValue::default()
            })),
            siblings: shown.siblings,
            typed: shown.typed.filter(|_| !is_delete),
            range: reading.range.id.0,
            dots: write.dots.iter().map(ToString::to_string).collect(),
            ..v1::WatchEvent::default()
        })
    }

    /// The next events from the local replica of a range without a log; an empty page if none arrive by
    /// `until`.
    pub(super) async fn visible_here(
        &self,
        (keyspace, range): (&KeyspaceView, &RangeView),
        asked: &Asked,
        until: Instant,
    ) -> Result<Page, GatewayError> {
        let moved = GatewayError::RangeMoved { range: range.id };
        if !range.replicas.contains(&self.node_id()) {
            return Err(moved);
        }
        let reading = Reading::new(keyspace, range, asked);
        let mut reader = self.visible_reader(range.id, asked)?.ok_or(moved)?;
        let mut events = Vec::new();
        // A request without a position returns the start position immediately.
        while asked.after.is_some() {
            events = self.visible_events(None, &reading, &mut reader)?;
            let is_over = !events.is_empty() || Instant::now() >= until;
            let changed = tokio::time::timeout_at(until, reader.subscriber.changed());
            if is_over || changed.await.is_err() {
                break;
            }
        }
        Ok(Page {
            events,
            tentative: Some(reader.found(None)),
            ..Page::default()
        })
    }
}

pub(super) fn asked_to_wire(asked: &TentativeAsked) -> wire::TentativeAsked {
    wire::TentativeAsked {
        after: asked.after.map(place_to_wire),
        waits: asked.waits,
    }
}

pub(super) fn asked_of_wire(asked: wire::TentativeAsked) -> TentativeAsked {
    TentativeAsked {
        after: asked.after.map(place_of_wire),
        waits: asked.waits,
    }
}

pub(super) fn found_to_wire(found: &TentativeFound) -> wire::TentativeFound {
    wire::TentativeFound {
        place: Some(place_to_wire(found.place)),
        missed: found.missed,
        committed: found.committed.as_ref().map(Dots::to_bytes),
    }
}

/// Returns `None` if the message cannot be decoded.
pub(super) fn found_of_wire(found: &wire::TentativeFound) -> Option<TentativeFound> {
    let committed = found.committed.as_ref().map(Dots::from_bytes);
    Some(TentativeFound {
        place: place_of_wire(found.place?),
        missed: found.missed,
        committed: committed.transpose().ok()?,
    })
}

const fn place_to_wire(place: VisiblePlace) -> wire::VisiblePlace {
    wire::VisiblePlace {
        disk: place.actor.disk,
        start: place.actor.start,
        number: place.number,
    }
}

const fn place_of_wire(place: wire::VisiblePlace) -> VisiblePlace {
    VisiblePlace {
        actor: Actor {
            disk: place.disk,
            start: place.start,
        },
        number: place.number,
    }
}
