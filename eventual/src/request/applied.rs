//! A write that its coordinator has planned and stored.

use bytes::Bytes;
use quorate_proto::internal::Store;
use quorate_types::causal::{Delta, Dot, Dots, KeyState, WriteError};

use crate::error::EventualError;
use crate::request::fallback::Fallback;
use crate::request::removal::Removal;

/// Most bytes of other values that a write may carry to the log with its own.
const PREREQUISITES_MAX_BYTES: usize = 512 << 10;

/// A write as its first attempt planned it.
#[derive(Clone, Debug)]
pub(crate) struct AppliedRecord {
    pub(crate) dot: Dot,
    pub(crate) deltas: Vec<Bytes>,
    /// Deltas that the log must apply first; see `coordinator::write::local`.
    pub(crate) prerequisites: Vec<Bytes>,
    /// What a delete removed.
    pub(crate) removal: Option<Removal>,
    /// Whether the deltas were planned for the attempt of a ladder.
    pub(crate) is_ladder: bool,
    /// Why the deltas may not replace all earlier writes.
    pub(crate) fallback: Option<Fallback>,
    /// The most copies that a rung required when it was planned. It has read no more primaries than that.
    pub(crate) required_copies: u8,
    /// Whether the deltas only carry a state of the key. `dot` is then that of another coordinator's attempt.
    pub(crate) is_repetition: bool,
}

impl AppliedRecord {
    /// The record of deltas whose dots a link has assigned.
    pub(crate) fn assigned(deltas: &[Delta]) -> Result<AppliedRecord, EventualError> {
        Ok(AppliedRecord {
            dot: deltas.first().ok_or(WriteError::Empty("a replicated write"))?.dot,
            deltas: deltas.iter().map(Delta::encode).collect(),
            prerequisites: Vec::new(),
            removal: None,
            is_ladder: false,
            fallback: None,
            required_copies: 0,
            is_repetition: false,
        })
    }

    /// The deltas that commit the write to the log.
    pub(crate) fn log_deltas(&self) -> Vec<Bytes> {
        [&self.prerequisites[..], &self.deltas].concat()
    }

    /// The message that replicates the write.
    pub(crate) fn to_store(&self, key: Bytes) -> Store {
        Store {
            key,
            deltas: self.deltas.clone(),
            holders_wanted: u32::from(self.required_copies),
            has_deleted_key: self.removal == Some(Removal::All),
            fallback: self.fallback.map_or("", Fallback::as_str).to_owned(),
            ..Store::default()
        }
    }

    /// The size of its deltas and prerequisites.
    pub(crate) fn bytes(&self) -> usize {
        self.prerequisites.iter().chain(&self.deltas).map(Bytes::len).sum()
    }

    /// Whether the write can be proposed together with its prerequisites.
    pub(crate) fn fits_log_entry(&self) -> bool {
        self.prerequisites.iter().map(Bytes::len).sum::<usize>() <= PREREQUISITES_MAX_BYTES
    }
}

/// A write that its coordinator has stored.
pub(crate) struct AppliedWrite {
    pub(crate) record: AppliedRecord,
    /// The dots of all its deltas.
    pub(crate) dots: Dots,
    /// The key's state after the write.
    pub(crate) state: KeyState,
    /// Whether an earlier attempt had applied it.
    pub(crate) replayed: bool,
}
