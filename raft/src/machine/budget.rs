//! Byte budgets for what one entry or one request reads.
//!
//! The results of gets are not part of a range's state: neither the deduplication window nor a
//! snapshot stores them. A get that exceeds the budget is therefore omitted while the entry's writes
//! are applied as usual, and replicas agree whatever budget each of them uses.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::limits::RESPONSE_MAX_BYTES;

use super::{TxnResult, VisibleKey};

/// Whether a caller on this node waits for the results of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Results {
    /// The proposer waits for them.
    Wanted,
    /// On a follower and during replay: reads that only produce results are skipped.
    Unwanted,
}

/// A byte budget. Once one charge fails, all later charges fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteBudget {
    /// `None` once the budget is exceeded.
    left_bytes: Option<usize>,
}

impl ByteBudget {
    /// Creates an unspent budget.
    pub fn new(max_bytes: usize) -> ByteBudget {
        ByteBudget { left_bytes: Some(max_bytes) }
    }

    /// A budget for results; already exceeded if no caller waits for them.
    pub(super) fn for_results(results: Results, max_bytes: usize) -> ByteBudget {
        ByteBudget { left_bytes: (results == Results::Wanted).then_some(max_bytes) }
    }

    /// Spends `bytes`. Returns whether they fit.
    pub fn charge(&mut self, bytes: usize) -> bool {
        self.left_bytes = self.left_bytes.and_then(|left| left.checked_sub(bytes));
        !self.is_exceeded()
    }

    /// Whether `bytes` would fit.
    pub fn allows(self, bytes: usize) -> bool {
        self.left_bytes.is_some_and(|left| bytes <= left)
    }

    /// Whether a charge did not fit.
    pub fn is_exceeded(self) -> bool {
        self.left_bytes.is_none()
    }
}

/// Serves the gets of one list of operations within [`RESPONSE_MAX_BYTES`], reading each key once.
#[derive(Debug)]
pub struct GetReader {
    budget: ByteBudget,
    cache: BTreeMap<Bytes, Option<VisibleKey>>,
}

impl GetReader {
    /// Creates a reader with an empty cache.
    pub fn new(results: Results) -> GetReader {
        GetReader {
            budget: ByteBudget::for_results(results, RESPONSE_MAX_BYTES),
            cache: BTreeMap::new(),
        }
    }

    /// The result of a get, omitted if it exceeds the budget. Calls `read` unless the key is known or
    /// the budget is already exceeded.
    ///
    /// # Errors
    ///
    /// The error of `read`.
    pub fn get<E>(
        &mut self,
        key: &Bytes,
        read: impl FnOnce() -> Result<Option<VisibleKey>, E>,
    ) -> Result<TxnResult, E> {
        let omitted = TxnResult { is_omitted: true, ..TxnResult::default() };
        if self.budget.is_exceeded() {
            return Ok(omitted);
        }
        if !self.cache.contains_key(key) {
            self.set(key, read()?);
        }
        let visible = self.cache.get(key).and_then(Option::as_ref);
        let bytes = visible.map_or(0, |it| key.len() + it.returned_bytes());
        if !self.budget.charge(bytes) {
            return Ok(omitted);
        }
        Ok(TxnResult {
            found: visible.is_some(),
            read: visible.map(|it| (key.clone(), it.clone())),
            ..TxnResult::default()
        })
    }

    /// Records a delete, and returns whether the key existed. Calls `read` unless the key is known.
    ///
    /// # Errors
    ///
    /// The error of `read`; the delete is recorded all the same.
    pub fn delete<E>(
        &mut self,
        key: &Bytes,
        read: impl FnOnce() -> Result<Option<VisibleKey>, E>,
    ) -> Result<bool, E> {
        let before = self.cache.insert(key.clone(), None);
        Ok(before.map_or_else(read, Ok)?.is_some())
    }

    /// Sets what later gets of `key` return.
    pub fn set(&mut self, key: &Bytes, visible: Option<VisibleKey>) {
        self.cache.insert(key.clone(), visible);
    }

    /// Makes the next get of `key` read it again.
    pub fn invalidate(&mut self, key: &[u8]) {
        self.cache.remove(key);
    }
}

#[cfg(test)]
mod tests;
