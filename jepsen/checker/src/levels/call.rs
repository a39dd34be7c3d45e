//! The record of one call: its request, its response and receipt, and its times.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The level that a receipt reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// `linearizable`.
    Linearizable,
    /// `bounded`.
    Bounded {
        /// The requested age.
        bound_ms: u64,
        /// The reported age.
        staleness_ms: u64,
    },
    /// `session`.
    Session,
    /// `stale`.
    Stale,
    /// `eventual:one`, or a local level.
    One,
    /// `eventual:quorum`.
    Quorum,
    /// `eventual:all`.
    All,
}

/// The faults that the test harness has injected. Splits, merges, moves and lost responses are not faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// Any faults, or the recovery from them.
    #[default]
    Faulty,
    /// No faults.
    Healthy,
    /// One node is down, and the others have had time to elect leaders.
    NodeDown,
    /// The node with this ID reaches no other node.
    Isolated(u64),
    /// No faults, and all writes have had time to reach all replicas.
    Converged,
}

/// An interval in which the cluster's health does not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// Distinguishes periods of equal health.
    pub number: u64,
    /// The health throughout the period.
    pub health: Health,
}

/// The values of its key that a write asks to replace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Replaces {
    /// All that it sees: a put or delete.
    All,
    /// These, if it sees them: a removal from a set, or the end of a lease. Empty for an addition.
    Only(Vec<i64>),
    /// These, which the read that issued its context returned.
    Context(Vec<i64>),
}

/// A change of one key. Each field of a map is a key, and a counter is the set of its increments.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// The key, with its keyspace.
    pub key: String,
    /// The new value, which no other write of the key has. `None` for a delete.
    pub value: Option<i64>,
    /// The values that it replaces.
    pub replaces: Replaces,
}

/// The values of one key in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// The key, with its keyspace.
    pub key: String,
    /// The values, in the response's order.
    pub values: Vec<i64>,
    /// The response states that there may be other values.
    pub has_more: bool,
}

/// A committed change that a watch delivered. Watches deliver changes in ascending order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the change.
    pub revision: u64,
    /// The key, with its keyspace.
    pub key: String,
}

/// The output of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// The prefix of the watched keys, with their keyspace.
    pub prefix: String,
    /// The first revision that was requested.
    pub from: u64,
    /// The non-empty batches, in order of delivery.
    pub batches: Vec<Vec<Change>>,
    /// The highest revision up to which the watch claimed to be complete.
    pub complete: u64,
}

/// The error of a call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The error's reason and message.
    pub message: String,
    /// The call may have taken effect, or may still do so.
    pub may_apply: bool,
    /// The error is a timeout or reports unavailability.
    pub is_transient: bool,
    /// A later page failed because the snapshot of the first has left the history.
    pub is_snapshot_expired: bool,
}

/// One call of the client library, with all its attempts. Times are from one strictly increasing clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Call {
    /// The operation. `get`, `scan`, `query`, `increment` and `revoke` have rules of their own.
    pub operation: String,
    /// The requested level or ladder.
    pub ladder: String,
    /// The request had a fence.
    pub fence: bool,
    /// The session whose token the request carried.
    pub session: Option<u64>,
    /// The only node that the client knew. `None` if it could fail over.
    pub pinned_to: Option<u64>,
    /// The requested changes. Empty if a condition failed.
    pub writes: Vec<Write>,
    /// When the call began.
    pub start_ns: u64,
    /// When it returned.
    pub end_ns: u64,
    /// When a successful response was dropped on its way to the client.
    pub lost_ns: Option<u64>,
    /// The network held the first attempt, and may have delivered it after the call had returned.
    pub held: bool,
    /// The write was sent more than once.
    pub retried: bool,
    /// The period that contains the whole call. The default if there is none.
    pub period: Period,
    /// The error, if the call failed.
    pub failure: Option<Failure>,
    /// The receipt's level.
    pub level: Option<Level>,
    /// That level is `strict`.
    pub strict: bool,
    /// The fallback that the receipt reports: `primaries`, `leader` or `retry`. Usually empty.
    pub fallback: String,
    /// The receipt's node.
    pub node: u64,
    /// The revision of the write, or of the state that was read. 0 if there is none.
    pub revision: u64,
    /// The call also waited until all replicas had the write.
    pub awaited: bool,
    /// The values in the response. For a condition, those before the write.
    pub reads: Vec<Read>,
    /// The output, if the call is a watch.
    pub feed: Option<Feed>,
}

impl Call {
    pub(super) fn is_linearizable(&self) -> bool {
        self.level == Some(Level::Linearizable)
    }

    pub(super) fn may_apply(&self) -> bool {
        self.failure.as_ref().is_none_or(|it| it.may_apply)
    }

    /// Whether this call was acknowledged before `later` began.
    pub(super) fn precedes(&self, later: &Call) -> bool {
        self.failure.is_none() && self.end_ns < later.start_ns
    }

    pub(super) fn shares_session(&self, other: &Call) -> bool {
        self.session.is_some() && self.session == other.session
    }

    /// Whether the write has at most one copy. Each attempt at an eventual level may store its own.
    pub(super) fn applies_once(&self) -> bool {
        !self.retried
            || self.ladder == "linearizable"
            || self.operation == "increment"
            || self.is_linearizable() && self.is_undisturbed()
    }

    /// Whether all attempts have reached their replicas by the time that the call returns.
    pub(super) fn is_undisturbed(&self) -> bool {
        self.period.health == Health::Healthy && !self.held
    }

    /// An index query without a snapshot may miss a key whose term changes, or return it twice.
    pub(super) fn is_atomic(&self) -> bool {
        self.operation != "query" || self.log_revision().is_some()
    }

    /// The call's position in the log, if the log alone served it.
    pub(super) fn log_revision(&self) -> Option<u64> {
        let is_from_log =
            matches!(self.level?, Level::Linearizable | Level::Bounded { .. } | Level::Stale);
        (is_from_log && self.revision > 0 && self.applies_once()).then_some(self.revision)
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |ns: u64| ns as f64 / 1e9;
        let (start, end) = (seconds(self.start_ns), seconds(self.end_ns));
        write!(f, "{start:.3}–{end:.3} s, {:?}: {}", self.period.health, self.operation)?;
        for Write { key, value, replaces } in &self.writes {
            write!(f, " {key}")?;
            value.iter().try_for_each(|value| write!(f, "={value}"))?;
            if *replaces != Replaces::All {
                write!(f, " replacing {replaces:?}")?;
            }
        }
        write!(f, " at `{}`", self.ladder)?;
        let notes = [
            self.fence.then(|| "fenced".to_owned()),
            self.session.map(|it| format!("session {it}")),
            self.pinned_to.map(|it| format!("through node {it}")),
            self.lost_ns.map(|it| format!("response lost at {:.3} s", seconds(it))),
            self.held.then(|| "first attempt held".to_owned()),
            self.retried.then(|| "retried".to_owned()),
            self.level.map(|it| format!("served as {it:?} by node {}", self.node)),
            (!self.fallback.is_empty()).then(|| format!("fallback `{}`", self.fallback)),
            (self.revision > 0).then(|| format!("revision {}", self.revision)),
            self.feed.as_ref().map(|it| format!("from revision {}", it.from)),
            self.failure.as_ref().map(|it| format!("failed: {}", it.message)),
        ];
        notes.iter().flatten().try_for_each(|note| write!(f, ", {note}"))?;
        for read in &self.reads {
            let more = if read.has_more { " and more" } else { "" };
            write!(f, "; {} is {:?}{more}", read.key, read.values)?;
        }
        Ok(())
    }
}
