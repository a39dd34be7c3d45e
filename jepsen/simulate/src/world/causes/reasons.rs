//! The true state that justifies each error reason. An error that depends on stored data needs a request and a keyspace
//! that allow it; a workload's model can check more.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::limits::{CLOCK_OFFSET_MAX, RESPONSE_MAX_BYTES};
use quorate_types::{Mode, Reason, Timestamp};

use super::conditions::Condition;
use crate::node::EPOCH;
use crate::violation::ViolationKind;

/// A request waits for at most this many messages and syncs in sequence.
const STEPS_MAX: u32 = 16;
/// A node whose messages or syncs take this long can be taken for failed.
pub(super) const FAILURE_DELAY: Duration = Duration::from_millis(256);

/// Contention explains no longer wait for reserved keys.
const CONTENTION_MAX: Duration = Duration::from_secs(1);

/// Links and disks are fast if no message or sync takes longer.
const FAST_DELAY: Duration = Duration::from_millis(4);

/// What was true of the ranges that a request needs, while it ran and shortly before.
#[derive(Default)]
pub(super) struct Evidence {
    pub(super) conditions: Vec<Condition>,
    /// The node that received the request.
    pub(super) node: Option<usize>,
    /// The replicas of each range.
    pub(super) replicas: Vec<Vec<usize>>,
    /// How long the request took.
    pub(super) elapsed: Duration,
    /// The largest difference between two clocks in the run so far.
    pub(super) clock_spread: Duration,
    /// The true time.
    pub(super) now: Timestamp,
}

/// Whether any of the evidence's conditions matches the pattern.
macro_rules! has {
    ($evidence:expr, $pattern:pat) => {
        $evidence.conditions.iter().any(|it| matches!(it, $pattern))
    };
}
pub(super) use has;

impl std::fmt::Display for Evidence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let others = self
            .conditions
            .iter()
            .filter(|it| !matches!(it, Condition::Delay(..) | Condition::Running(_)));
        let (elapsed, step) = (self.elapsed, self.slowest_step());
        write!(f, "after {elapsed:?}, with delays up to {step:?} and {:?}", Vec::from_iter(others))
    }
}

impl Evidence {
    pub(super) fn slowest_step(&self) -> Duration {
        let delays = self.conditions.iter().map(|it| match it {
            Condition::Delay(_, _, millis) => *millis,
            _ => 0,
        });
        Duration::from_millis(delays.max().unwrap_or(0))
    }

    /// Whether both nodes, their disks and the links between them worked. A node is connected to itself if it worked.
    pub(super) fn are_connected(&self, pair: [usize; 2]) -> bool {
        !self.conditions.iter().any(|condition| match *condition {
            Condition::Down(at) | Condition::DiskFailed(at) | Condition::DiskFull(at) => {
                pair.contains(&at)
            }
            Condition::Delay(from, to, millis) => {
                pair.contains(&from)
                    && pair.contains(&to)
                    && Duration::from_millis(millis) >= FAILURE_DELAY
            }
            _ => false,
        })
    }

    fn are_all_connected(&self, nodes: &[usize]) -> bool {
        nodes.iter().all(|one| nodes.iter().all(|other| self.are_connected([*one, *other])))
    }

    /// Whether the request's node or any replica has failed or was cut off from another, or a range has changed.
    pub(super) fn is_disrupted(&self) -> bool {
        let nodes = BTreeSet::from_iter(self.replicas.iter().flatten().chain(&self.node).copied());
        has!(self, Condition::Changing(_)) || !self.are_all_connected(&Vec::from_iter(nodes))
    }

    /// Whether nothing has failed or changed, and links and disks are fast.
    pub(super) fn is_calm(&self) -> bool {
        !self.is_disrupted() && self.slowest_step() <= FAST_DELAY
    }

    /// False if the request's node reached a majority of each range throughout, and those replicas reached each other.
    fn lacks_majority(&self) -> bool {
        has!(self, Condition::Changing(_))
            || self.replicas.iter().any(|replicas| {
                let mut reached = replicas.clone();
                reached.retain(|at| self.are_connected([self.node.unwrap_or(*at), *at]));
                reached.len() * 2 <= replicas.len() || !self.are_all_connected(&reached)
            })
    }

    /// Whether a range can have lost its leader. A minority that has been down all along does not explain that.
    fn may_lack_leader(&self) -> bool {
        let mut running = self.replicas.concat();
        running.retain(|at| self.conditions.contains(&Condition::Running(*at)));
        running.extend(self.node);
        self.lacks_majority() || !self.are_all_connected(&running)
    }

    /// Whether the request's time was too short for the links and disks, for a throttled write, or to wait for a clock
    /// or for reserved keys.
    fn is_slow(&self) -> bool {
        self.slowest_step() * STEPS_MAX >= self.elapsed
            || has!(self, Condition::Backlog(_))
            || self.has_wrong_clock()
            || has!(self, Condition::Reserved(_)) && self.elapsed <= CONTENTION_MAX
    }

    pub(super) fn has_wrong_clock(&self) -> bool {
        has!(self, Condition::WrongClock(_)) && self.clock_spread > CLOCK_OFFSET_MAX
    }

    /// Whether a node has reason to believe that a clock is wrong, even if that has been corrected since.
    pub(super) fn has_read_wrong_clock(&self) -> bool {
        has!(self, Condition::WrongClock(_) | Condition::OldClockReading(_))
            && self.clock_spread > CLOCK_OFFSET_MAX
    }

    /// Whether the state that the refusal of an operator's request names is true. `None` if it names none.
    pub(super) fn justifies_refusal(&self, message: &str) -> Option<bool> {
        let is_changing = has!(self, Condition::Changing(_));
        let has_failed_node =
            has!(self, Condition::Down(_)) || self.slowest_step() >= FAILURE_DELAY;
        let claims = [
            ("unreachable", self.is_disrupted() || has_failed_node),
            ("no majority", self.is_disrupted()),
            ("no disk space", has!(self, Condition::DiskFull(_))),
            ("is being split", is_changing),
            ("is moving", is_changing),
            ("are changing", is_changing),
            ("handing off", is_changing || has_failed_node),
        ];
        claims.into_iter().find(|(text, _)| message.contains(text)).map(|(_, holds)| holds)
    }

    /// The table. `request` is `None` for an operator's request.
    pub(super) fn justifies(
        &self,
        error: &v1::Error,
        request: Option<&Request>,
        keyspace: Option<&KeyspaceView>,
    ) -> bool {
        let Ok(reason) = error.reason.parse() else { return false };
        let is_late = self.is_disrupted() || self.is_slow();
        let consistency = request.and_then(Request::consistency);
        let asks_for =
            |level| consistency.is_some_and(|it| it.rungs.iter().any(|it| it.level() == level));
        let has_token = consistency.is_some_and(|it| !it.session_token.is_empty());
        let id = request.cloned().and_then(|mut it| *it.request_id_mut()?);
        // Another attempt may have preceded this one, or its ID looks that old.
        let is_resent = id.is_some_and(|it| {
            let age = Duration::from_micros(self.now.0.saturating_sub(it.first_tried));
            it.retry_age_us.unwrap_or(0) > 0
                || it.first_tried > 0 && age + self.clock_spread > CLOCK_OFFSET_MAX
        });
        // As far as the nodes can tell from their clocks, a write may have begun before their first start.
        let is_early = self.now
            <= EPOCH.saturating_add(self.elapsed + self.clock_spread + 2 * CLOCK_OFFSET_MAX);
        let is_write = request.is_some_and(Request::is_write);
        let awaits = matches!(request, Some(Request::AwaitConverged(_)));
        let key = request.and_then(Request::single_key);
        let has = |option: &dyn Fn(&KeyspaceView) -> bool| keyspace.is_some_and(option);
        let is_eventual = has(&|it| it.options.mode != Mode::Strong);
        let needs_only_leader = has(&|it| it.options.mode == Mode::Strong) && !has_token;
        let number = |name| error.metadata.get(name).and_then(|it| it.parse::<u64>().ok());
        // A stand-in may have the only copy of a write that the request must follow.
        let lacks_hint = (has_token || awaits) && has!(self, Condition::Hints(..));
        let needs_only_local_replica = matches!(request, Some(Request::Get(it)) if it.at_revision == 0)
            && asks_for(v1::Level::Stale)
            && !has_token
            && self.replicas.iter().all(|it| self.node.is_some_and(|node| it.contains(&node)));
        match reason {
            Reason::NoLeader if needs_only_local_replica => {
                is_late
                    && has!(
                        self,
                        Condition::Filling(..) | Condition::Changing(_) | Condition::Down(_)
                    )
            }
            // A request for many keys visits its ranges in sequence.
            Reason::TimedOut
                if key.is_none()
                    && self.slowest_step() * STEPS_MAX * self.replicas.len() as u32
                        >= self.elapsed =>
            {
                true
            }
            Reason::NoMajority => self.lacks_majority(),
            Reason::NoLeader | Reason::TimedOut if needs_only_leader => {
                self.may_lack_leader() || self.is_slow()
            }
            Reason::NoLeader => is_late,
            // A node that has a wrong clock or has just started denies no attempt, so a retry waits until its first
            // attempt is late. Neither does a failed stand-in.
            Reason::TimedOut => {
                let awaits_stand_in = has!(self, Condition::Down(_) | Condition::DiskFailed(_))
                    && self.elapsed <= 2 * CLOCK_OFFSET_MAX;
                is_late
                    || lacks_hint
                    || is_resent
                        && (is_early || awaits_stand_in || has!(self, Condition::WrongClock(_)))
            }
            Reason::HoldersMissing => is_eventual && is_late,
            Reason::NotCaughtUp => (has_token || is_write || awaits) && is_late || lacks_hint,
            Reason::NotConverged => awaits && (is_late || lacks_hint),
            Reason::StalenessExceeded => asks_for(v1::Level::Bounded) && is_late,
            Reason::RangeMoved => has!(self, Condition::Changing(_)),
            Reason::NodeStopping => {
                has!(self, Condition::Down(_) | Condition::DiskFailed(_) | Condition::Impostor)
            }
            Reason::Overloaded => has!(self, Condition::Backlog(_) | Condition::Changing(_)),
            Reason::DiskFull => has!(self, Condition::DiskFull(_)),
            Reason::DataLoss => has!(self, Condition::DiskCorrupt(_)),
            Reason::ClockOffset => self.has_read_wrong_clock(),
            Reason::ClockSkew => id.is_some_and(|id| {
                let sent = id.first_tried + id.retry_age_us.unwrap_or(0);
                let error = Duration::from_micros(sent.abs_diff(self.now.0)) + self.elapsed;
                id.clock() == v1::ClientClock::Estimated
                    && error + self.clock_spread > CLOCK_OFFSET_MAX
            }),
            Reason::BelowWindow => is_resent || is_write && (self.is_disrupted() || is_early),
            Reason::RevisionCollected => has(&|it| {
                let age_us = self.now.0.saturating_sub(number("revision").unwrap_or(u64::MAX));
                Duration::from_micros(age_us) + self.clock_spread >= it.options.history
            }),
            Reason::RevisionFuture => number("revision").is_some_and(|it| {
                Duration::from_micros(self.now.0.saturating_sub(it)) < self.clock_spread
                    || it > self.now.0
            }),
            Reason::KeyEmpty => key.is_some_and(<[u8]>::is_empty),
            Reason::KeyTooLong => {
                has(&|it| key.is_some_and(|key| key.len() > it.options.key_max_bytes as usize))
            }
            Reason::ValueTooLong => has(&|it| {
                request.is_some_and(|request| {
                    request.encoded_len() > it.options.value_max_bytes as usize
                })
            }),
            Reason::FieldInvalid => match request {
                // Whether there are enough replicas can change.
                Some(_) => {
                    consistency.is_some_and(|it| it.rungs.iter().any(|it| it.copies_count > 0))
                }
                None => self.justifies_refusal(&error.message).unwrap_or(false),
            },
            Reason::KeyspaceNotFound => {
                request.is_some() && keyspace.is_none() || has!(self, Condition::Changing(_))
            }
            Reason::LevelNotServed => has(&|it| match it.options.mode {
                Mode::Strong => asks_for(v1::Level::Eventual),
                Mode::Mixed => key.is_none() && asks_for(v1::Level::Eventual),
                Mode::Eventual => !asks_for(v1::Level::Eventual),
            }),
            Reason::CompareFailed => {
                matches!(request, Some(Request::Delete(it)) if it.if_revision > 0)
            }
            Reason::AlreadyExists => {
                is_write && has(&|it| it.unique_indexes().next().is_some())
                    || matches!(request, Some(Request::LeaseGrant(it)) if it.id > 0)
            }
            Reason::QuotaExceeded => {
                is_write
                    && has(&|it| it.options.quota_bytes.is_some() || !it.options.quotas.is_empty())
            }
            Reason::SchemaViolated => is_write && has(&|it| !it.options.schemas.is_empty()),
            Reason::TooManySiblings => {
                is_eventual
                    && (!asks_for(v1::Level::Linearizable)
                        || !is_write
                        || request.is_some_and(keeps_siblings))
            }
            Reason::PolicyMismatch => {
                matches!(request, Some(Request::Update(_)))
                    || has(&|it| it.options.conflict.is_typed())
            }
            Reason::CounterOverflow => has(&|it| it.options.conflict.has_counters()),
            Reason::KeyNotFound => matches!(
                request,
                Some(
                    Request::Put(v1::PutRequest { keep_ttl: true, ttl_ms: 0, .. })
                        | Request::CompareAndSet(v1::CompareAndSetRequest {
                            keep_ttl: true,
                            ttl_ms: 0,
                            ..
                        })
                )
            ),
            Reason::LeaseNotFound => request.is_some_and(names_lease),
            Reason::IndexNotFound | Reason::IndexBuilding => {
                matches!(request, Some(Request::Query(_) | Request::Aggregate(_)))
            }
            Reason::ResponseTooLarge => {
                key.is_none()
                    && has(&|it| it.options.value_max_bytes as usize * 4 > RESPONSE_MAX_BYTES)
            }
            // The token belongs to another index of the same name.
            Reason::PageTokenMismatch => {
                matches!(request, Some(Request::Query(_))) && has!(self, Condition::IndexChanged)
            }
            // Simulated clients stay within these limits, use only what a node has issued, and need no credentials.
            Reason::KeyspaceExists
            | Reason::LeaseLimit
            | Reason::RangesSpanned
            | Reason::RequestIdReused
            | Reason::ContextInvalid
            | Reason::TokenInvalid
            | Reason::Unauthenticated
            | Reason::PermissionDenied
            | Reason::NotImplemented
            | Reason::Internal => false,
        }
    }
}

/// What an error without a cause violates. One that describes the request or its data is a wrong result.
pub(super) fn kind_of(error: &v1::Error, request: Option<&Request>) -> ViolationKind {
    match error.reason.parse() {
        Ok(
            Reason::NoLeader
            | Reason::NoMajority
            | Reason::TimedOut
            | Reason::HoldersMissing
            | Reason::NotCaughtUp
            | Reason::NotConverged
            | Reason::StalenessExceeded
            | Reason::RangeMoved
            | Reason::NodeStopping
            | Reason::Overloaded
            | Reason::DiskFull
            | Reason::ClockOffset
            | Reason::ClockSkew
            | Reason::BelowWindow,
        ) => ViolationKind::Diagnosis,
        Ok(Reason::FieldInvalid) if request.is_none() => ViolationKind::Diagnosis,
        _ => ViolationKind::Safety,
    }
}

fn names_lease(request: &Request) -> bool {
    let any_leased = |operations: &[v1::Operation]| {
        operations.iter().any(
            |it| matches!(&it.operation, Some(v1::operation::Operation::Put(it)) if it.lease > 0),
        )
    };
    match request {
        Request::Put(it) => it.lease > 0,
        Request::CompareAndSet(it) => it.lease > 0,
        Request::Batch(it) => any_leased(&it.operations),
        Request::Txn(it) => any_leased(&it.then) || any_leased(&it.otherwise),
        other => matches!(
            other,
            Request::LeaseKeepAlive(_) | Request::LeaseRevoke(_) | Request::LeaseShow(_)
        ),
    }
}

/// Whether a linearizable write can leave other values in its key.
fn keeps_siblings(request: &Request) -> bool {
    let is_blind = |it: &v1::PutRequest| {
        it.context.is_none() && it.consistency.iter().all(|it| it.rungs.len() == 1)
    };
    !matches!(request, Request::Put(it) if is_blind(it))
}
