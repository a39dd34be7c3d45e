//! Grants, renews, revokes and inspects leases, and resolves the lease of a write. The log of the lease's
//! home range decides; this module never expires a lease.
//!
//! A lease's home is the range that its ID, taken as a key, belongs to. Keys of other ranges may be attached
//! to it; `lease_keys` propagates its end to them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_cluster::access::Permission;
use quorate_cluster::access::view::AccessError;
use quorate_cluster::catalog::{KeyspaceView, RangeView};
use quorate_proto::internal::{LeaseGrant, LeaseRevoke, command};
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_raft::Group;
use quorate_raft::machine::ApplyOutcome;
use quorate_raft::machine::leases::LeaseKey;
use quorate_types::limits::{KEEP_ALIVES_MAX, LEASE_KEYS_MAX};
use quorate_types::{Author, LeaseId, RangeId, Reason, Revision, boxed_future};

use crate::request::consistency;
use crate::request::context::Context;
use crate::request::errors::GatewayError;
use crate::request::errors::range::unexpected_outcome;
use crate::request::key::any_keyspace;
use crate::request::lease::{check, check_has_log, lease_id, lease_ttl};
use crate::request::receipt::{Timing, receipt};
use crate::request::request_ids::WriteId;
use crate::routing::attempt::Prefer;
use crate::routing::leader::{AttemptError, RouteParams};
use crate::strong::StrongPath;
use crate::strong::operations::{EncodedOperation, LeaseAttachment};
use crate::strong::write::{CommittedWrite, Write};

/// Maximum number of ranges that are asked at a time for a lease's keys, or to renew leases.
const RANGE_CONCURRENCY_MAX: usize = 16;
/// Maximum number of leases in one page of a range's lease list.
const PAGE_LEASES_MAX: usize = 1_000;
/// A page ends with the lease whose keys bring it to this size.
const PAGE_KEYS_BYTES_MAX: usize = 1 << 20;

impl StrongPath {
    /// Grants a lease.
    ///
    /// # Errors
    ///
    /// `ALREADY_EXISTS` if the ID is in use; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn lease_grant(
        &self,
        request: v1::LeaseGrantRequest,
        context: Context,
    ) -> Result<v1::LeaseGrantResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = lease_keyspace(&catalog, &request.keyspace)?;
        let ttl = lease_ttl(request.ttl_ms)?;
        let write_id = self.causality.resolve_write_id(request.request_id.as_ref())?;
        let id = match request.id {
            0 => LeaseId::drawn(&write_id.id),
            id => lease_id("id", id)?,
        };
        let write = self.lease_write(keyspace, id, write_id, context)?;
        let owner = context.author.0;
        let operation = || command::Operation::LeaseGrant(LeaseGrant { id: id.0, ttl, owner });
        let resend = || {
            Request::LeaseGrant(v1::LeaseGrantRequest {
                keyspace: request.keyspace.clone(),
                id: id.0,
                ttl_ms: request.ttl_ms,
                request_id: write.request_id(),
            })
        };
        let respond = |committed: CommittedWrite<'_>| match committed.proposed.applied.outcome {
            ApplyOutcome::Compared { succeeded, .. }
            | ApplyOutcome::Deduplicated { succeeded, .. } => {
                if succeeded {
                    Ok(v1::LeaseGrantResponse {
                        id: id.0,
                        ttl_ms: request.ttl_ms,
                        revision: committed.receipt.revision,
                        receipt: Some(committed.receipt),
                    })
                } else {
                    Err(GatewayError::LeaseExists { id })
                }
            }
            ApplyOutcome::Written { .. }
            | ApplyOutcome::Transacted { .. }
            | ApplyOutcome::Updated { .. }
            | ApplyOutcome::Renewed(_)
            | ApplyOutcome::Etcd(_)
            | ApplyOutcome::Refused(_)
            | ApplyOutcome::Nothing => Err(unexpected_outcome(&committed.proposed)),
        };
        self.commit_write(&write, operation, respond, resend).await
    }

    /// Revokes a lease, and deletes its keys in all ranges.
    ///
    /// # Errors
    ///
    /// `LEASE_NOT_FOUND`; `TIMED_OUT` if the lease has ended but a range may still have keys; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn lease_revoke(
        &self,
        request: v1::LeaseRevokeRequest,
        context: Context,
    ) -> Result<v1::LeaseRevokeResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = lease_keyspace(&catalog, &request.keyspace)?;
        let id = lease_id("id", request.id)?;
        let write_id = self.causality.resolve_write_id(request.request_id.as_ref())?;
        let write = self.lease_write(keyspace, id, write_id, context)?;
        let operation = || command::Operation::LeaseRevoke(LeaseRevoke { id: id.0 });
        let resend = || {
            Request::LeaseRevoke(v1::LeaseRevokeRequest {
                keyspace: request.keyspace.clone(),
                id: id.0,
                request_id: write.request_id(),
            })
        };
        let respond = |committed: CommittedWrite<'_>| {
            let deleted = match committed.proposed.applied.outcome {
                ApplyOutcome::Written { deleted, .. }
                | ApplyOutcome::Deduplicated { succeeded: true, deleted, .. } => deleted,
                ApplyOutcome::Compared { .. } | ApplyOutcome::Deduplicated { .. } => {
                    return Err(GatewayError::LeaseNotFound { ids: vec![id] });
                }
                ApplyOutcome::Transacted { .. }
                | ApplyOutcome::Updated { .. }
                | ApplyOutcome::Renewed(_)
                | ApplyOutcome::Etcd(_)
                | ApplyOutcome::Refused(_)
                | ApplyOutcome::Nothing => return Err(unexpected_outcome(&committed.proposed)),
            };
            Ok(v1::LeaseRevokeResponse {
                deleted,
                revision: committed.receipt.revision,
                receipt: Some(committed.receipt),
            })
        };
        let revoked = self.commit_write(&write, operation, respond, resend).await;
        // A missing lease may have just expired, or its revocation was interrupted.
        let is_missing = |error: &GatewayError| error.reason() == Some(Reason::LeaseNotFound);
        if context.forwarded.is_some() || !revoked.as_ref().err().is_none_or(is_missing) {
            return revoked;
        }
        let deleted = self.delete_leased_keys(&keyspace.name, id, context.deadline).await;
        let deleted = deleted.map_err(|error| GatewayError::Interrupted {
            what: format!(
                "lease {id} has ended, but some keys may remain until their range recovers: {error}"
            ),
        })?;
        revoked.map(|response| v1::LeaseRevokeResponse {
            deleted: response.deleted + deleted,
            ..response
        })
    }

    /// Renews leases for their full TTL. A missing lease is not an error; it is returned with a TTL of zero.
    ///
    /// # Errors
    ///
    /// See [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn lease_keep_alive(
        &self,
        request: v1::LeaseKeepAliveRequest,
        context: Context,
    ) -> Result<v1::LeaseKeepAliveResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = lease_keyspace(&catalog, &request.keyspace)?;
        if request.ids.is_empty() || request.ids.len() > KEEP_ALIVES_MAX {
            let problem = format!(
                "got {} leases; one request can renew 1 to {KEEP_ALIVES_MAX}",
                request.ids.len()
            );
            return Err(GatewayError::field("ids", problem));
        }
        let mut parts: Vec<(&RangeView, Vec<LeaseId>)> = Vec::new();
        for id in &request.ids {
            let id = lease_id("ids", *id)?;
            let home = home_of(keyspace, id, &context)?;
            match parts.iter_mut().find(|(range, _)| range.id == home.id) {
                Some((_, ids)) => ids.push(id),
                None => parts.push((home, vec![id])),
            }
        }
        let mut requests = Vec::with_capacity(parts.len());
        for (range, ids) in parts {
            requests.push(self.renew_in_range(keyspace, range, ids, context));
        }
        let responses: Vec<_> =
            stream::iter(requests).buffer_unordered(RANGE_CONCURRENCY_MAX).try_collect().await?;
        Ok(merge_keep_alive_responses(&request.ids, responses))
    }

    async fn renew_in_range(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        ids: Vec<LeaseId>,
        context: Context,
    ) -> Result<v1::LeaseKeepAliveResponse, GatewayError> {
        let route = RouteParams { range, prefer: Prefer::Leader, handle: None, context: &context };
        let ids = &ids;
        let serve_local = |group: Arc<Group>| async move {
            let timing = Timing::start();
            if context.is_owner_only {
                check_owner(keyspace, &group, ids, context.author)
                    .map_err(AttemptError::Rejected)?;
            }
            let ttls = group.keep_alive(ids.clone(), context.deadline).await?;
            Ok(self.keep_alive_response(&group, ids, &ttls, timing, &context))
        };
        let resend = || {
            Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest {
                keyspace: keyspace.name.clone(),
                ids: ids.iter().map(|id| id.0).collect(),
            })
        };
        let result = self.router.route(&route, serve_local, resend).await;
        result.map_err(|error| match error.reason() {
            // A lost attempt may have been committed.
            Some(Reason::TimedOut) => GatewayError::Interrupted {
                what: "it is unknown whether the leases were renewed; renew them again".to_owned(),
            },
            _ => error,
        })
    }

    fn keep_alive_response(
        &self,
        group: &Group,
        ids: &[LeaseId],
        ttls: &[u64],
        timing: Timing,
        context: &Context,
    ) -> v1::LeaseKeepAliveResponse {
        let renewed =
            ids.iter().zip(ttls).map(|(id, ttl)| v1::LeaseKept { id: id.0, ttl_ms: ttl / 1_000 });
        v1::LeaseKeepAliveResponse {
            kept: renewed.collect(),
            receipt: Some(self.lease_receipt(group, timing.confirmed(), context)),
        }
    }

    fn lease_receipt(&self, group: &Group, timing: Timing, context: &Context) -> v1::Receipt {
        let rung = consistency::write_rung_to_wire();
        let revision = group.applied_revision();
        receipt(self.node.node_id(), group, rung, revision, timing, context)
    }

    /// Returns a lease's remaining time and its keys.
    ///
    /// # Errors
    ///
    /// `LEASE_NOT_FOUND`; else see [`GatewayError`].
    #[boxed_future]
    pub(crate) async fn lease_show(
        &self,
        request: v1::LeaseShowRequest,
        context: Context,
    ) -> Result<v1::LeaseShowResponse, GatewayError> {
        let catalog = self.node.catalog();
        let keyspace = lease_keyspace(&catalog, &request.keyspace)?;
        if request.range != 0 {
            let range = find_range(keyspace, RangeId(request.range), &context)?;
            return self.show_in_range(keyspace, range, request, context).await;
        }
        if request.all {
            let problem = "must not be 0: leases are listed one range at a time";
            return Err(GatewayError::field("range", problem));
        }
        let id = lease_id("id", request.id)?;
        let home = home_of(keyspace, id, &context)?;
        let wants_keys = request.keys;
        let mut response = self.show_in_range(keyspace, home, request, context).await?;
        if !wants_keys || context.forwarded.is_some() {
            return Ok(response);
        }
        let mut requests = Vec::with_capacity(keyspace.ranges.len());
        for range in &keyspace.ranges {
            let part = v1::LeaseShowRequest {
                keyspace: keyspace.name.clone(),
                id: id.0,
                keys: true,
                range: range.id.0,
                granted: response.granted,
                named: Vec::new(),
                all: false,
            };
            requests.push(self.show_in_range(keyspace, range, part, context));
        }
        let mut parts = stream::iter(requests).buffer_unordered(RANGE_CONCURRENCY_MAX);
        let mut first_keys = BTreeSet::new();
        while let Some(part) = parts.try_next().await? {
            // Copied, so that a key does not keep the whole response of its range in memory.
            first_keys.extend(part.keys.iter().map(|key| Bytes::copy_from_slice(key)));
            while first_keys.len() > LEASE_KEYS_MAX {
                first_keys.pop_last();
            }
        }
        response.keys = first_keys.into_iter().collect();
        Ok(response)
    }

    /// Asks the leader of one range for a lease that it stores, for the keys attached to a lease there, or
    /// which of some leases have ended.
    #[boxed_future]
    pub(crate) async fn show_in_range(
        &self,
        keyspace: &KeyspaceView,
        range: &RangeView,
        request: v1::LeaseShowRequest,
        context: Context,
    ) -> Result<v1::LeaseShowResponse, GatewayError> {
        let route = RouteParams { range, prefer: Prefer::Leader, handle: None, context: &context };
        let request = &request;
        let serve_local = |group: Arc<Group>| async move {
            let timing = Timing::start();
            // Transactions never reserve leases, so there is no key to wait for.
            group.read_barrier_for_key(b"", context.deadline).await?;
            let mut response =
                show_response(keyspace, &group, request).map_err(AttemptError::Rejected)?;
            response.receipt = Some(self.lease_receipt(&group, timing.confirmed(), &context));
            Ok(response)
        };
        let resend = || Request::LeaseShow(request.clone());
        Box::pin(self.router.route(&route, serve_local, resend)).await
    }

    fn lease_write<'a>(
        &self,
        keyspace: &'a KeyspaceView,
        id: LeaseId,
        write_id: WriteId,
        context: Context,
    ) -> Result<Write<'a>, GatewayError> {
        Ok(Write {
            range: home_of(keyspace, id, &context)?,
            key: Bytes::new(),
            write_id,
            session: self.causality.session(keyspace, None)?,
            reads_state: false,
            leases: vec![id],
            context,
        })
    }

    /// Like `attach`, for all puts among `operations`; each lease is looked up once. If the operations span
    /// ranges, all of them carry the grant revision, which tells apart leases that reuse an ID.
    pub(crate) async fn attach_all(
        &self,
        keyspace: &KeyspaceView,
        write: &mut Write<'_>,
        is_one_range: bool,
        operations: impl Iterator<Item = &mut EncodedOperation>,
    ) -> Result<(), GatewayError> {
        let mut known: HashMap<u64, LeaseAttachment> = HashMap::new();
        for prepared in operations {
            let lease = prepared.lease();
            prepared.attach = match known.get(&lease) {
                Some(attach) => *attach,
                None => self.attach(keyspace, write, lease, is_one_range).await?,
            };
            known.insert(lease, prepared.attach);
        }
        Ok(())
    }

    /// Resolves the lease fields of a write. Without a grant revision, the key's range rejects the write unless it owns
    /// the lease. Only its log may reject, because it may have committed an earlier attempt.
    ///
    /// # Errors
    ///
    /// The lease ID is invalid, or its home is another range that does not respond.
    pub(crate) async fn attach(
        &self,
        keyspace: &KeyspaceView,
        write: &mut Write<'_>,
        lease: u64,
        is_one_range: bool,
    ) -> Result<LeaseAttachment, GatewayError> {
        if lease == 0 {
            return Ok(LeaseAttachment::default());
        }
        check(keyspace, lease)?;
        write.leases.push(LeaseId(lease));
        let (home, _) = keyspace.route(&LeaseId(lease).home_key());
        if is_one_range && home.id == write.range.id {
            return Ok(LeaseAttachment { lease, granted: 0 });
        }
        let request = v1::LeaseShowRequest {
            keyspace: keyspace.name.clone(),
            id: lease,
            ..v1::LeaseShowRequest::default()
        };
        // The lease's home may differ from the range that this request was forwarded for.
        let context = Context { forwarded: None, ..write.context };
        let granted = match self.show_in_range(keyspace, home, request, context).await {
            Ok(response) => response.granted,
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) => 0,
            Err(error) => return Err(error),
        };
        Ok(LeaseAttachment { lease, granted })
    }
}

/// Builds the response on a range's leader, after it has confirmed its leadership.
fn show_response(
    keyspace: &KeyspaceView,
    group: &Group,
    request: &v1::LeaseShowRequest,
) -> Result<v1::LeaseShowResponse, GatewayError> {
    let mut response = v1::LeaseShowResponse {
        id: request.id,
        granted: request.granted,
        ..v1::LeaseShowResponse::default()
    };
    if request.all {
        return Ok(list_page(keyspace, group, LeaseId(request.id)));
    }
    if request.range != 0 {
        let name = LeaseKey { id: LeaseId(request.id), granted: Revision(request.granted) };
        response.keys =
            if request.keys { user_keys(keyspace, group.lease_keys(name)) } else { Vec::new() };
        let has_ended = |lease_ref: &&v1::LeaseNamed| {
            let lease = group.lease(LeaseId(lease_ref.id));
            lease.is_none_or(|(lease, _)| lease.granted.0 != lease_ref.granted)
        };
        response.over = request.named.iter().filter(has_ended).copied().collect();
        return Ok(response);
    }
    let id = LeaseId(request.id);
    let (lease, remaining) =
        group.lease(id).ok_or_else(|| GatewayError::LeaseNotFound { ids: vec![id] })?;
    response.ttl_ms = lease.ttl / 1_000;
    response.remaining_ms = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
    response.granted = lease.granted.0;
    response.owner = lease.owner.0;
    Ok(response)
}

/// Checks that `author` owns those of the leases that the replica stores.
fn check_owner(
    keyspace: &KeyspaceView,
    group: &Group,
    ids: &[LeaseId],
    author: Author,
) -> Result<(), GatewayError> {
    let is_foreign = |id: &&LeaseId| {
        group.lease(**id).is_some_and(|(lease, _)| author == Author::NONE || lease.owner != author)
    };
    let Some(id) = ids.iter().find(is_foreign) else { return Ok(()) };
    // The client's node does not pass this error on. It checks the lease's keys instead.
    Err(GatewayError::Access(AccessError::PermissionDenied {
        user: String::new(),
        keyspace: keyspace.name.clone(),
        resource: format!("lease {id}"),
        advice: "use a lease of your own".into(),
        permission: Permission::Write,
    }))
}

/// A page of all leases that a range stores, or that its keys are attached to.
fn list_page(keyspace: &KeyspaceView, group: &Group, from: LeaseId) -> v1::LeaseShowResponse {
    let names = group.leases_from(from, PAGE_LEASES_MAX + 1);
    let mut response = v1::LeaseShowResponse { all: true, ..v1::LeaseShowResponse::default() };
    let mut bytes = 0;
    for name in names {
        // Leases with the same ID stay on one page, because the next page starts at another ID.
        let is_new = response.held.last().is_some_and(|last| last.id != name.id.0);
        if is_new && (response.held.len() >= PAGE_LEASES_MAX || bytes >= PAGE_KEYS_BYTES_MAX) {
            response.next = name.id.0;
            break;
        }
        let stored_lease = group.lease(name.id).map(|(lease, _)| lease);
        let stored_lease = stored_lease.filter(|lease| lease.granted == name.granted);
        let keys = user_keys(keyspace, group.lease_keys(name));
        bytes += keys.iter().map(Bytes::len).sum::<usize>();
        response.held.push(v1::LeaseHeld {
            id: name.id.0,
            granted: name.granted.0,
            ttl_ms: stored_lease.map_or(0, |lease| lease.ttl / 1_000),
            keys,
        });
    }
    response
}

fn user_keys(keyspace: &KeyspaceView, keys: Vec<Bytes>) -> Vec<Bytes> {
    let prefix_bytes = keyspace.options.partitioning.prefix_bytes();
    let user_key = |key: Bytes| key.slice(prefix_bytes.min(key.len())..);
    keys.into_iter().map(user_key).collect()
}

/// Combines the responses of several ranges in request order.
fn merge_keep_alive_responses(
    ids: &[u64],
    responses: Vec<v1::LeaseKeepAliveResponse>,
) -> v1::LeaseKeepAliveResponse {
    let mut receipt = None;
    let mut ttls = HashMap::new();
    for response in responses {
        receipt = receipt.or(response.receipt);
        ttls.extend(response.kept.into_iter().map(|renewed| (renewed.id, renewed.ttl_ms)));
    }
    let renewed =
        ids.iter().map(|id| v1::LeaseKept { id: *id, ttl_ms: ttls.get(id).copied().unwrap_or(0) });
    v1::LeaseKeepAliveResponse { kept: renewed.collect(), receipt }
}

/// The range that stores a lease.
fn home_of<'a>(
    keyspace: &'a KeyspaceView,
    id: LeaseId,
    context: &Context,
) -> Result<&'a RangeView, GatewayError> {
    crate::request::key::range_of(keyspace, &id.home_key(), context).map(|(range, _)| range)
}

fn find_range<'a>(
    keyspace: &'a KeyspaceView,
    id: RangeId,
    context: &Context,
) -> Result<&'a RangeView, GatewayError> {
    let range = keyspace.ranges.iter().find(|range| range.id == id);
    let is_target = context.forwarded.is_none_or(|forwarded| forwarded.range == id);
    range.filter(|_| is_target).ok_or(GatewayError::RangeMoved { range: id })
}

/// Looks up the keyspace of a request, and checks that it supports leases.
fn lease_keyspace<'a>(
    catalog: &'a quorate_cluster::catalog::CatalogView,
    name: &str,
) -> Result<&'a KeyspaceView, GatewayError> {
    let keyspace = any_keyspace(catalog, name)?;
    check_has_log(keyspace)?;
    Ok(keyspace)
}
