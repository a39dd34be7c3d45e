//! Batches: many independent operations, each with its own result. The operations of one range are sent
//! together: as one log entry if any of them writes, else as one read. Ranges are served concurrently, and
//! the failure of one does not affect the results of the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::{WriteBatch, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_types::{Effect, Operation, RequestHandle, Revision, boxed_future};

use crate::causality::session::{Observed, Session, consistency_of};
use crate::request::budget::{ResponseBudget, omitted_result, part_concurrency};
use crate::request::consistency::{self, ReadPlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::{keyspace, range_of};
use crate::request::ladder::run_ladder;
use crate::request::request_ids::{WriteId, handle, request_id_to_wire};
use crate::request::response::effect_of_batch;
use crate::request::{receipt, validate};
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams, adjust_error_effect};
use crate::routing::successors::adjust_batch_errors;
use crate::strong::StrongPath;
use crate::strong::operations::{
    EncodedOperation, LeaseAttachment, check_puts_allowed, read_atomically, results,
};
use crate::strong::write::{CommittedWrite, Write, write_context};

/// Maximum number of ranges that one batch is sent to at a time.
const RANGES_SENT_MAX: usize = 64;

/// The operations of one range, with their indexes in the request.
struct Part<'a> {
    range: &'a RangeView,
    indexes: Vec<usize>,
    operations: Vec<EncodedOperation>,
}

/// The state that all parts of a batch share.
struct Batch<'a> {
    keyspace: &'a KeyspaceView,
    session: &'a Session,
    write_id: WriteId,
    context: Context,
    /// The response has no space for more values, so ranges that are only read are skipped.
    is_full: AtomicBool,
}

impl StrongPath {
    /// Runs a validated batch on the committed state of its ranges.
    pub(crate) async fn batch(
        &self,
        keyspace: &KeyspaceView,
        request: v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        check_puts_allowed("operations", &request.operations, &keyspace.options)?;
        let count = request.operations.len();
        let consistency = request.consistency;
        let parts = split_by_range(keyspace, request.operations, &context)?;
        let has_writes =
            parts.iter().any(|part| part.operations.iter().any(EncodedOperation::is_write));
        let (plan, context) = if has_writes {
            let requested_levels = consistency.as_ref();
            (None, write_context(keyspace, Operation::Write, requested_levels, context)?)
        } else {
            let mode = keyspace.options.mode;
            let requested_levels = consistency.as_ref();
            (
                Some(consistency::read_plan(
                    &keyspace.name,
                    mode,
                    Operation::Read,
                    requested_levels,
                )?),
                context,
            )
        };
        let write_id = self.causality.resolve_write_id(request.request_id.as_ref())?;
        let session = self.causality.session(keyspace, consistency.as_ref())?;
        let batch = Batch {
            keyspace,
            session: &session,
            write_id,
            context,
            is_full: AtomicBool::new(false),
        };
        let (batch, plan) = (&batch, plan.as_ref());
        let gets = parts.iter().map(Part::count_gets).max().unwrap_or(0);
        let part_bytes = gets.saturating_mul(keyspace.options.value_max_bytes as usize);
        let mut budget = ResponseBudget::new(&self.admission);
        let mut requests = Vec::with_capacity(parts.len());
        for mut part in parts {
            requests.push(async move {
                let result = self.serve_part(batch, plan, &mut part).await;
                (part, result)
            });
        }
        let served: Vec<(Part<'_>, _)> = stream::iter(requests)
            .buffer_unordered(part_concurrency(
                RANGES_SENT_MAX,
                part_bytes,
                self.node.memory_limit(),
            ))
            .map(|mut served| {
                if let Ok(result) = &mut served.1 {
                    budget.fit(&mut result.results);
                    batch.is_full.store(budget.is_exceeded(), Ordering::Relaxed);
                }
                served
            })
            .collect()
            .await;
        let is_final = context.forwarded.is_some() || context.is_expired();
        let mut ended = Vec::new();
        let mut part_results: Vec<PartResult> = Vec::with_capacity(served.len());
        for (part, result) in served {
            match result {
                Err(GatewayError::RangeEnded { range, .. }) if !is_final => {
                    ended.push((range, part))
                }
                result => part_results.push((part.indexes, result)),
            }
        }
        if let Some((range, _)) = ended.first() {
            let lost = has_writes.then(|| handle(*range, &write_id));
            self.router.wait_for_successors(*range).await;
            let parts = ended.into_iter().map(|(_, part)| part);
            let (indexes, operations) = in_request_order(parts);
            let retry_request = v1::BatchRequest {
                keyspace: request.keyspace,
                operations,
                consistency,
                request_id: request_id_to_wire(&write_id),
            };
            let mut retried = self.retry_in_successors(retry_request, lost, context).await;
            if let Ok(result) = &mut retried {
                budget.fit(&mut result.results);
            }
            part_results.push((indexes, retried));
        }
        let response =
            assemble_response(count, part_results, &session, context.forwarded.is_some())?;
        budget.check_load(effect_of_batch(&response.results, !has_writes))?;
        Ok(response)
    }

    /// Retries the parts whose ranges have ended on their successors, with the same request ID. The other
    /// parts must not be resent: a merged range would treat the batch as a duplicate.
    #[boxed_future]
    async fn retry_in_successors(
        &self,
        retry_request: v1::BatchRequest,
        lost: Option<RequestHandle>,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let result = self.batch_on_current_ranges(retry_request, context).await;
        let mut result = result.map_err(|error| adjust_error_effect(error, lost))?;
        adjust_batch_errors(&mut result, lost);
        Ok(result)
    }

    async fn serve_part(
        &self,
        batch: &Batch<'_>,
        plan: Option<&ReadPlan>,
        part: &mut Part<'_>,
    ) -> Result<v1::BatchResponse, GatewayError> {
        // In a batch with writes, gets are part of the log entry, and see the writes earlier in the list.
        match plan {
            Some(_) if batch.is_full.load(Ordering::Relaxed) => Ok(v1::BatchResponse {
                results: vec![omitted_result(); part.operations.len()],
                receipt: None,
            }),
            Some(plan) => self.read_part(batch, plan, part).await,
            None => self.write_part(batch, part).await,
        }
    }

    async fn write_part(
        &self,
        batch: &Batch<'_>,
        part: &mut Part<'_>,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let mut write = Write {
            range: part.range,
            key: Bytes::new(),
            write_id: batch.write_id,
            session: batch.session.clone(),
            reads_state: true,
            leases: Vec::new(),
            context: batch.context,
        };
        let operations = part.operations.iter_mut();
        self.attach_all(batch.keyspace, &mut write, true, operations).await?;
        let operation = || {
            let operations =
                part.operations.iter().map(|prepared| prepared.command(batch.keyspace));
            command::Operation::Batch(WriteBatch { operations: operations.collect() })
        };
        let respond = |committed: CommittedWrite<'_>| {
            let revision = Revision(committed.receipt.revision);
            let outcome = committed.proposed.applied.outcome;
            Ok(v1::BatchResponse {
                results: results(
                    outcome,
                    revision,
                    &part.operations,
                    committed.group,
                    batch.keyspace.options.conflict,
                )?,
                receipt: Some(committed.receipt),
            })
        };
        let resend = || part.request(batch, write.consistency(), write.request_id());
        self.commit_write(&write, operation, respond, resend).await
    }

    async fn read_part(
        &self,
        batch: &Batch<'_>,
        plan: &ReadPlan,
        part: &Part<'_>,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let session = batch.session;
        run_ladder(plan, &batch.context, |rung, context| async move {
            let level = rung.level;
            let requirement = session.requirement(level, part.range.id);
            let serve_local = |group: Arc<Group>| async move {
                let waiting = self.read_points.await_session_read_point(
                    &group,
                    None,
                    requirement,
                    session,
                    context.deadline,
                );
                let mut snapshot = waiting.await?;
                let policy = batch.keyspace.options.conflict;
                let results = read_atomically(
                    &part.operations,
                    &group,
                    &mut snapshot,
                    policy,
                    level,
                    session,
                )
                .map_err(AttemptError::Rejected)?;
                let receipt =
                    self.read_receipt(session, &group, snapshot, Observed::Values, level, &context);
                Ok(v1::BatchResponse { results, receipt: Some(receipt) })
            };
            let resend = || part.request(batch, Some(consistency_of(level, session)), None);
            let prefer = Prefer::for_level(level);
            let route = RouteParams { range: part.range, prefer, handle: None, context: &context };
            self.router.route(&route, serve_local, resend).await
        })
        .await
    }

    /// Like [`Self::batch`], on the ranges that the catalog has now.
    #[boxed_future]
    pub(super) async fn batch_on_current_ranges(
        &self,
        request: v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        self.batch(keyspace, request, context).await
    }
}

impl Part<'_> {
    fn count_gets(&self) -> usize {
        self.operations.iter().filter(|prepared| !prepared.is_write()).count()
    }

    fn request(
        &self,
        batch: &Batch<'_>,
        consistency: Option<v1::Consistency>,
        request_id: Option<v1::RequestId>,
    ) -> Request {
        Request::Batch(v1::BatchRequest {
            keyspace: batch.keyspace.name.clone(),
            operations: self.operations.iter().map(|prepared| prepared.operation.clone()).collect(),
            consistency,
            request_id,
        })
    }
}

/// Groups the operations by range. Ranges are ordered by their first operation.
fn split_by_range<'a>(
    keyspace: &'a KeyspaceView,
    operations: Vec<v1::Operation>,
    context: &Context,
) -> Result<Vec<Part<'a>>, GatewayError> {
    let mut parts: Vec<Part<'a>> = Vec::new();
    let mut part_of_range = std::collections::HashMap::new();
    for (index, operation) in operations.into_iter().enumerate() {
        let (range, key) = range_of(keyspace, &validate::operation_key(&operation), context)?;
        let part = *part_of_range.entry(range.id).or_insert_with(|| {
            parts.push(Part { range, indexes: Vec::new(), operations: Vec::new() });
            parts.len() - 1
        });
        parts[part].indexes.push(index);
        parts[part].operations.push(EncodedOperation {
            key,
            operation,
            attach: LeaseAttachment::default(),
        });
    }
    Ok(parts)
}

/// The request indexes and the operations of some parts, in request order.
fn in_request_order<'a>(parts: impl Iterator<Item = Part<'a>>) -> (Vec<usize>, Vec<v1::Operation>) {
    let operations = parts.flat_map(|part| part.indexes.into_iter().zip(part.operations));
    let mut operations: Vec<_> =
        operations.map(|(index, prepared)| (index, prepared.operation)).collect();
    operations.sort_unstable_by_key(|(index, _)| *index);
    operations.into_iter().unzip()
}

/// The request indexes of one part, and its results or its error.
type PartResult = (Vec<usize>, Result<v1::BatchResponse, GatewayError>);

/// The results in the order of the operations.
fn assemble_response(
    count: usize,
    served: Vec<PartResult>,
    session: &Session,
    forwarded: bool,
) -> Result<v1::BatchResponse, GatewayError> {
    let mut results = vec![v1::OperationResult::default(); count];
    let mut receipts: Vec<v1::Receipt> = Vec::new();
    let mut failed: Option<GatewayError> = None;
    for (indexes, answer) in served {
        match answer {
            Ok(mut answer) => {
                receipts.extend(answer.receipt.take());
                for (index, result) in indexes.into_iter().zip(answer.results) {
                    results[index] = result;
                }
            }
            Err(error) => {
                let wire = v1::Error::from(error.clone());
                for index in indexes {
                    results[index].error = Some(wire.clone());
                }
                if failed.is_none() || error.effect() != Effect::None {
                    failed = Some(error);
                }
            }
        }
    }
    if let Some(error) = failed.filter(|_| forwarded || receipts.is_empty()) {
        return Err(error);
    }
    let token = session.merge_tokens(receipts.iter().map(|receipt| &receipt.session_token));
    let mut receipt = receipts.into_iter().reduce(receipt::merge).unwrap_or_default();
    receipt.session_token = token;
    Ok(v1::BatchResponse { results, receipt: Some(receipt) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::request::opaque::ClusterTag;
    use crate::request::session_token::KeyspaceTag;

    fn session() -> Session {
        Session::none((ClusterTag::from_id(b"c"), KeyspaceTag::from_identity(b"k")))
    }

    fn found(revision: u64) -> v1::BatchResponse {
        let result = v1::OperationResult { found: true, revision, ..Default::default() };
        let receipt = v1::Receipt { revision, ..Default::default() };
        v1::BatchResponse { results: vec![result], receipt: Some(receipt) }
    }

    #[test]
    fn failed_part_does_not_affect_other_results() {
        let served = vec![(vec![1], Ok(found(7))), (vec![0, 2], Err(GatewayError::TimedOut))];
        let result = assemble_response(3, served, &session(), false).unwrap();
        assert_eq!(result.results[1].revision, 7);
        assert!(result.results[1].error.is_none());
        for failed in [0, 2] {
            assert_eq!(result.results[failed].error.as_ref().unwrap().reason, "TIMED_OUT");
        }
        assert_eq!(result.receipt.unwrap().revision, 7);
    }

    #[test]
    fn all_parts_failing_returns_the_worst_error() {
        let unknown = GatewayError::Internal { what: "x".to_owned(), effect: Effect::Unknown };
        let served = vec![(vec![0], Err(unknown)), (vec![1], Err(GatewayError::TimedOut))];
        let error = assemble_response(2, served, &session(), false).unwrap_err();
        assert_eq!(error.effect(), Effect::Unknown);
    }
}
