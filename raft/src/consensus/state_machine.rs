//! openraft's state machine for one range: the pure [`crate::machine`] on top of the range's engine table.
//! Entries are applied to memory in batches, and responses do not wait for a flush.

use std::io;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use prost::Message;
use quorate_cluster::node_clock::NodeClock;
use quorate_proto::internal as wire;
use quorate_proto::internal::{Command, command};
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::{EngineError, Position, RangeTable, Successor};
use quorate_types::batches::Batch;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{LeaseId, RangeId, Revision, invariant, probe};
use tokio::sync::watch;

use crate::consensus::key_counts::SharedKeyCounts;
use crate::consensus::lease_wait::LeaseWait;
use crate::consensus::log_store::{Chunks, LogStore};
use crate::consensus::overlay_link::OverlayLink;
use crate::consensus::recent_events::{self, EventFeed};
use crate::consensus::snapshot::SnapshotData;
use crate::consensus::staged::StagedStore;
use crate::consensus::types::{
    CommandBytes, Consensus, LogId, Membership, Reply, SnapshotMeta, StoredMembership, log_id,
    log_id_term, membership_from_wire, membership_to_wire,
};
use crate::machine::CorruptMeta;
use crate::machine::leases::Lease;
use crate::machine::{Machine, Results, successor_meta};

/// Maximum entries per apply batch, and the size at which it is full.
const APPLY_BATCH_ENTRIES_MAX: usize = 512;
const APPLY_BATCH_BYTES_MAX: usize = 4 << 20;
/// At this memory usage, a node stops applying entries that no client waits for. The rest is reserved for the
/// ranges that it leads, whose writes would otherwise be rejected while other leaders fill its memory. Leaders
/// that need such a follower admit about a quarter of the flush rate.
pub(crate) const FOLLOWER_MEMORY_PERCENT_MAX: usize = 88;
/// Number of entries that [`Bug::ApplyTwice`] applies twice after a restart.
const FAULTY_ENTRIES: usize = 30;
/// How far [`Bug::ClosedTooFar`] advances the closed timestamp beyond its true value.
const FAULTY_CLOSED_LEAD_MICROSECONDS: u64 = 500_000;
/// Name of the membership record in the range's metadata.
const META_MEMBERSHIP: &[u8] = b"M";

type Snapshot = openraft::type_config::alias::SnapshotOf<Consensus, SnapshotData>;

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AppliedState {
    /// Term of the last applied entry.
    pub term: u64,
    /// Index of the last applied entry.
    pub index: u64,
    /// Revision of the last applied command.
    pub revision: Revision,
    /// The closed timestamp: no further write will have a revision at or below it.
    pub closed: Revision,
    /// Whether a prepared cross-range transaction may still write here.
    pub may_write: bool,
    /// When the leader will be late in removing or hiding a value.
    pub overdue_at: Option<quorate_types::Timestamp>,
    /// The MVCC garbage collection floor: versions superseded at or below it are collected.
    pub floor: Revision,
    /// Revision of the last command that could have changed a key.
    pub last_change: Revision,
    /// No entry after this index has changed a key. Replicas may differ in how close the bound is.
    pub changed_index: u64,
    /// The number of entries since this replica was opened that only advanced the closed timestamp.
    pub closing_entries: u64,
    /// The guard under which puts must have been checked against unique indexes, or 0 if no check is
    /// required.
    pub guard: u64,
    /// Whether a split or merge has ended the range, so that its keys belong to successor ranges.
    pub has_ended: bool,
}

/// Called once changes to keys are visible. Used by the meta range.
pub type ChangeHook = Arc<dyn Fn(&RangeTable) + Send + Sync>;

/// Called when a range has ended: after a split, once its successors are on disk locally.
pub(crate) type EndHook = Box<dyn Fn() + Send + Sync>;

/// The membership record of a successor range, equivalent to a membership entry at index 0.
pub(crate) fn members_record(members: Membership) -> (Bytes, Bytes) {
    let members = StoredMembership::new(Some(log_id(0, 0)), members);
    let record = membership_to_wire(&members).encode_to_vec().into();
    (Bytes::from_static(META_MEMBERSHIP), record)
}

/// State that the apply task shares with the group. It is readable while entries are applied.
#[derive(Clone)]
pub struct SharedState {
    pub(crate) table: RangeTable,
    pub(crate) machine: Arc<DiskMutex<Machine>>,
    /// Locked after `machine`.
    pub(crate) key_counts: Arc<SharedKeyCounts>,
    pub(crate) applied: watch::Sender<AppliedState>,
    pub(crate) feed: EventFeed,
    pub(crate) hook: Option<ChangeHook>,
    pub(crate) overlay: Arc<OverlayLink>,
}

/// The state machine that openraft drives.
pub struct RangeMachine {
    shared: SharedState,
    membership: StoredMembership,
    applied: Option<LogId>,
    /// As in [`AppliedState`].
    closing_entries: u64,
    /// See [`RangeMachine::begin_startup`].
    startup: Weak<SnapshotMeta>,
    /// Taken once the range has ended.
    on_end: Option<EndHook>,
    /// `None` if the replica does not serve requests.
    pub(crate) lease_wait: Option<LeaseWait>,
    /// Has the commands that are [`CommandBytes::DEFERRED`].
    pub(crate) log: Option<LogStore>,
    /// The node's clock, which observes the applied revisions.
    clock: Option<Arc<NodeClock>>,
    /// For planted bugs: entries applied since this start.
    applied_since_start: usize,
}

impl RangeMachine {
    /// Restores the state machine from the range's table.
    pub fn open(table: RangeTable, hook: Option<ChangeHook>) -> Result<RangeMachine, io::Error> {
        let mut machine = RangeMachine {
            shared: SharedState {
                table,
                machine: Arc::default(),
                key_counts: Arc::default(),
                applied: watch::Sender::default(),
                feed: EventFeed::default(),
                hook,
                overlay: Arc::default(),
            },
            membership: StoredMembership::default(),
            applied: None,
            closing_entries: 0,
            startup: Weak::new(),
            on_end: None,
            lease_wait: None,
            log: None,
            clock: None,
            applied_since_start: 0,
        };
        machine.reload()?;
        Ok(machine)
    }

    /// Returns a guard to hold while openraft starts. It then asks for snapshots, but uses only their position, so
    /// the durable one will do if the disk has no space to flush the replayed entries.
    pub(crate) fn begin_startup(&mut self) -> Arc<SnapshotMeta> {
        let durable = Arc::new(self.meta_at(self.shared.table.durable()));
        self.startup = Arc::downgrade(&durable);
        durable
    }

    /// Makes the range's recent events count against the node-wide memory budget.
    pub(crate) fn share_event_budget(&mut self, budget: &recent_events::EventBudget) {
        self.shared.feed.set_budget(budget);
    }

    /// Connects the range to the node's eventual store.
    pub(crate) fn set_overlay_link(&mut self, link: &Arc<OverlayLink>) {
        self.shared.overlay = link.clone();
    }

    /// Sets the hook to call when the range has ended.
    pub(crate) fn set_end_hook(&mut self, hook: EndHook) {
        self.on_end = Some(hook);
    }

    /// If the range has ended, durably transfers its keys to its successors. Every replica derives the same
    /// result from the entry, and repeats the transfer if a crash interrupts it.
    pub(crate) async fn create_successors(&mut self) -> Result<(), io::Error> {
        let has_ended = self.shared.applied.borrow().has_ended;
        let (true, Some(applied)) = (has_ended && self.on_end.is_some(), self.applied) else {
            return Ok(());
        };
        let end = self.shared.machine.lock().ended().cloned();
        let table = self.shared.table.clone();
        let end = end.unwrap_or_default();
        if !end.joined.is_empty() {
            self.freeze();
            table.flush_urgently().await.map_err(io::Error::other)?;
            let flushed = table.flushed(position(&applied)).await;
            flushed.map_err(io::Error::other)?;
            // The merged range starts once the other range has also ended on this node. The hook handles
            // that.
            table.prepare_merge();
            if let Some(hook) = self.on_end.take() {
                hook();
            }
            return Ok(());
        }
        table.freeze_for_split(self.changed_meta());
        let stored = table.meta_scan(b"").map_err(io::Error::other)?;
        // Successors inherit the range's membership.
        let members = members_record(self.membership.membership().clone());
        let successors = end.heirs.into_iter().map(|successor| {
            let mut meta = successor_meta(&stored, &successor)?;
            meta.push(members.clone());
            Ok(Successor {
                range: successor.range,
                interval: (successor.start, successor.end),
                meta,
            })
        });
        let successors: Result<Vec<Successor>, CorruptMeta> = successors.collect();
        let ended = table.end(successors.map_err(io::Error::other)?).await;
        ended.map_err(io::Error::other)?;
        if let Some(hook) = self.on_end.take() {
            hook();
        }
        Ok(())
    }

    /// Reports revisions to the clock from now on. Only planted bugs read it: apply depends on the log alone.
    pub(crate) fn set_clock(&mut self, clock: &Arc<NodeClock>) {
        clock.observe_revision(self.shared.machine.lock().closed().into());
        self.clock = Some(clock.clone());
    }

    /// Applies planted bugs to a command.
    fn apply_planted_bugs(&self, machine: &Machine, command: &mut Command) {
        if let (true, Some(command::Operation::Expire(expire)), Some(clock)) =
            (is_planted(Bug::ExpireByOwnClock), &mut command.operation, &self.clock)
        {
            expire.items.retain(|item| item.at <= clock.local_now().0);
        }
        if let (true, Some(command::Operation::LeaseRenew(renew)), Some(clock)) =
            (is_planted(Bug::RenewByOwnClock), &mut command.operation, &self.clock)
        {
            let now = clock.local_now().0;
            let is_expired = |lease: &Lease| lease.renewed.0 + lease.ttl <= now;
            renew.ids.retain(|id| !machine.leases().get(LeaseId(*id)).is_some_and(is_expired));
        }
    }

    /// Returns the state shared with the group.
    pub fn shared(&self) -> SharedState {
        self.shared.clone()
    }

    fn reload(&mut self) -> Result<(), io::Error> {
        let table = &self.shared.table;
        let stored = table.meta_scan(b"").map_err(io::Error::other)?;
        let membership = stored.iter().find(|(name, _)| name.as_ref() == META_MEMBERSHIP);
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
        let (closed, complete) = (machine.closed(), machine.complete_revision());
        let mut shared = self.shared.machine.lock();
        *shared = machine;
        *self.shared.key_counts.lock() = None;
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

    /// `changed_index`: as in [`AppliedState`]; `None`: the last applied entry may have changed a key.
    fn publish_with(&self, changed_index: Option<u64>) {
        let machine = self.shared.machine.lock();
        if let Some(clock) = &self.clock {
            clock.observe_revision(machine.closed().into());
        }
        let (term, index) = self.applied.as_ref().map_or((0, 0), |id| (log_id_term(id), id.index));
        let at = AppliedState {
            term,
            index,
            revision: machine.last_revision(),
            closed: if is_planted(Bug::ClosedTooFar) {
                Revision(machine.complete_revision().0 + FAULTY_CLOSED_LEAD_MICROSECONDS)
            } else {
                machine.complete_revision()
            },
            may_write: machine.transactions().writers().next().is_some(),
            overdue_at: machine.overdue_at(),
            floor: machine.floor(),
            last_change: machine.last_change(),
            changed_index: changed_index.unwrap_or(index),
            closing_entries: self.closing_entries,
            guard: machine.guard(),
            has_ended: machine.ended().is_some(),
        };
        drop(machine);
        self.shared.applied.send_replace(at);
    }

    /// Applies entries after any former leader's read lease has expired.
    async fn apply_after_lease_wait(
        &mut self,
        batch: &mut Vec<EntryResponder<Consensus>>,
    ) -> Result<(), io::Error> {
        let lease = self.shared.machine.lock().read_lease();
        if let Some(remaining) =
            self.lease_wait.as_mut().and_then(|wait| wait.delay_before(lease, batch))
        {
            probe!("raft: read lease of an earlier leader awaited");
            tokio::time::sleep(remaining).await;
        }
        self.apply_all(batch).await
    }

    /// Applies entries in batches, waiting for a flush whenever memory is full.
    pub(crate) async fn apply_all(
        &mut self,
        entries: &mut Vec<EntryResponder<Consensus>>,
    ) -> Result<(), io::Error> {
        loop {
            let has_proposer = entries.iter().any(|(_, responder)| responder.is_some());
            // The node routes all requests by its own copy of the catalog.
            let percent_max = if has_proposer || self.shared.table.id() == RangeId::META.0 {
                100
            } else {
                FOLLOWER_MEMORY_PERCENT_MAX
            };
            // Wait first: otherwise every range could exceed the limit by one batch.
            self.flush_if_full(percent_max).await?;
            self.apply_batch(entries)?;
            if entries.is_empty() {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
    }

    /// Applies entries, makes their changes visible, then responds to the proposers. Once they have read and
    /// written as much as fills a flush, the rest stay in `batch`, so that results and changes leave memory first.
    pub(crate) fn apply_batch(
        &mut self,
        batch: &mut Vec<EntryResponder<Consensus>>,
    ) -> Result<(), io::Error> {
        let mut responses: Vec<(ApplyResponder<Consensus>, Reply)> =
            Vec::with_capacity(batch.len());
        let is_restarted = self.applied_since_start < FAULTY_ENTRIES && self.applied.is_some();
        let twice = is_planted(Bug::ApplyTwice) && is_restarted;
        self.applied_since_start = self.applied_since_start.saturating_add(batch.len());
        let mut machine = self.shared.machine.lock();
        let complete_before = machine.complete_revision();
        let deadline_before = machine.deadlines().last_revision();
        let feed = &self.shared.feed;
        let mut key_counts = self.shared.key_counts.lock();
        let mut store = StagedStore::new(&self.shared.table, feed.is_active());
        store.key_counts = key_counts.as_deref_mut();
        let mut entries = std::mem::take(batch).into_iter();
        while store.io_bytes < self.shared.table.flush_threshold_bytes()
            && let Some((entry, responder)) = entries.next()
        {
            let mut reply = Reply::default();
            store.term = log_id_term(&entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
                EntryPayload::Normal(bytes) => {
                    store.entry_bytes = bytes.len();
                    let mut command = bytes.decode().map_err(io::Error::other)?;
                    self.apply_planted_bugs(&machine, &mut command);
                    if matches!(command.operation, Some(command::Operation::Ceiling(_))) {
                        self.closing_entries += 1;
                    }
                    if twice {
                        let without_request_id = Command { client: 0, ..command.clone() };
                        machine.apply(without_request_id, &mut store).map_err(io::Error::other)?;
                    }
                    let results = responder.as_ref().map_or(Results::Unwanted, |_| Results::Wanted);
                    let applied = machine
                        .apply_for(results, command, &mut store)
                        .map_err(io::Error::other)?;
                    reply.applied = Some(Box::new(applied));
                }
            }
            self.applied = Some(entry.log_id);
            let done = store.finish_entry(position(&entry.log_id));
            done.map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responses.push((responder, reply));
            }
        }
        batch.extend(entries);
        invariant!(
            machine.complete_revision() >= complete_before,
            "a closed timestamp stays closed"
        );
        self.shared.overlay.add_attempts(std::mem::take(&mut store.attempts));
        store.publish();
        let changed = store.changed || machine.deadlines().last_revision() != deadline_before;
        if let Some(events) = store.events {
            feed.push(events, machine.complete_revision());
        }
        drop(key_counts);
        drop(machine);
        let changed_index = self.shared.applied.borrow().changed_index;
        self.publish_with((!changed).then_some(changed_index));
        for (responder, reply) in responses {
            responder.send(reply);
        }
        if let (true, Some(hook)) = (changed, &self.shared.hook) {
            hook(&self.shared.table);
        }
        Ok(())
    }

    /// Freezes the memtable for flushing, together with the metadata as of the same entry.
    pub(crate) fn freeze(&mut self) {
        if self.applied.is_some() {
            self.shared.table.freeze(self.changed_meta());
        }
    }

    /// The metadata that has changed since the last call, plus the membership.
    fn changed_meta(&self) -> Vec<(Bytes, Option<Bytes>)> {
        let mut records = self.shared.machine.lock().take_meta();
        let membership = membership_to_wire(&self.membership).encode_to_vec();
        records.push((Bytes::from_static(META_MEMBERSHIP), Some(membership.into())));
        records
    }

    /// Waits for a flush if `percent_max` of the memory is used. A slow follower, or a node replaying its log at
    /// startup, cannot apply backpressure by rejecting clients.
    async fn flush_if_full(&mut self, percent_max: usize) -> Result<(), io::Error> {
        if let Some(applied) = self.applied.filter(|_| self.shared.table.must_wait(percent_max)) {
            self.freeze();
            let table = &self.shared.table;
            let waited = table.wait_for_memory(position(&applied), percent_max).await;
            waited.map_err(io::Error::other)?;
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
    Position { term: log_id_term(id), index: id.index }
}

impl RaftStateMachine<Consensus> for RangeMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = FlushingSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<Consensus>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut batch, mut bytes, mut stored) = (Vec::new(), 0, None::<Chunks>);
        while let Some(mut item) = entries.try_next().await? {
            if matches!(&item.0.payload, EntryPayload::Normal(it) if *it == CommandBytes::DEFERRED)
            {
                let id = item.0.log_id;
                let end = id.index + 1 + entries.size_hint().0 as u64;
                stored = stored.or_else(|| Some(self.log.as_ref()?.chunks(id.index, end)));
                let found = stored
                    .iter_mut()
                    .flatten()
                    .find(|it| it.as_ref().map_or(true, |it| it.log_id == id));
                item.0 = found
                    .ok_or_else(|| io::Error::other("a committed entry has left the log"))??;
            }
            if let EntryPayload::Normal(command) = &item.0.payload {
                bytes += command.len();
            }
            batch.push(item);
            if batch.len() >= Batch::Apply.size(APPLY_BATCH_ENTRIES_MAX)
                || bytes >= APPLY_BATCH_BYTES_MAX
            {
                bytes = 0;
                self.apply_after_lease_wait(&mut batch).await?;
            }
        }
        if !batch.is_empty() {
            self.apply_after_lease_wait(&mut batch).await?;
        }
        if self.shared.table.wants_flush() {
            self.freeze();
        }
        self.create_successors().await
    }

    async fn get_snapshot_builder(&mut self) -> FlushingSnapshotBuilder {
        if !is_planted(Bug::PurgeBeforeFlush) {
            self.freeze();
        }
        let meta = self.meta_at(self.applied.as_ref().map(position));
        FlushingSnapshotBuilder {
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
        let imported = self.shared.table.import_in_background(|table| match snapshot {
            SnapshotData::Incoming(spool) => table.import(spool.chunks()),
            SnapshotData::Outgoing(outgoing) => table.import(outgoing.chunks()),
            SnapshotData::Ended => Err(EngineError::Ended { range: table.id() }),
        });
        imported.await.map_err(io::Error::other)?;
        self.reload()?;
        probe!("snapshot: installed");
        if is_planted(Bug::SnapshotWithoutClock) {
            self.shared.machine.lock().clear_causal();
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
        self.create_successors().await
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if let Some(meta) = self.startup.upgrade()
            && !self.shared.table.has_space_to_flush()
        {
            let (meta, snapshot) = (SnapshotMeta::clone(&meta), SnapshotData::Ended);
            return Ok(meta.last_log_id.is_some().then_some(Snapshot { meta, snapshot }));
        }
        let Some(applied) = self.applied else {
            return Ok(None);
        };
        let table = self.shared.table.clone();
        if !is_planted(Bug::SnapshotWithoutLast) {
            self.freeze();
            let flushed = table.flushed(position(&applied)).await;
            flushed.map_err(io::Error::other)?;
        }
        let snapshot =
            SnapshotData::from_table(&table, position(&applied)).map_err(io::Error::other)?;
        let meta = self.meta_at(Some(position(&applied)));
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Builds a snapshot by waiting until the engine has flushed up to a position, which makes a log purge safe.
pub struct FlushingSnapshotBuilder {
    table: RangeTable,
    meta: SnapshotMeta,
    /// For a planted bug: skip the wait.
    unflushed: bool,
}

impl RaftSnapshotBuilder<Consensus> for FlushingSnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let covered = self.meta.last_log_id.as_ref().map(position);
        // An empty range has nothing to wait for.
        if let Some(covered) = covered.filter(|_| !self.unflushed) {
            let flushed = self.table.flushed(covered).await;
            flushed.map_err(io::Error::other)?;
        }
        let covered = covered.unwrap_or_default();
        let snapshot = SnapshotData::from_table(&self.table, covered).map_err(io::Error::other)?;
        Ok(Snapshot { meta: self.meta.clone(), snapshot })
    }
}
