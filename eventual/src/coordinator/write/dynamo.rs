//! The route `Dynamo`: the coordinator stores a write, and replicates it to the other holders.
//!
//! Uses Dynamo's sloppy quorums and hinted handoff (DeCandia et al. 2007, sections 4.5 and 4.6), with dots
//! instead of vector clocks.

use std::ops::ControlFlow;

use quorate_proto::internal::Store;
use quorate_types::causal::Update;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Copies, invariant};
use tokio::time::Instant;

use crate::coordinator::read::ReadRequest;
use crate::coordinator::write::local::{Durability, LocalWriter, decode_all};
use crate::coordinator::write::log_wait::LogWait;
use crate::coordinator::write::overlap::CollectedState;
use crate::coordinator::write::replicate::{Replication, StoredWrite, Waiter};
use crate::coordinator::write::rungs::{FeasibleRung, LogResult, MetRung, StrongOutcome};
use crate::coordinator::write::{LocalCopy, Routed};
use crate::error::EventualError;
use crate::quorum::{Acks, Targets};
use crate::replica::SyncHandle;
use crate::request::{AppliedWrite, Fallback, SessionRequirement};

impl LocalWriter<'_> {
    /// Stores the write on this node, and waits until other nodes may see it. The strong rungs of a ladder fail with
    /// `skip_reason`.
    pub(super) async fn store_copy(
        &self,
        rungs: &[FeasibleRung],
        skip_reason: &'static str,
    ) -> Result<Routed, EventualError> {
        let started = Instant::now();
        let mut strong = StrongOutcome::default();
        strong.fail_rest(self.request, skip_reason);
        let (applied, durability) = self.store()?;
        let folds = durability.folds;
        let memory = rungs.iter().all(|rung| rung.memory) && !folds;
        let pending_sync = self.await_sync(&applied, durability, memory).await?;
        invariant!(
            !folds || pending_sync.is_none(),
            "a fold is on its coordinator's disk before another node sees it"
        );
        let copy = LocalCopy {
            strong,
            memory,
            pending_sync,
            ..LocalCopy::new(applied, started.elapsed())
        };
        Ok(Routed::Copy(Box::new(copy)))
    }

    /// Waits for the coordinator's own sync, and returns it if replication should start without it.
    pub(super) async fn await_sync(
        &self,
        applied: &AppliedWrite,
        durability: Durability,
        memory: bool,
    ) -> Result<Option<SyncHandle>, EventualError> {
        let Durability { folds, flush, synced } = durability;
        // A fold replaces earlier increments, so it must be durable here before any other node sees it.
        let may_fold = folds || applied.replayed && self.placement.policy.is_typed();
        if memory || may_fold {
            // A clean shutdown syncs only what is queued in the WAL, and readers can already see the write.
            self.replica.flush_appends();
        } else {
            flush.after_other_writes().await;
        }
        if memory || is_planted(Bug::AcknowledgeBeforeSync) {
            return Ok(None);
        }
        let timeout = self.request.local_sync_timeout();
        let pending = synced.wait_at_most(timeout).await?;
        self.writer.folds.set_disk_slow(pending.is_some());
        match pending {
            Some(synced) if may_fold || is_planted(Bug::IgnoreStalledDisk) => {
                self.request.await_disk(synced.wait()).await??;
                Ok(None)
            }
            pending => Ok(pending),
        }
    }

    /// Replicates a stored write, and waits until it meets a rung.
    pub(super) async fn replicate_until_met(
        &self,
        copy: &mut LocalCopy,
        targets: Targets,
        rungs: &[FeasibleRung],
        collected: &CollectedState,
    ) -> Result<(MetRung, Acks), EventualError> {
        let distances = targets.primaries.iter().map(|node| self.writer.host.peers.distance(*node));
        let farthest = distances.max().unwrap_or_default();
        let has_failed = collected.is_behind_log
            && !self.replica.log_latency.is_alive(self.request.first_deadline());
        if copy.log == LogResult::Unknown && !has_failed && self.prefers_log(rungs) {
            copy.log = Box::pin(self.commit_first(&copy.applied, rungs)).await?;
        }
        let waiter = self.replicate(copy, targets, rungs);
        let met = match copy.strong.met_rung {
            Some((index, _)) => MetRung { index, fallback: None, is_committed: true },
            None => {
                self.await_rungs(&waiter, rungs, (&copy.applied, copy.log), collected, farthest)
                    .await?
            }
        };
        let tally = waiter.acks();
        if copy.strong.met_rung.is_none() {
            self.check_effect(copy, &tally, collected)?;
        }
        if met.is_committed && self.request.seen.is_some() {
            Box::pin(self.add_committed_siblings(copy)).await;
        }
        Ok((met, tally))
    }

    /// Whether it is a put or delete whose only level is a majority of a healthy `mixed` range.
    fn prefers_log(&self, rungs: &[FeasibleRung]) -> bool {
        let LocalWriter { writer, request, placement, .. } = *self;
        matches!(rungs, [only] if !only.memory && placement.is_log_majority(only.copies))
            && request.strong.is_empty()
            && self.is_primary
            && writer.may_use_log_first(request, placement)
    }

    /// Commits a write before it is replicated, so that it leaves the overlay marks alone. It is a retry whose earlier
    /// attempt is known, a write whose read has timed out, or a blind write that has had to read after all.
    async fn commit_first(
        &self,
        applied: &AppliedWrite,
        rungs: &[FeasibleRung],
    ) -> Result<LogResult, EventualError> {
        let mut log_wait = LogWait::new(self, rungs);
        loop {
            let commit = self.writer.logs.commit_stored(self.request, applied, log_wait.until);
            let commit = async { commit.await.then_some(LogResult::Committed) };
            if let ControlFlow::Break(log) = log_wait.run(commit).await? {
                return Ok(log.unwrap_or(LogResult::Unavailable));
            }
        }
    }

    /// Sends the write to the other holders.
    fn replicate(&self, copy: &mut LocalCopy, targets: Targets, rungs: &[FeasibleRung]) -> Waiter {
        let LocalWriter { writer, placement, replica, .. } = *self;
        let keeps_overlay_mark = copy.log == LogResult::Committed
            || copy.strong.met_rung.is_some()
            || !rungs.iter().any(|rung| placement.overlaps_majority(rung.copies));
        if !keeps_overlay_mark {
            replica.raise_mark();
        }
        let stored = StoredWrite {
            dot: copy.applied.record.dot,
            store: Store { keeps_overlay_mark, ..self.to_store(&copy.applied) },
            memory: copy.memory,
            counts_as_primary: replica.permits(placement).acknowledges,
            replica: replica.clone(),
            is_local_primary: self.is_primary,
            pending_sync: copy.pending_sync.take(),
        };
        invariant!(
            stored.is_local_primary || !stored.counts_as_primary,
            "a hint is data: a stand-in's copy must not count as a primary's"
        );
        writer.retries.remember(&stored.store);
        Replication::begin(&writer.replicator, stored, targets)
    }

    /// Fails if a majority of the primaries has stored a write that may have no effect there. Its retry has the same
    /// delta, so it fails too.
    fn check_effect(
        &self,
        copy: &LocalCopy,
        tally: &Acks,
        collected: &CollectedState,
    ) -> Result<(), EventualError> {
        let (record, required) = (&copy.applied.record, usize::from(self.required_copies));
        if record.fallback != Some(Fallback::Primaries) || tally.primaries.len() < required {
            return Ok(());
        }
        if copy.is_defeated {
            let reason = "the write was stored late, and kept a value that may be older".to_owned();
            return Err(EventualError::NotCommitted { range: self.request.range, reason });
        }
        if copy.applied.replayed
            && collected.primaries.is_some_and(|responded| responded >= required)
            && matches!(self.request.update, Update::Put(_) | Update::Delete)
            && self.is_defeated(&collected.state, &decode_all(&record.deltas)?)
        {
            return Err(EventualError::RetryUnknown);
        }
        Ok(())
    }

    /// Adds the values that the log has beside a replicated write, so that its receipt reports them.
    async fn add_committed_siblings(&self, copy: &mut LocalCopy) {
        let LocalWriter { writer, request, placement, .. } = *self;
        if copy.strong.met_rung.is_some() {
            return;
        }
        let timeout = writer.host.step_timeout(placement, request.last_deadline());
        if !self.is_primary {
            let read = writer.reader.read(ReadRequest {
                range: request.range,
                key: request.key.clone(),
                copies: Copies::Quorum,
                strict: true,
                wanted: SessionRequirement::default(),
                deadline: Instant::now() + timeout,
            });
            if let Ok(found) = read.await {
                copy.applied.state.join(&found.state);
            }
            return;
        }
        if writer.host.committed_state.leader(request.range) != Some(writer.host.node) {
            writer.logs.catch_up_with_log(request.range, Some(&request.key), timeout).await;
        }
        if let Ok(committed) = self.committed_key() {
            copy.applied.state.join(&committed);
        }
    }
}
