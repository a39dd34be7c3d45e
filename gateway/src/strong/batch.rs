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

use crate::gateway::Gateway;
use crate::request::budget::{ResponseBudget, omitted, parts_at_once};
use crate::request::consistency::{self, ReadPlan};
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::key::{keyspace, range_of};
use crate::request::request_ids::{WriteName, handle, wire_name};
use crate::request::response::effect_of_batch;
use crate::request::{receipt, validate};
use crate::routing::attempt::Prefer;
use crate::routing::heirs::tell_truthfully;
use crate::routing::leader::{Errand, Unserved, truthful};
use crate::strong::operations::{Attach, Prepared, read_together, results, take_puts};
use crate::strong::session::{Saw, Session, consistency_of};
use crate::strong::write::{Committed, Write};

/// Maximum number of ranges that one batch is sent to at a time.
const RANGES_SENT_MAX: usize = 64;

/// The operations of one range, with their indexes in the request.
struct Part<'a> {
    range: &'a RangeView,
    places: Vec<usize>,
    operations: Vec<Prepared>,
}

/// The state that all parts of a batch share.
struct Batch<'a> {
    keyspace: &'a KeyspaceView,
    session: &'a Session,
    name: WriteName,
    context: Context,
    /// The response has no space for more values, so ranges that are only read are skipped.
    is_full: AtomicBool,
}

impl Gateway {
    /// Runs many independent operations.
    ///
    /// # Errors
    ///
    /// The request is invalid, or no part of it succeeded. Otherwise each result has its own error. A get
    /// whose value does not fit the response fails with `RESPONSE_TOO_LARGE`; that does not affect writes.
    #[boxed_future]
    pub(crate) async fn batch(
        &self,
        request: v1::BatchRequest,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let catalog = self.node().catalog();
        let keyspace = keyspace(&catalog, &request.keyspace)?;
        validate::batch(&request.operations, &keyspace.options)?;
        self.schemas()
            .check(&keyspace.options, context.deadline, |checker| {
                checker.operations("operations", &request.operations)
            })
            .await?;
        let (mode, leveled) = (keyspace.options.mode, request.consistency.as_ref());
        if consistency::is_eventual(mode, leveled) {
            return self.eventual_batch(keyspace, &request, context).await;
        }
        take_puts("operations", &request.operations, &keyspace.options)?;
        let count = request.operations.len();
        let consistency = request.consistency;
        let parts = parts_of(keyspace, request.operations, &context)?;
        let writes = parts
            .iter()
            .any(|part| part.operations.iter().any(Prepared::is_write));
        let (plan, context) = if writes {
            let leveled = consistency.as_ref();
            (
                None,
                Self::write_context(keyspace, Operation::Write, leveled, context)?,
            )
        } else {
            let mode = keyspace.options.mode;
            let leveled = consistency.as_ref();
            (
                Some(consistency::read_plan(
                    &keyspace.name,
                    mode,
                    Operation::Read,
                    leveled,
                )?),
                context,
            )
        };
        let name = self.name_of(request.request_id.as_ref())?;
        let session = self.session(keyspace, consistency.as_ref())?;
        let batch = Batch {
            keyspace,
            session: &session,
            name,
            context,
            is_full: AtomicBool::new(false),
        };
        let (batch, plan) = (&batch, plan.as_ref());
        let gets = parts.iter().map(Part::gets).max().unwrap_or(0);
        let part_bytes = gets.saturating_mul(keyspace.options.value_max_bytes as usize);
        let mut budget = ResponseBudget::new(self.admission());
        let mut sent = Vec::with_capacity(parts.len());
        for mut part in parts {
            sent.push(async move {
                let answer = self.part(batch, plan, &mut part).await;
                (part, answer)
            });
        }
        let served: Vec<(Part<'_>, _)> = stream::iter(sent)
            .buffer_unordered(parts_at_once(RANGES_SENT_MAX, part_bytes))
            .map(|mut served| {
                if let Ok(answer) = &mut served.1 {
                    budget.fit(&mut answer.results);
                    batch.is_full.store(budget.is_exceeded(), Ordering::Relaxed);
                }
                served
            })
            .collect()
            .await;
        let is_final = context.forwarded.is_some() || context.is_over();
        let mut ended = Vec::new();
        let mut answers: Vec<Served> = Vec::with_capacity(served.len());
        for (part, answer) in served {
            match answer {
                Err(GatewayError::RangeEnded { range, .. }) if !is_final => {
                    ended.push((range, part))
                }
                answer => answers.push((part.places, answer)),
            }
        }
        if let Some((range, _)) = ended.first() {
            let lost = writes.then(|| handle(*range, &name));
            self.until_heirs_serve(*range).await;
            let parts = ended.into_iter().map(|(_, part)| part);
            let (places, operations) = in_order(parts);
            let asked = v1::BatchRequest {
                keyspace: request.keyspace,
                operations,
                consistency,
                request_id: wire_name(&name),
            };
            let mut again = self.again_in_heirs(asked, lost, context).await;
            if let Ok(answer) = &mut again {
                budget.fit(&mut answer.results);
            }
            answers.push((places, again));
        }
        let response = assembled(count, answers, &session, context.forwarded.is_some())?;
        budget.check_load(effect_of_batch(&response.results, !writes))?;
        Ok(response)
    }

    /// Retries the parts whose ranges have ended on their successors, with the same request ID. The other
    /// parts must not be resent: a merged range would treat the batch as a duplicate.
    #[boxed_future]
    async fn again_in_heirs(
        &self,
        asked: v1::BatchRequest,
        lost: Option<RequestHandle>,
        context: Context,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let answer = self.batch(asked, context).await;
        let mut answer = answer.map_err(|error| truthful(error, lost))?;
        tell_truthfully(&mut answer, lost);
        Ok(answer)
    }

    async fn part(
        &self,
        batch: &Batch<'_>,
        plan: Option<&ReadPlan>,
        part: &mut Part<'_>,
    ) -> Result<v1::BatchResponse, GatewayError> {
        // In a batch with writes, gets are part of the log entry, and see the writes earlier in the list.
        match plan {
            Some(_) if batch.is_full.load(Ordering::Relaxed) => Ok(v1::BatchResponse {
                results: vec![omitted(); part.operations.len()],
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
            name: batch.name,
            session: batch.session.clone(),
            looks: true,
            leases: Vec::new(),
            context: batch.context,
        };
        let operations = part.operations.iter_mut();
        self.attach_all(batch.keyspace, &mut write, true, operations)
            .await?;
        let operation = || {
            let operations = part
                .operations
                .iter()
                .map(|one| one.command(batch.keyspace));
            command::Operation::Batch(WriteBatch {
                operations: operations.collect(),
            })
        };
        let answer = |committed: Committed<'_>| {
            let revision = Revision(committed.receipt.revision);
            let outcome = committed.proposed.applied.outcome;
            Ok(v1::BatchResponse {
                results: results(outcome, revision, &part.operations, committed.group)?,
                receipt: Some(committed.receipt),
            })
        };
        let resend = || part.request(batch, write.consistency(), write.request_id());
        self.decide(&write, operation, answer, resend).await
    }

    async fn read_part(
        &self,
        batch: &Batch<'_>,
        plan: &ReadPlan,
        part: &Part<'_>,
    ) -> Result<v1::BatchResponse, GatewayError> {
        let session = batch.session;
        self.climb(plan, &batch.context, |rung, context| async move {
            let level = rung.level;
            let want = session.want(level, part.range.id);
            let here = |group: Arc<Group>| async move {
                let stood = self.stand_in_session(&group, None, want, session, context.deadline);
                let standing = stood.await?;
                let read = read_together(&part.operations, &group);
                let receipt =
                    || self.read_receipt(session, &group, standing, Saw::Values, level, &context);
                read_results(read, receipt).map_err(Unserved::Refused)
            };
            let resend = || part.request(batch, Some(consistency_of(level, session)), None);
            let prefer = Prefer::of(level);
            let errand = Errand {
                range: part.range,
                prefer,
                handle: None,
                context: &context,
            };
            self.route(&errand, here, resend).await
        })
        .await
    }
}

fn read_results(
    results: Result<Vec<v1::OperationResult>, GatewayError>,
    receipt: impl FnOnce() -> v1::Receipt,
) -> Result<v1::BatchResponse, GatewayError> {
    Ok(v1::BatchResponse {
        results: results?,
        receipt: Some(receipt()),
    })
}

impl Part<'_> {
    fn gets(&self) -> usize {
        self.operations.iter().filter(|one| !one.is_write()).count()
    }

    fn request(
        &self,
        batch: &Batch<'_>,
        consistency: Option<v1::Consistency>,
        request_id: Option<v1::RequestId>,
    ) -> Request {
        Request::Batch(v1::BatchRequest {
            keyspace: batch.keyspace.name.clone(),
            operations: self
                .operations
                .iter()
                .map(|one| one.operation.clone())
                .collect(),
            consistency,
            request_id,
        })
    }
}

/// Groups the operations by range. Ranges are ordered by their first operation.
fn parts_of<'a>(
    keyspace: &'a KeyspaceView,
    operations: Vec<v1::Operation>,
    context: &Context,
) -> Result<Vec<Part<'a>>, GatewayError> {
    let mut parts: Vec<Part<'a>> = Vec::new();
    let mut of_range = std::collections::HashMap::new();
    for (place, operation) in operations.into_iter().enumerate() {
        let (range, key) = range_of(keyspace, &validate::operation_key(&operation), context)?;
        let part = *of_range.entry(range.id).or_insert_with(|| {
            parts.push(Part {
                range,
                places: Vec::new(),
                operations: Vec::new(),
            });
            parts.len() - 1
        });
        parts[part].places.push(place);
        parts[part].operations.push(Prepared {
            key,
            operation,
            attach: Attach::default(),
        });
    }
    Ok(parts)
}

/// The request indexes and the operations of some parts, in request order.
fn in_order<'a>(parts: impl Iterator<Item = Part<'a>>) -> (Vec<usize>, Vec<v1::Operation>) {
    let operations = parts.flat_map(|part| part.places.into_iter().zip(part.operations));
    let mut operations: Vec<_> = operations.map(|(at, one)| (at, one.operation)).collect();
    operations.sort_unstable_by_key(|(place, _)| *place);
    operations.into_iter().unzip()
}

/// The request indexes of one part, and its results or its error.
type Served = (Vec<usize>, Result<v1::BatchResponse, GatewayError>);

/// The results in the order of the operations.
fn assembled(
    count: usize,
    served: Vec<Served>,
    session: &Session,
    forwarded: bool,
) -> Result<v1::BatchResponse, GatewayError> {
    let mut results = vec![v1::OperationResult::default(); count];
    let mut receipts: Vec<v1::Receipt> = Vec::new();
    let mut failed: Option<GatewayError> = None;
    for (places, answer) in served {
        match answer {
            Ok(mut answer) => {
                receipts.extend(answer.receipt.take());
                for (place, result) in places.into_iter().zip(answer.results) {
                    results[place] = result;
                }
            }
            Err(error) => {
                let wire = v1::Error::from(error.clone());
                for place in places {
                    results[place].error = Some(wire.clone());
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
    let token = session.joined(receipts.iter().map(|receipt| &receipt.session_token));
    let mut receipt = receipts
        .into_iter()
        .reduce(receipt::joined)
        .unwrap_or_default();
    receipt.session_token = token;
    Ok(v1::BatchResponse {
        results,
        receipt: Some(receipt),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::request::opaque::ClusterTag;
    use crate::request::session_token::KeyspaceTag;

    fn session() -> Session {
        Session::none((ClusterTag::of(b"c"), KeyspaceTag::of(b"k")))
    }

    fn found(revision: u64) -> v1::BatchResponse {
        let result = v1::OperationResult {
            found: true,
            revision,
            ..Default::default()
        };
        let receipt = v1::Receipt {
            revision,
            ..Default::default()
        };
        v1::BatchResponse {
            results: vec![result],
            receipt: Some(receipt),
        }
    }

    #[test]
    fn one_part_that_fails_leaves_the_others_their_results() {
        let served = vec![
            (vec![1], Ok(found(7))),
            (vec![0, 2], Err(GatewayError::TimedOut)),
        ];
        let answer = assembled(3, served, &session(), false).unwrap();
        assert_eq!(answer.results[1].revision, 7);
        assert!(answer.results[1].error.is_none());
        for failed in [0, 2] {
            assert_eq!(
                answer.results[failed].error.as_ref().unwrap().reason,
                "TIMED_OUT"
            );
        }
        assert_eq!(answer.receipt.unwrap().revision, 7);
    }

    #[test]
    fn nothing_but_failures_is_an_error_and_the_worst_is_told() {
        let unknown = GatewayError::Internal {
            what: "x".to_owned(),
            effect: Effect::Unknown,
        };
        let served = vec![
            (vec![0], Err(unknown)),
            (vec![1], Err(GatewayError::TimedOut)),
        ];
        let error = assembled(2, served, &session(), false).unwrap_err();
        assert_eq!(error.effect(), Effect::Unknown);
    }
}
