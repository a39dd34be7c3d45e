//! The replicated state machine of a range: applies the commands in its log.
//!
//! It is deterministic: the state depends only on the log prefix. It uses no clock, randomness or files, and
//! accesses the range's keys through [`Store`]. `consensus::state_machine` decides when its metadata is
//! persisted.

#![cfg_attr(
    not(test),
    deny(clippy::wildcard_enum_match_arm, reason = "a new command must be handled everywhere")
)]

mod amendments;
mod budget;
mod causal;
mod contexts;
pub(crate) mod deadlines;
pub mod dedup;
pub mod etcd;
mod evaluation;
pub mod expiry;
pub mod footprint;
mod key_changes;
mod lease_history;
pub mod leases;
mod merge;
mod operations;
pub mod outcome;
#[cfg(test)]
pub(crate) mod plain_store;
mod quota;
pub(crate) mod read_lease;
mod recent_transactions;
mod rejections;
mod removal;
mod restore;
pub(crate) mod shared_quota;
mod sizes;
mod store;
mod successors;
mod tombstones;
pub mod transactions;
mod ttl;
mod unique;
mod update;

use bytes::Bytes;
use prost::Message;
use quorate_proto::internal::{
    ClientWindow, CloseRequest, Command, End, RangeMeta, RangeOptions, ReadLease, command,
};
use quorate_storage::engine::EngineError;
use quorate_types::causal::CommittedState;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{
    Author, ClientId, ConflictPolicy, ExpiryClock, KeyInterval, RequestId, Revision, Timestamp,
    invariant, probe,
};

pub use self::budget::{ByteBudget, GetReader, Results};
pub use self::causal::live_values;
use self::deadlines::{ExpiryDeadlines, clock_from_wire};
use self::dedup::{DedupLookup, DedupRecord, DedupVerdict, DedupWindows, WINDOW_RESULTS_DEFAULT};
pub use self::evaluation::{VisibleKey, evaluate_key, unexpired_values};
use self::expiry::ExpiryIndex;
use self::footprint::Footprint;
use self::leases::Leases;
pub use self::merge::merged_meta;
pub use self::outcome::{Applied, ApplyOutcome, ApplyRefusal, PrefixFull, TxnResult};
use self::recent_transactions::RecentTransactions;
use self::rejections::RecentRejections;
pub(crate) use self::removal::OVERDUE_AFTER;
pub use self::store::{AppliedAttempt, Store};
pub use self::successors::successor_meta;
use self::tombstones::Tombstones;
use self::transactions::Transactions;

/// Metadata key of the state machine's own record.
const META_RECORD: &[u8] = b"m";
/// Metadata key prefix of the clients' deduplication windows.
const WINDOW_PREFIX: u8 = b'w';
/// MVCC history retention if a range's options were never set, in microseconds.
const HISTORY_DEFAULT_MICROSECONDS: u64 = 300_000_000;

/// A range's committed state, other than its keys and values.
#[derive(Clone, Debug, PartialEq)]
pub struct Machine {
    last_revision: Revision,
    ceiling: Revision,
    floor: Revision,
    last_change: Revision,
    options: RangeOptions,
    /// The conflict policy in `options`, by which commands evaluate keys. `None`: they see each key as it is stored,
    /// as before cluster version 12.
    policy: Option<ConflictPolicy>,
    /// The revision at which `policy` was set.
    policy_since: Revision,
    windows: DedupWindows,
    rejections: RecentRejections,
    expiry: ExpiryIndex,
    deadlines: ExpiryDeadlines,
    gaps: key_changes::Gaps,
    /// The time at which the entry being applied evaluates keys. `None` between entries, and if no stored value has
    /// expired by then.
    entry_time: Option<ExpiryClock>,
    leases: Leases,
    etcd: Option<Box<etcd::Revisions>>,
    usage: quota::Usage,
    causal: CommittedState,
    flushed_dots: causal::FlushedDots,
    tombstones: Tombstones,
    transactions: Transactions,
    recent_transactions: RecentTransactions,
    hold: successors::LogHold,
    /// The number of the last applied restore step.
    restore_step: u64,
    /// The guard under which puts must have been checked against unique indexes, or 0 if no check is
    /// required.
    guard: u64,
    /// The read lease of the leader whose entries were applied last.
    read_lease: Option<ReadLease>,
    ended: Option<End>,
}

impl Default for Machine {
    fn default() -> Self {
        let options = RangeOptions {
            history: HISTORY_DEFAULT_MICROSECONDS,
            window: WINDOW_RESULTS_DEFAULT,
            ..RangeOptions::default()
        };
        Machine {
            last_revision: Revision::ZERO,
            ceiling: Revision::ZERO,
            floor: Revision::ZERO,
            last_change: Revision::ZERO,
            options,
            policy: None,
            policy_since: Revision::ZERO,
            windows: DedupWindows::default(),
            rejections: RecentRejections::default(),
            expiry: ExpiryIndex::default(),
            deadlines: ExpiryDeadlines::default(),
            gaps: key_changes::Gaps::default(),
            entry_time: None,
            leases: Leases::default(),
            etcd: None,
            usage: quota::Usage::default(),
            causal: CommittedState::default(),
            flushed_dots: causal::FlushedDots::default(),
            tombstones: Tombstones::default(),
            transactions: Transactions::default(),
            recent_transactions: RecentTransactions::default(),
            hold: successors::LogHold::default(),
            restore_step: 0,
            guard: 0,
            read_lease: None,
            ended: None,
        }
    }
}

/// A metadata record that cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[error("failed to decode range metadata record {name:?}")]
pub struct CorruptMeta {
    name: Bytes,
}

impl Machine {
    /// Rebuilds the state machine from the metadata that [`Machine::take_meta`] returned.
    pub fn restore(
        stored: impl IntoIterator<Item = (Bytes, Bytes)>,
    ) -> Result<Machine, CorruptMeta> {
        let mut machine = Machine::default();
        let mut windows = Vec::new();
        let mut expiries = Vec::new();
        let mut window_floor = Revision::ZERO;
        let mut parts = Vec::new();
        let mut causal = causal::CausalRestorer::default();
        for (name, value) in stored {
            let corrupt = || CorruptMeta { name: name.clone() };
            if name.as_ref() == META_RECORD {
                let meta = RangeMeta::decode(value).map_err(|_| corrupt())?;
                machine.last_revision = Revision(meta.last_revision);
                machine.ceiling = Revision(meta.ceiling);
                machine.floor = Revision(meta.floor);
                machine.last_change = Revision(meta.last_change);
                machine.options = meta.options.unwrap_or(machine.options);
                machine.policy = machine.options.conflict.parse().ok();
                machine.policy_since = Revision(meta.policy_since);
                machine.deadlines = ExpiryDeadlines::restore(meta.expiry_deadlines);
                machine.usage =
                    quota::Usage::restore(meta.stored_bytes, meta.prefixes, &machine.options);
                window_floor = Revision(meta.window_floor);
                parts = meta.parts;
                machine.hold = successors::LogHold::restore(meta.hold, meta.is_held);
                machine.ended = meta.ended;
                machine.restore_step = meta.loaded;
                machine.guard = meta.guard;
                machine.leases.past.floor = Revision(meta.lease_history_floor);
                machine.read_lease = meta.read_lease;
                machine.transactions.set_draining(meta.drains);
            } else if name.first() == Some(&WINDOW_PREFIX) {
                windows.push(ClientWindow::decode(value).map_err(|_| corrupt())?);
            } else if let Some(entry) = ExpiryIndex::parse_meta_key(&name) {
                expiries.push(entry);
            } else if machine.leases.restore(&name, &value)?
                || machine.leases.past.restore(&name, &value)?
                || machine.transactions.restore(&name, &value)?
                || machine.tombstones.restore(&name, &value)?
                || machine.restore_etcd(&name, &value)?
            {
                continue;
            } else {
                causal.restore_record(&name, &value)?;
            }
        }
        machine.windows = DedupWindows::restore(window_floor, parts, windows);
        machine.expiry = ExpiryIndex::restore(expiries);
        machine.leases.mark_clean();
        machine.recent_transactions = RecentTransactions::starting_after(machine.last_revision);
        machine.causal = causal.finish();
        machine.record_flushed_dots();
        Ok(machine)
    }

    /// The metadata that changed since the last call, to be stored together with the keys as of
    /// the same position. `None` removes a record.
    pub fn take_meta(&mut self) -> Vec<(Bytes, Option<Bytes>)> {
        let stores_lease_history = self.options.stores_lease_history;
        let meta = RangeMeta {
            last_revision: self.last_revision.0,
            ceiling: self.ceiling.0,
            floor: self.floor.0,
            window_floor: self.windows.floor().0,
            options: Some(self.options.clone()),
            membership: None,
            stored_bytes: self.usage.stored(),
            last_change: self.last_change.0,
            prefixes: self.usage.prefixes().to_vec(),
            ended: self.ended.clone(),
            drains: self.transactions.is_draining(),
            hold: self.hold.number(),
            is_held: self.hold.is_held(),
            parts: self.windows.parts(),
            loaded: self.restore_step,
            guard: self.guard,
            // Successors restart their terms, and applying the end has already waited out the lease.
            read_lease: self.read_lease.filter(|_| self.ended.is_none()),
            expiry_deadlines: self.deadlines.to_wire(),
            policy_since: self.policy_since.0,
            lease_history_floor: if stores_lease_history { self.leases.past.floor.0 } else { 0 },
        };
        let mut records =
            vec![(Bytes::from_static(META_RECORD), Some(meta.encode_to_vec().into()))];
        for (client, window) in self.windows.take_dirty() {
            let mut name = vec![WINDOW_PREFIX];
            name.extend_from_slice(&client.0.to_be_bytes());
            records.push((name.into(), window.map(|w| w.encode_to_vec().into())));
        }
        records.extend(causal::take_meta(&mut self.causal));
        self.record_flushed_dots();
        for (at, key, present) in self.expiry.take_changes() {
            records.push((ExpiryIndex::meta_key(at, &key), present.then(Bytes::new)));
        }
        records.extend(self.leases.take_meta());
        records.extend(self.leases.past.take_meta(stores_lease_history));
        records.extend(self.tombstones.take_meta());
        records.extend(self.transactions.take_meta());
        if let (Some(revisions), false) = (&mut self.etcd, is_planted(Bug::ForgetRevisions)) {
            records.extend(revisions.take_meta());
        }
        records
    }

    /// Whether no write with this request ID has been applied, for certain.
    pub fn is_new_request(&self, id: RequestId, first_tried: Timestamp) -> bool {
        let (client, sequence) = (id.client, id.sequence);
        let write = DedupLookup { client, sequence, first_attempt: first_tried.0, digest: 0 };
        self.windows.verdict(write, || None) == DedupVerdict::New
    }

    /// The result of the write with this request ID and digest, if it was applied and is still remembered.
    pub fn applied_request(&self, id: RequestId, digest: u32) -> Option<DedupRecord> {
        let (client, sequence) = (id.client, id.sequence);
        let write = DedupLookup { client, sequence, first_attempt: u64::MAX, digest };
        match self.windows.verdict(write, || None) {
            DedupVerdict::Committed(record) => Some(record).filter(|it| !it.closed),
            DedupVerdict::New | DedupVerdict::BelowWindow | DedupVerdict::Reused => None,
        }
    }

    /// The result that [`Machine::apply`] would return for a command, if it is a duplicate of an applied one.
    pub(crate) fn recorded_result(&self, command: &Command) -> Option<Applied> {
        let Command { client, sequence, first_tried: first_attempt, digest, .. } = *command;
        let write = DedupLookup { client: ClientId(client), sequence, first_attempt, digest };
        let keys = || Footprint::of(command.operation.as_ref()?).partial_span();
        match self.windows.verdict(write, keys) {
            DedupVerdict::Committed(result) if self.ended.is_none() => {
                Some(self.rejections.replay(result))
            }
            DedupVerdict::Committed(_)
            | DedupVerdict::New
            | DedupVerdict::BelowWindow
            | DedupVerdict::Reused => None,
        }
    }

    /// The revision of the last entry.
    pub fn last_revision(&self) -> Revision {
        self.last_revision
    }

    /// No entry after the ones applied so far gets a revision at or below it.
    pub fn closed(&self) -> Revision {
        self.last_revision.max(self.ceiling)
    }

    /// The MVCC garbage collection floor. Reads below it are refused, and versions superseded at or below it
    /// are collected.
    pub fn floor(&self) -> Revision {
        self.floor
    }

    /// The revision of the last command that could have changed a key. No version is superseded after it.
    pub fn last_change(&self) -> Revision {
        self.last_change
    }

    /// The options that apply since the last `options` command.
    pub fn options(&self) -> &RangeOptions {
        &self.options
    }

    /// The latest read lease, unless it was released or another leader's entry has followed.
    pub(crate) fn read_lease(&self) -> Option<ReadLease> {
        self.read_lease
    }

    /// Keys whose values expire, soonest first.
    pub fn expiry(&self) -> &ExpiryIndex {
        &self.expiry
    }

    /// The deadlines that hide expired values until they are removed.
    pub(crate) fn deadlines(&self) -> &ExpiryDeadlines {
        &self.deadlines
    }

    /// Whether the entry at `revision` dropped the values that had expired, as entries do since cluster version 12.
    pub(crate) fn dropped_expired_at(&self, revision: Revision) -> bool {
        self.policy.is_some() && revision >= self.policy_since
    }

    /// Applies one command. Entries without a command (blank, membership) are not passed here.
    ///
    /// Fails only if the store does; the range then stops.
    pub fn apply(
        &mut self,
        command: Command,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        self.apply_for(Results::Wanted, command, store)
    }

    /// As [`Machine::apply`]. The state after the command does not depend on `results`.
    pub fn apply_for(
        &mut self,
        results: Results,
        command: Command,
        store: &mut dyn Store,
    ) -> Result<Applied, EngineError> {
        if self.ended.is_some() && !is_planted(Bug::ApplyAfterEnd) {
            return Ok(Applied::refused(self.last_revision, ApplyRefusal::Ended));
        }
        let Command {
            client,
            sequence,
            first_tried,
            proposed,
            operation,
            author,
            checked,
            digest,
            expiry_clock,
            has_own_time,
        } = command;
        store.set_author(Author(author));
        self.read_lease.take_if(|lease| lease.term != store.term());
        let footprint = operation.as_ref().map(Footprint::of).unwrap_or_default();
        let closed = self.closed();
        let revision = self.next_revision(Revision(proposed).max(footprint.min_revision));
        invariant!(
            revision > closed,
            "revisions increase: an entry must be above the closed timestamp"
        );
        self.leases.past.now = revision;
        if let Some(command::Operation::CloseRequest(request)) = &operation {
            return Ok(self.close_request(revision, request, first_tried, digest));
        }
        let has_request_id = client != 0 && !is_planted(Bug::ForgetRequestIds);
        let write =
            DedupLookup { client: ClientId(client), sequence, first_attempt: first_tried, digest };
        if has_request_id {
            match self.windows.verdict(write, || footprint.partial_span()) {
                DedupVerdict::New => {}
                DedupVerdict::Reused => return Ok(self.reject_reused(revision, write)),
                DedupVerdict::Committed(result) => {
                    probe!("retry: write deduplicated by the log");
                    return Ok(self.rejections.replay(result));
                }
                DedupVerdict::BelowWindow => {
                    return Ok(Applied::refused(revision, ApplyRefusal::BelowWindow));
                }
            }
        }
        let clock = expiry_clock.filter(|_| self.policy.is_some()).map(clock_from_wire);
        let clock = clock.map(|it| it.rewound_to(it.now.min(revision.into())));
        let named_keys = self.begin_evaluation(&footprint, clock.filter(|_| has_own_time));
        let applied = match (self.check_unique(&footprint, checked.as_deref(), store)?, operation) {
            (Some(refusal), _) => {
                probe!("index: write refused by the unique check");
                Applied::refused(revision, refusal)
            }
            (None, Some(operation)) => {
                self.apply_operation(revision, operation, clock, results, store)?
            }
            (None, None) => Applied::nothing(revision),
        };
        self.end_evaluation(revision, named_keys, store)?;
        if has_request_id && applied.is_final() {
            let record = applied.to_dedup_record(digest);
            let client = ClientId(client);
            let window = self.options.window;
            self.windows.record(client, sequence, first_tried, record, window);
            self.rejections.record(&applied);
            invariant!(
                self.windows.verdict(write, || None) != DedupVerdict::New,
                "a late duplicate of a write has no effect: an applied write must not look new"
            );
        }
        Ok(applied)
    }

    /// revision = max(proposed, last + 1, ceiling + 1). Revisions thus increase strictly along the log and
    /// stay above the closed timestamp, whatever the proposer's clock.
    fn next_revision(&mut self, proposed: Revision) -> Revision {
        let min_revision = self.closed().0 + 1;
        self.last_revision = Revision(proposed.0.max(min_revision));
        self.last_revision
    }

    /// Resolves a write's outcome. If it has not been applied, closes its request ID so that it never will
    /// be.
    ///
    /// Once clients have been evicted, a request without a first-attempt time cannot be resolved.
    fn close_request(
        &mut self,
        revision: Revision,
        request: &CloseRequest,
        first_tried: u64,
        digest: u32,
    ) -> Applied {
        let (client, sequence) = (ClientId(request.client), request.sequence);
        let keys = || request.keys.clone().map(KeyInterval::from);
        let write = DedupLookup { client, sequence, first_attempt: first_tried, digest };
        match self.windows.verdict(write, keys) {
            DedupVerdict::Reused => self.reject_reused(revision, write),
            DedupVerdict::Committed(result) => {
                probe!("retry: outcome resolved from a recorded result");
                self.rejections.replay(result)
            }
            DedupVerdict::BelowWindow => Applied::refused(revision, ApplyRefusal::BelowWindow),
            DedupVerdict::New => {
                probe!("retry: request closed as not applied");
                let closed =
                    DedupRecord { revision, succeeded: false, closed: true, count: 0, digest };
                let window = self.options.window;
                self.windows.record(client, sequence, first_tried, closed, window);
                invariant!(
                    self.windows.verdict(write, || None) != DedupVerdict::New,
                    "'not applied' stays true: a closed request ID must not look new"
                );
                if request.rejection.is_empty() {
                    return Applied::replayed(closed);
                }
                // A slice would keep the entry's whole batch in memory.
                let error = Bytes::copy_from_slice(&request.rejection);
                let applied = Applied::refused(revision, ApplyRefusal::Aborted(error));
                self.rejections.record(&applied);
                applied
            }
        }
    }

    fn reject_reused(&mut self, revision: Revision, write: DedupLookup) -> Applied {
        self.windows.reject(write);
        Applied::refused(revision, ApplyRefusal::RequestIdReused)
    }

    /// Checks the invariants.
    pub fn validate(&self) -> Result<(), String> {
        self.windows.validate()?;
        self.leases.validate()?;
        self.transactions.validate()?;
        self.etcd.as_ref().map_or(Ok(()), |etcd| etcd.validate())?;
        if self.floor > self.last_revision {
            return Err(format!(
                "GC floor {} is above the last revision {}",
                self.floor, self.last_revision
            ));
        }
        Ok(())
    }
}
