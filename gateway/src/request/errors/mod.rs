//! The gateway's error type and its two wire formats: a gRPC status with rich details, and an error message
//! inside a pipelined response.
//!
//! The details are built once, as the in-band message. The status is derived from it, so the error of a
//! forwarded request reaches the client unchanged. `routing` decides whether to retry.

pub(crate) mod access;
pub(crate) mod eventual;
mod metadata;
pub mod range;
pub(crate) mod text;
mod wire;

use std::borrow::Cow;
use std::time::Duration;

use quorate_cluster::access::view::AccessError as AccessRefusal;
use quorate_eventual::EventualError;
use quorate_proto::v1;
use quorate_types::causal::Dots;
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{
    Effect, FieldError, LeaseId, Mode, NodeId, RangeId, Reason, Refusal, RequestHandle, Revision,
    format_duration,
};
use thiserror::Error;
use tonic::Code;

use crate::request::errors::access::access_code_and_reason;
use crate::request::errors::eventual::eventual_code_and_reason;
use crate::request::errors::text::format_ids;
pub use wire::status_of;

/// The domain of our `google.rpc.ErrorInfo`.
pub const ERROR_DOMAIN: &str = "quorate";
/// The problem of an intact page token whose fingerprint differs.
const OTHER_REQUEST: &str =
    "token belongs to a request with different parameters, or predates a restore or recovery";
/// The retry delay for a client that was rejected because of overload.
pub(crate) const OVERLOAD_RETRY_AFTER: Duration = Duration::from_millis(100);
/// The retry delay after a lack of CPU time. Each refusal takes some too, and not every client has a retry budget.
const NO_CPU_TIME_RETRY_AFTER: Duration = Duration::from_secs(2);
/// The retry delay for `UNAVAILABLE` errors, such as a range without a leader or a majority.
pub(crate) const UNAVAILABLE_RETRY_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of ranges or replicas that one error lists.
pub const LISTED_IDS_MAX: usize = 16;

/// Why a request failed, and its effect on the data.
#[derive(Clone, Debug, Error)]
#[allow(missing_docs, reason = "the error messages describe the fields")]
pub enum GatewayError {
    /// A field is invalid. No effect; not retryable unchanged.
    #[error("{field}: {problem}")]
    Field {
        /// The field's name on the wire.
        field: Cow<'static, str>,
        /// The problem, the limit, and what to send instead.
        problem: String,
        /// `FIELD_INVALID`, or a more specific reason.
        reason: Reason,
    },
    /// No such keyspace. No effect.
    #[error(
        "no keyspace `{name}`; list keyspaces with `quorate keyspace list`, or create one with `quorate keyspace create`"
    )]
    KeyspaceNotFound {
        /// The requested name.
        name: String,
    },
    /// This node has no catalog yet. No effect; another node may serve it.
    #[error(
        "this node has not loaded the cluster's keyspaces yet: it has just joined, or cannot reach a majority of nodes"
    )]
    CatalogUnknown,
    /// This node's catalog refuses the request, but may be stale. No effect; another node may serve it.
    #[error(
        "this node failed to confirm that its catalog (epoch {epoch}) is current; retry, or use another node. By that catalog: {refusal}"
    )]
    CatalogUnconfirmed { epoch: u64, refusal: Box<GatewayError> },
    /// The keyspace is being restored or imported. No effect.
    #[error("keyspace `{0}` is being restored or imported; if that was interrupted, run it again")]
    Restoring(String),
    /// The keyspace already exists. No effect.
    #[error("keyspace `{name}` already exists")]
    KeyspaceExists {
        /// The name of the keyspace to create.
        name: String,
    },
    /// No such index. No effect.
    #[error(
        "keyspace `{keyspace}` has no usable index `{name}`; list indexes with `quorate index list`, or create one with `quorate index create`"
    )]
    IndexNotFound { keyspace: String, name: String },
    /// The index does not have all keys yet. No effect.
    #[error("index `{0}` is still being built; `quorate index list` shows its progress")]
    IndexBuilding(String),
    /// The index name, or a term of a unique index, is already in use. No effect.
    #[error("{0}")]
    AlreadyInUse(String),
    /// The keyspace's mode does not serve the operation or level. No effect.
    #[error("keyspace `{keyspace}`: {refusal}")]
    LevelNotServed {
        keyspace: String,
        /// The operation or level that is not served.
        refusal: Refusal,
    },
    /// This version does not implement the feature. No effect.
    #[error("{what} is not supported in this version; {alternative}")]
    NotImplemented {
        /// The requested feature.
        what: String,
        /// The available alternative.
        alternative: &'static str,
    },
    /// A condition on a key did not hold. No effect.
    #[error("the key's revision is {current}, not {expected}")]
    CompareFailed {
        /// The revision that the request expected.
        expected: Revision,
        /// The key's current revision; zero if it does not exist.
        current: Revision,
    },
    /// The versions at that revision were garbage-collected. No effect.
    #[error(
        "revision {at} is no longer readable: versions superseded at or below {floor} have been garbage-collected"
    )]
    RevisionCollected {
        /// The requested revision.
        at: Revision,
        /// The lowest revision that can be read.
        floor: Revision,
    },
    /// An increment was resent after the version that it produced was garbage-collected. It has been applied.
    #[error(
        "an earlier attempt applied the increment at revision {at}, but its result is no longer in the history; read the key"
    )]
    ResultCollected {
        /// The increment's revision.
        at: Revision,
    },
    /// The first events that a watch needs were garbage-collected. No effect.
    #[error(
        "events of range {range} from revision {from} have been garbage-collected; the oldest revision that can be watched is {first}: read the current state, then watch from the revision of that read"
    )]
    EventsCollected {
        /// The watched range.
        range: RangeId,
        /// The revision that was requested, or that the watch had reached.
        from: Revision,
        /// The first revision that is still available.
        first: Revision,
    },
    /// A watch began before a restore or a recovery, so its client may have seen writes that are gone. No effect.
    #[error(
        "the keyspace was restored or recovered at revision {start}, so earlier events count as collected, and their writes may be lost: read the current state, then watch from the revision of that read"
    )]
    HistoryRestarted { range: RangeId, from: Revision, start: Revision },
    /// A restore or a recovery may have discarded writes below the revision, so a read could give another answer than
    /// it gave before. No effect.
    #[error(
        "revision {at} is no longer readable: the keyspace was restored or recovered, and writes after revision {after} may be lost; read at or below that revision, or from {start} on"
    )]
    RevisionDiscarded { at: Revision, after: Revision, start: Revision },
    /// The keyspace keeps no history, and the scan needs one. No effect.
    #[error(
        "keyspace `{keyspace}` keeps no history, so a query, or a scan of more than one page or range, cannot read from one snapshot; request fewer rows, use level stale, or enable history for the keyspace"
    )]
    NoHistory { keyspace: String },
    /// The revision is in the future. No effect.
    #[error("revision {at} is in the future; the current time is {now}")]
    RevisionFuture {
        /// The requested revision.
        at: Revision,
        /// The node's clock.
        now: Revision,
    },
    /// The page token is corrupt or belongs to another scan. No effect.
    #[error("page_token: {problem}; start again without a page token")]
    PageToken {
        /// Why the token was rejected.
        problem: &'static str,
    },
    /// The page token is intact, but its fingerprint differs. A newer catalog may accept it, if it comes from an index
    /// or a recovery that this node has missed. No effect.
    #[error("page_token: {OTHER_REQUEST}; start again without a page token")]
    PageTokenOfOtherRequest,
    /// The session token cannot be used. No effect.
    #[error("consistency.session_token: {problem}")]
    SessionToken {
        /// Why the token was rejected.
        problem: &'static str,
    },
    /// The range has no known, reachable leader. No effect.
    #[error("range {range} has no leader available; not reachable: {}", format_ids(missing))]
    NoLeader {
        /// The range without a leader.
        range: RangeId,
        /// The unreachable replicas.
        missing: Vec<NodeId>,
        /// The probable leader, for the gateway that forwarded the request.
        hint: Option<NodeId>,
    },
    /// A majority of the range's replicas is unreachable. No effect.
    #[error(
        "range {range} has no majority available; not reachable: {}; stale reads may still be served",
        format_ids(missing)
    )]
    NoMajority {
        /// The range without a majority.
        range: RangeId,
        /// The unreachable replicas.
        missing: Vec<NodeId>,
    },
    /// This node has no replica of the range that the request was routed to. No effect.
    #[error("this node has no replica of range {range}")]
    RangeMoved { range: RangeId },
    /// A session token or a context was issued by a range that is newer than this node's catalog. No effect.
    #[error(
        "the session token or context refers to range {range}, which this node does not know to be serving yet; retry, or use another node"
    )]
    RangeUnknown { range: RangeId },
    /// The range was split or merged while the request was in flight. No effect, unless there is a handle:
    /// then an earlier attempt may have been applied.
    #[error(
        "range {range} was split or merged while the request was in flight{}; try again",
        handle.map_or(String::new(), |handle| format!(", and the request may have been applied: check with `quorate outcome {handle}`"))
    )]
    RangeEnded {
        /// The range that has ended.
        range: RangeId,
        /// The handle of a write that may have been applied.
        handle: Option<RequestHandle>,
    },
    /// No reachable replica has caught up with the session. No effect.
    #[error(
        "no reachable replica of range {range} has caught up with revision {wanted} of the session token"
    )]
    NotCaughtUp {
        range: RangeId,
        /// The revision in the session token.
        wanted: Revision,
    },
    /// The log has not committed all writes that the session has seen. No effect.
    #[error(
        "the log of range {range} has not yet committed all writes that the session or context has seen: missing {missing}"
    )]
    SessionBehind {
        /// The range whose log is behind.
        range: RangeId,
        /// The dots of the uncommitted writes.
        missing: Box<Dots>,
    },
    /// Not all primaries hold the awaited writes. No effect.
    #[error(
        "not all primaries have stored and committed the awaited writes: {}",
        format_missing_writes(lacking)
    )]
    NotConverged {
        /// The primaries that are missing writes.
        lacking: Vec<MissingWrites>,
    },
    /// No replica is fresh enough. No effect.
    #[error("no reachable replica of range {range} is known to be at most {} old (the best: {})", format_duration(*wanted), match best { Some(best) => format_duration(*best), None => "unknown".to_owned() })]
    StalenessExceeded {
        range: RangeId,
        /// The requested maximum staleness.
        wanted: Duration,
        /// The lowest staleness found; `None` if no reachable replica has closed a revision.
        best: Option<Duration>,
    },
    /// The request timed out. No effect.
    #[error("the request timed out before it took effect")]
    TimedOut,
    /// A write was sent, but it timed out or the range's response was lost.
    #[error(
        "the outcome is unknown: timed out waiting for the response; check with `quorate outcome {handle}`"
    )]
    OutcomeUnknown {
        /// The handle for an `outcome` request.
        handle: RequestHandle,
    },
    /// An operation of several steps stopped partway. It can be repeated.
    #[error("{what}")]
    Interrupted {
        /// Where it stopped, and how to continue.
        what: String,
    },
    /// A catalog change timed out, and its outcome is unknown.
    #[error(
        "it is unknown whether keyspace `{name}` was changed: the meta range did not respond in time; check with `quorate keyspace show {name}`"
    )]
    ChangeUnknown { name: String },
    /// A change of ranges or nodes timed out, and its outcome is unknown.
    #[error("the outcome is unknown: the meta range did not respond; check `quorate ranges`")]
    TopologyUnknown,
    /// The request ID is below the deduplication window. The write may have been applied, and is not now.
    #[error(
        "request {handle} is older than the range's exactly-once window: it may have been applied earlier, and was not applied now"
    )]
    BelowWindow {
        /// The handle of the write.
        handle: RequestHandle,
    },
    /// The request ID belongs to a different write. No effect, ever.
    #[error("{}", quorate_eventual::REQUEST_ID_REUSED)]
    RequestIdReused,
    /// The ID was closed by an `outcome` request, or by the rejection of an earlier attempt. No effect, ever.
    #[error(
        "request {handle} was not applied: {}",
        cause.as_deref().unwrap_or("an earlier attempt was rejected, or an outcome query closed it")
    )]
    RequestClosed {
        /// The handle of the write.
        handle: RequestHandle,
        /// The error of the earlier attempt, if the range remembers it.
        cause: Option<String>,
    },
    /// A limit on work in flight was reached.
    #[error("{what} is at its limit of {limit}; retry later")]
    Overloaded {
        /// Which queue or budget.
        what: &'static str,
        /// Its limit, with the unit.
        limit: Cow<'static, str>,
        /// No effect, unless the request was executed and only its response was dropped.
        effect: Effect,
    },
    /// The gate has refused the request. No effect.
    #[error("the node lacks the CPU time for more requests; retry later")]
    NoCpuTime,
    /// The response would exceed its size limit. Not retryable as it stands.
    #[error("the response exceeds the limit of {RESPONSE_MAX_BYTES} bytes; {advice}")]
    ResponseTooLarge {
        /// What happened, and what to ask for instead.
        advice: Cow<'static, str>,
        /// Whether the request's writes were applied.
        effect: Effect,
        /// For a committed transaction: its revision, and whether its compares held.
        transaction: Option<(Revision, bool)>,
    },
    /// The quota of the keyspace, or of a prefix of it, is used up. No effect.
    #[error("{what}")]
    QuotaExceeded {
        keyspace: String,
        /// The quota and its limit.
        what: String,
    },
    /// A replica has no disk space for new data. No effect.
    #[error(transparent)]
    DiskFull(#[from] quorate_raft::DiskFull),
    /// There is no such lease. No effect.
    #[error(
        "no lease {}: it was not granted here, was revoked, or has expired; create one with `quorate lease grant`",
        format_ids(ids)
    )]
    LeaseNotFound {
        /// The requested lease; for a transaction, all of its leases.
        ids: Vec<LeaseId>,
    },
    /// A write that keeps the TTL has found no key. No effect.
    #[error("failed to keep the TTL: the key does not exist; to create it, also specify a TTL")]
    NoTtlToKeep,
    /// The lease ID is in use. No effect.
    #[error("lease {id} already exists; choose another ID, or omit the ID to have one assigned")]
    LeaseExists { id: LeaseId },
    /// A range has too many leases, or a lease has too many keys. No effect.
    #[error("{what}")]
    LeaseLimit {
        /// Which limit, and what to do.
        what: String,
    },
    /// This node's clock is too far from most other nodes' clocks. No effect.
    #[error("this node's clock is {offset_ms} ms off from other nodes; use another node")]
    ClockOffset {
        /// The other nodes' time minus this node's.
        offset_ms: i64,
    },
    /// Stored data is corrupt; it is never returned as a value. No effect.
    #[error("a stored record is corrupt: {what}")]
    DataLoss {
        /// The storage layer's error message.
        what: String,
    },
    /// The node is stopping. No effect.
    #[error("this node is stopping")]
    Stopping,
    /// The node is not a member of its cluster. No effect. Its reason is that of a stopping node, which the clients of
    /// all releases leave.
    #[error("{0}")]
    NotMember(String),
    /// The node's disk has failed, so the node is about to stop. No effect.
    #[error("{0}; use another node")]
    DiskFailed(String),
    /// A bug in this node, or in a peer's version.
    #[error("internal: {what}")]
    Internal {
        /// What went wrong.
        what: String,
        /// The request's possible effect on the data.
        effect: Effect,
    },
    /// Authentication or authorization failed. No effect.
    #[error(transparent)]
    Access(#[from] AccessRefusal),
    /// The eventual store rejected the request, or could not reach enough nodes.
    #[error(transparent)]
    Eventual(#[from] EventualError),
    /// The error from the node that the request was forwarded to.
    #[error("{}", .0.message)]
    Remote(Box<v1::Error>),
}

/// The writes that one primary is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingWrites {
    /// The primary's node.
    pub node: NodeId,
    /// The range that it replicates.
    pub range: RangeId,
    /// The missing writes, or why they are unknown.
    pub description: String,
}

fn format_missing_writes(lacking: &[MissingWrites]) -> String {
    let format_entry = |entry: &MissingWrites| {
        format!("node {} of range {}: {}", entry.node, entry.range, entry.description)
    };
    let texts: Vec<_> = lacking.iter().take(LISTED_IDS_MAX).map(format_entry).collect();
    texts.join("; ")
}

impl From<FieldError> for GatewayError {
    fn from(error: FieldError) -> Self {
        Self::field(error.field, error.problem)
    }
}

impl GatewayError {
    /// Backpressure: writes are rejected until the disk has caught up.
    pub fn memory_full(limit_bytes: usize) -> GatewayError {
        GatewayError::Overloaded {
            what: "the memory for writes that are not yet on disk",
            limit: format!("{limit_bytes} bytes").into(),
            effect: Effect::None,
        }
    }

    /// An invalid field for which there is no more specific reason.
    pub fn field(field: impl Into<Cow<'static, str>>, problem: impl Into<String>) -> Self {
        Self::Field { field: field.into(), problem: problem.into(), reason: Reason::FieldInvalid }
    }

    /// An operation or level that the keyspace's mode does not serve.
    pub fn not_served(keyspace: &str, refusal: Refusal) -> Self {
        Self::LevelNotServed { keyspace: keyspace.to_owned(), refusal }
    }

    /// An operation that the eventual store does not implement.
    pub(crate) fn unsupported_in_eventual_store(what: impl Into<String>, mode: Mode) -> Self {
        let alternative = match mode {
            Mode::Strong | Mode::Mixed => {
                "available: linearizable writes; linearizable, bounded, session and stale reads"
            }
            Mode::Eventual => "use a keyspace in strong or mixed mode",
        };
        Self::NotImplemented { what: what.into(), alternative }
    }

    /// An internal error that had no effect.
    pub fn internal(what: impl Into<String>) -> Self {
        Self::Internal { what: what.into(), effect: Effect::None }
    }

    /// The gRPC code.
    pub fn code(&self) -> Code {
        match self {
            Self::Field { .. }
            | Self::PageToken { .. }
            | Self::PageTokenOfOtherRequest
            | Self::SessionToken { .. } => Code::InvalidArgument,
            Self::KeyspaceNotFound { .. }
            | Self::IndexNotFound { .. }
            | Self::NoTtlToKeep
            | Self::LeaseNotFound { .. } => Code::NotFound,
            Self::KeyspaceExists { .. } | Self::LeaseExists { .. } | Self::AlreadyInUse(_) => {
                Code::AlreadyExists
            }
            Self::LevelNotServed { .. }
            | Self::CompareFailed { .. }
            | Self::NoHistory { .. }
            | Self::BelowWindow { .. }
            | Self::RequestIdReused
            | Self::RequestClosed { .. } => Code::FailedPrecondition,
            Self::NotImplemented { .. } => Code::Unimplemented,
            Self::RevisionCollected { .. }
            | Self::ResultCollected { .. }
            | Self::EventsCollected { .. }
            | Self::HistoryRestarted { .. }
            | Self::RevisionDiscarded { .. }
            | Self::ResponseTooLarge { .. }
            | Self::RevisionFuture { .. } => Code::OutOfRange,
            Self::CatalogUnknown
            | Self::CatalogUnconfirmed { .. }
            | Self::Restoring(_)
            | Self::IndexBuilding(_)
            | Self::NoLeader { .. }
            | Self::NoMajority { .. }
            | Self::RangeMoved { .. }
            | Self::RangeEnded { .. }
            | Self::RangeUnknown { .. }
            | Self::NotCaughtUp { .. }
            | Self::SessionBehind { .. }
            | Self::StalenessExceeded { .. }
            | Self::ClockOffset { .. }
            | Self::Interrupted { .. }
            | Self::NotMember(_)
            | Self::DiskFailed(_)
            | Self::Stopping => Code::Unavailable,
            Self::TimedOut
            | Self::NotConverged { .. }
            | Self::OutcomeUnknown { .. }
            | Self::ChangeUnknown { .. }
            | Self::TopologyUnknown => Code::DeadlineExceeded,
            Self::DiskFull(_)
            | Self::Overloaded { .. }
            | Self::NoCpuTime
            | Self::QuotaExceeded { .. }
            | Self::LeaseLimit { .. } => Code::ResourceExhausted,
            Self::DataLoss { .. } => Code::DataLoss,
            Self::Access(refusal) => access_code_and_reason(refusal).0,
            Self::Eventual(error) => eventual_code_and_reason(error).0,
            Self::Internal { .. } => Code::Internal,
            Self::Remote(error) => Code::from_i32(error.code.cast_signed()),
        }
    }

    /// The machine-readable reason; `None` for a remote one that this version does not know.
    pub fn reason(&self) -> Option<Reason> {
        Some(match self {
            Self::Field { reason, .. } => *reason,
            Self::KeyspaceNotFound { .. } => Reason::KeyspaceNotFound,
            Self::KeyspaceExists { .. } => Reason::KeyspaceExists,
            Self::LevelNotServed { .. } => Reason::LevelNotServed,
            Self::NotImplemented { .. } => Reason::NotImplemented,
            Self::CompareFailed { .. } => Reason::CompareFailed,
            Self::RevisionCollected { .. }
            | Self::ResultCollected { .. }
            | Self::EventsCollected { .. }
            | Self::HistoryRestarted { .. }
            | Self::RevisionDiscarded { .. }
            | Self::NoHistory { .. } => Reason::RevisionCollected,
            Self::RevisionFuture { .. } => Reason::RevisionFuture,
            Self::PageToken { .. } | Self::PageTokenOfOtherRequest => Reason::PageTokenMismatch,
            Self::SessionToken { .. } => Reason::TokenInvalid,
            Self::CatalogUnknown
            | Self::CatalogUnconfirmed { .. }
            | Self::Restoring(_)
            | Self::NoLeader { .. } => Reason::NoLeader,
            Self::NoMajority { .. } => Reason::NoMajority,
            Self::RangeMoved { .. } | Self::RangeEnded { .. } => Reason::RangeMoved,
            Self::NotCaughtUp { .. } | Self::SessionBehind { .. } | Self::RangeUnknown { .. } => {
                Reason::NotCaughtUp
            }
            Self::NotConverged { .. } => Reason::NotConverged,
            Self::StalenessExceeded { .. } => Reason::StalenessExceeded,
            Self::TimedOut
            | Self::OutcomeUnknown { .. }
            | Self::ChangeUnknown { .. }
            | Self::TopologyUnknown
            | Self::Interrupted { .. } => Reason::TimedOut,
            Self::BelowWindow { .. } | Self::RequestClosed { .. } => Reason::BelowWindow,
            Self::RequestIdReused => Reason::RequestIdReused,
            Self::Overloaded { .. } | Self::NoCpuTime => Reason::Overloaded,
            Self::ResponseTooLarge { .. } => Reason::ResponseTooLarge,
            Self::DiskFull(_) => Reason::DiskFull,
            Self::QuotaExceeded { .. } => Reason::QuotaExceeded,
            Self::NoTtlToKeep => Reason::KeyNotFound,
            Self::LeaseNotFound { .. } => Reason::LeaseNotFound,
            Self::LeaseExists { .. } | Self::AlreadyInUse(_) => Reason::AlreadyExists,
            Self::IndexNotFound { .. } => Reason::IndexNotFound,
            Self::IndexBuilding(_) => Reason::IndexBuilding,
            Self::LeaseLimit { .. } => Reason::LeaseLimit,
            Self::ClockOffset { .. } => Reason::ClockOffset,
            Self::DataLoss { .. } => Reason::DataLoss,
            Self::Stopping | Self::NotMember(_) | Self::DiskFailed(_) => Reason::NodeStopping,
            Self::Internal { .. } => Reason::Internal,
            Self::Access(refusal) => access_code_and_reason(refusal).1,
            Self::Eventual(error) => eventual_code_and_reason(error).1,
            Self::Remote(error) => return error.reason.parse().ok(),
        })
    }

    /// The request's effect on the data.
    pub fn effect(&self) -> Effect {
        match self {
            Self::OutcomeUnknown { .. }
            | Self::BelowWindow { .. }
            | Self::ChangeUnknown { .. }
            | Self::TopologyUnknown
            | Self::Interrupted { .. }
            | Self::RangeEnded { handle: Some(_), .. } => Effect::Unknown,
            Self::Internal { effect, .. }
            | Self::Overloaded { effect, .. }
            | Self::ResponseTooLarge { effect, .. } => *effect,
            Self::Eventual(error) => error.effect(),
            Self::NoCpuTime => Effect::None,
            Self::ResultCollected { .. } => Effect::Applied,
            // If the peer's effect cannot be parsed, the request may have had any effect.
            Self::Remote(error) => error.effect.parse().unwrap_or(Effect::Unknown),
            Self::DiskFull(_)
            | Self::Access(_)
            | Self::Field { .. }
            | Self::CatalogUnknown
            | Self::CatalogUnconfirmed { .. }
            | Self::Restoring(_)
            | Self::KeyspaceNotFound { .. }
            | Self::KeyspaceExists { .. }
            | Self::IndexNotFound { .. }
            | Self::IndexBuilding(_)
            | Self::AlreadyInUse(_)
            | Self::LevelNotServed { .. }
            | Self::NotImplemented { .. }
            | Self::CompareFailed { .. }
            | Self::RevisionCollected { .. }
            | Self::EventsCollected { .. }
            | Self::HistoryRestarted { .. }
            | Self::RevisionDiscarded { .. }
            | Self::NoHistory { .. }
            | Self::RevisionFuture { .. }
            | Self::PageToken { .. }
            | Self::PageTokenOfOtherRequest
            | Self::SessionToken { .. }
            | Self::NoLeader { .. }
            | Self::NoMajority { .. }
            | Self::RangeMoved { .. }
            | Self::RangeEnded { handle: None, .. }
            | Self::RangeUnknown { .. }
            | Self::NotCaughtUp { .. }
            | Self::SessionBehind { .. }
            | Self::NotConverged { .. }
            | Self::StalenessExceeded { .. }
            | Self::TimedOut
            | Self::RequestClosed { .. }
            | Self::RequestIdReused
            | Self::QuotaExceeded { .. }
            | Self::NoTtlToKeep
            | Self::LeaseNotFound { .. }
            | Self::LeaseExists { .. }
            | Self::LeaseLimit { .. }
            | Self::ClockOffset { .. }
            | Self::DataLoss { .. }
            | Self::NotMember(_)
            | Self::DiskFailed(_)
            | Self::Stopping => Effect::None,
        }
    }

    /// The delay before the same request may be retried; `None`: it is not retryable unchanged.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Overloaded { .. } => Some(OVERLOAD_RETRY_AFTER),
            Self::NoCpuTime => Some(NO_CPU_TIME_RETRY_AFTER),
            Self::Remote(error) => Some(u64::from(error.retry_after_ms))
                .filter(|millis| *millis > 0)
                .map(Duration::from_millis),
            _ if self.code() == Code::Unavailable => Some(UNAVAILABLE_RETRY_AFTER),
            _ => None,
        }
    }

    /// Whether this node might not have refused the request if it had a newer catalog.
    pub(crate) fn depends_on_catalog(&self) -> bool {
        matches!(
            self,
            Self::CatalogUnknown
                | Self::KeyspaceNotFound { .. }
                | Self::IndexNotFound { .. }
                | Self::IndexBuilding(_)
                | Self::PageTokenOfOtherRequest
        )
    }

    /// The probable leader, if this error comes from a node that is not the leader.
    pub(crate) fn leader_hint(&self) -> Option<NodeId> {
        match self {
            Self::NoLeader { hint, .. } => *hint,
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests;
