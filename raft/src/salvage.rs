//! Salvage: reads replicas from a copy of a data directory whose cluster is gone, without consensus. The
//! whole log is applied, because an entry may have been acknowledged to a client even if this replica never
//! learned that it was committed.

use std::io;
use std::path::Path;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use quorate_proto::internal::{self as wire, Command, Finish, command::Operation};
use quorate_proto::v1::SavedPage;
use quorate_storage::disk::Disk;
use quorate_storage::engine::{EngineError, RangeTable};
use quorate_storage::log::GroupLog;
use quorate_types::causal::KeyState;
use quorate_types::{LeaseId, Revision};

use crate::PageQuery;
use crate::consensus::state_machine::{AppliedState, RangeMachine, SharedState};
use crate::consensus::types::{CommandBytes, Entry, decode_entry, log_id};
use crate::machine::transactions::{Attempt, Verdict};
use crate::node::catalog::COPY_FILE;
use crate::node::checksummed_file;

/// Maximum bytes of entries applied per batch.
const REPLAY_BYTES_MAX: u64 = 4 << 20;

/// Reads the last catalog that the directory's node used. Returns `None` if it is missing or corrupt.
///
/// # Errors
/// Disk I/O errors.
pub fn catalog_copy(disk: &dyn Disk, dir: &Path) -> io::Result<Option<wire::Catalog>> {
    checksummed_file::read(disk, &dir.join(COPY_FILE))
}

/// A replica with its whole log applied.
pub struct SalvagedReplica {
    machine: RangeMachine,
    shared: SharedState,
}

impl SalvagedReplica {
    /// Applies the log entries that the table lacks. Returns `None` if the replica never received any state.
    ///
    /// # Errors
    /// The table or the log cannot be read.
    pub async fn replay(table: RangeTable, log: &GroupLog) -> io::Result<Option<SalvagedReplica>> {
        let mut next = table.durable().map_or(0, |position| position.index + 1);
        let end = log.last().map_or(0, |last| last.index + 1);
        let mut machine = RangeMachine::open(table, None)?;
        while next < end {
            let entries = log.read(next..end, REPLAY_BYTES_MAX).map_err(io::Error::other)?;
            next = entries.last().map_or(end, |last| last.index + 1);
            let entries = entries
                .into_iter()
                .map(|entry| Ok((decode_entry(entry.term, entry.index, entry.payload)?, None)));
            let mut entries = entries.collect::<io::Result<_>>()?;
            machine.apply_all(&mut entries).await?;
        }
        machine.freeze();
        let shared = machine.shared();
        Ok((next > 0).then_some(SalvagedReplica { machine, shared }))
    }

    /// The table with the replica's keys.
    pub fn table(&self) -> &RangeTable {
        &self.shared.table
    }

    /// The last applied position.
    pub fn applied(&self) -> AppliedState {
        *self.shared.applied.borrow()
    }

    /// Prepared transactions, each with a key of its home range, which decides the outcome.
    pub fn reserved(&self) -> Vec<(Attempt, Bytes)> {
        let machine = self.shared.machine.lock();
        let reserved = machine.transactions().reserved();
        reserved.map(|(attempt, home, _)| (attempt, home.clone())).collect()
    }

    /// This range's decision on a transaction attempt.
    pub fn verdict(&self, attempt: Attempt) -> Verdict {
        self.shared.machine.lock().verdict(attempt)
    }

    /// Applies this range's part of a transaction, if the transaction was decided.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn finish(&mut self, attempt: Attempt, verdict: Verdict) -> io::Result<()> {
        let Verdict::Decided { revision, succeeded } = verdict else {
            return Ok(());
        };
        let finish = Finish { attempt: Some(attempt.into()), revision: revision.0, succeeded };
        let command = Command { operation: Some(Operation::Finish(finish)), ..Command::default() };
        let AppliedState { term, index, .. } = self.applied();
        let entry = Entry::new(
            log_id(term, index + 1),
            EntryPayload::Normal(CommandBytes::encode(&command)),
        );
        self.machine.apply_batch(&mut vec![(entry, None)])
    }

    /// As [`crate::Group::read_backup_page`].
    ///
    /// # Errors
    /// The table cannot be read.
    pub async fn page(&self, query: PageQuery<'_>) -> Result<SavedPage, EngineError> {
        self.shared.read_page_from_table(query).await
    }

    /// Returns a key's committed state and its lease.
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn state(&self, key: &Bytes) -> Result<(KeyState, Option<LeaseId>), EngineError> {
        let machine = self.shared.machine.lock();
        let state = machine.key_state(key, self.shared.table.get(key)?)?;
        Ok((state, machine.leases().lease_at(key, Revision::MAX)))
    }
}
