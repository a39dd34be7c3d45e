//! Errors of the eventual path, and their effect on the data.

use std::sync::Arc;

use quorate_storage::engine::EngineError;
use quorate_storage::log::LogError;
use quorate_types::causal::{ContextError, DecodeError, Dots, EvaluateError, WriteError};
use quorate_types::{Effect, NodeId, RangeId};
use thiserror::Error;

use crate::dependencies::PeerFailure;
use crate::quorum::TooManyCopies;
use crate::replica::rows::range_of_store;

/// The message of every error with the reason `REQUEST_ID_REUSED`.
pub const REQUEST_ID_REUSED: &str = "the request ID was already used for a different write, so this write was not \
    applied; processes that share a client ID (after a fork, or in a cloned VM) must each create a new client, \
    and a retry must repeat the original request and its first_tried unchanged";

/// Why a request of the eventual path failed.
#[derive(Clone, Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the fields")]
pub enum EventualError {
    /// The range is not one of this node's, or has no eventual store. No effect.
    #[error("range {0} has no eventual store on this node")]
    NoRange(RangeId),
    /// The level requires more copies than the range has primaries. No effect.
    #[error(transparent)]
    TooManyCopies(#[from] TooManyCopies),
    /// Fewer nodes are reachable than the level requires. No effect.
    #[error(
        "{required} replicas of range {range} are required, but only {reachable} are reachable; \
         unreachable: {}",
        list_nodes(missing)
    )]
    Unreachable {
        range: RangeId,
        /// The number of nodes that the level requires.
        required: usize,
        /// The number of reachable nodes that count towards the level.
        reachable: usize,
        /// The unreachable primaries.
        missing: Vec<NodeId>,
    },
    /// Fewer nodes acknowledged the write than the level requires. It may still take effect.
    #[error(
        "the write reached only {stored} of the {required} replicas that the level requires; it may \
         still take effect"
    )]
    TooFewAcks {
        /// The number of copies that the level requires.
        required: usize,
        /// The number of copies that were acknowledged.
        stored: usize,
    },
    /// The coordinator of a forwarded write has not responded. The write may still take effect.
    #[error("the write was forwarded to a replica that did not respond; it may still take effect")]
    CoordinatorLost,
    /// Too few nodes responded to a read in time. No effect.
    #[error("only {responded} of {required} replicas of range {range} responded in time")]
    TooFewResponses {
        range: RangeId,
        /// The number of responses that the level requires.
        required: usize,
        /// The number of responses received.
        responded: usize,
    },
    /// A request had too little time left for its next step. No effect.
    #[error("the request timed out")]
    TimedOut,
    /// The nodes that responded lack some writes that the session has seen. No effect.
    #[error(
        "no reachable replica of range {range} has all writes that the session or context has seen: missing \
         {missing}; queried: {}",
        list_nodes(queried)
    )]
    SessionBehind {
        range: RangeId,
        /// The dots that none of them knows.
        missing: Box<Dots>,
        /// The nodes that responded.
        queried: Vec<NodeId>,
    },
    /// No primary responded and no stand-in has a value, so it is unknown whether the key exists. No effect.
    #[error(
        "cannot determine whether the key exists: no primary of range {range} is reachable, and no \
         stand-in has seen the key"
    )]
    AbsenceUnknown {
        /// The range of the key.
        range: RangeId,
    },
    /// This primary is new, and is being filled. No effect.
    #[error("this replica of range {0} is still catching up from its peers")]
    Filling(RangeId),
    /// This node cannot tell whether an earlier attempt was applied, for example because it restarted since.
    /// The outcome is unknown.
    #[error(
        "failed to order this attempt of the write, because another may have been applied on a node that is unreachable or has forgotten it; the outcome is unknown"
    )]
    RetryUnknown,
    /// The write's time differs from the cluster's. No effect.
    #[error(
        "the request's time differs from the cluster's by more than 500 ms: it was delayed, or the client's clock is wrong"
    )]
    ClockSkew {
        /// This node's wall clock.
        cluster_time: quorate_types::Timestamp,
    },
    /// The request ID belongs to a different write. No effect.
    #[error("{REQUEST_ID_REUSED}")]
    RequestIdReused,
    /// The context cannot be used. No effect.
    #[error("context: {0}")]
    Context(#[from] ContextError),
    /// The write violates the conflict policy or a limit. No effect.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The live values cannot be evaluated under the conflict policy. No effect.
    #[error(transparent)]
    Evaluate(#[from] EvaluateError),
    /// Concurrent writes have made a key larger than a response. No effect.
    #[error(
        "the key's values total {bytes} bytes, more than the {max_bytes} allowed in a response; \
         overwrite or delete the key without a context, or remove elements or fields"
    )]
    KeyTooLarge { bytes: usize, max_bytes: usize },
    /// Space for hints is used up. No effect.
    #[error("hint storage is full ({limit_bytes} bytes)")]
    HintsFull { limit_bytes: u64 },
    /// The Raft log did not commit a proposal in time. It may still do so later.
    #[error("failed to commit to the log of range {range}: {reason}")]
    NotCommitted {
        /// The range of the proposal.
        range: RangeId,
        reason: String,
    },
    /// A peer's message was malformed or unexpected. No effect.
    #[error("peer exchange failed: {0}")]
    Peer(String),
    /// A request to another node failed. No effect on this node.
    #[error(transparent)]
    PeerFailed(#[from] PeerFailure),
    /// Peers know a later incarnation of this node: its disk is an old copy.
    #[error(
        "peers know a later incarnation of this node, so this disk is an old copy; replace the node"
    )]
    StaleDisk,
    /// The node's data directory is new or must not be used, so the node does not participate. No effect.
    #[error("this node is not an active member of its cluster, or has not joined yet")]
    NotAdmitted,
    /// The WAL failed. The outcome of a write is unknown.
    #[error("the write-ahead log has failed")]
    Log(#[source] Arc<LogError>),
    /// The storage engine failed. No effect.
    #[error("the storage engine has failed")]
    Engine(#[source] Arc<EngineError>),
    /// A row or entry does not decode: corruption that no checksum detected. No effect.
    #[error("a stored {0} is corrupt")]
    CorruptRow(&'static str),
    /// A stored record does not decode: corruption that no checksum detected. No effect.
    #[error("a stored record is corrupt: {0}")]
    Corrupt(#[from] DecodeError),
}

impl From<EngineError> for EventualError {
    fn from(error: EngineError) -> Self {
        match error {
            // The range has just ended or was dropped; this is not an engine failure.
            EngineError::Ended { range } | EngineError::Dropped { range } => {
                EventualError::NoRange(range_of_store(range).unwrap_or(RangeId(range)))
            }
            error => EventualError::Engine(Arc::new(error)),
        }
    }
}

/// The error for a peer's response that does not fit the request.
pub(crate) fn unexpected() -> EventualError {
    EventualError::Peer("unexpected response type".to_owned())
}

fn list_nodes(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    ids.join(", ")
}

impl EventualError {
    /// The failed request's effect on the data.
    pub fn effect(&self) -> Effect {
        match self {
            Self::TooFewAcks { .. }
            | Self::CoordinatorLost
            | Self::Log(_)
            | Self::NotCommitted { .. }
            | Self::RetryUnknown => Effect::Unknown,
            Self::NoRange(_)
            | Self::TooManyCopies(_)
            | Self::Unreachable { .. }
            | Self::TooFewResponses { .. }
            | Self::TimedOut
            | Self::SessionBehind { .. }
            | Self::AbsenceUnknown { .. }
            | Self::Filling(_)
            | Self::Context(_)
            | Self::Write(_)
            | Self::Evaluate(_)
            | Self::KeyTooLarge { .. }
            | Self::HintsFull { .. }
            | Self::Peer(_)
            | Self::PeerFailed(_)
            | Self::CorruptRow(_)
            | Self::StaleDisk
            | Self::RequestIdReused
            | Self::ClockSkew { .. }
            | Self::NotAdmitted
            | Self::Engine(_)
            | Self::Corrupt(_) => Effect::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_range_is_not_an_engine_failure() {
        for gone in [EngineError::Ended { range: 7 }, EngineError::Dropped { range: 7 }] {
            assert!(matches!(gone.into(), EventualError::NoRange(RangeId(7))));
        }
    }
}
