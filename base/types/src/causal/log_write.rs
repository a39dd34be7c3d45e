//! Writes that the log plans itself, against the committed state: linearizable updates of counters, sets and
//! maps, and the linearizable attempts of ladders.
//!
//! A ladder's coordinator may not learn that its attempt was committed, and then replicates the write at the
//! next rung. The log therefore stores a ladder's values under the coordinator's dots, so that both copies are
//! one write. Amounts are the exception: the log adds them to its own sum and records their dots as dead, so
//! that a counter does not grow by one dot per increment.

use std::time::Duration;

use bytes::Bytes;

use super::write::union_all;
use super::{
    Actor, CommittedState, Delta, Dot, Dots, Limits, Part, Update, Value, WriteContext, WriteError,
    WriteSource, log_dot, plan,
};
use crate::options::ConflictPolicy;
use crate::time::{Revision, Timestamp};

/// A write as its log entry describes it.
#[derive(Clone, Debug)]
pub struct LogWrite {
    /// The keyspace's conflict policy.
    pub policy: ConflictPolicy,
    /// The change. The put of a ladder is a delete here, because its delta has the value.
    pub update: Update,
    /// The client's causal context; `None`: the write has seen the committed state.
    pub seen: Option<Dots>,
    /// When the values that get log dots expire.
    pub expiry: Option<Timestamp>,
    /// See [`WriteSource::lead`].
    pub lead: Duration,
    /// `None` unless the write is the attempt of a ladder.
    pub ladder: Option<LadderDeltas>,
}

/// The deltas that a ladder's coordinator has planned.
#[derive(Clone, Debug)]
pub struct LadderDeltas {
    /// See [`super::missing_concurrent_deltas`].
    pub prerequisites: Vec<Delta>,
    /// The write itself. It must fold no amounts.
    pub deltas: Vec<Delta>,
    /// An earlier attempt may have taken effect outside the log, and committed values may have replaced it.
    /// The write then replaces only what its deltas replace.
    pub is_retry: bool,
}

/// The effect of a [`LogWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogWriteResult {
    /// The key's live values, sorted by dot.
    pub live: Vec<(Dot, Value)>,
    /// The revision of the entry. It is above all new log dots, so no part is stored as a plain value.
    pub revision: Revision,
    /// Whether the result is that of a linearizable write. Always true without a ladder.
    pub is_linearizable: bool,
}

impl CommittedState {
    /// Applies a write to a key with these live values. `at` is the first unused revision; each new log dot
    /// takes one.
    ///
    /// # Errors
    ///
    /// [`WriteError`] if the write exceeds a limit or does not match the policy. Nothing has changed.
    pub fn write(
        &mut self,
        at: Revision,
        key: &Bytes,
        mut live: Vec<(Dot, Value)>,
        write: LogWrite,
    ) -> Result<LogWriteResult, WriteError> {
        let LogWrite { policy, update, seen, expiry, lead, ladder } = write;
        let state = self.state(Revision(at.0 - 1), key, live.clone());
        if let Some(first) = ladder.as_ref().and_then(|ladder| ladder.deltas.first())
            && state.context().contains(first.dot)
        {
            // The write was absorbed first, or a concurrent write has replaced it. This revision changes nothing.
            return Ok(LogWriteResult { live, revision: at, is_linearizable: false });
        }
        let now = Timestamp(at.0);
        let seen = seen.map(|seen| super::with_copies(&seen, live.iter()).into_owned());
        let source = WriteSource {
            seen: seen.as_ref().map_or(WriteContext::Coordinator, WriteContext::Client),
            actor: Actor::LOG,
            fold_floor: 0,
            now,
            lead,
        };
        let mut planned = plan(policy, &Limits::default(), &state, source, &update)?;
        let mut is_linearizable = true;
        if let Some(LadderDeltas { mut prerequisites, mut deltas, is_retry }) = ladder {
            let is_amount = |value: &Bytes| policy.has_counters() && Part::is_amount(value);
            for delta in &mut deltas {
                delta.value.take_if(|value| is_amount(value));
            }
            prerequisites.append(&mut deltas);
            if let Some((accepted, _)) = self.accept_all(at, key, live.clone(), &prerequisites) {
                live = accepted;
            }
            let others: Vec<_> =
                planned.extract_if(.., |it| !it.value.as_ref().is_some_and(is_amount)).collect();
            let replaced = union_all(others.iter().map(|planned| &planned.context));
            if is_retry {
                is_linearizable = !live.iter().any(|(dot, _)| replaced.contains(*dot));
            } else {
                live.retain(|(dot, _)| !replaced.contains(*dot));
            }
        } else if let (Update::Put(_) | Update::Delete, Some(seen)) = (&update, &seen) {
            self.record_replaced(at, key, seen);
        }
        let replaced = union_all(planned.iter().map(|planned| &planned.context));
        live.retain(|(dot, _)| !replaced.contains(*dot));
        let mut revision = at;
        for planned in planned {
            let delta = planned.delta(log_dot(revision), now, expiry);
            if let Some(value) = delta.live_value() {
                live.push((delta.dot, value));
                revision.0 += 1;
            }
        }
        live.sort_by_key(|(dot, _)| *dot);
        Ok(LogWriteResult { live, revision, is_linearizable })
    }
}
