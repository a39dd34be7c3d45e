//! Reads pages of a replica for a backup, from the cheapest source that covers the changes: the window of
//! recent events, the MVCC history, or else all versions plus a list of unchanged keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::saved::saved_values;
use quorate_proto::v1::{ReadRowsRequest, RowCursor, SavedPage, SavedRow, Sweep};
use quorate_storage::engine::{Changes, EngineError, Written};
use quorate_types::{KeyInterval, Partitioning, Revision, position_of};
use tokio::time::Instant;

use super::Group;
use crate::consensus::recent_events::{Event, EventPosition, Found, Wanted};
use crate::consensus::state_machine::Shared;
use crate::machine::live_values;

/// Maximum page size. A single row always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Overhead per row, in addition to its key and values.
const ROW_BYTES: usize = 48;
/// Maximum keys scanned before yielding to other tasks.
const STEP_KEYS_MAX: usize = 128;
/// Maximum time spent on one page, however few rows were found.
const WALK_MAX: Duration = Duration::from_millis(250);

/// The parameters of a page read.
#[derive(Clone, Copy, Debug)]
pub struct PageWanted<'a> {
    /// The revisions to read, and the cursor to resume from.
    pub request: &'a ReadRowsRequest,
    /// The request's keys that lie in this range, encoded.
    pub keys: &'a KeyInterval,
    /// The keyspace's partitioning.
    pub partitioning: Partitioning,
}

impl PageWanted<'_> {
    fn first_revision(&self) -> u64 {
        self.request.from.as_ref().map_or(0, |from| from.revision)
    }

    fn takes(&self, key: &Bytes, revision: u64) -> bool {
        revision <= self.request.through
            && (*key != self.keys.start || revision >= self.first_revision())
    }
}

/// The first versions, by key and revision, that fit in a page.
#[derive(Default)]
struct Gathered {
    events: BTreeMap<(Bytes, u64), Event>,
    bytes: usize,
    /// The first version that did not fit.
    next: Option<(Bytes, u64)>,
}

impl Gathered {
    fn add(&mut self, written: &Written<'_>, after: u64) {
        let place = (written.key.clone(), written.revision);
        if self.next.as_ref().is_some_and(|next| place >= *next) {
            return;
        }
        let event = Event {
            key: written.key.clone(),
            revision: Revision(written.revision),
            version: (written.revision > after)
                .then(|| written.version())
                .flatten(),
            author: written.author(),
        };
        self.bytes += event.bytes() + ROW_BYTES;
        self.events.insert(place, event);
        while self.bytes > PAGE_BYTES_MAX
            && self.events.len() > 1
            && let Some((place, last)) = self.events.pop_last()
        {
            self.bytes -= last.bytes() + ROW_BYTES;
            self.next = Some(place);
        }
    }

    async fn walk(changes: &Changes, wanted: PageWanted<'_>) -> Result<Gathered, EngineError> {
        let mut found = Gathered::default();
        let mut start = wanted.keys.start.clone();
        let (until, mut step) = (Instant::now() + WALK_MAX, 2);
        while start == wanted.keys.start || Instant::now() < until {
            let before = found.bytes;
            let next = changes.walk((&start, &wanted.keys.end), step, &mut |written| {
                if wanted.takes(written.key, written.revision) {
                    found.add(written, wanted.request.after);
                }
            })?;
            if let Some((key, revision)) = &mut found.next {
                if found
                    .events
                    .last_key_value()
                    .is_some_and(|((last, _), _)| last != key)
                {
                    *revision = 0;
                }
                return Ok(found);
            }
            let Some(next) = next else { return Ok(found) };
            start = next;
            // Size the next step to avoid reading past the end of the page.
            let fitting =
                step * PAGE_BYTES_MAX.saturating_sub(found.bytes) / (found.bytes - before).max(1);
            step = (fitting + 1).min(4 * step).min(STEP_KEYS_MAX);
            tokio::task::yield_now().await;
        }
        found.next = Some((start, 0));
        Ok(found)
    }
}

/// The boundary between the sweeps of two pages. A key belongs to the page with its first version.
fn border(key: &Bytes, revision: u64) -> Bytes {
    match revision {
        0 => position_of(key),
        _ => [&position_of(key)[..], &[0]].concat().into(),
    }
}

impl Shared {
    /// Reads a page from the table.
    pub(crate) async fn stored_page(
        &self,
        wanted: PageWanted<'_>,
    ) -> Result<SavedPage, EngineError> {
        let ReadRowsRequest { after, through, .. } = *wanted.request;
        let changes = match self.table.changes(after) {
            Err(EngineError::BelowFloor { .. }) => self.table.versions()?,
            changes => changes?,
        };
        let floor = changes.above();
        if floor > through {
            return Err(EngineError::BelowFloor {
                asked: through,
                floor,
            });
        }
        let Gathered { events, next, .. } = Gathered::walk(&changes, wanted).await?;
        let (kept, new): (Vec<_>, Vec<_>) = events
            .into_values()
            .partition(|event| event.revision.0 <= after);
        let sweep = (after > 0 && floor > after).then(|| Sweep {
            start: border(&wanted.keys.start, wanted.first_revision()),
            end: match &next {
                Some((key, revision)) => border(key, *revision),
                None => position_of(&wanted.keys.end),
            },
            kept: kept.iter().map(|event| position_of(&event.key)).collect(),
            revision: after + 1,
        });
        Ok(SavedPage {
            sweep,
            floor: if floor > after { floor } else { 0 },
            next: next.map(|(key, revision)| RowCursor {
                position: position_of(&key),
                revision,
                range: self.table.id(),
            }),
            ..self.page_of(new, wanted)?
        })
    }

    /// Converts events to rows, and adds the leases and etcd revision from the state machine.
    fn page_of(
        &self,
        events: Vec<Event>,
        wanted: PageWanted<'_>,
    ) -> Result<SavedPage, EngineError> {
        let mut page = SavedPage::default();
        for Event {
            key,
            revision,
            version,
            author,
        } in events
        {
            page.rows.push(SavedRow {
                values: saved_values(&live_values(&key, version)?),
                lease: self
                    .machine
                    .lock()
                    .leases()
                    .lease_at(&key, revision)
                    .map_or(0, |id| id.0),
                key: key.slice(wanted.partitioning.prefix_bytes()..),
                revision: revision.0,
                author: author.0,
                values_before: 0,
            });
        }
        let (request, machine) = (wanted.request, self.machine.lock());
        page.etcd_revision = machine.etcd().map_or(0, |counter| counter.current());
        if request
            .from
            .as_ref()
            .is_none_or(|from| from.range != self.table.id())
        {
            let granted_after = if request.all_leases { 0 } else { request.after };
            page.leases = machine.leases().saved(request.after, granted_after);
        }
        Ok(page)
    }
}

impl Group {
    /// Reads a page for a backup. The request's `through` revision must be closed on this replica.
    ///
    /// # Errors
    /// [`EngineError::BelowFloor`] if the state at `through` was garbage collected, or another error if the
    /// table cannot be read.
    pub async fn saved_page(&self, wanted: PageWanted<'_>) -> Result<SavedPage, EngineError> {
        match self.recent(wanted) {
            Some(events) => self.shared.page_of(events, wanted),
            None => self.shared.stored_page(wanted).await,
        }
    }

    /// Returns all requested events if the window has them. The call also keeps the window alive for the next
    /// one.
    fn recent(&self, wanted: PageWanted<'_>) -> Option<Vec<Event>> {
        let subscriber = self.subscribe();
        subscriber.widen();
        let ReadRowsRequest { after, through, .. } = *wanted.request;
        let mut found = Vec::new();
        if after == 0 {
            return None;
        }
        if self.applied().last_change.0 <= after {
            return Some(found);
        }
        let all = Wanted {
            interval: wanted.keys,
            events_max: usize::MAX,
            bytes_max: usize::MAX,
            no_puts: false,
            no_deletes: false,
        };
        let mut from = EventPosition::behind(Revision(after));
        loop {
            let Found::Events {
                events,
                place,
                more,
            } = subscriber.read(&from, all)
            else {
                return None;
            };
            found.extend(
                events
                    .into_iter()
                    .filter(|event| wanted.takes(&event.key, event.revision.0)),
            );
            if place.whole().0 >= through {
                return Some(found);
            }
            from = more.then_some(place)?;
        }
    }
}
