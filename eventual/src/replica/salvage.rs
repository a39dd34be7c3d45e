//! Salvages a range's records and hints from a copy of a data directory whose cluster is gone.

use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::engine::Engine;
use quorate_storage::log::NodeLog;
use quorate_types::causal::KeyState;
use quorate_types::{Actor, RangeId};

use super::{OpenParams, Replica};
use crate::attempts::Attempts;
use crate::dependencies::{CommittedState, NoLogs};
use crate::error::EventualError;
use crate::replica::rows::{RowKeys, store_id};

/// One node's data for one range, as a primary or as a stand-in.
pub struct SalvagedRange(Replica);

impl SalvagedRange {
    /// Returns `None` if the node has no data for the range. `has_log`: the keyspace is `mixed`.
    ///
    /// # Errors
    /// This and the other methods fail if the WAL or the table cannot be read.
    pub fn open(
        range: RangeId,
        has_log: bool,
        log: &NodeLog,
        engine: &Engine,
    ) -> Result<Option<SalvagedRange>, EventualError> {
        let id = store_id(range);
        if !engine.has_range(id)? && log.group(id).last().is_none() {
            return Ok(None);
        }
        let params = OpenParams {
            range,
            actor: Actor::RESTORE,
            is_initial_member: true,
            counter: 0,
            committed_state: has_log.then(|| Arc::new(NoLogs) as Arc<dyn CommittedState>),
            attempts: Arc::new(Attempts::empty(log, Arc::new(NoLogs))),
            signals: Arc::default(),
            transit_budget: super::TransitBudget::new(Default::default()),
        };
        let replica = Replica::open(params, log, engine)?;
        // The ancestor that an unfinished copy comes from is still on the disk.
        Ok((!replica.is_copy()).then_some(SalvagedRange(replica)))
    }

    /// A page of the encoded keys that have a record, starting at `from`, and the key to resume from. The
    /// last page also includes the keys that have only hints.
    pub fn keys(&self, from: &[u8]) -> Result<(Vec<Bytes>, Option<Bytes>), EventualError> {
        let (start, end) = self.0.rows.records_from(from);
        let page = self.0.page(start, end)?;
        let mut keys: Vec<Bytes> = page.rows.iter().map(|(row, _)| RowKeys::key_of(row)).collect();
        if page.resume.is_none() {
            for key in self.0.state.lock().hints.keys() {
                if !self.0.row(key)?.is_stored {
                    keys.push(key.clone());
                }
            }
        }
        Ok((keys, page.resume.as_ref().map(RowKeys::key_of)))
    }

    /// Joins the key's salvaged state into `known`. Returns whether the key is among [`SalvagedRange::keys`].
    pub fn join_into(&self, key: &[u8], known: &mut KeyState) -> Result<bool, EventualError> {
        let (row, state) = (self.0.row(key)?, self.0.state.lock());
        // In a `mixed` range the clock says nothing about a key without a row.
        if row.is_stored || !self.0.has_log() {
            known.join(&row.record.state(&state.clock));
        }
        let hinted = self.0.join_hints(&state, key)?;
        if let Some(hinted) = &hinted {
            known.join(hinted);
        }
        Ok(row.is_stored || hinted.is_some())
    }
}
