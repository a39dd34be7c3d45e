//! The replica side of etcd calls: serves them for the local gateway and for other nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_gateway::Gateway;
use quorate_gateway::request::admission::Admission;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::{RangeRequest, ResponseOp};
use quorate_proto::internal::command::Operation;
use quorate_proto::internal::etcd_answer::Answer;
use quorate_proto::internal::etcd_call::Call;
use quorate_proto::internal::{
    Command, EtcdAnswer, EtcdCall, EtcdKept, EtcdLease, EtcdLeaseLook, EtcdLeases, EtcdLook,
    EtcdLooked, EtcdRefused,
};
use quorate_raft::Group;
use quorate_raft::machine::etcd::{EtcdOutcome, Revisions};
use quorate_raft::machine::leases::LeaseKey;
use quorate_raft::machine::{ApplyOutcome, ApplyRefusal};
use quorate_types::limits::RESPONSE_MAX_BYTES;
use quorate_types::{LeaseId, NodeId, RangeId, Revision, boxed_future};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::read_only::ReadOnlyTxn;
use super::reader::{ReadFailure, Reader};
use super::{ReplicaReply, errors, find_keyspace, prefix};
use crate::admission::admit_etcd_call;
use crate::unserved::Unserved;

/// Maximum timeout of a call forwarded by another node.
const PEER_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// Maximum time that a serializable read waits for its replica to reach the requested revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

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
        Call::Command(command) => match ReadOnlyTxn::from_command(command) {
            Some(txn) => read(admission, group, prefix, Read::Txn(txn), deadline).await?,
            None => propose(group, command.clone(), deadline).await?,
        },
        Call::Range(range) => read(admission, group, prefix, Read::Range(range), deadline).await?,
        Call::Page(range) => read(admission, group, prefix, Read::Page(range), deadline).await?,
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

/// A call that only reads keys.
#[derive(Clone, Copy)]
enum Read<'a> {
    Range(&'a RangeRequest),
    Page(&'a RangeRequest),
    Txn(ReadOnlyTxn<'a>),
}

/// Serves a read from the applied state, at one revision.
async fn read(
    admission: &Admission,
    group: &Group,
    prefix: &Bytes,
    read: Read<'_>,
    deadline: Instant,
) -> Result<(i64, Answer), Unserved> {
    let (is_serializable, revision) = match read {
        Read::Range(request) | Read::Page(request) => (request.serializable, request.revision),
        Read::Txn(txn) => (txn.is_serializable(), txn.highest_revision()),
    };
    await_readable(group, !is_serializable, deadline).await?;
    if is_serializable && revision > group.etcd(Revisions::current) {
        // Another node may have reported the revision, as in etcd's STM. If this fails, it is a future revision.
        let timeout = CATCH_UP_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let _ = Box::pin(group.read_barrier(Instant::now() + timeout)).await;
    }
    loop {
        let mut reader = Reader::new(admission, group, prefix, deadline);
        let result = match read {
            Read::Range(request) => reader.range(request).await.map(Response::ResponseRange),
            Read::Page(request) => reader.page(request).await.map(Response::ResponseRange),
            Read::Txn(txn) => txn.evaluate(&mut reader).await.map(Response::ResponseTxn),
        };
        match result {
            Ok(response) => {
                let response = ResponseOp { response: Some(response) };
                return Ok((reader.revision(), Answer::Done(response)));
            }
            Err(ReadFailure::Unserved(unserved)) => return Err(unserved),
            Err(ReadFailure::Compacted) if Instant::now() >= deadline => {
                return Err(errors::timed_out().into());
            }
            Err(ReadFailure::Compacted) => tokio::task::yield_now().await,
        }
    }
}

/// Waits until this replica may serve a read.
async fn await_readable(
    group: &Group,
    is_linearizable: bool,
    deadline: Instant,
) -> Result<(), Unserved> {
    if is_linearizable {
        group.read_barrier_or_redirect(None, deadline).await?;
    } else if group.is_filling() {
        return Err(Unserved::Elsewhere { hint: None });
    }
    Ok(())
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
    await_readable(group, query.linearizable, deadline).await?;
    // While the store is empty, garbage collection can move the start of its history above zero.
    let floor = group.table().floor();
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
            revision: revisions.to_retained_revision(Revision(query.moment)).unwrap_or(0),
            moment: timestamp.map_or(0, |it| if it == Revision::ZERO { floor } else { it.0 }),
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
        let keys = if query.keys { attached_keys(group, prefix, id)? } else { Vec::new() };
        Some(EtcdLease {
            id: id.0,
            ttl: lease.ttl,
            owner: lease.owner.0,
            remaining: u64::try_from(left.as_micros()).unwrap_or(u64::MAX),
            keys,
        })
    });
    let leases = EtcdLeases { leases: found.collect() };
    Ok((group.etcd(Revisions::current), Answer::Leases(leases)))
}

/// The keys of a lease, as applied on this replica. `None` if the replica does not know the lease.
pub(super) fn attached_keys(group: &Group, prefix: &[u8], id: LeaseId) -> Option<Vec<Bytes>> {
    let keys = group.lease_keys(LeaseKey { id, granted: group.lease(id)?.0.granted });
    Some(keys.into_iter().map(|key| key.slice(prefix.len().min(key.len())..)).collect())
}
