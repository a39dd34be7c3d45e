//! The machine-readable details of each error, as `google.rpc.ErrorInfo.metadata`.

use std::collections::BTreeMap;

use quorate_types::config_keys::RESTORING_METADATA;
use quorate_types::format_duration;
use quorate_types::limits::RESPONSE_MAX_BYTES;

use super::access::access_metadata;
use super::eventual::eventual_metadata;
use super::text::{format_ids, truncate_message};
use super::{GatewayError, OTHER_REQUEST, format_missing_writes};

impl GatewayError {
    pub(super) fn metadata(&self) -> BTreeMap<String, String> {
        let mut metadata = BTreeMap::new();
        let mut put = |name: &str, value: String| {
            metadata.insert(name.to_owned(), value);
        };
        match self {
            Self::Field { field, problem, .. } => {
                put("field", field.to_string());
                put("problem", truncate_message(problem));
            }
            Self::PageToken { problem } => {
                put("field", "page_token".to_owned());
                put("problem", (*problem).to_owned());
            }
            Self::PageTokenOfOtherRequest => {
                put("field", "page_token".to_owned());
                put("problem", OTHER_REQUEST.to_owned());
            }
            Self::SessionToken { problem } => {
                put("field", "consistency.session_token".to_owned());
                put("problem", (*problem).to_owned());
            }
            Self::KeyspaceNotFound { name }
            | Self::KeyspaceExists { name }
            | Self::ChangeUnknown { name } => {
                put("keyspace", name.clone());
            }
            Self::LevelNotServed { keyspace, .. }
            | Self::NoHistory { keyspace }
            | Self::QuotaExceeded { keyspace, .. } => put("keyspace", keyspace.clone()),
            Self::CompareFailed { expected, current } => {
                put("expected_revision", expected.to_string());
                put("revision", current.to_string());
            }
            Self::NoCpuTime => put("resource", "cpu".to_owned()),
            Self::ResultCollected { at } => put("revision", at.to_string()),
            Self::RevisionCollected { at, floor } => {
                put("revision", at.to_string());
                put("floor", floor.to_string());
            }
            Self::RevisionDiscarded { at, start, .. } => {
                put("revision", at.to_string());
                put("history_start", start.to_string());
            }
            Self::HistoryRestarted { range, from, start } => {
                put("range", range.to_string());
                put("revision", from.to_string());
                put("first_revision", (start.0 + 1).to_string());
                put("history_start", start.to_string());
            }
            Self::EventsCollected { range, from, first } => {
                put("range", range.to_string());
                put("revision", from.to_string());
                put("first_revision", first.to_string());
            }
            Self::RevisionFuture { at, now } => {
                put("revision", at.to_string());
                put("now", now.to_string());
            }
            Self::NoLeader { range, missing, .. } | Self::NoMajority { range, missing } => {
                put("range", range.to_string());
                put("missing", format_ids(missing));
                put("levels", "stale".to_owned());
            }
            Self::RangeMoved { range } | Self::RangeUnknown { range } => {
                put("range", range.to_string())
            }
            Self::RangeEnded { range, handle } => {
                put("range", range.to_string());
                if let Some(handle) = handle {
                    put("handle", handle.to_string());
                }
            }
            Self::NotCaughtUp { range, wanted } => {
                put("range", range.to_string());
                put("revision", wanted.to_string());
            }
            Self::NotConverged { lacking } => {
                let nodes: Vec<_> = lacking.iter().map(|entry| entry.node).collect();
                put("missing", format_ids(&nodes));
                put("lacking", truncate_message(&format_missing_writes(lacking)));
            }
            Self::SessionBehind { range, missing } => {
                put("range", range.to_string());
                put("missing", truncate_message(&missing.to_string()));
            }
            Self::StalenessExceeded { range, wanted, best } => {
                put("range", range.to_string());
                put("staleness_max", format_duration(*wanted));
                if let Some(best) = best {
                    put("staleness", format_duration(*best));
                }
                put("levels", "stale".to_owned());
            }
            Self::OutcomeUnknown { handle }
            | Self::BelowWindow { handle }
            | Self::RequestClosed { handle, .. } => put("handle", handle.to_string()),
            Self::Overloaded { limit, .. } => put("limit", limit.to_string()),
            Self::ResponseTooLarge { transaction, .. } => {
                put("limit", format!("{RESPONSE_MAX_BYTES} bytes"));
                if let Some((revision, succeeded)) = transaction {
                    put("revision", revision.to_string());
                    put("succeeded", succeeded.to_string());
                }
            }
            Self::LeaseNotFound { ids } => put("lease", format_ids(ids)),
            Self::IndexNotFound { name, .. } | Self::IndexBuilding(name) => {
                put("index", name.clone())
            }
            Self::DiskFull(full) => put("node", full.node.to_string()),
            Self::LeaseExists { id } => put("lease", id.to_string()),
            Self::Restoring(name) => put(RESTORING_METADATA, name.clone()),
            Self::Eventual(error) => eventual_metadata(error, put),
            Self::Access(refusal) => access_metadata(refusal, put),
            Self::NotImplemented { .. }
            | Self::TopologyUnknown
            | Self::CatalogUnknown
            | Self::CatalogUnconfirmed { .. }
            | Self::AlreadyInUse(_)
            | Self::TimedOut
            | Self::NoTtlToKeep
            | Self::LeaseLimit { .. }
            | Self::ClockOffset { .. }
            | Self::DataLoss { .. }
            | Self::NotMember(_)
            | Self::DiskFailed(_)
            | Self::Stopping
            | Self::RequestIdReused
            | Self::Interrupted { .. }
            | Self::Internal { .. }
            | Self::Remote(_) => {}
        }
        metadata
    }
}
