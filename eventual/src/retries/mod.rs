//! Makes the attempts of a retried write act as one write. A coordinator tries these in turn:
//!
//! | module | it knows | the retry |
//! | --- | --- | --- |
//! | `dedup` | the deltas of its own earlier attempt | stores and sends them again |
//! | `search` | that an attempt has taken effect | replicates the key's state, and changes nothing |
//! | `search` | that no node has had an attempt | is a new write |
//! | `late_writes` | neither | is stored with its write's tag, and keeps the values written since |
//!
//! Not here: what becomes of a write that is then stored twice (`attempts`).

mod dedup;
mod late_writes;
mod search;
pub(crate) mod untagged_retries;

use std::sync::Arc;

use quorate_proto::internal::Store;
use quorate_types::causal::{Delta, WriteTag};
use quorate_types::memory::Budget;
use quorate_types::planted::{Bug, is_planted};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use self::dedup::{DedupLookup, DedupTable};
pub(crate) use self::late_writes::{later_values, unordered_values};
pub(crate) use self::search::{KeyAccess, SearchResult};
use crate::attempts::{Attempts, KnownAttempt};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::request::{AppliedRecord, Fallback, WriteRequest};

/// What this node knows about the attempts of recent writes.
pub(crate) struct Retries {
    host: Arc<Host>,
    pub(crate) attempts: Arc<Attempts>,
    /// Since when `dedup` has recorded writes.
    started: Instant,
    dedup: Mutex<DedupTable>,
}

impl Retries {
    pub(crate) fn new(host: Arc<Host>, attempts: Arc<Attempts>) -> Retries {
        let dedup = Mutex::new(DedupTable::new(host.options.memory.bytes(Budget::RetryResults)));
        Retries { host, attempts, started: Instant::now(), dedup }
    }

    /// The memory of the writes that this node has coordinated.
    pub(crate) fn result_bytes(&self) -> usize {
        self.dedup.lock().bytes()
    }

    /// Forgets those that are too old to be retried.
    pub(crate) fn expire_results(&self) {
        self.dedup.lock().expire();
    }

    /// Records a write that is being replicated.
    pub(crate) fn remember(&self, store: &Store) {
        if store.tag != 0
            && let Some(Ok(first)) = store.deltas.first().map(Delta::decode)
        {
            let attempt = KnownAttempt {
                dot: first.dot,
                copies: u8::try_from(store.holders_wanted).unwrap_or(u8::MAX),
                fallback: Fallback::to_code(Fallback::from_name(&store.fallback)),
                has_deleted_key: store.has_deleted_key,
                is_retry: first.attempt.is_some_and(|it| it.is_retry()),
            };
            self.attempts.record(&store.key, WriteTag::new(store.tag), attempt);
        }
    }

    /// Begins an attempt, and returns this coordinator's earlier one. After `None`, the caller must call
    /// [`Retries::end`] without waiting for anything.
    ///
    /// # Errors
    /// [`EventualError`] if the request ID is reused, or the attempt must not be applied.
    pub(crate) fn begin(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        search: &SearchResult,
    ) -> Result<Option<AppliedRecord>, EventualError> {
        let Some((id, first_tried)) = request.request_id else { return Ok(None) };
        let lookup = {
            let mut dedup = self.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            dedup.begin(range, id, request.digest)
        };
        match lookup {
            DedupLookup::Applied(earlier) if !is_planted(Bug::NewDotOnRetry) => {
                return Ok(Some(earlier));
            }
            DedupLookup::InFlight => return Err(EventualError::RetryUnknown),
            DedupLookup::Reused => return Err(EventualError::RequestIdReused),
            DedupLookup::New | DedupLookup::Applied(_) => {}
        }
        // After the ID is in `dedup`: a search either finds it there, or has overtaken the attempt by now.
        let is_overtaken = |tag| self.attempts.is_overtaken(tag, request.attempt.age());
        if !matches!(search, SearchResult::Found(_))
            && (request.tag().is_some_and(is_overtaken)
                || !request.update.is_repeatable() && !self.remembers_writes_since(first_tried))
        {
            self.end(request, placement, None);
            return Err(EventualError::RetryUnknown);
        }
        Ok(None)
    }

    /// Remembers the deltas of an attempt, or that it was rejected. A further call replaces them.
    pub(crate) fn end(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        record: Option<AppliedRecord>,
    ) {
        if let Some((id, first_tried)) = request.request_id {
            let mut dedup = self.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            dedup.end((range, id), first_tried, record);
        }
    }

    /// Forgets an attempt, so that its deltas can be discarded. Returns false if another attempt has taken them, and
    /// may have published them.
    pub(crate) fn try_forget(&self, request: &WriteRequest, placement: &RangePlacement) -> bool {
        request.request_id.is_none_or(|(id, _)| {
            let mut dedup = self.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            dedup.remove_unshared(range, id)
        })
    }
}
