//! Reads pages of a replica for a backup, from the cheapest source that covers the changes: the window of
//! recent events, the MVCC history, or else all versions plus a list of unchanged keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::saved::{content_hash, saved_values};
use quorate_proto::v1::{ContentDigest, ReadRowsRequest, RowCursor, SavedPage, SavedRow, Sweep};
use quorate_storage::engine::{Changes, EngineError, KeyWrite, ScanRequest};
use quorate_types::{KeyInterval, Partitioning, Revision, position_of};
use tokio::time::Instant;

use super::Group;
use crate::consensus::recent_events::{Event, EventFilter, EventPosition, WindowRead};
use crate::consensus::state_machine::SharedState;
use crate::machine::live_values;

/// Maximum page size. A single row always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;
/// Overhead per row, in addition to its key and values.
const ROW_OVERHEAD_BYTES: usize = 48;
/// Maximum keys scanned before yielding to other tasks.
const STEP_KEYS_MAX: usize = 128;
/// Maximum time spent on one page, however few rows were found.
const PAGE_TIME_MAX: Duration = Duration::from_millis(250);
/// Maximum number of steps that one digest covers.
const DIGEST_STEPS_MAX: usize = 256;

/// The parameters of a page read.
#[derive(Clone, Copy, Debug)]
pub struct PageQuery<'a> {
    /// The revisions to read, and the cursor to resume from.
    pub request: &'a ReadRowsRequest,
    /// The request's keys that lie in this range, encoded.
    pub keys: &'a KeyInterval,
    /// The keyspace's partitioning.
    pub partitioning: Partitioning,
}

impl PageQuery<'_> {
    fn first_revision(&self) -> u64 {
        self.request.from.as_ref().map_or(0, |from| from.revision)
    }

    fn matches(&self, key: &Bytes, revision: u64) -> bool {
        revision <= self.request.through
            && (*key != self.keys.start || revision >= self.first_revision())
    }
}

/// The first versions, by key and revision, that fit in a page.
#[derive(Default)]
struct PageBuilder {
    events: BTreeMap<(Bytes, u64), Event>,
    bytes: usize,
    /// The first version that did not fit.
    next: Option<(Bytes, u64)>,
}

impl PageBuilder {
    fn add(&mut self, written: &KeyWrite<'_>, after: u64) {
        let position = (written.key.clone(), written.revision);
        if self.next.as_ref().is_some_and(|next| position >= *next) {
            return;
        }
        let event = Event {
            key: written.key.clone(),
            revision: Revision(written.revision),
            version: (written.revision > after).then(|| written.version()).flatten(),
            author: written.author(),
        };
        self.bytes += event.bytes() + ROW_OVERHEAD_BYTES;
        self.events.insert(position, event);
        while self.bytes > PAGE_BYTES_MAX
            && self.events.len() > 1
            && let Some((position, last)) = self.events.pop_last()
        {
            self.bytes -= last.bytes() + ROW_OVERHEAD_BYTES;
            self.next = Some(position);
        }
    }

    async fn scan(changes: &Changes, query: PageQuery<'_>) -> Result<PageBuilder, EngineError> {
        let mut found = PageBuilder::default();
        let mut start = query.keys.start.clone();
        let (until, mut step) = (Instant::now() + PAGE_TIME_MAX, 2);
        while start == query.keys.start || Instant::now() < until {
            let before = found.bytes;
            let next = changes.walk((&start, &query.keys.end), step, &mut |written| {
                if query.matches(written.key, written.revision) {
                    found.add(written, query.request.after);
                }
            })?;
            if let Some((key, revision)) = &mut found.next {
                if found.events.last_key_value().is_some_and(|((last, _), _)| last != key) {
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
fn sweep_boundary(key: &Bytes, revision: u64) -> Bytes {
    match revision {
        0 => position_of(key),
        _ => [&position_of(key)[..], &[0]].concat().into(),
    }
}

impl SharedState {
    /// Reads a page from the table.
    pub(crate) async fn read_page_from_table(
        &self,
        query: PageQuery<'_>,
    ) -> Result<SavedPage, EngineError> {
        let ReadRowsRequest { after, through, .. } = *query.request;
        let changes = match self.table.changes(after) {
            Err(EngineError::BelowFloor { .. }) => self.table.versions()?,
            changes => changes?,
        };
        let floor = changes.above();
        if floor > through {
            return Err(EngineError::BelowFloor { asked: through, floor });
        }
        let PageBuilder { events, next, .. } = PageBuilder::scan(&changes, query).await?;
        let (kept, new): (Vec<_>, Vec<_>) =
            events.into_values().partition(|event| event.revision.0 <= after);
        let sweep = (after > 0 && floor > after).then(|| Sweep {
            start: sweep_boundary(&query.keys.start, query.first_revision()),
            end: match &next {
                Some((key, revision)) => sweep_boundary(key, *revision),
                None => position_of(&query.keys.end),
            },
            kept: kept.iter().map(|event| position_of(&event.key)).collect(),
            revision: after + 1,
        });
        let page = self.build_page(new, query)?;
        Ok(SavedPage {
            sweep,
            floor: page.floor.max(if floor > after { floor } else { 0 }),
            next: next.map(|(key, revision)| RowCursor {
                position: position_of(&key),
                revision,
                range: self.table.id(),
            }),
            ..page
        })
    }

    /// Computes the digest of the next keys at the revision `through`. It uses an ordinary scan, so that it
    /// does not depend on how pages of changes are read.
    async fn read_digest(&self, query: PageQuery<'_>) -> Result<SavedPage, EngineError> {
        let (mut digest, mut next) = (ContentDigest::default(), Some(query.keys.start.clone()));
        let until = Instant::now() + PAGE_TIME_MAX;
        for _ in 0..DIGEST_STEPS_MAX {
            let Some(start) = next.take() else { break };
            let found = self.table.scan(&ScanRequest {
                start,
                end: query.keys.end.clone(),
                at: Some(query.request.through),
                rows_max: STEP_KEYS_MAX,
                bytes_max: PAGE_BYTES_MAX,
                ..ScanRequest::default()
            })?;
            for (key, version) in found.rows {
                let values = saved_values(&live_values(&key, Some(version))?);
                if !values.is_empty() {
                    let user_key = &key[query.partitioning.prefix_bytes()..];
                    digest.add_key(content_hash(user_key, &values));
                }
            }
            next = found.resume;
            if Instant::now() >= until {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(SavedPage {
            digest: Some(digest),
            next: next.map(|key| RowCursor {
                position: position_of(&key),
                revision: 0,
                range: self.table.id(),
            }),
            ..SavedPage::default()
        })
    }

    /// Converts events to rows, and adds the leases and etcd revision from the state machine.
    fn build_page(
        &self,
        events: Vec<Event>,
        query: PageQuery<'_>,
    ) -> Result<SavedPage, EngineError> {
        let mut page = SavedPage::default();
        for Event { key, revision, version, author } in events {
            page.rows.push(SavedRow {
                values: saved_values(&live_values(&key, version)?),
                lease: self.machine.lock().leases().lease_at(&key, revision).map_or(0, |id| id.0),
                key: key.slice(query.partitioning.prefix_bytes()..),
                revision: revision.0,
                author: author.0,
                values_before: 0,
            });
        }
        let (request, machine) = (query.request, self.machine.lock());
        // A state with unknown leases must not be restored: its locks would never end.
        let leases_from = machine.leases().history_floor().0;
        if leases_from > request.after {
            page.floor = leases_from.min(request.through);
            page.lacks_leases = leases_from > request.through;
        }
        page.etcd_revision = machine.etcd().map_or(0, |counter| counter.current());
        if request.from.as_ref().is_none_or(|from| from.range != self.table.id()) {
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
    pub async fn read_backup_page(&self, query: PageQuery<'_>) -> Result<SavedPage, EngineError> {
        if query.request.digest_only {
            return self.shared.read_digest(query).await;
        }
        match self.recent_events(query) {
            Some(events) => self.shared.build_page(events, query),
            None => self.shared.read_page_from_table(query).await,
        }
    }

    /// Returns all requested events if the window has them. The call also keeps the window alive for the next
    /// one.
    fn recent_events(&self, query: PageQuery<'_>) -> Option<Vec<Event>> {
        let subscriber = self.subscribe();
        subscriber.enlarge_for_backup();
        let ReadRowsRequest { after, through, .. } = *query.request;
        let mut found = Vec::new();
        if after == 0 {
            return None;
        }
        if self.applied().last_change.0 <= after {
            return Some(found);
        }
        let filter = EventFilter {
            interval: query.keys,
            events_max: usize::MAX,
            bytes_max: usize::MAX,
            no_puts: false,
            no_deletes: false,
        };
        let mut from = EventPosition::after(Revision(after));
        loop {
            let WindowRead::Events { events, position, more } = subscriber.read(&from, filter)
            else {
                return None;
            };
            found.extend(
                events.into_iter().filter(|event| query.matches(&event.key, event.revision.0)),
            );
            if position.complete_revision().0 >= through {
                return Some(found);
            }
            from = more.then_some(position)?;
        }
    }
}
