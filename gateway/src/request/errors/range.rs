//! Converts failures of a range's log and table to gateway errors.

use quorate_raft::CommittedProposal;
use quorate_raft::machine::PrefixFull;
use quorate_storage::engine::EngineError;
use quorate_types::{Effect, RangeId, Revision};

use crate::request::errors::GatewayError;

/// The error message for a write that exceeds the quota of a prefix.
pub fn prefix_quota_message(full: &PrefixFull) -> String {
    let prefix = String::from_utf8_lossy(&full.prefix);
    let mut exceeded = Vec::new();
    let kinds = [("keys", full.keys, full.max_keys), ("bytes", full.bytes, full.max_bytes)];
    for (kind, (current, projected), limit) in kinds {
        if limit > 0 && projected > current && projected > limit {
            exceeded.push(format!("{current} of {limit} {kind}, {projected} with this write"));
        }
    }
    if !full.history_of.is_empty() {
        return format!(
            "the quota of `{}` allows no more configuration history in `{prefix}`: {}; keep fewer steps with \
             `--keep-history`, or raise the quota",
            String::from_utf8_lossy(&full.history_of),
            exceeded.join(", and ")
        );
    }
    format!(
        "the quota of `{prefix}` is used up: {}; delete some of its keys, or raise its quota",
        exceeded.join(", and ")
    )
}

/// Whether the engine's disk has failed, or its node has closed it. Other nodes can still serve the request.
pub(super) fn is_disk_failure(error: &EngineError) -> bool {
    matches!(error, EngineError::Io { .. } | EngineError::Database(_) | EngineError::Closed)
}

/// Converts a storage engine error.
pub fn from_engine_error(error: EngineError) -> GatewayError {
    match error {
        EngineError::BelowFloor { asked, floor } => {
            GatewayError::RevisionCollected { at: Revision(asked), floor: Revision(floor) }
        }
        _ if error.is_corruption() => GatewayError::DataLoss { what: error.to_string() },
        _ if is_disk_failure(&error) => GatewayError::DiskFailed(error.to_string()),
        // The range was on this node when the request began.
        EngineError::Ended { range } | EngineError::Dropped { range } => {
            GatewayError::RangeMoved { range: RangeId(range) }
        }
        other => GatewayError::internal(other.to_string()),
    }
}

/// An outcome that this kind of command cannot have.
pub(crate) fn unexpected_outcome(proposed: &CommittedProposal) -> GatewayError {
    GatewayError::Internal {
        what: format!("unexpected outcome from the range: {:?}", proposed.applied.outcome),
        effect: Effect::Applied,
    }
}
