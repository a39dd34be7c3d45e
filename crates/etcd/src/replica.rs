//! The replica side of etcd calls: serves them for the local gateway and for other nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_gateway::Gateway;
use quorate_gateway::request::admission::Admission;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse, ResponseOp};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::etcd_answer::Answer;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::{
    Command, EtcdAnswer, EtcdCall, EtcdKept, EtcdLease, EtcdLeaseLook, EtcdLeases, EtcdLook,
    EtcdLooked, EtcdRefused,
};
use quorate_raft::machine::etcd::{EtcdOutcome, RangeResponseBuilder, Revisions, Span, key_value};
use quorate_raft::machine::leases::LeaseKey;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_raft::{Group, KeyCounter};
use quorate_storage::engine::{EngineError, ScanRequest};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{LeaseId, NodeId, RangeId, Revision, boxed_future};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::responses::reserve_range_memory;
use super::{ReplicaReply, errors, find_keyspace, prefix};
use crate::admission::admit_etcd_call;
use crate::unserved::Unserved;

/// Maximum rows per page, and the size in bytes at which a page ends.
const PAGE_ROWS: usize = 1_000;
const PAGE_BYTES: usize = 1 << 20;
/// Maximum timeout of a call forwarded by another node.
const PEER_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Serves a call forwarded by another node's gateway.
pub fn etcd_for_peer(
    gateway: &Gateway,
    range: RangeId,
    call: EtcdCall,
) -> BoxFuture<'_, EtcdAnswer> {
    Box::pin(serve_forwarded(gateway, range, call))
}

async fn serve_forwarded(gateway: &Gateway, range: RangeId, call: EtcdCall) -> EtcdAnswer {
    let timeout = Duration::from_millis(u64::from(call.timeout_ms)).min(PEER_TIMEOUT_MAX);
    let deadline = Instant::now() + timeout;
    let catalog = gateway.node().catalog();
    let found = find_keyspace(&catalog, &call.keyspace);
    let (Ok((keyspace, view)), Some(group), Some(call)) =
        (found, gateway.node().group(range), call.call)
    else {
        return reply_to_wire(Err(Unserved::Elsewhere { hint: None }));
    };
    if view.id != range || gateway.is_stopping() {
        return reply_to_wire(Err(Unserved::Elsewhere { hint: None }));
    }
    let permit = match admit_etcd_call(gateway, &call, false, deadline).await {
        Ok(admitted) => admitted,
        Err(status) => return reply_to_wire(Err(status.into())),
    };
    let (prefix, call) = (prefix(keyspace), limit_for_peer(call));
    let result = serve(gateway.admission(), &group, &prefix, &call, deadline).await;
    permit.into_iter().for_each(|it| it.finish(deadline));
    reply_to_wire(result)
}

/// Lowers the limit of a change to what a response between nodes can carry, so that a change whose
/// response cannot be delivered is not applied.
fn limit_for_peer(mut call: Call) -> Call {
    if let Call::Command(command) = &mut call
        && let Some(Operation::Etcd(change)) = &mut command.operation
        && let Some(limits) = &mut change.limits
    {
        limits.response_bytes = limits.response_bytes.min(RESPONSE_MAX_BYTES as u64);
    }
    call
}

/// Serves a call on this node's replica.
pub(super) async fn serve(
    admission: &Admission,
    group: &Arc<Group>,
    prefix: &Bytes,
    call: &Call,
    deadline: Instant,
) -> Result<ReplicaReply, Unserved> {
    let (revision, answer) = match call {
        Call::Command(command) => propose(group, command.clone(), deadline).await?,
        Call::Range(request) | Call::Page(request) => {
            if !request.serializable {
                group.read_barrier_or_redirect(None, deadline).await?;
            } else if group.is_filling() {
                return Err(Unserved::Elsewhere { hint: None });
            }
            let (answer, bytes_max) = match call {
                Call::Page(_) => (RangeResponseBuilder::page(request), PAGE_BYTES),
                _ => (RangeResponseBuilder::new(request), usize::MAX),
            };
            let latest = read_latest_key(group, prefix, request, &answer)?;
            range_reply(match latest {
                Some(response) => response,
                None => {
                    let scan =
                        range(admission, group, prefix, request, answer, bytes_max, deadline);
                    Box::pin(scan).await?
                }
            })
        }
        Call::Look(query) => read_state(group, *query, deadline).await?,
        Call::Keep(keep) => {
            let ids = keep.ids.iter().copied().map(LeaseId).collect();
            // Read the revision first, so that a lease that ends right after the renewal is not reported as
            // alive at a later revision.
            let revision = group.etcd(Revisions::current);
            let ttls = Box::pin(group.keep_alive(ids, deadline)).await?;
            (revision, Answer::Kept(EtcdKept { ttls }))
        }
        Call::Lease(query) => leases(group, prefix, *query, deadline).await?,
    };
    Ok(ReplicaReply { revision, term: group.applied().term, answer: Some(answer) })
}

fn range_reply(response: RangeResponse) -> (i64, Answer) {
    let revision = response.header.map_or(0, |header| header.revision);
    let response = Some(Response::ResponseRange(response));
    (revision, Answer::Done(ResponseOp { response }))
}

/// Encodes a result for the gateway that forwarded the call.
fn reply_to_wire(served: Result<ReplicaReply, Unserved>) -> EtcdAnswer {
    let refusal = match served {
        Ok(reply) => {
            return EtcdAnswer { revision: reply.revision, term: reply.term, answer: reply.answer };
        }
        Err(Unserved::Elsewhere { hint }) => EtcdRefused {
            code: Code::Unavailable.into(),
            message: String::new(),
            elsewhere: true,
            leader: hint.map_or(0, |node| node.0),
        },
        Err(Unserved::Refused(status) | Unserved::NotNow(status)) => refusal_to_wire(&status),
        Err(Unserved::Unknown) => refusal_to_wire(&errors::timed_out()),
    };
    EtcdAnswer { answer: Some(Answer::Refused(refusal)), ..EtcdAnswer::default() }
}

fn refusal_to_wire(status: &Status) -> EtcdRefused {
    EtcdRefused {
        code: status.code().into(),
        message: status.message().to_owned(),
        elsewhere: false,
        leader: 0,
    }
}

/// Decodes the result from another node's replica.
pub(super) fn reply_from_wire(answer: EtcdAnswer) -> Result<ReplicaReply, Unserved> {
    match answer.answer {
        Some(Answer::Refused(refusal)) if refusal.elsewhere => Err(Unserved::Elsewhere {
            hint: (refusal.leader != 0).then_some(NodeId(refusal.leader)),
        }),
        Some(Answer::Refused(refusal)) => {
            Err(Status::new(refusal.code.into(), refusal.message).into())
        }
        reply => Ok(ReplicaReply { revision: answer.revision, term: answer.term, answer: reply }),
    }
}

#[boxed_future]
async fn propose(
    group: &Arc<Group>,
    command: Command,
    deadline: Instant,
) -> Result<(i64, Answer), Unserved> {
    let proposed = group.propose(command, deadline).await?;
    let current = || group.etcd(Revisions::current);
    Ok(match proposed.applied.outcome {
        ApplyOutcome::Etcd(outcome) => {
            let EtcdOutcome { revision, response: answer } = *outcome;
            let response = answer.map_err(errors::refusal_status)?;
            (revision, Answer::Done(ResponseOp { response }))
        }
        ApplyOutcome::Compared { succeeded, .. } => (current(), Answer::Held(succeeded)),
        ApplyOutcome::Written { .. } => (current(), Answer::Held(true)),
        ApplyOutcome::Refused(ApplyRefusal::TooManyLeases) => {
            let status = Status::resource_exhausted("etcdserver: too many leases");
            return Err(status.into());
        }
        _ => return Err(super::unexpected_outcome().into()),
    })
}

#[boxed_future]
async fn read_state(
    group: &Arc<Group>,
    query: EtcdLook,
    deadline: Instant,
) -> Result<(i64, Answer), Unserved> {
    if query.linearizable {
        group.read_barrier_or_redirect(None, deadline).await?;
    } else if group.is_filling() {
        return Err(Unserved::Elsewhere { hint: None });
    }
    let state = group.etcd(|revisions| {
        let timestamp = match query.revision {
            ..=0 => Ok(revisions.log_revision()),
            // For a future revision, the caller waits from the current timestamp on.
            requested if requested > revisions.current() => Ok(revisions.log_revision()),
            requested => revisions.to_log_revision(requested),
        };
        // The caller detects a compacted revision by comparing it with `compacted`.
        let state = EtcdLooked {
            compacted: revisions.compacted(),
            revision: revisions.to_etcd_revision(Revision(query.moment)),
            moment: timestamp.map_or(0, |timestamp| timestamp.0),
            leader: group.leader().map_or(0, |node| node.0),
            index: group.applied().index,
        };
        (revisions.current(), Answer::Looked(state))
    });
    Ok(state)
}

#[boxed_future]
async fn leases(
    group: &Arc<Group>,
    prefix: &Bytes,
    query: EtcdLeaseLook,
    deadline: Instant,
) -> Result<(i64, Answer), Unserved> {
    group.read_barrier(deadline).await?;
    if !group.is_leader() {
        let hint = group.leader();
        return Err(Unserved::Elsewhere { hint });
    }
    let ids = match query.id {
        0 => group.lease_ids(),
        id => vec![LeaseId(id)],
    };
    let found = ids.into_iter().filter_map(|id| {
        let (lease, left) = group.lease(id)?;
        let name = LeaseKey { id, granted: lease.granted };
        let keys = if query.keys { group.lease_keys(name) } else { Vec::new() };
        let user_key = |key: Bytes| key.slice(prefix.len().min(key.len())..);
        Some(EtcdLease {
            id: id.0,
            ttl: lease.ttl,
            owner: lease.owner.0,
            remaining: u64::try_from(left.as_micros()).unwrap_or(u64::MAX),
            keys: keys.into_iter().map(user_key).collect(),
        })
    });
    let leases = EtcdLeases { leases: found.collect() };
    Ok((group.etcd(Revisions::current), Answer::Leases(leases)))
}

/// Reads a range from the applied state.
/// The response ends, with `more` set, once its rows reach `bytes_max`.
async fn range(
    admission: &Admission,
    group: &Arc<Group>,
    prefix: &Bytes,
    request: &RangeRequest,
    answer: RangeResponseBuilder<'_>,
    bytes_max: usize,
    deadline: Instant,
) -> Result<RangeResponse, Unserved> {
    loop {
        let (current, timestamp) =
            group.etcd(|revisions| (revisions.current(), revisions.log_revision()));
        let at = match request.revision {
            ..=0 => timestamp,
            requested => group
                .etcd(|revisions| revisions.to_log_revision(requested))
                .map_err(errors::refusal_status)?,
        };
        group.count_request(None);
        let mut scan = RangeScan::new(group, prefix, request, answer.clone(), at);
        let mut assembling = admission.start_assembly();
        loop {
            let step = scan.step();
            // Pages skip this accounting: their size is bounded, and their stream was admitted as a whole.
            if bytes_max > PAGE_BYTES {
                reserve_range_memory(&mut assembling, scan.answer.buffered_bytes())?;
            }
            match step {
                Ok(true) if scan.bytes >= bytes_max && !request.range_end.is_empty() => {
                    return Ok(RangeResponse { more: true, ..scan.answer.finish(current) });
                }
                Ok(true) if Instant::now() >= deadline => return Err(errors::timed_out().into()),
                Ok(true) => tokio::task::yield_now().await,
                Ok(false) => return Ok(scan.answer.finish(current)),
                // The revision was compacted during the read: resolve the requested revision again.
                Err(EngineError::BelowFloor { .. }) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Serves a request for the latest version of one key. Returns `None` for other requests, and if the store's
/// revision changed during the read. The caller then reads at a fixed timestamp.
fn read_latest_key(
    group: &Group,
    prefix: &Bytes,
    request: &RangeRequest,
    answer: &RangeResponseBuilder<'_>,
) -> Result<Option<RangeResponse>, EngineError> {
    if request.revision > 0 || !request.range_end.is_empty() {
        return Ok(None);
    }
    let (key, before) = (&request.key, group.etcd(Revisions::current));
    let stored = [&prefix[..], &key[..]].concat();
    group.count_request(Some(&stored));
    let version = group.table().get(&stored)?;
    // This takes the state machine's lock, so the revision includes every write that apply has made visible.
    if group.etcd(Revisions::current) != before {
        return Ok(None);
    }
    let mut answer = answer.clone();
    if let Some(version) = version {
        answer.push(key_value(key.clone(), version)?);
    }
    Ok(Some(answer.finish(before)))
}

/// A page-by-page scan of a key range at one timestamp.
struct RangeScan<'a> {
    group: &'a Group,
    prefix: &'a Bytes,
    next: Option<Bytes>,
    end: Bytes,
    at: Revision,
    /// The total size of the rows read for the response.
    bytes: usize,
    keeps_values: bool,
    /// Counts the whole span, if the response is complete before the scan.
    counter: KeyCounter<'a>,
    answer: RangeResponseBuilder<'a>,
}

impl<'a> RangeScan<'a> {
    fn new(
        group: &'a Group,
        prefix: &'a Bytes,
        request: &RangeRequest,
        answer: RangeResponseBuilder<'a>,
        at: Revision,
    ) -> RangeScan<'a> {
        let span = Span::from_request(&request.key, &request.range_end);
        let (start, end) = span.stored(prefix);
        RangeScan {
            group,
            prefix,
            counter: group.count_keys(start.clone()..end.clone(), at),
            // The store is empty before its first change.
            next: (!span.is_empty() && at > Revision::ZERO).then_some(start),
            end,
            at,
            bytes: 0,
            keeps_values: !request.keys_only,
            answer,
        }
    }

    /// Reads one page. Returns false if it was the last.
    fn step(&mut self) -> Result<bool, EngineError> {
        if self.answer.rows_needed() > 0
            && let Some(start) = self.next.take()
        {
            self.read_rows(start)?;
        }
        if self.next.is_none() || self.answer.rows_needed() > 0 {
            return Ok(self.next.is_some());
        }
        if self.answer.counts_all() {
            let Some(count) = self.counter.step()? else {
                return Ok(true);
            };
            self.answer.set_count(count);
        }
        Ok(false)
    }

    fn read_rows(&mut self, start: Bytes) -> Result<(), EngineError> {
        let page = self.group.table().scan(&ScanRequest {
            start,
            end: self.end.clone(),
            reverse: false,
            at: Some(self.at.0),
            rows_max: self.answer.rows_needed().min(PAGE_ROWS),
            bytes_max: PAGE_BYTES,
            keys_only: false,
        })?;
        for (key, version) in page.rows {
            let key = key.slice(self.prefix.len().min(key.len())..);
            let row = key_value(key, version)?;
            self.bytes += row.key.len();
            if self.keeps_values {
                self.bytes += row.value.len();
            }
            self.answer.push(row);
        }
        self.next = page.resume;
        Ok(())
    }
}
