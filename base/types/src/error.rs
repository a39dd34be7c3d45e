//! Shared error types: a failed request's effect on the data, the machine-readable reasons on the wire, and
//! parse and validation errors.
//!
//! Not here: errors specific to one crate, and gRPC codes (the gateway maps them).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::limits::ERROR_INPUT_MAX_CHARACTERS;

/// The entry of an error's metadata with the IDs of the nodes that have not confirmed a change, separated by commas.
pub const MISSING_NODES_METADATA: &str = "missing_nodes";

/// A failed operation's effect on the data. Every user-facing error reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Effect {
    /// Nothing was changed, and nothing will be.
    None,
    /// The operation took effect.
    Applied,
    /// It may have taken effect, or may still do so.
    Unknown,
}

impl Effect {
    /// The word on the wire: `none`, `applied`, `unknown`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Applied => "applied",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Effect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Effect {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        [Self::None, Self::Applied, Self::Unknown]
            .into_iter()
            .find(|effect| effect.as_str() == text)
            .ok_or_else(|| ParseError::new("effect", text, "none, applied, unknown"))
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $variant:ident = $text:literal,)*) => {
        /// Why a request failed, as `google.rpc.ErrorInfo.reason`. These names never change.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Reason {
            $($(#[$doc])* $variant,)*
        }

        impl Reason {
            /// All reasons, in the order of their declaration.
            pub const ALL: &'static [Reason] = &[$(Reason::$variant,)*];

            /// The name on the wire.
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Reason::$variant => $text,)*
                }
            }
        }
    };
}

reasons! {
    /// The key is empty.
    KeyEmpty = "KEY_EMPTY",
    /// The key is longer than its keyspace allows.
    KeyTooLong = "KEY_TOO_LONG",
    /// The value is longer than its keyspace allows.
    ValueTooLong = "VALUE_TOO_LONG",
    /// A field has an invalid value.
    FieldInvalid = "FIELD_INVALID",
    /// No keyspace of that name.
    KeyspaceNotFound = "KEYSPACE_NOT_FOUND",
    /// A keyspace with that name already exists.
    KeyspaceExists = "KEYSPACE_EXISTS",
    /// The keyspace's mode does not serve the level, or the operation at all.
    LevelNotServed = "LEVEL_NOT_SERVED",
    /// A compared revision or value did not match.
    CompareFailed = "COMPARE_FAILED",
    /// The item was required to be absent, but exists.
    AlreadyExists = "ALREADY_EXISTS",
    /// A transaction's keys lie in several ranges.
    RangesSpanned = "RANGES_SPANNED",
    /// The versions at that revision have been garbage-collected.
    RevisionCollected = "REVISION_COLLECTED",
    /// The revision has not been reached yet.
    RevisionFuture = "REVISION_FUTURE",
    /// The page token belongs to another scan.
    PageTokenMismatch = "PAGE_TOKEN_MISMATCH",
    /// The range has no known leader.
    NoLeader = "NO_LEADER",
    /// The range's majority cannot be reached.
    NoMajority = "NO_MAJORITY",
    /// No reachable replica, or no log, has caught up with the session token, or with the context of a removal.
    NotCaughtUp = "NOT_CAUGHT_UP",
    /// Not all primaries have received and committed the specified writes, or not all nodes have confirmed a
    /// change that protects data.
    NotConverged = "NOT_CONVERGED",
    /// No reachable replica meets the staleness bound.
    StalenessExceeded = "STALENESS_EXCEEDED",
    /// The request timed out.
    TimedOut = "TIMED_OUT",
    /// A queue or budget is full: retry later.
    Overloaded = "OVERLOADED",
    /// The quota of the keyspace, or of a prefix of it, is used up.
    QuotaExceeded = "QUOTA_EXCEEDED",
    /// A replica has no disk space for new data. Reads and deletes still work.
    DiskFull = "DISK_FULL",
    /// The response would exceed its size limit. The error's effect says whether writes were applied.
    ResponseTooLarge = "RESPONSE_TOO_LARGE",
    /// A value does not match the schema of its prefix.
    SchemaViolated = "SCHEMA_VIOLATED",
    /// The sequence number is below the floor of the exactly-once window.
    BelowWindow = "BELOW_WINDOW",
    /// The request ID was already used for a different write.
    RequestIdReused = "REQUEST_ID_REUSED",
    /// The time of an eventual write differs from the cluster's: the client's clock is wrong, or the request was
    /// delayed. The client libraries correct the time and resend it.
    ClockSkew = "CLOCK_SKEW",
    /// The node's clock, or a received timestamp, is too far from the other nodes' clocks.
    ClockOffset = "CLOCK_OFFSET",
    /// A checksum failed and no good copy was found.
    DataLoss = "DATA_LOSS",
    /// The node is about to stop.
    NodeStopping = "NODE_STOPPING",
    /// Too few replicas or stand-ins of the range are reachable or have responded.
    HoldersMissing = "HOLDERS_MISSING",
    /// The causal context is malformed or belongs to another key.
    ContextInvalid = "CONTEXT_INVALID",
    /// The keyspace's conflict policy does not support the operation.
    PolicyMismatch = "POLICY_MISMATCH",
    /// The key would have too many concurrent values, or has several where a client expects one.
    TooManySiblings = "TOO_MANY_SIBLINGS",
    /// A counter does not fit 64 bits.
    CounterOverflow = "COUNTER_OVERFLOW",
    /// The session token is malformed or belongs to another cluster.
    TokenInvalid = "TOKEN_INVALID",
    /// The key's range has moved.
    RangeMoved = "RANGE_MOVED",
    /// The key does not exist: for a write that keeps its TTL and has none for a new key, or over HTTP.
    KeyNotFound = "KEY_NOT_FOUND",
    /// The lease does not exist: it was never granted, was revoked, or has expired.
    LeaseNotFound = "LEASE_NOT_FOUND",
    /// Too many leases in a range, or too many keys attached to one lease.
    LeaseLimit = "LEASE_LIMIT",
    /// The caller's credentials are missing or no longer valid.
    Unauthenticated = "UNAUTHENTICATED",
    /// No role of the user allows it.
    PermissionDenied = "PERMISSION_DENIED",
    /// The keyspace has no index of that name.
    IndexNotFound = "INDEX_NOT_FOUND",
    /// The index is still being built.
    IndexBuilding = "INDEX_BUILDING",
    /// An internal error: a bug in Quorate.
    Internal = "INTERNAL",
    /// This version does not implement that part of the API.
    NotImplemented = "NOT_IMPLEMENTED",
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Reason {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::ALL
            .iter()
            .copied()
            .find(|reason| reason.as_str() == text)
            .ok_or_else(|| ParseError::new("reason", text, "the names of Reason::ALL"))
    }
}

/// Formats an error and its sources on one line, for users and logs.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// Invalid text input. No effect; not retryable with the same input.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("`{input}` is not a valid {what}; allowed: {allowed}")]
pub struct ParseError {
    /// The expected kind of value: `level`, `duration`, ….
    pub what: &'static str,
    /// The input, truncated to [`ERROR_INPUT_MAX_CHARACTERS`].
    pub input: String,
    /// A description of the accepted values.
    pub allowed: String,
}

impl ParseError {
    /// An error about `input`, which is not a `what`.
    pub fn new(what: &'static str, input: &str, allowed: impl Into<String>) -> Self {
        Self { what, input: truncate_input(input), allowed: allowed.into() }
    }
}

/// Truncates user input for use in an error message.
fn truncate_input(input: &str) -> String {
    let mut truncated: String = input.chars().take(ERROR_INPUT_MAX_CHARACTERS).collect();
    if truncated.len() < input.len() {
        truncated.push('…');
    }
    truncated
}

/// An invalid field in a request or in options. No effect.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{field}: {problem}")]
pub struct FieldError {
    /// The field's name as on the wire.
    pub field: &'static str,
    /// The problem, including the limit or the allowed values.
    pub problem: String,
}

impl FieldError {
    /// An error about `field`.
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }
}
