//! Removes the duplicates of retried writes in cluster version 10, in which values carry no tag. The WAL entries and
//! messages are those of 0.4. A cluster of version 11 only lets the remaining entries expire.
//!
//! Not here: finding an earlier attempt before a retry is stored (`retries`).

mod attempt_log;
mod attempts;
mod duplicates;
pub(crate) mod held_hints;

use std::sync::Arc;

use quorate_proto::internal::write_attempt::{LogEffect, Search};
use quorate_proto::internal::{Fetch, Fetched, LadderOutcome, WriteAttempt, WriteIdentity};
use quorate_types::causal::{Delta, Dot, KeyState, PlannedDelta, WriteTag};
use quorate_types::{RangeId, stable_hash};

use self::attempt_log::AttemptLog;
use self::duplicates::UnconfirmedRetries;
pub(crate) use self::duplicates::{KeyWriter, RetryQueue};
use crate::attempts::KnownAttempt;
use crate::dependencies::RangePlacement;
use crate::error::EventualError;
use crate::host::Host;
use crate::legacy::held_hints::HeldHints;
use crate::request::{WriteRequest, hash_write};
use crate::retries::SearchResult;

/// The tag of a write in cluster version 10, in which only messages carry it.
pub(crate) fn tag(key: &[u8], identity: WriteIdentity) -> WriteTag {
    hash_write(key, identity, 0)
}

/// The attempt that a node of 0.4 has returned to a search. Joins its deltas into `state`.
pub(crate) fn earlier_attempt(
    fetched: &Fetched,
    state: &mut KeyState,
) -> Result<Vec<KnownAttempt>, EventualError> {
    let mut attempts = Vec::new();
    for delta in fetched.earlier_attempt.iter().flat_map(|store| &store.deltas) {
        let delta = Delta::decode(delta)?;
        state.join(&delta.state());
        attempts.push(KnownAttempt::of_value(delta.dot, false));
    }
    Ok(attempts)
}

/// Whether a retry must be refused because all primaries have responded, and one may have forgotten a deleted attempt.
pub(crate) fn may_restore_deleted_value(
    request: &WriteRequest,
    placement: &RangePlacement,
    responses: &[Fetched],
) -> bool {
    !placement.supports_log_first
        && request.may_restore_value()
        && responses.iter().filter(|it| it.primary).count() == placement.holders.primaries.len()
        && responses.iter().any(|it| it.may_have_forgotten)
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

/// The attempts that this node has coordinated in cluster version 10.
pub(crate) struct LegacyAttempts {
    host: Arc<Host>,
    held_hints: Arc<HeldHints>,
    log: AttemptLog,
    unconfirmed: UnconfirmedRetries,
}

impl LegacyAttempts {
    /// Reads the attempt log. Also returns the retries that may have duplicates, whose task the caller starts.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn open(
        host: Arc<Host>,
        held_hints: Arc<HeldHints>,
    ) -> Result<(LegacyAttempts, RetryQueue), EventualError> {
        let (unconfirmed, queue) = UnconfirmedRetries::new(host.node);
        let log = AttemptLog::open(&host.log, |attempt| unconfirmed.add(attempt))?;
        Ok((LegacyAttempts { host, held_hints, log, unconfirmed }, queue))
    }

    /// Logs an attempt before it is stored, and continues the search of an unconfirmed retry. Returns `None` in other
    /// cluster versions, or if a duplicate would restore nothing.
    pub(crate) fn record(
        &self,
        request: &WriteRequest,
        placement: &RangePlacement,
        search: &SearchResult,
        PlannedAttempt { planned, view, first, is_ladder }: PlannedAttempt<'_>,
    ) -> Option<Box<WriteAttempt>> {
        if placement.supports_log_first
            || !placement.supports_one_copy
            || !request.may_restore_value()
            || planned.iter().all(|delta| delta.value.is_none())
        {
            return None;
        }
        let (identity, (_, first_tried)) = request.identity().zip(request.request_id)?;
        let is_unconfirmed = matches!(search, SearchResult::Unconfirmed);
        let search = is_unconfirmed.then(|| {
            let others = placement.holders.members().filter(|node| **node != self.host.node);
            Box::new(Search {
                fetch: Some(Fetch {
                    key: request.key.clone(),
                    write: Some(identity),
                    first_tried: first_tried.0,
                    ..Fetch::default()
                }),
                nodes: others.map(|node| node.0).collect(),
                author: request.author.0,
            })
        });
        let mut attempt = Box::new(WriteAttempt {
            identity: Some(identity),
            key_hash: stable_hash(&request.key),
            range: request.range.0,
            timestamp: request.timestamp.0,
            search,
            ..attempts::describe(planned, view, first, placement.policy.is_typed())
        });
        // The log lets an unconfirmed retry replace only what its deltas replace.
        if is_ladder && !is_unconfirmed {
            attempt.set_log_effect(LogEffect::Unknown);
        }
        self.log.append(&attempt);
        self.unconfirmed.add(&attempt);
        attempt.search = None;
        Some(attempt)
    }

    /// Logs the Raft log's response to the attempt of a ladder. Call it while the deltas are held.
    pub(crate) async fn record_outcome(
        &self,
        request: &WriteRequest,
        attempt: &mut WriteAttempt,
        outcome: &LadderOutcome,
        is_discarded: bool,
    ) -> Result<(), EventualError> {
        if is_discarded {
            attempt.set_log_effect(LogEffect::Discarded);
            self.log.append(attempt);
            // If a crash lost this entry, the empty deltas on other nodes would look like a client's delete.
            request.await_disk(self.log.sync().wait()).await??;
        } else if outcome.revision != 0 && !outcome.is_replayed {
            attempts::set_applied(attempt, outcome)?;
            self.log.append(attempt);
        }
        Ok(())
    }

    /// Adds the logged attempts of a write to the response to a search without a tag.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    pub(crate) fn report(
        &self,
        range: RangeId,
        placement: &RangePlacement,
        fetch: &Fetch,
        response: &mut Fetched,
    ) -> Result<(), EventualError> {
        let Some(write) = fetch.write.filter(|_| fetch.tag == 0 && fetch.first_tried != 0) else {
            return Ok(());
        };
        let find = || self.log.find(write, stable_hash(&fetch.key));
        let mut found = find()?;
        let mut dots = found.iter().filter_map(|it| it.values.first()).map(attempts::dot_of);
        let is_held = dots.any(|dot| !self.held_hints.is_released(&fetch.key, dot));
        // A ladder may have recorded its outcome, and released its deltas, since the first lookup.
        response.has_pending_attempt = is_held || !found.is_empty() && find()? != found;
        if !response.has_pending_attempt {
            let is_valid = |of| of == range || placement.ancestors.contains(&of);
            found.retain(|attempt| is_valid(RangeId(attempt.range)));
            response.logged_attempts = found;
        }
        Ok(())
    }

    /// Purges old attempts. An unreachable node may have stored retries, and will ask for their attempts.
    pub(crate) fn expire(&self, are_all_nodes_reachable: bool, has_disk_space: bool) {
        self.log.expire(are_all_nodes_reachable);
        if !has_disk_space {
            self.log.shrink_to(0);
        }
    }
}
