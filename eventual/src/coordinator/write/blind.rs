//! Completes a blind put whose log entry has not certainly replaced all earlier writes: its coordinator reads a
//! majority, and adds what precedes the write to the delta's context.
//!
//! The entry may be committed at any time, so not every value that the read finds is earlier. A value may follow the
//! write, or have an entry of its own that will replace it. The put therefore replaces only what a replica had committed
//! without it, or has already removed. It keeps the other values as siblings. If they would hide it, its outcome is unknown.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_proto::internal::Fetch;
use quorate_types::causal::{Actor, Delta, Dot, Dots, KeyState, Update, has_value};
use quorate_types::{ConflictPolicy, probe};
use tokio::time::{Instant, timeout_at};

use crate::coordinator::write::local::LocalWriter;
use crate::coordinator::write::rungs::LogResult;
use crate::request::{AppliedWrite, Fallback};
use crate::retries::KeyAccess;
use crate::wire::dots_from_wire;

/// A key on a majority of its primaries, including their unapplied entries.
#[derive(Default)]
pub(super) struct LateRead {
    pub(super) state: KeyState,
    /// The dots that a replica had committed without the write.
    committed_before: Dots,
}

/// What the log is known to have done with a blind write.
#[derive(Clone, Copy)]
pub(super) struct BlindAttempt {
    pub(super) log: LogResult,
    /// Whether its entry has replaced all committed values.
    pub(super) is_ordered: bool,
}

impl LocalWriter<'_> {
    /// Reads the key of the write `dot`. `None` if too few primaries respond within a step before `deadline`.
    pub(super) async fn read_after_attempt(&self, dot: Dot, deadline: Instant) -> Option<LateRead> {
        let LocalWriter { writer, request, placement, .. } = *self;
        let deadline = Instant::now() + writer.host.step_timeout(placement, deadline);
        let fetch = Fetch { key: request.key.clone(), with_log_tail: true, ..Fetch::default() };
        let mut pending = FuturesUnordered::new();
        for node in placement.holders.primaries.iter().filter(|it| writer.host.can_reach(**it)) {
            pending.push(writer.fetch_at(*node, request.range, &fetch));
        }
        let (mut read, mut responded) = (LateRead::default(), 0);
        while responded < self.required_copies {
            let fetched = timeout_at(deadline, pending.next()).await.ok()??;
            let Some(fetched) = fetched.filter(|it| it.primary) else { continue };
            read.state.join(&KeyState::decode(&fetched.state).ok()?);
            let committed = dots_from_wire(&fetched.committed_context).ok()?;
            if !committed.contains(dot) {
                read.committed_before.union(&committed);
            }
            responded += 1;
        }
        Some(read)
    }

    /// Makes a write replace what certainly precedes it, and sets its fallback. That stays `primaries` if the write may
    /// have no effect. Returns what the log has of the new delta.
    pub(super) fn replace_earlier(
        &self,
        applied: &mut AppliedWrite,
        mut delta: Delta,
        read: &LateRead,
        BlindAttempt { log, is_ordered }: BlindAttempt,
    ) -> LogResult {
        let others = read.state.live().map(|(dot, _)| *dot);
        let others = others.filter(|dot| *dot != delta.dot && !delta.context.contains(*dot));
        let (earlier, kept): (Vec<Dot>, Vec<Dot>) =
            others.partition(|dot| read.committed_before.contains(*dot));
        let excluded = kept.iter().copied().chain([delta.dot]).collect();
        delta.context.union(&read.state.context_without(&excluded));
        applied.record.deltas = vec![delta.encode()];
        if !earlier.is_empty() {
            probe!("route: blind write replaced values after reading");
        }
        // The values of linearizable puts are in the log, so those that an ordered write has left are later.
        if kept.iter().all(|dot| is_ordered && dot.actor == Actor::LOG) {
            applied.record.fallback = self.fallback.max((!is_ordered).then_some(Fallback::Leader));
        } else if !self.is_defeated(&read.state, &[delta]) {
            applied.record.fallback = self.fallback.max(Some(Fallback::Retry));
        }
        if log == LogResult::Committed && !earlier.is_empty() { LogResult::Unknown } else { log }
    }

    /// Whether a value in `state` hides the effect of a put or delete without a context. A sibling is an effect.
    pub(super) fn is_defeated(&self, state: &KeyState, deltas: &[Delta]) -> bool {
        let mut state = state.clone();
        state.join_deltas(deltas);
        if self.request.update == Update::Delete {
            return has_value(state.live());
        }
        let own = state.live().find(|(dot, _)| deltas.iter().any(|it| it.dot == *dot));
        self.placement.policy == ConflictPolicy::LastWriteWins
            && own.is_some_and(|(own, value)| {
                state.live().any(|(dot, it)| dot != own && it.timestamp >= value.timestamp)
            })
    }
}
