//! Deletes all keys with a prefix, in bounded steps. Each call deletes up to [`STEP_KEYS_MAX`] keys per range
//! from a few ranges, and returns the count and a token for the next step.
//!
//! Each range's part of a step is one log entry. A step that fails after it has deleted something returns its
//! partial result; the next step then runs into the failure.

use bytes::Bytes;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::{DeleteInterval, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::machine::ApplyOutcome;
use quorate_types::{Partitioning, Revision, prefix_end, user_interval};

use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::opaque::Kind;
use crate::request::page_token::{Fingerprint, PageToken};
use crate::strong::StrongPath;
use crate::strong::range_page::MORE;
use crate::strong::write::{CommittedWrite, Write};

/// Maximum number of keys that one call deletes from one range. A call ends once its total reaches this.
pub const STEP_KEYS_MAX: u32 = 1000;
/// Maximum number of ranges that one call visits.
const STEP_RANGES_MAX: usize = 16;

impl StrongPath {
    /// Runs one step of a prefix deletion through the ranges' logs.
    pub(crate) async fn delete_prefix(
        &self,
        keyspace: &KeyspaceView,
        request: &v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let ranges = self.remaining_ranges(keyspace, request)?;
        if let Some(forwarded) = context.forwarded {
            let moved = GatewayError::RangeMoved { range: forwarded.range };
            let range = ranges.iter().find(|range| range.id == forwarded.range).ok_or(moved)?;
            return self.delete_in_range(keyspace, range, request, context).await;
        }
        self.delete_step(keyspace, &ranges, request, context).await
    }

    /// The ranges that may still have matching keys, in the order in which steps visit them.
    fn remaining_ranges<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        request: &v1::DeleteRequest,
    ) -> Result<Vec<&'a RangeView>, GatewayError> {
        let mut start = request.key.clone();
        let mut bucket = 0;
        if !request.page_token.is_empty() {
            let fingerprint = fingerprint_of(keyspace, &request.key);
            let (kind, cluster) = (Kind::DeletePrefix, self.cluster);
            let token = PageToken::decode(kind, cluster, fingerprint, &request.page_token)?;
            (start, bucket) = (start.max(token.key), token.bucket);
        }
        let end = prefix_end(&request.key);
        Ok(match keyspace.options.partitioning {
            Partitioning::Hash(_) => {
                keyspace.ranges.iter().filter(|range| range.bucket >= u32::from(bucket)).collect()
            }
            Partitioning::Ordered => {
                let requested = user_interval(keyspace.id, None, &start, &end);
                keyspace.ranges.iter().filter(|range| range.interval.overlaps(&requested)).collect()
            }
        })
    }

    async fn delete_step(
        &self,
        keyspace: &KeyspaceView,
        ranges: &[&RangeView],
        request: &v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let session = self.causality.session(keyspace, request.consistency.as_ref())?;
        let mut step = v1::DeleteResponse::default();
        let mut tokens = Vec::new();
        for (visited, range) in ranges.iter().enumerate() {
            let full = step.deleted >= u64::from(STEP_KEYS_MAX) || visited >= STEP_RANGES_MAX;
            if full {
                step.next_page_token = self.step_token(keyspace, range, request);
                break;
            }
            match self.delete_in_range(keyspace, range, request, context).await {
                Ok(part) => {
                    step.deleted += part.deleted;
                    step.revision = step.revision.max(part.revision);
                    tokens.extend(part.receipt.iter().map(|receipt| receipt.session_token.clone()));
                    step.receipt = part.receipt.or(step.receipt);
                    if part.deleted >= u64::from(STEP_KEYS_MAX) || !part.next_page_token.is_empty()
                    {
                        step.next_page_token = self.step_token(keyspace, range, request);
                        break;
                    }
                }
                // Leave the successors to the next step. If this whole step were retried, a merged range
                // would treat it as a duplicate.
                Err(GatewayError::RangeEnded { handle: None, .. }) if visited > 0 => {
                    step.next_page_token = self.step_token(keyspace, range, request);
                    break;
                }
                Err(error) if step.deleted == 0 => return Err(error),
                Err(_) => {
                    step.next_page_token = self.step_token(keyspace, range, request);
                    break;
                }
            }
        }
        if let Some(receipt) = &mut step.receipt {
            receipt.session_token = session.merge_tokens(tokens.iter());
        }
        Ok(step)
    }

    /// The token for a step that starts at this range.
    fn step_token(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        request: &v1::DeleteRequest,
    ) -> Bytes {
        let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
        let start = &range.interval.start;
        let token = PageToken {
            fingerprint: fingerprint_of(keyspace, &request.key),
            at: Revision::ZERO,
            bucket: u16::try_from(range.bucket).unwrap_or(0),
            // A range may start before the prefix, at a key that the client has no permission to read.
            key: start.slice(prefix_bytes.min(start.len())..).max(request.key.clone()),
        };
        token.encode(Kind::DeletePrefix, self.cluster)
    }

    /// One range's part of a step.
    async fn delete_in_range(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        request: &v1::DeleteRequest,
        context: Context,
    ) -> Result<v1::DeleteResponse, GatewayError> {
        let consistency = request.consistency.as_ref();
        let write = Write {
            range,
            key: Bytes::new(),
            write_id: self.causality.resolve_write_id(request.request_id.as_ref())?,
            session: self.causality.session(keyspace, consistency)?,
            reads_state: true,
            leases: Vec::new(),
            context,
        };
        let bucket = match keyspace.options.partitioning {
            Partitioning::Ordered => None,
            Partitioning::Hash(_) => u16::try_from(range.bucket).ok(),
        };
        let requested = user_interval(keyspace.id, bucket, &request.key, &prefix_end(&request.key));
        let interval = requested.intersect(&range.interval);
        let operation = || {
            command::Operation::DeleteInterval(DeleteInterval {
                start: interval.start.clone(),
                end: interval.end.clone(),
                limit: STEP_KEYS_MAX,
            })
        };
        let resend = || {
            Request::Delete(v1::DeleteRequest {
                keyspace: request.keyspace.clone(),
                key: request.key.clone(),
                consistency: write.consistency(),
                prefix: true,
                request_id: write.request_id(),
                ..v1::DeleteRequest::default()
            })
        };
        self.commit_write(&write, operation, delete_response, resend).await
    }
}

fn delete_response(committed: CommittedWrite<'_>) -> Result<v1::DeleteResponse, GatewayError> {
    let (deleted, expired) = match &committed.proposed.applied.outcome {
        ApplyOutcome::Written { deleted, unseen } => (*deleted, *unseen),
        ApplyOutcome::Deduplicated { deleted, .. } => (*deleted, 0),
        ApplyOutcome::Compared { .. }
        | ApplyOutcome::Transacted { .. }
        | ApplyOutcome::Updated { .. }
        | ApplyOutcome::Renewed(_)
        | ApplyOutcome::Etcd(_)
        | ApplyOutcome::Refused(_)
        | ApplyOutcome::Nothing => return Err(unexpected_outcome(&committed.proposed)),
    };
    // Expired keys are not reported, but they too fill a step.
    let has_more = deleted + expired >= u64::from(STEP_KEYS_MAX);
    Ok(v1::DeleteResponse {
        deleted,
        revision: committed.receipt.revision,
        next_page_token: if has_more { Bytes::from_static(MORE) } else { Bytes::new() },
        receipt: Some(committed.receipt),
        dot: String::new(),
    })
}

fn fingerprint_of(keyspace: &KeyspaceView, prefix: &[u8]) -> u64 {
    Fingerprint::for_keyspace(keyspace).bytes(prefix).finish()
}
