//! openraft's state machine of one range: the pure machine of [`crate::machine`] over the range's
//! engine table. Entries are applied in batches to memory, and answered from there.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use prost::Message;
use quorate_cluster::node_clock::NodeClock;
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, command};
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::{
    Change, EngineError, Heir, Position, RangeTable, ScanPage, ScanRequest, Version,
};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Author, LeaseId, Revision};
use tokio::sync::watch;

use crate::consensus::lease_wait::LeaseWait;
use crate::consensus::snapshot::SnapshotData;
use crate::consensus::types::{
    Consensus, LogId, Membership, Reply, SnapshotMeta, StoredMembership, log_id, log_id_term,
    membership_from_wire, membership_to_wire,
};
use crate::group::recent_events::{self, Event, Feed};
use crate::machine::CorruptMeta;
use crate::machine::leases::Lease;
use crate::machine::{Machine, Store, heir_meta};

/// Entries applied to memory and answered together.
const APPLY_BATCH_ENTRIES_MAX: usize = 512;
/// So many entries are applied twice after a start: [`Bug::ApplyTwice`].
const FAULTY_ENTRIES: usize = 30;
/// So far beyond what it knows a replica says to be complete: [`Bug::ClosedTooFar`].
const FAULTY_PROMISE_MICROSECONDS: u64 = 500_000;
/// Rows of one page of the walk that counts a range's bytes.
const COUNT_PAGE_ROWS: usize = 1_000;
/// Rows of one page of a scan by the machine, and the bytes that end it.
const SCAN_PAGE_ROWS: usize = 1_000;
const SCAN_PAGE_BYTES: usize = 4 << 20;
/// Name of the membership record in the range's metadata.
const META_MEMBERSHIP: &[u8] = b"M";

type Snapshot = openraft::type_config::alias::SnapshotOf<Consensus, SnapshotData>;

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedAt {
    /// Term of the last applied entry.
    pub term: u64,
    /// Index of the last applied entry.
    pub index: u64,
    /// Its revision, or that of the last command before it.
    pub revision: Revision,
    /// Nothing is written any more at or below it.
    pub closed: Revision,
    /// Transactions over several ranges may write here what they have decided elsewhere.
    pub may_write: bool,
    /// Versions superseded at or below it are collected.
    pub floor: Revision,
    /// Of the last command that could change a key.
    pub last_change: Revision,
    /// No entry after this index has changed a key. Replicas may differ in how close the bound is.
    pub changed_index: u64,
    /// Puts must have been held against unique indexes under it; 0: they need not.
    pub guard: u64,
    /// The log has ended the range: others have its keys.
    pub has_ended: bool,
}

/// Told of keys that an entry changed, after they are visible. The meta range uses it.
pub type ChangeHook = Arc<dyn Fn(&RangeTable) + Send + Sync>;

/// Told that a range has ended, and that its heirs are on disk here.
pub(crate) type EndHook = Box<dyn Fn() + Send + Sync>;

/// The record that says who holds an heir. Whoever formed the range would have written it as entry 0.
pub(crate) fn members_record(members: Membership) -> (Bytes, Bytes) {
    let members = StoredMembership::new(Some(log_id(0, 0)), members);
    let record = membership_to_wire(&members).encode_to_vec().into();
    (Bytes::from_static(META_MEMBERSHIP), record)
}

/// What apply shares with the group: readable while entries are applied.
#[derive(Clone)]
pub struct Shared {
    pub(crate) table: RangeTable,
    pub(crate) machine: Arc<DiskMutex<Machine>>,
    pub(crate) applied: watch::Sender<AppliedAt>,
    pub(crate) feed: Feed,
    pub(crate) hook: Option<ChangeHook>,
}

/// The state machine that openraft drives.
pub struct RangeMachine {
    shared: Shared,
    membership: StoredMembership,
    applied: Option<LogId>,
    /// Taken once the range has ended.
    on_end: Option<EndHook>,
    /// None: it is no replica that serves.
    pub(crate) lease_wait: Option<LeaseWait>,
    /// For planted bugs: the node's clock.
    clock: Option<Arc<NodeClock>>,
    /// For planted bugs: entries applied since this start.
    since_start: usize,
}

impl RangeMachine {
    /// Restores the state machine from what the engine has of the range.
    pub fn open(table: RangeTable, hook: Option<ChangeHook>) -> Result<RangeMachine, io::Error> {
        let mut machine = RangeMachine {
            shared: Shared {
                table,
                machine: Arc::default(),
                applied: watch::Sender::default(),
                feed: Feed::default(),
                hook,
            },
            membership: StoredMembership::default(),
            applied: None,
            on_end: None,
            lease_wait: None,
            clock: None,
            since_start: 0,
        };
        machine.reload()?;
        Ok(machine)
    }

    /// Counts what followers find in memory with the node's other ranges.
    pub(crate) fn share_room(&mut self, room: &recent_events::Room) {
        self.shared.feed.share(room);
    }

    /// Whom to tell that the range has ended.
    pub(crate) fn tell_end(&mut self, hook: EndHook) {
        self.on_end = Some(hook);
    }

    /// Where the log has ended the range, gives its keys to its heirs, on disk. Each replica that
    /// comes to this entry makes the same of it, and does it again after a crash in between.
    pub(crate) async fn begin_heirs(&mut self) -> Result<(), io::Error> {
        let has_ended = self.shared.applied.borrow().has_ended;
        let (true, Some(applied)) = (has_ended && self.on_end.is_some(), self.applied) else {
            return Ok(());
        };
        let end = self.shared.machine.lock().ended().cloned();
        let table = self.shared.table.clone();
        let end = end.unwrap_or_default();
        if !end.joined.is_empty() {
            self.freeze();
            let flushed = table.flushed(position(&applied)).await;
            flushed.map_err(io::Error::other)?;
            // The heir begins once the other range has ended here too: whoever is told sees to it.
            table.wait_for_neighbour();
            if let Some(tell) = self.on_end.take() {
                tell();
            }
            return Ok(());
        }
        table.freeze_to_end(self.changed_meta());
        let stored = table.meta_scan(b"").map_err(io::Error::other)?;
        // They are the range's own.
        let members = members_record(self.membership.membership().clone());
        let heirs = end.heirs.into_iter().map(|heir| {
            let mut meta = heir_meta(&stored, &heir)?;
            meta.push(members.clone());
            Ok(Heir {
                range: heir.range,
                interval: (heir.start, heir.end),
                meta,
            })
        });
        let heirs: Result<Vec<Heir>, CorruptMeta> = heirs.collect();
        let ended = table.end(heirs.map_err(io::Error::other)?).await;
        ended.map_err(io::Error::other)?;
        if let Some(tell) = self.on_end.take() {
            tell();
        }
        Ok(())
    }

    /// For planted bugs alone: what is right here follows from the log, not from a clock.
    pub(crate) fn know_clock(&mut self, clock: &Arc<NodeClock>) {
        self.clock = Some(clock.clone());
    }

    /// What a faulty replica makes of a command.
    fn broken(&self, machine: &Machine, command: &mut Command) {
        if let (true, Some(command::Operation::Expire(expire)), Some(clock)) = (
            is_planted(Bug::ExpireByOwnClock),
            &mut command.operation,
            &self.clock,
        ) {
            expire.items.retain(|item| item.at <= clock.own().0);
        }
        if let (true, Some(command::Operation::LeaseRenew(renew)), Some(clock)) = (
            is_planted(Bug::RenewByOwnClock),
            &mut command.operation,
            &self.clock,
        ) {
            let now = clock.own().0;
            let is_over = |lease: &Lease| lease.renewed.0 + lease.ttl <= now;
            renew
                .ids
                .retain(|id| !machine.leases().get(LeaseId(*id)).is_some_and(is_over));
        }
    }

    /// What the group may look at.
    pub fn shared(&self) -> Shared {
        self.shared.clone()
    }

    fn reload(&mut self) -> Result<(), io::Error> {
        let table = &self.shared.table;
        let stored = table.meta_scan(b"").map_err(io::Error::other)?;
        let membership = stored
            .iter()
            .find(|(name, _)| name.as_ref() == META_MEMBERSHIP);
        self.membership = match membership {
            Some((_, value)) => {
                let wire = wire::Membership::decode(value.clone()).map_err(io::Error::other)?;
                membership_from_wire(&wire)
            }
            None => StoredMembership::default(),
        };
        let machine = Machine::restore(stored).map_err(io::Error::other)?;
        self.applied = table.durable().map(|p| log_id(p.term, p.index));
        table.set_history(machine.options().history > 0);
        let (closed, complete) = (machine.closed(), machine.complete());
        let mut shared = self.shared.machine.lock();
        *shared = machine;
        if !is_planted(Bug::FeedOverSnapshot) {
            self.shared.feed.restart(closed, complete);
        }
        drop(shared);
        self.publish();
        if let Some(hook) = &self.shared.hook {
            hook(&self.shared.table);
        }
        Ok(())
    }

    fn publish(&self) {
        self.publish_with(None);
    }

    /// `changed_index`: as in [`AppliedAt`]; `None`: the last applied entry may have changed a key.
    fn publish_with(&self, changed_index: Option<u64>) {
        let machine = self.shared.machine.lock();
        let (term, index) = self
            .applied
            .as_ref()
            .map_or((0, 0), |id| (log_id_term(id), id.index));
        let at = AppliedAt {
            term,
            index,
            revision: machine.last_revision(),
            closed: if is_planted(Bug::ClosedTooFar) {
                Revision(machine.complete().0 + FAULTY_PROMISE_MICROSECONDS)
            } else {
                machine.complete()
            },
            may_write: machine.transactions().writers().next().is_some(),
            floor: machine.floor(),
            last_change: machine.last_change(),
            changed_index: changed_index.unwrap_or(index),
            guard: machine.guard(),
            has_ended: machine.ended().is_some(),
        };
        drop(machine);
        self.shared.applied.send_replace(at);
    }

    /// Applies a run of entries once no former leader serves reads without them.
    async fn apply_in_time(
        &mut self,
        batch: &mut Vec<EntryResponder<Consensus>>,
    ) -> Result<(), io::Error> {
        let lease = self.shared.machine.lock().read_lease();
        if let Some(left) = self
            .lease_wait
            .as_mut()
            .and_then(|wait| wait.before(lease, batch))
        {
            tokio::time::sleep(left).await;
        }
        self.apply_batch(batch)?;
        self.make_room().await
    }

    /// Applies a run of entries, makes them visible, then answers who waits.
    pub(crate) fn apply_batch(
        &mut self,
        batch: &mut Vec<EntryResponder<Consensus>>,
    ) -> Result<(), io::Error> {
        let mut answers: Vec<(ApplyResponder<Consensus>, Reply)> = Vec::with_capacity(batch.len());
        let is_restarted = self.since_start < FAULTY_ENTRIES && self.applied.is_some();
        let twice = is_planted(Bug::ApplyTwice) && is_restarted;
        self.since_start = self.since_start.saturating_add(batch.len());
        let mut machine = self.shared.machine.lock();
        let feed = &self.shared.feed;
        let mut store = Staged::new(&self.shared.table, feed.is_on());
        for (entry, responder) in batch.drain(..) {
            let mut reply = Reply::default();
            store.term = log_id_term(&entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
                EntryPayload::Normal(bytes) => {
                    let mut command = bytes.decode().map_err(io::Error::other)?;
                    self.broken(&machine, &mut command);
                    if twice {
                        let unnamed = Command {
                            client: 0,
                            ..command.clone()
                        };
                        machine
                            .apply(unnamed, &mut store)
                            .map_err(io::Error::other)?;
                    }
                    let applied = machine
                        .apply(command, &mut store)
                        .map_err(io::Error::other)?;
                    reply.applied = Some(Box::new(applied));
                }
            }
            self.applied = Some(entry.log_id);
            let done = store.entry_done(position(&entry.log_id));
            done.map_err(io::Error::other)?;
            if let Some(responder) = responder {
                answers.push((responder, reply));
            }
        }
        store.publish();
        let changed = store.changed;
        if let Some(events) = store.events {
            feed.push(events, machine.complete());
        }
        drop(machine);
        let changed_index = self.shared.applied.borrow().changed_index;
        self.publish_with((!changed).then_some(changed_index));
        for (responder, reply) in answers {
            responder.send(reply);
        }
        if let (true, Some(hook)) = (changed, &self.shared.hook) {
            hook(&self.shared.table);
        }
        Ok(())
    }

    /// Seals the table in memory with the metadata as of the same entry, for the flusher.
    pub(crate) fn freeze(&mut self) {
        if self.applied.is_some() {
            self.shared.table.freeze(self.changed_meta());
        }
    }

    /// The metadata that has changed since the last call, and the members.
    fn changed_meta(&self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut records = self.shared.machine.lock().take_meta();
        let membership = membership_to_wire(&self.membership).encode_to_vec();
        records.push((Bytes::from_static(META_MEMBERSHIP), Some(membership.into())));
        records
    }

    /// Waits for the disk where memory is full: a follower that is slower than its leader, and a
    /// start that replays its log, have nobody to refuse.
    pub(crate) async fn make_room(&mut self) -> Result<(), io::Error> {
        if let Some(applied) = self.applied.filter(|_| self.shared.table.must_wait()) {
            self.freeze();
            let flushed = self.shared.table.flushed(position(&applied)).await;
            flushed.map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn meta_at(&self, position: Option<Position>) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: position.map(|p| log_id(p.term, p.index)),
            last_membership: self.membership.clone(),
        }
    }
}

fn position(id: &LogId) -> Position {
    Position {
        term: log_id_term(id),
        index: id.index,
    }
}

/// Changes of a batch on their way into the table. Reads of the machine see them; other readers
/// see whole entries only.
struct Staged<'a> {
    table: &'a RangeTable,
    done: Vec<Change>,
    own: Vec<Change>,
    author: Author,
    term: u64,
    position: Option<Position>,
    changed: bool,
    /// What followers are told; none: nobody follows.
    events: Option<Vec<Event>>,
}

impl<'a> Staged<'a> {
    fn new(table: &'a RangeTable, is_followed: bool) -> Staged<'a> {
        Staged {
            table,
            done: Vec::new(),
            own: Vec::new(),
            author: Author::NONE,
            term: 0,
            position: None,
            changed: false,
            events: is_followed.then(Vec::new),
        }
    }

    fn entry_done(&mut self, position: Position) -> Result<(), EngineError> {
        self.changed |= !self.own.is_empty();
        self.tell()?;
        self.done.append(&mut self.own);
        self.position = Some(position);
        Ok(())
    }

    /// Takes note of what the entry did, for those who follow the range.
    fn tell(&mut self) -> Result<(), EngineError> {
        let Some(mut events) = self.events.take() else {
            return Ok(());
        };
        let changes = self.own.iter().map(event_of).collect::<Vec<_>>();
        let existed = |key: &Bytes| {
            // As of before this entry: its own changes are not visible yet.
            self.publish();
            Ok::<_, EngineError>(self.table.get(key)?.is_some())
        };
        recent_events::of_entry(changes, existed, &mut events)?;
        self.events = Some(events);
        Ok(())
    }

    /// Makes all entries that are done visible.
    fn publish(&mut self) {
        if let Some(position) = self.position.take() {
            self.table.apply(position, std::mem::take(&mut self.done));
        }
    }
}

fn event_of(change: &Change) -> Event {
    match change {
        Change::Put {
            key,
            version,
            author,
        } => Event {
            author: *author,
            key: key.clone(),
            revision: Revision(version.revision),
            version: Some(version.clone()),
        },
        Change::Delete {
            key,
            revision,
            author,
        } => Event {
            author: *author,
            key: key.clone(),
            revision: Revision(*revision),
            version: None,
        },
    }
}

impl Staged<'_> {
    fn page(
        &self,
        start: Bytes,
        end: &Bytes,
        rows_max: usize,
        keys_only: bool,
    ) -> Result<ScanPage, EngineError> {
        self.table.scan(&ScanRequest {
            start,
            end: end.clone(),
            reverse: false,
            at: None,
            rows_max,
            bytes_max: usize::MAX,
            keys_only,
        })
    }
}

impl Store for Staged<'_> {
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        for change in self.own.iter().rev() {
            match change {
                Change::Put {
                    key: k, version, ..
                } if k == key => return Ok(Some(version.clone())),
                Change::Delete { key: k, .. } if k == key => return Ok(None),
                Change::Put { .. } | Change::Delete { .. } => {}
            }
        }
        self.publish();
        self.table.get(key)
    }

    fn keys(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        limit: usize,
    ) -> Result<Vec<Bytes>, EngineError> {
        self.publish();
        let mut keys = Vec::new();
        let mut next = Some(start.clone());
        // A page may be short for reasons of its own; the answer must not be, since all replicas
        // have to see the same keys.
        while let Some(start) = next.filter(|_| keys.len() < limit) {
            let page = self.page(start, end, limit - keys.len(), true)?;
            keys.extend(page.rows.into_iter().map(|(key, _)| key));
            next = page.resume;
        }
        Ok(keys)
    }

    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        at: Option<Revision>,
        see: &mut dyn FnMut(Bytes, Version),
    ) -> Result<(), EngineError> {
        self.publish();
        let mut next = Some(start.clone());
        while let Some(start) = next {
            let page = self.table.scan(&ScanRequest {
                start,
                end: end.clone(),
                reverse: false,
                at: at.map(|at| at.0),
                rows_max: SCAN_PAGE_ROWS,
                bytes_max: SCAN_PAGE_BYTES,
                keys_only: false,
            })?;
            page.rows
                .into_iter()
                .for_each(|(key, version)| see(key, version));
            next = page.resume;
        }
        Ok(())
    }

    fn stored_bytes(&mut self) -> Result<u64, EngineError> {
        self.publish();
        let (start, end) = self.table.interval();
        let mut bytes = 0;
        let mut next = Some(start);
        while let Some(start) = next {
            let page = self.page(start, &end, COUNT_PAGE_ROWS, false)?;
            let size = |(key, version): &(Bytes, Version)| (key.len() + version.value.len()) as u64;
            bytes += page.rows.iter().map(size).sum::<u64>();
            next = page.resume;
        }
        Ok(bytes)
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn set_author(&mut self, author: Author) {
        self.author = author;
    }

    fn put(&mut self, key: Bytes, version: Version) {
        self.own.push(Change::Put {
            key,
            version,
            author: self.author,
        });
    }

    fn delete(&mut self, key: Bytes, revision: Revision) {
        self.own.push(Change::Delete {
            key,
            author: self.author,
            revision: revision.0,
        });
    }

    fn collect_below(&mut self, floor: Revision) {
        self.table.set_floor(floor.0);
    }

    fn keep_history(&mut self, keep: bool) {
        self.table.set_history(keep);
    }
}

impl RaftStateMachine<Consensus> for RangeMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Consensus>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Vec::with_capacity(64);
        while let Some(item) = entries.try_next().await? {
            batch.push(item);
            if batch.len() >= APPLY_BATCH_ENTRIES_MAX {
                self.apply_in_time(&mut batch).await?;
            }
        }
        if !batch.is_empty() {
            self.apply_in_time(&mut batch).await?;
        }
        if self.shared.table.wants_flush() {
            self.freeze();
        }
        self.begin_heirs().await
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        if !is_planted(Bug::PurgeBeforeFlush) {
            self.freeze();
        }
        let meta = self.meta_at(self.applied.as_ref().map(position));
        Builder {
            table: self.shared.table.clone(),
            meta,
            unflushed: is_planted(Bug::PurgeBeforeFlush),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let imported = self.shared.table.import_apart(|table| match snapshot {
            SnapshotData::Incoming(spool) => table.import(spool.chunks()),
            SnapshotData::Outgoing(outgoing) => table.import(outgoing.chunks()),
            SnapshotData::Ended => Err(EngineError::Ended { range: table.id() }),
        });
        imported.await.map_err(io::Error::other)?;
        self.reload()?;
        if is_planted(Bug::SnapshotWithoutClock) {
            self.shared.machine.lock().forget_causal();
        }
        if is_planted(Bug::SnapshotWithoutLast) {
            self.applied = meta.last_log_id;
            self.publish();
        }
        if self.applied != meta.last_log_id {
            return Err(io::Error::other(format!(
                "the snapshot covers {:?}, not {:?}",
                self.applied, meta.last_log_id
            )));
        }
        self.begin_heirs().await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let Some(applied) = self.applied else {
            return Ok(None);
        };
        let table = self.shared.table.clone();
        if !is_planted(Bug::SnapshotWithoutLast) {
            self.freeze();
            let flushed = table.flushed(position(&applied)).await;
            flushed.map_err(io::Error::other)?;
        }
        let snapshot = SnapshotData::of(&table, position(&applied)).map_err(io::Error::other)?;
        let meta = self.meta_at(Some(position(&applied)));
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Waits until the engine covers a position: all that a log purge needs to be safe.
pub struct Builder {
    table: RangeTable,
    meta: SnapshotMeta,
    /// For a negative control: it does not wait.
    unflushed: bool,
}

impl RaftSnapshotBuilder<Consensus> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let covered = self.meta.last_log_id.as_ref().map(position);
        // An empty range has nothing to wait for.
        if let Some(covered) = covered.filter(|_| !self.unflushed) {
            let flushed = self.table.flushed(covered).await;
            flushed.map_err(io::Error::other)?;
        }
        let covered = covered.unwrap_or_default();
        let snapshot = SnapshotData::of(&self.table, covered).map_err(io::Error::other)?;
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use quorate_storage::disk::SimDisk;
    use quorate_storage::engine::{Engine, EngineOptions};

    use super::*;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// The engine ends a page after so many keys that are gone; a step of a deletion by prefix
    /// that took the page for the whole would remove other keys on other replicas.
    #[test]
    fn a_step_sees_all_its_keys_behind_any_number_of_deleted_ones() {
        const GONE: u32 = 10_000;
        let options = EngineOptions::default();
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        let put = |number| Change::Put {
            key: key(number),
            version: Version {
                revision: 1,
                expiry: None,
                value: Bytes::new(),
                causal: None,
            },
            author: Author::NONE,
        };
        let delete = |number| Change::Delete {
            key: key(number),
            revision: 2,
            author: Author::NONE,
        };
        let at = |index| Position { term: 1, index };
        table.apply(at(1), (0..GONE + 3).map(put).collect());
        table.apply(at(2), (0..GONE).map(delete).collect());
        let keys = Staged::new(&table, false).keys(&Bytes::new(), &Bytes::new(), 100);
        let wanted: Vec<Bytes> = (GONE..GONE + 3).map(key).collect();
        assert_eq!(keys.unwrap(), wanted);
    }
}
