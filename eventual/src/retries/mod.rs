//! Makes the attempts of a retried write act as one write. The rest of the crate uses only the methods of
//! [`Retries`], [`later_values`], and the types that are exported here.
//!
//! | module | job |
//! | --- | --- |
//! | `dedup`, `peer_writes` | remember the deltas of recent writes, so that a retry reuses them |
//! | `search` | asks the primaries for an earlier attempt |
//! | `late_writes` | keeps newer values if that attempt is unknown |
//! | `attempt_log`, `attempts`, `duplicates` | find and delete the duplicate afterwards |

mod attempt_log;
mod attempts;
mod dedup;
mod duplicates;
mod late_writes;
mod peer_writes;
mod search;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::internal::{
    Fetch, Fetched, LadderOutcome, Store, WriteAttempt, write_attempt::LogEffect,
    write_attempt::Search,
};
use quorate_types::causal::{Dot, KeyState, PlannedDelta};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, stable_hash};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::held_hints::HeldHints;
use crate::host::Host;
use crate::request::{AppliedRecord, AppliedWrite, WriteRequest, WriteResult};
use crate::retries::attempt_log::AttemptLog;
use crate::retries::dedup::{DedupLookup, DedupTable};
use crate::retries::duplicates::UnconfirmedRetries;
use crate::retries::peer_writes::PeerWrites;

pub(crate) use self::duplicates::RetryQueue;
pub(crate) use self::late_writes::later_values;
pub(crate) use self::search::AttemptSearch;

/// The reads and writes that retry handling needs. The coordinator provides them.
pub(crate) trait KeyAccess: Send + Sync + 'static {
    /// Reads a key on a node, which may be this one. `None` if that fails.
    fn fetch_at(
        &self,
        node: NodeId,
        range: RangeId,
        fetch: &Fetch,
    ) -> impl Future<Output = Option<Fetched>> + Send;

    /// The state of a key in this node's view or hints.
    fn local_state(&self, key: &Bytes) -> Result<Option<KeyState>, EventualError>;

    /// Coordinates a write.
    fn submit<'a>(
        &'a self,
        request: &'a WriteRequest,
    ) -> BoxFuture<'a, Result<WriteResult, EventualError>>;
}

/// The deltas of an attempt, before they are stored.
pub(crate) struct PlannedAttempt<'a> {
    pub(crate) planned: &'a [PlannedDelta],
    /// The state from which they were planned.
    pub(crate) view: &'a KeyState,
    /// The dot of the first delta.
    pub(crate) first: Dot,
    pub(crate) is_ladder: bool,
}

/// What this node knows about the attempts of recent writes.
pub(crate) struct Retries {
    host: Arc<Host>,
    held_hints: Arc<HeldHints>,
    /// Since when `dedup` has recorded writes.
    started: Instant,
    dedup: Mutex<DedupTable>,
    peer_writes: PeerWrites,
    attempt_log: AttemptLog,
    unconfirmed: UnconfirmedRetries,
}

impl Retries {
    /// Reads the attempt log. Also returns the retries that may have duplicates, whose task the caller starts.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn open(
        host: Arc<Host>,
        held_hints: Arc<HeldHints>,
    ) -> Result<(Retries, RetryQueue), EventualError> {
        let (unconfirmed, queue) = UnconfirmedRetries::new(host.node);
        let attempt_log = AttemptLog::open(&host.log, |attempt| unconfirmed.add(attempt))?;
        let retries = Retries {
            host,
            held_hints,
            started: Instant::now(),
            dedup: Mutex::default(),
            peer_writes: PeerWrites::default(),
            attempt_log,
            unconfirmed,
        };
        Ok((retries, queue))
    }

    /// Records replicated writes, so that a retry at this node reuses their deltas.
    pub(crate) fn remember<'a>(&self, range: RangeId, stores: impl IntoIterator<Item = &'a Store>) {
        self.peer_writes.record(range, stores);
    }

    /// Calls `store` with the earlier attempt of a write, or with `None` if the write is new, and remembers the result.
    ///
    /// # Errors
    /// [`EventualError`] without a call, if the request ID is reused or the outcome of an earlier attempt is unknown.
    pub(crate) fn store_once<T>(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        store: impl FnOnce(Option<AppliedRecord>) -> Result<(AppliedWrite, T), EventualError>,
    ) -> Result<(AppliedWrite, T), EventualError> {
        let Some((id, first_tried)) = request.request_id else {
            return store(None);
        };
        let (range, lookup) = {
            let mut dedup = self.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            (range, dedup.begin(range, id, request.digest))
        };
        let reuses_dots = !is_planted(Bug::NewDotOnRetry);
        match lookup {
            DedupLookup::Applied(earlier) if reuses_dots => return store(Some(earlier)),
            DedupLookup::InFlight => return Err(EventualError::RetryUnknown),
            DedupLookup::Reused => return Err(EventualError::RequestIdReused),
            DedupLookup::New | DedupLookup::Applied(_) => {}
        }
        let identity = request.identity(placement).filter(|_| reuses_dots);
        let elsewhere = identity
            .and_then(|it| self.peer_writes.find(request.range, placement, &request.key, it));
        let stored = match elsewhere {
            Some(earlier) => AppliedRecord::from_store(earlier).and_then(|it| store(Some(it))),
            None if request.update.is_repeatable() || self.remembers_writes_since(first_tried) => {
                store(None)
            }
            None => Err(EventualError::RetryUnknown),
        };
        let record = stored.as_ref().ok().map(|(applied, _)| applied.record.clone());
        self.dedup.lock().end((range, id), first_tried, record);
        stored
    }

    /// Adds the deltas that were planned from `view` to the attempt log, and continues the search of a retry. Call it
    /// before they are stored. Returns `None` if a duplicate of them would restore nothing.
    pub(crate) fn record_attempt(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        search: Option<&AttemptSearch>,
        PlannedAttempt { planned, view, first, is_ladder }: PlannedAttempt<'_>,
    ) -> Option<WriteAttempt> {
        let adds_value = request.may_restore_value() && planned.iter().any(|it| it.value.is_some());
        let identity = request.identity(placement).filter(|_| adds_value)?;
        let search = search.map(|search| {
            let nodes = search.remaining.iter().chain(&search.coordinators);
            Box::new(Search {
                fetch: Some(search.fetch.clone()),
                nodes: nodes.map(|node| node.0).collect(),
                author: request.author.0,
            })
        });
        let mut attempt = WriteAttempt {
            identity: Some(identity),
            key_hash: stable_hash(&request.key),
            range: request.range.0,
            timestamp: request.timestamp.0,
            search: search.filter(|it| !it.nodes.is_empty()),
            ..attempts::describe(planned, view, first, placement.policy.is_typed())
        };
        // The log lets a retry replace only what its deltas replace.
        if is_ladder && !request.is_retry {
            attempt.set_log_effect(LogEffect::Unknown);
        }
        self.attempt_log.append(&attempt);
        self.unconfirmed.add(&attempt);
        attempt.search = None;
        Some(attempt)
    }

    /// Adds the log's response to the attempt log. Call it while the deltas are held.
    pub(crate) async fn record_outcome(
        &self,
        request: &WriteRequest,
        attempt: &mut WriteAttempt,
        outcome: &LadderOutcome,
        is_discarded: bool,
    ) -> Result<(), EventualError> {
        let log = &self.attempt_log;
        if is_discarded {
            attempt.set_log_effect(LogEffect::Discarded);
            log.append(attempt);
            // If a crash lost this entry, the empty deltas on other nodes would look like a client's delete.
            request.await_disk(log.sync().wait()).await??;
        } else if outcome.revision != 0 && !outcome.is_replayed {
            attempts::set_applied(attempt, outcome)?;
            log.append(attempt);
        }
        Ok(())
    }

    /// Removes a write whose deltas were discarded from the coordinator's table of request IDs.
    pub(crate) fn forget_request_id(&self, request: &WriteRequest, placement: &RangePlacement) {
        if let Some((id, _)) = request.request_id {
            let mut dedup = self.dedup.lock();
            let range = dedup.range_of(request.range, &placement.ancestors, id);
            dedup.remove(range, id);
        }
    }

    /// Purges the attempt log. An unreachable node may have stored retries, and will ask for their attempts.
    /// `placement` is that of any range, because each has all nodes as its primaries or stand-ins.
    pub(crate) fn expire_attempts(&self, placement: Option<&RangePlacement>) {
        let mut nodes = placement.iter().flat_map(|it| it.holders.members());
        let is_reachable = |node: &NodeId| self.host.can_reach(*node);
        self.attempt_log.expire(nodes.all(is_reachable));
        if !self.host.peers.has_disk_space(false) {
            self.attempt_log.shrink_to(0);
        }
    }
}
