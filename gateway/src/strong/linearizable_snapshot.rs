//! Chooses the revision at which a linearizable read sees several ranges, without trusting any clock.
//!
//! Revisions of different ranges come from different clocks, so a later write can have a lower revision.
//! An attempt therefore has two rounds:
//!
//! 1. **Mark.** Each range reports its log index and last revision. The snapshot is the highest revision.
//! 2. **Verify.** Each range closes that revision, confirms its leadership, and reports whether any key has
//!    changed since its mark.
//!
//! If none has, the snapshot is exactly the state of all ranges at the moment between the two rounds.
//!
//! The first attempt delays no write. If it fails, the leaders pause writes from Mark to Verify in the
//! following attempts. Concurrent reads of the same ranges through one gateway share these attempts, and
//! after each one the gateway leaves the ranges unpaused for as long as it took.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::RangeView;
use quorate_proto::internal::transaction_answer::{Answer, Marked};
use quorate_proto::internal::transaction_step::Step;
use quorate_proto::internal::{MarkRange, VerifyRange};
use quorate_raft::{Group, RaftNode, WRITE_PAUSE_MAX, WritePause};
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Revision, boxed_future};
use tokio::time::Instant;
use tonic::Code;

use crate::request::errors::GatewayError;
use crate::routing::RANGE_CONCURRENCY_MAX;
use crate::routing::leader::AttemptError;
use crate::state::snapshot_queues::SnapshotQueues;
use crate::strong::StrongPath;

/// How long the first pause may last among near nodes. It doubles whenever it was too short.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
/// How far ahead of its clock a range closes another range's revision. This covers clocks that are off
/// in opposite directions, and keeps a range that is far in the future from dragging others along.
const CLOSE_AHEAD_MAX: Duration = Duration::from_secs(2);

/// Resumes writes if an attempt fails or is cancelled before its second round has done so.
struct ResumeOnDrop<'a> {
    strong: &'a Arc<StrongPath>,
    ranges: &'a [&'a RangeView],
    pause: Option<WritePause>,
}

impl Drop for ResumeOnDrop<'_> {
    fn drop(&mut self) {
        let (Some(pause), Ok(runtime)) = (self.pause, tokio::runtime::Handle::try_current()) else {
            return;
        };
        for range in self.ranges {
            let (strong, range) = (self.strong.clone(), (*range).clone());
            runtime.spawn(async move {
                let (step, deadline) = (Step::Resume(pause.id), Instant::now() + PAUSE_FIRST);
                // If this fails, the pause expires.
                let _ = strong.run_step(&range, &step, deadline).await;
            });
        }
    }
}

/// Takes linearizable snapshots of several ranges.
pub(crate) struct LinearizableSnapshots {
    node: RaftNode,
    strong: Arc<StrongPath>,
    /// The reads that are waiting to pause writes.
    snapshot_queues: SnapshotQueues,
}

impl LinearizableSnapshots {
    pub(crate) fn new(node: RaftNode, strong: Arc<StrongPath>) -> LinearizableSnapshots {
        LinearizableSnapshots { node, strong, snapshot_queues: SnapshotQueues::default() }
    }

    /// A revision at which `ranges` show their state of one moment during this call. All have closed it.
    ///
    /// # Errors
    ///
    /// A range is unavailable or has ended, its revisions are far in the future, or the deadline passed.
    #[boxed_future]
    pub(crate) async fn linearizable_revision(
        &self,
        ranges: &[&RangeView],
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        let mut pause_duration = self.node.scaled_timeout(PAUSE_FIRST);
        loop {
            // This also fails for a range that is unavailable, before the others are paused for it.
            if let Some(revision) = self.try_snapshot(ranges, None, deadline).await? {
                return Ok(revision);
            }
            let paused = self.snapshot_with_pauses(ranges, pause_duration, deadline);
            match tokio::time::timeout_at(deadline, paused).await {
                Ok(Err(error)) if is_transient(&error) && Instant::now() < deadline => {
                    pause_duration = WRITE_PAUSE_MAX.min(pause_duration * 2);
                }
                Ok(result) => return result,
                Err(_) => return Err(GatewayError::TimedOut),
            }
        }
    }

    /// Makes attempts that pause writes for at most `pause_duration`, or takes the result of another read's.
    async fn snapshot_with_pauses(
        &self,
        ranges: &[&RangeView],
        pause_duration: Duration,
        deadline: Instant,
    ) -> Result<Revision, GatewayError> {
        let queue = self.snapshot_queues.queue_for(ranges);
        // An attempt that has already begun may miss a write that this read must see.
        let earlier = queue.attempts.load(Ordering::SeqCst);
        let mut turn = queue.turn.lock().await;
        let mut started = None;
        while turn.attempt <= earlier {
            if let Some(next_pause_at) = turn.rest_until {
                tokio::time::sleep_until(next_pause_at).await;
            }
            let now = Instant::now();
            let pause = WritePause {
                id: self.node.random().max(1),
                started: *started.get_or_insert(now),
                until: deadline.min(now + pause_duration),
            };
            let attempt = queue.attempts.fetch_add(1, Ordering::SeqCst) + 1;
            let result = self.try_snapshot(ranges, Some(pause), pause.until).await;
            turn.rest_until = Some(Instant::now() + now.elapsed());
            if let Some(revision) = result? {
                (turn.attempt, turn.revision) = (attempt, revision);
            }
        }
        Ok(turn.revision)
    }

    /// One attempt. `None`: a range changed between the two rounds.
    async fn try_snapshot(
        &self,
        ranges: &[&RangeView],
        pause: Option<WritePause>,
        deadline: Instant,
    ) -> Result<Option<Revision>, GatewayError> {
        let mut resume = ResumeOnDrop { strong: &self.strong, ranges, pause };
        let now = Instant::now();
        let started = pause.map_or(now, |pause| pause.started);
        let pause_id = pause.map_or(0, |pause| pause.id);
        let pause_duration = pause.map_or(Duration::ZERO, |pause| pause.until - now);
        let mark = Step::Mark(MarkRange {
            pause_id,
            pause_micros: u64::try_from(pause_duration.as_micros()).unwrap_or(u64::MAX),
        });
        let steps = vec![mark; ranges.len()];
        let mut marks = Vec::with_capacity(ranges.len());
        for response in self.run_steps(ranges, steps, started, deadline).await? {
            let Answer::Marked(marked) = response else {
                return Err(GatewayError::internal("unexpected response to a mark"));
            };
            marks.push(marked);
        }
        // In a request, revision 0 would mean the newest state.
        let revision = marks.iter().fold(1, |max, mark| max.max(mark.revision));
        let steps = marks
            .iter()
            .map(|mark| Step::Verify(VerifyRange { pause_id, index: mark.index, revision }));
        let steps = steps.collect();
        let responses = self.run_steps(ranges, steps, started, deadline).await?;
        resume.pause = None;
        let is_unchanged = |response: &Answer| matches!(response, Answer::Unchanged(true));
        let is_valid = responses.iter().all(is_unchanged) || is_planted(Bug::UnverifiedSnapshot);
        Ok(is_valid.then_some(Revision(revision)))
    }

    /// Has each range take its step, concurrently. Returns the responses in the order of the ranges.
    async fn run_steps(
        &self,
        ranges: &[&RangeView],
        steps: Vec<Step>,
        started: Instant,
        deadline: Instant,
    ) -> Result<Vec<Answer>, GatewayError> {
        let mut calls: Vec<BoxFuture<'_, Result<Answer, GatewayError>>> = Vec::new();
        for (range, step) in ranges.iter().zip(steps) {
            calls.push(Box::pin(async move {
                self.strong.run_step_since(range, &step, started, deadline).await
            }));
        }
        let responses = stream::iter(calls).buffered(RANGE_CONCURRENCY_MAX);
        responses.try_collect().await
    }
}

impl StrongPath {
    /// A replica's part of the second round.
    #[boxed_future]
    pub(crate) async fn verify_locally(
        &self,
        group: &Group,
        verify: VerifyRange,
        deadline: Instant,
    ) -> Result<Answer, AttemptError> {
        let (at, now) = (Revision(verify.revision), self.node.now());
        if at > group.closed() && at.0 > now.saturating_add(CLOSE_AHEAD_MAX).0 {
            let now = Revision(now.0);
            return Err(AttemptError::Rejected(GatewayError::RevisionFuture { at, now }));
        }
        let is_unchanged = group.is_unchanged_since(verify.index, at, deadline).await;
        group.resume_writes(verify.pause_id);
        Ok(Answer::Unchanged(is_unchanged?))
    }
}

/// A replica's part of the first round, for a read that began at `started`.
pub(crate) async fn mark_locally(
    group: &Group,
    mark: MarkRange,
    started: Instant,
    deadline: Instant,
) -> Result<Answer, AttemptError> {
    let at = if mark.pause_id == 0 {
        group.read_barrier(deadline).await?;
        group.applied()
    } else {
        let pause = WritePause {
            id: mark.pause_id,
            started,
            until: Instant::now() + WRITE_PAUSE_MAX.min(Duration::from_micros(mark.pause_micros)),
        };
        group.pause_writes(pause, deadline).await?
    };
    Ok(Answer::Marked(Marked { index: at.index, revision: at.revision.0 }))
}

/// Whether another attempt on the same ranges may succeed.
fn is_transient(error: &GatewayError) -> bool {
    !matches!(error, GatewayError::RangeEnded { .. })
        && matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
}
