//! Converts failures of a range's log and table to gateway errors.

use quorate_raft::Proposed;
use quorate_raft::machine::PrefixFull;
use quorate_storage::engine::EngineError;
use quorate_types::{Effect, RangeId, Revision};

use crate::request::errors::GatewayError;

/// The error message for a write that exceeds the quota of a prefix.
pub fn prefix_full(full: &PrefixFull) -> String {
    let prefix = String::from_utf8_lossy(&full.prefix);
    let mut over = Vec::new();
    let kinds = [
        ("keys", full.keys, full.max_keys),
        ("bytes", full.bytes, full.max_bytes),
    ];
    for (kind, (now, then), limit) in kinds {
        if limit > 0 && then > now && then > limit {
            over.push(format!("{now} of {limit} {kind}, {then} with this write"));
        }
    }
    format!(
        "the quota of `{prefix}` is used up: {}; delete some of its keys, or raise its quota",
        over.join(", and ")
    )
}

/// Converts a storage engine error.
pub fn stored(error: EngineError) -> GatewayError {
    match error {
        EngineError::BelowFloor { asked, floor } => GatewayError::RevisionCollected {
            at: Revision(asked),
            floor: Revision(floor),
        },
        EngineError::Corrupt { .. } | EngineError::Damaged { .. } => GatewayError::DataLoss {
            what: error.to_string(),
        },
        // The range was on this node when the request began.
        EngineError::Ended { range } | EngineError::Dropped { range } => GatewayError::RangeMoved {
            range: RangeId(range),
        },
        other => GatewayError::internal(other.to_string()),
    }
}

/// An outcome that this kind of command cannot have.
pub(crate) fn unexpected_outcome(proposed: &Proposed) -> GatewayError {
    GatewayError::Internal {
        what: format!(
            "unexpected outcome from the range: {:?}",
            proposed.applied.outcome
        ),
        effect: Effect::Applied,
    }
}
