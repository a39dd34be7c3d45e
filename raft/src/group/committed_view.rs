//! Access to a range's committed state for the eventual store: the causal state of keys, and how much of it
//! is durable on this node.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_cluster::replica_ids::generation_of;
use quorate_storage::engine::{EngineError, ScanRequest, Version};
use quorate_types::Revision;
use quorate_types::causal::{Actor, Dot, Dots, KeyState};
use quorate_types::{KeyInterval, LeaseId, RequestId, Timestamp};

use crate::group::Group;
use crate::machine::{Applied, ApplyOutcome, live_values};

/// The committed state of one key.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedView {
    /// The key's live values, and all dots committed for it.
    pub state: KeyState,
    /// The state reflects at least this log index.
    pub index: u64,
}

/// Takes ascending `keys` in the request's direction and within its limits. Also returns the key at which to resume.
fn take_page<'a>(
    mut keys: impl DoubleEndedIterator<Item = &'a Bytes>,
    request: &ScanRequest,
) -> (Vec<Bytes>, Option<Bytes>) {
    let (mut page, mut bytes) = (Vec::<Bytes>::new(), 0);
    while let Some(key) = if request.reverse { keys.next_back() } else { keys.next() } {
        if let Some(last) = page.last()
            && (page.len() >= request.rows_max || bytes >= request.bytes_max)
        {
            let resume = if request.reverse { last } else { key }.clone();
            return (page, Some(resume));
        }
        bytes += key.len();
        page.push(key.clone());
    }
    (page, None)
}

impl Group {
    /// Returns a key's committed state, as applied on this replica.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub fn committed(&self, key: &[u8]) -> Result<CommittedView, EngineError> {
        self.readers.record();
        // Holding the lock blocks apply, so the value and the clock are consistent.
        let machine = self.shared.machine.lock();
        let table = &self.shared.table;
        let state = machine.key_state(key, table.get(key)?)?;
        let index = table.applied().map_or(0, |position| position.index);
        Ok(CommittedView { state, index })
    }

    /// Returns a key's state right after a committed update. For a retry it is read from the history, and is
    /// `None` if that version cannot be read any more.
    pub fn state_after(&self, key: &[u8], applied: Applied) -> Option<KeyState> {
        let (table, revision) = (&self.shared.table, applied.revision.0);
        let live = if let ApplyOutcome::Updated { live, .. } = applied.outcome {
            live
        } else {
            let version = match table.get(key).ok()? {
                Some(current) if current.revision <= revision => Some(current),
                Some(_) | None => table.get_at(key, revision).ok()?,
            };
            live_values(key, version).ok()?
        };
        Some(KeyState::new(live, Dots::up_to(Actor::LOG, revision)))
    }

    /// Whether this replica has applied the entry that added it to the group, and with it everything that an
    /// earlier replica on this node had applied. True if there can have been no earlier one.
    pub fn has_applied_own_addition(&self) -> bool {
        if generation_of(self.id) == 0 || self.is_addition_applied.load(Ordering::Relaxed) {
            return true;
        }
        let metrics = self.metrics();
        let members = &metrics.committed_membership_config;
        let is_applied = members.nodes().any(|(id, _)| *id == self.id)
            && metrics.last_applied >= *members.log_id();
        self.is_addition_applied.fetch_or(is_applied, Ordering::Relaxed);
        is_applied
    }

    /// Returns a key's current version, and all dots committed for the key.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub fn version_and_seen(&self, key: &[u8]) -> Result<(Option<Version>, Dots), EngineError> {
        let machine = self.shared.machine.lock();
        let version = self.shared.table.get(key)?;
        let seen = machine.causal().seen(machine.last_revision(), key);
        Ok((version, seen))
    }

    /// Returns the lease of the value with the log's `dot`, which this replica must have applied. The value may
    /// have been replaced or removed recently.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub fn lease_of_value(&self, key: &Bytes, dot: Dot) -> Result<Option<LeaseId>, EngineError> {
        let machine = self.shared.machine.lock();
        let live = live_values(key, self.shared.table.get(key)?)?;
        let is_live = live.iter().any(|(other, _)| *other == dot);
        let at = if is_live { Revision::MAX } else { Revision(dot.counter) };
        Ok(machine.leases().lease_at(key, at))
    }

    /// Whether [`Group::lease_at`] can find a lease for any version that has been read before this call.
    pub fn has_leased_versions(&self) -> bool {
        self.shared.machine.lock().leases().has_leased_versions()
    }

    /// Returns those of `dots` that the log has not absorbed, as applied on this replica: for `key`, or for
    /// the whole range if `key` is `None`.
    pub fn uncommitted(&self, key: Option<&[u8]>, dots: &Dots) -> Dots {
        if dots.is_empty() {
            return Dots::new();
        }
        let machine = self.shared.machine.lock();
        let (causal, at) = (machine.causal(), machine.last_revision());
        let unknown = dots.without(causal.clock(at).dots());
        match key {
            Some(key) if !unknown.is_empty() => unknown.without(&causal.seen(at, key)),
            Some(_) | None => unknown,
        }
    }

    /// Returns a page of committed keys, the dots that the log had seen for every key before the scan, and the key
    /// at which to resume. The page includes each deleted key whose dots those do not cover, or that has a
    /// tombstone. Its keys are in no order, and some may lie past the key at which to resume.
    ///
    /// # Errors
    /// [`EngineError`] if the stored data cannot be read.
    pub fn committed_keys(
        &self,
        request: &ScanRequest,
    ) -> Result<(Vec<Bytes>, Dots, Option<Bytes>), EngineError> {
        self.readers.record();
        let (start, end) = self.shared.table.interval();
        let (range, mut request) = (KeyInterval::new(start, end), request.clone());
        let interval =
            KeyInterval::new(request.start.clone(), request.end.clone()).intersect(&range);
        let (base, pages) = {
            let machine = self.shared.machine.lock();
            let causal = machine.causal();
            let beyond = take_page(causal.beyond_keys_in(&interval), &request);
            let tombstones = take_page(machine.tombstones().keys_in(&interval), &request);
            (causal.base(machine.last_revision()), [beyond, tombstones])
        };
        let ends = pages.iter().filter_map(|(_, resume)| resume.clone());
        let resume = if request.reverse { ends.max() } else { ends.min() };
        if let Some(resume) = &resume {
            *(if request.reverse { &mut request.start } else { &mut request.end }) = resume.clone();
        }
        let mut keys = Vec::from_iter(pages.into_iter().flat_map(|(keys, _)| keys));
        let page = self.shared.table.scan(&request)?;
        keys.extend(page.rows.into_iter().map(|(key, _)| key));
        Ok((keys, base, page.resume.or(resume)))
    }

    /// Returns all dots that the log has absorbed, including retired incarnations, and the applied index at
    /// that moment.
    pub fn absorbed_dots(&self) -> (Dots, u64) {
        let machine = self.shared.machine.lock();
        let applied = self.shared.table.applied();
        let index = applied.map_or(0, |position| position.index);
        let clock = machine.causal().clock(machine.last_revision());
        (clock.dots().clone(), index)
    }

    /// The timestamp of the oldest tombstone that the log keeps.
    pub fn oldest_tombstone(&self) -> Option<Timestamp> {
        self.shared.machine.lock().tombstones().oldest()
    }

    /// Whether this replica has applied no write with this request ID, for certain.
    pub fn is_new_request(&self, id: RequestId, first_tried: Timestamp) -> bool {
        self.shared.machine.lock().is_new_request(id, first_tried)
    }

    /// The revision of the write with this request ID and digest, and whether it deleted a key. `None` unless this
    /// replica has applied it and remembers that.
    pub fn applied_request(&self, id: RequestId, digest: u32) -> Option<(Revision, bool)> {
        let record = self.shared.machine.lock().applied_request(id, digest)?;
        Some((record.revision, record.count > 0))
    }

    /// All dots that are committed for a key. Reads no stored data.
    pub fn committed_context(&self, key: &[u8]) -> Dots {
        self.readers.record();
        let machine = self.shared.machine.lock();
        machine.causal().seen(machine.last_revision(), key)
    }

    /// The revision of the last command in this replica's committed state.
    pub fn last_committed(&self) -> Revision {
        self.shared.machine.lock().last_revision()
    }

    /// The last applied index, and the last index whose effects are flushed to disk.
    pub fn applied_and_durable(&self) -> (u64, u64) {
        let table = &self.shared.table;
        let durable = table.durable().map_or(0, |position| position.index);
        let applied = table.applied().map_or(0, |position| position.index);
        (applied.max(durable), durable)
    }

    /// Requests a flush of the applied state, without waiting for it to finish.
    pub async fn flush(&self) {
        let frozen =
            self.raft.with_state_machine(|machine| Box::pin(async move { machine.freeze() }));
        if let Err(error) = frozen.await {
            tracing::debug!(range = %self.range, %error, "failed to request a flush");
        }
    }
}
