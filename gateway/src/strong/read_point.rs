//! The condition that a replica must meet before it serves a read at a level.
//!
//! Each level maps to a read point. Once the replica has reached it, its state is fresh enough, and any read
//! of its table satisfies the level. A failure states whether another replica might succeed. The mechanisms
//! are closed timestamps and ReadIndex.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::{CommittedReader, Group, RaftNode, ReadError};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{ConflictPolicy, ReadLevel, Revision, Timestamp, boxed_future};
use tokio::time::Instant;

use crate::causality::Causality;
use crate::causality::session::{ReadRequirement, Session};
use crate::causality::session_expiry::EXPIRY_WAIT_MAX;
use crate::request::deadline::before_fallback;
use crate::request::errors::GatewayError;
use crate::request::receipt::Timing;
use crate::routing::Router;
use crate::routing::attempt::has_majority;
use crate::routing::leader::AttemptError;
use crate::timers::{Backoff, CATCH_UP_TIMEOUT, READY_TIMEOUT};

/// The point at which a replica may serve a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadSnapshot {
    /// The revision to read at; `None`: the newest state.
    pub(crate) at: Option<Revision>,
    /// The replica has reached this revision, which is the time for TTLs.
    pub(crate) revision: Revision,
    /// The read lacks no write up to this revision. It is below `revision` while a prepared transaction may still
    /// write its keys.
    pub(crate) complete_to: Revision,
    /// An upper bound on the state's age; `None`: unknown.
    pub(crate) staleness: Option<Duration>,
    /// The time spent reaching this point.
    pub(crate) timing: Timing,
    /// A description of the session's writes that the replica lacks; usually empty.
    pub(crate) missing: String,
    /// Whether the read relies on the leader's read lease.
    pub(crate) by_lease: bool,
}

impl ReadSnapshot {
    /// Evaluates the versions that a read at `level` finds at this point. A weak read of the newest state also goes
    /// by its node's clock. A read at a revision never does, so that all its pages agree. Both hide what their
    /// session has seen expired.
    pub(crate) fn reader<'a>(
        &self,
        group: &'a Group,
        policy: ConflictPolicy,
        level: ReadLevel,
        session: &'a Session,
    ) -> CommittedReader<'a> {
        let is_weak = level != ReadLevel::Linearizable;
        let reader = group.reader(policy, self.at.unwrap_or(self.revision));
        reader.with_clock(is_weak && self.at.is_none()).in_session(session.expiries(), is_weak)
    }

    /// Advances to the revisions of the versions that an atomic read has returned, which may be newer. A receipt may
    /// claim them only if no prepared transaction can write below them. That always holds for a single key.
    pub(crate) fn including(self, revisions: impl IntoIterator<Item = u64>) -> ReadSnapshot {
        let newest = Revision(revisions.into_iter().max().unwrap_or(0));
        let (revision, complete_to) = (self.revision.max(newest), self.complete_to.max(newest));
        ReadSnapshot { revision, complete_to, ..self }
    }
}

/// Waits until a local replica may serve a read.
pub struct ReadPoints {
    node: RaftNode,
    router: Arc<Router>,
    causality: Arc<Causality>,
}

impl ReadPoints {
    pub(crate) fn new(
        node: RaftNode,
        router: Arc<Router>,
        causality: Arc<Causality>,
    ) -> ReadPoints {
        ReadPoints { node, router, causality }
    }

    /// Waits until a local replica may serve a read of `key`, or of the whole range.
    pub(crate) async fn await_read_point(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        requirement: ReadRequirement,
        deadline: Instant,
    ) -> Result<ReadSnapshot, AttemptError> {
        let timing = Timing::start();
        // The larger branches are boxed, except `confirm_read`. Otherwise every read's future would be as large as
        // the largest branch.
        match requirement {
            ReadRequirement::At(at) if group.closed() < at && self.should_redirect(group) => {
                Err(AttemptError::Redirect { hint: None })
            }
            ReadRequirement::At(at) => self.await_revision(group, at, timing, deadline).await,
            ReadRequirement::Level(ReadLevel::Linearizable, _) => {
                self.confirm_read(group, key, timing, deadline).await
            }
            ReadRequirement::Level(..) if self.should_redirect(group) => {
                Err(AttemptError::Redirect { hint: None })
            }
            ReadRequirement::Level(ReadLevel::Bounded(age), wanted) => {
                await_closed(group, wanted, deadline).await?;
                self.await_bounded_staleness(group, key, age, timing, deadline).await
            }
            ReadRequirement::Level(ReadLevel::Session | ReadLevel::Stale, wanted) => {
                await_closed(group, wanted, deadline).await?;
                Ok(self.newest_snapshot(group, key, timing.confirmed()))
            }
            // This is rejected before routing, but a peer of another version may still send it.
            ReadRequirement::Level(ReadLevel::Eventual(_) | ReadLevel::StrictEventual(_), _) => {
                let mode = quorate_types::Mode::Mixed;
                Err(AttemptError::Rejected(GatewayError::unsupported_in_eventual_store(
                    "an eventual read",
                    mode,
                )))
            }
        }
    }

    /// Ensures that the replica has all acknowledged writes: through its read lease, if it has one and the
    /// keyspace allows lease reads, or else through a majority (ReadIndex).
    async fn confirm_read(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        timing: Timing,
        deadline: Instant,
    ) -> Result<ReadSnapshot, AttemptError> {
        let limit = deadline.min(Instant::now() + group.scaled_timeout(READY_TIMEOUT));
        let range = group.range_id();
        let bound = self.node.catalog().geography(range).lease_reads;
        let leased = match bound {
            Some(bound) => Box::pin(group.read_by_lease(key, bound, limit)).await,
            None => None,
        };
        let by_lease = leased.is_some();
        let point = match leased {
            Some(point) => point?,
            None => group.read_barrier_or_redirect(key, limit).await?,
        };
        Ok(ReadSnapshot {
            at: None,
            revision: point.revision,
            complete_to: point.revision,
            staleness: Some(Duration::ZERO),
            timing: timing.confirmed(),
            missing: String::new(),
            by_lease,
        })
    }

    #[boxed_future]
    async fn await_revision(
        &self,
        group: &Group,
        at: Revision,
        timing: Timing,
        deadline: Instant,
    ) -> Result<ReadSnapshot, AttemptError> {
        let limit = deadline.min(Instant::now() + group.scaled_timeout(READY_TIMEOUT));
        // A revision that the range has closed is readable, even if this node's clock has not reached it.
        if let Err(error) = group.close_at(at, limit).await {
            self.check_not_in_future(at).map_err(AttemptError::Rejected)?;
            return Err(error.into());
        }
        let catalog = self.node.catalog();
        if let Some((keyspace, _)) = catalog.range(group.range_id())
            && let Some(span) = catalog.discarded_span(keyspace, at)
        {
            let (after, start) = (span.after, span.before);
            return Err(AttemptError::Rejected(GatewayError::RevisionDiscarded {
                at,
                after,
                start,
            }));
        }
        let staleness = group.age_bound_at(at);
        Ok(ReadSnapshot {
            at: Some(at),
            revision: at,
            complete_to: at,
            staleness,
            timing: timing.confirmed(),
            missing: String::new(),
            by_lease: false,
        })
    }

    /// Rejects a revision that is further in the future than the maximum clock offset.
    pub fn check_not_in_future(&self, at: Revision) -> Result<(), GatewayError> {
        let now = self.node.now();
        if at.0 <= now.saturating_add(CLOCK_OFFSET_MAX).0 {
            return Ok(());
        }
        Err(GatewayError::RevisionFuture { at, now: Revision(now.0) })
    }

    /// A `bounded` read is served if local time - closed timestamp <= `age` - clock uncertainty. A closed
    /// timestamp that is too old, as on an idle range, is advanced on demand.
    #[boxed_future]
    async fn await_bounded_staleness(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        age: Duration,
        timing: Timing,
        deadline: Instant,
    ) -> Result<ReadSnapshot, AttemptError> {
        let Some(allowed) =
            age.checked_sub(group.clock_uncertainty()).filter(|left| !left.is_zero())
        else {
            // The bound is within the clock uncertainty, so only a confirmed read can meet it.
            return self.confirm_read(group, key, timing, deadline).await;
        };
        let now = self.node.now();
        let age_now = age_of(now, group.closed());
        // The receipt's own figure decides, because the clock can jump between two readings.
        let is_fresh = |snapshot: &ReadSnapshot| snapshot.staleness.is_some_and(|it| it <= age);
        let snapshot = self.newest_snapshot(group, key, timing);
        if is_fresh(&snapshot) || is_planted(Bug::ServePastBound) {
            // Advance it now, so that the next read need not wait for a cross-region round trip.
            if age_now > allowed / 2 && self.node.distances().has_regions() {
                group.close_in_background(Revision(now.0), CATCH_UP_TIMEOUT);
            }
            return Ok(snapshot);
        }
        if group.age_bound_at(group.closed()).is_none() {
            // After a wrong clock, revisions show no age. The following reads count from this confirmation.
            let started = Instant::now();
            let snapshot = self.confirm_read(group, None, timing, deadline).await?;
            group.record_confirmation(started);
            return Ok(snapshot);
        }
        // Advance to half of the allowed age, so that the following reads need not ask again.
        let target = Revision(now.saturating_sub(allowed / 2).0);
        let limit = deadline.min(Instant::now() + group.scaled_timeout(CATCH_UP_TIMEOUT));
        let closed = if self.is_region_isolated(group) || self.is_deposed(group) {
            Err(ReadError::NoMajority)
        } else {
            self.close_across_election(group, target, limit).await
        };
        let snapshot = self.newest_snapshot(group, key, timing.confirmed());
        if is_fresh(&snapshot) {
            return Ok(snapshot);
        }
        if matches!(closed, Ok(()) | Err(ReadError::TimedOut))
            && self.reaches_majority(group)
            // Closing a timestamp takes too long, as on slow disks. A confirmed read needs no sync.
            && let Ok(snapshot) = self.confirm_read(group, key, timing, deadline).await
        {
            return Ok(snapshot);
        }
        if let Err(ReadError::NotLeader { hint: Some(leader) }) = closed
            && leader != self.node.node_id()
        {
            return Err(AttemptError::Redirect { hint: Some(leader) });
        }
        let range = group.range_id();
        Err(AttemptError::Retryable(GatewayError::StalenessExceeded {
            range,
            wanted: age,
            best: snapshot.staleness.filter(|_| group.closed() != Revision::ZERO),
        }))
    }

    /// Closes `target`. If the range is electing a leader, as after a leadership transfer, waits for one until `limit`.
    async fn close_across_election(
        &self,
        group: &Arc<Group>,
        target: Revision,
        limit: Instant,
    ) -> Result<(), ReadError> {
        let mut backoff = Backoff::default();
        loop {
            let closed = group.close_at(target, limit).await;
            let is_electing = matches!(closed, Err(ReadError::NotLeader { hint: None }))
                && group.leader().is_none()
                && self.reaches_majority(group)
                && !self.has_relayed_replica(group);
            if !is_electing || !backoff.wait(Some(group), limit).await {
                return closed;
            }
        }
    }

    /// Whether a replica leaves a read to the others, because it is still receiving its data.
    fn should_redirect(&self, group: &Group) -> bool {
        !group.serves_weak_reads(|| self.reaches_majority(group))
    }

    /// Whether this node reaches a majority of a range's replicas, directly or through relays.
    fn reaches_majority(&self, group: &Group) -> bool {
        let catalog = self.node.catalog();
        let replicas = catalog.replicas(group.range_id());
        replicas.iter().filter(|node| self.node.is_routable(**node)).count() * 2 > replicas.len()
    }

    /// Whether a replica still leads, but reaches a majority only through relays, which carry no log entries.
    fn is_deposed(&self, group: &Group) -> bool {
        let catalog = self.node.catalog();
        let range = catalog.range(group.range_id()).filter(|_| group.is_leader());
        range.is_some_and(|(_, it)| !has_majority(it, &self.router.unreachable_replicas(it)))
            && self.reaches_majority(group)
    }

    /// Whether only relays reach some replica. It may be the leader already, of which this one would never hear.
    fn has_relayed_replica(&self, group: &Group) -> bool {
        let is_relayed = |node| self.node.is_routable(node) && !self.node.peer_reachable(node);
        self.node.catalog().replicas(group.range_id()).iter().copied().any(is_relayed)
    }

    /// Whether this node's region is partitioned from a range's majority, so that waiting is pointless.
    fn is_region_isolated(&self, group: &Group) -> bool {
        let catalog = self.node.catalog();
        let range = catalog.range(group.range_id()).filter(|_| catalog.has_regions());
        range.is_some_and(|(_, range)| {
            !has_majority(range, &self.router.unreachable_replicas(range))
        })
    }

    /// The newest local state of `key`, or of the whole range: a prefix of the log that includes everything up to the
    /// closed timestamp.
    fn newest_snapshot(&self, group: &Group, key: Option<&[u8]>, timing: Timing) -> ReadSnapshot {
        let (staleness, applied) = (group.age_bound(), group.applied());
        let is_reserved = applied.may_write && key.is_none_or(|key| group.is_reserved(key));
        ReadSnapshot {
            at: None,
            revision: applied.revision,
            complete_to: if is_reserved { applied.closed } else { applied.revision },
            staleness,
            timing,
            missing: String::new(),
            by_lease: false,
        }
    }

    /// Waits until the log has removed the values that expire by `time`, which a session has seen pass.
    #[boxed_future]
    async fn await_expiry(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        time: Timestamp,
        session: &Session,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        // A replica that is behind may not have those values yet.
        let timing = Timing::start();
        self.confirm_read(group, key, timing, deadline).await?;
        let limit = before_fallback(deadline, EXPIRY_WAIT_MAX);
        if group.await_expiry(time, limit).await.is_ok() || session.best_available {
            return Ok(());
        }
        let (range, wanted) = (group.range_id(), Revision(time.0));
        Err(AttemptError::Retryable(GatewayError::NotCaughtUp { range, wanted }))
    }

    /// Like `await_read_point`, but also waits for the writes that the session has seen in either store, for `key` or
    /// for the whole range.
    pub(crate) async fn await_session_read_point(
        &self,
        group: &Arc<Group>,
        key: Option<&[u8]>,
        requirement: ReadRequirement,
        session: &Session,
        deadline: Instant,
    ) -> Result<ReadSnapshot, AttemptError> {
        let missing = match (requirement, session.has_token()) {
            (ReadRequirement::Level(..), true) => {
                let waiting = self.causality.await_session_commits(group, key, session, deadline);
                waiting.await.map_err(AttemptError::Retryable)?
            }
            (ReadRequirement::Level(..), false) | (ReadRequirement::At(_), _) => String::new(),
        };
        let timing = Timing::start();
        if matches!(requirement, ReadRequirement::Level(ReadLevel::Linearizable, _))
            && let Some(time) = self.causality.recent_expiry(session)
        {
            self.await_expiry(group, key, time, session, deadline).await?;
        }
        match self.await_read_point(group, key, requirement, deadline).await {
            Ok(snapshot) => Ok(ReadSnapshot { missing, ..snapshot }),
            Err(AttemptError::Retryable(GatewayError::NotCaughtUp { wanted, .. }))
                if session.best_available && !is_stronger_than_session(requirement) =>
            {
                Ok(ReadSnapshot {
                    missing: format!("the log up to {wanted} {missing}").trim_end().to_owned(),
                    ..self.newest_snapshot(group, key, timing.confirmed())
                })
            }
            Err(failure) => Err(failure),
        }
    }
}

/// Waits until the replica has everything up to `wanted`.
async fn await_closed(
    group: &Group,
    wanted: Revision,
    deadline: Instant,
) -> Result<(), AttemptError> {
    if group.closed() >= wanted {
        return Ok(());
    }
    let limit = deadline.min(Instant::now() + group.scaled_timeout(CATCH_UP_TIMEOUT));
    if group.close_at(wanted, limit).await.is_err() {
        let range = group.range_id();
        return Err(AttemptError::Retryable(GatewayError::NotCaughtUp { range, wanted }));
    }
    Ok(())
}

fn age_of(now: Timestamp, closed: Revision) -> Duration {
    now.saturating_duration_since(Timestamp(closed.0))
}

/// Whether the level has a guarantee beyond the session's, which `best_available` must not weaken.
fn is_stronger_than_session(requirement: ReadRequirement) -> bool {
    !matches!(requirement, ReadRequirement::Level(ReadLevel::Session | ReadLevel::Stale, _))
}
