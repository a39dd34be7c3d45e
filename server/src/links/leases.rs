//! Carries leases from a source to its read-only copy.
//!
//! A key is attached in the copy to a lease with the ID and TTL that it has in the source, in the transaction
//! that writes the key. Leases do not expire in a copy: when one ends in the source, the deletes of its keys
//! are replicated, and the link revokes the empty lease later. Promotion starts their timers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use quorate_cluster::catalog::KeyspaceView;
use quorate_gateway::Gateway;
use quorate_gateway::request::context::Context;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::keyspace;
use quorate_proto::internal::{backup_answer::Answer, backup_call::Call};
use quorate_proto::v1::link_step_request::{Leases, Step};
use quorate_proto::v1::link_step_response::Lease;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::limits::LEASE_TTL_MIN;
use quorate_types::{RangeId, Reason, boxed_future};
use tokio::time::Instant;

use super::side::{Side, Sides};
use super::state::LinkState;
use super::{LinkError, STEP_TIMEOUT, execute_for_link};
use crate::backup::backup_on_any_replica;

/// Maximum number of concurrent requests.
const CONCURRENCY: usize = 32;
/// Maximum number of leases that are revoked under one deadline.
const REVOKES_MAX: usize = 256;
/// The pause before a lookup is repeated after a range has ended.
const RANGE_ENDED_PAUSE: Duration = Duration::from_millis(20);

/// Returns the ID of the lease of each version, or 0 if it had none.
#[boxed_future]
pub(super) async fn lease_ids(
    gateway: &Gateway,
    name: &str,
    versions: &[v1::LinkVersion],
    deadline: Instant,
) -> Result<Vec<u64>, GatewayError> {
    loop {
        let catalog = gateway.node().catalog();
        match lease_ids_by_range(gateway, keyspace(&catalog, name)?, versions, deadline).await {
            Err(GatewayError::RangeMoved { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(RANGE_ENDED_PAUSE).await;
            }
            result => return result,
        }
    }
}

async fn lease_ids_by_range(
    gateway: &Gateway,
    keyspace: &KeyspaceView,
    versions: &[v1::LinkVersion],
    deadline: Instant,
) -> Result<Vec<u64>, GatewayError> {
    let mut parts: BTreeMap<RangeId, (Vec<usize>, Leases)> = BTreeMap::new();
    for (at, version) in versions.iter().enumerate() {
        let ((range, key), revision) = (keyspace.route(&version.key), version.revision);
        let (indexes, asked) = parts.entry(range.id).or_default();
        indexes.push(at);
        asked.versions.push(v1::LinkVersion { key, revision });
    }
    let mut lookups = Vec::new();
    for range in &keyspace.ranges {
        let Some((indexes, asked)) = parts.remove(&range.id) else {
            continue;
        };
        lookups.push(async move {
            match backup_on_any_replica(gateway, range, &Call::Leases(asked), deadline).await? {
                Answer::Leases(found) => Ok((indexes, found.ids)),
                _ => Err(GatewayError::internal("unexpected response to a lease lookup")),
            }
        });
    }
    let mut ids = vec![0; versions.len()];
    let mut lookups = stream::iter(lookups).buffered(CONCURRENCY);
    while let Some((indexes, found)) = lookups.try_next().await? {
        for (at, id) in indexes.into_iter().zip(found) {
            ids[at] = id;
        }
    }
    Ok(ids)
}

/// Serves a `leases` step. A lease that has ended since gets the shortest TTL.
pub(super) async fn leases_of(
    gateway: &Gateway,
    name: &str,
    versions: &[v1::LinkVersion],
    deadline: Instant,
) -> Result<Vec<Lease>, GatewayError> {
    let ids = lease_ids(gateway, name, versions, deadline).await?;
    let mut lookups = Vec::new();
    for id in BTreeSet::from_iter(ids.iter().copied().filter(|id| *id != 0)) {
        let show = Request::LeaseShow(v1::LeaseShowRequest {
            keyspace: name.to_owned(),
            id,
            ..v1::LeaseShowRequest::default()
        });
        lookups.push(async move {
            match execute_for_link::<v1::LeaseShowResponse>(gateway, show, deadline).await {
                Ok(lease) => Ok((id, lease.ttl_ms)),
                Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {
                    Ok((id, LEASE_TTL_MIN.as_millis() as u64))
                }
                Err(error) => Err(error),
            }
        });
    }
    let ttls: BTreeMap<u64, u64> =
        stream::iter(lookups).buffered(CONCURRENCY).try_collect().await?;
    let lease = |id: u64| Lease { id, ttl_ms: ttls.get(&id).copied().unwrap_or(0) };
    Ok(ids.into_iter().map(lease).collect())
}

/// Returns the lease that each version has in one cluster.
pub(super) async fn look_up(
    side: &Side,
    versions: Vec<v1::LinkVersion>,
) -> Result<Vec<Lease>, LinkError> {
    let count = versions.len();
    let leases = side.step(Step::Leases(Leases { versions })).await?.leases;
    if leases.len() != count {
        return Err(LinkError::Other("the response lacks the leases of some keys".to_owned()));
    }
    Ok(leases)
}

/// Grants in the copy the leases that these versions have in the source. Returns the ID of each version's
/// lease, or 0.
pub(super) async fn grant_for(
    [local, remote]: &Sides,
    versions: Vec<v1::LinkVersion>,
) -> Result<Vec<u64>, LinkError> {
    let leases = look_up(remote, versions).await?;
    let distinct =
        BTreeMap::from_iter(leases.iter().filter(|it| it.id != 0).map(|it| (it.id, it.ttl_ms)));
    let mut grants = Vec::new();
    for (id, ttl_ms) in distinct {
        grants.push(Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace: local.keyspace.clone(),
            id,
            ttl_ms,
            request_id: None,
        }));
    }
    execute_all(local, grants, Reason::AlreadyExists, Instant::now() + STEP_TIMEOUT).await?;
    Ok(leases.into_iter().map(|lease| lease.id).collect())
}

/// Revokes the copy's leases that have no keys.
pub(super) async fn revoke_unused(local: &Side, state: &mut LinkState) -> Result<(), LinkError> {
    // A split or merge can fail the listing. The leases then stay until the next call.
    let unused = unused_leases(local).await.unwrap_or_default();
    for ids in unused.chunks(REVOKES_MAX) {
        let mut revokes = Vec::new();
        for id in ids {
            revokes.push(Request::LeaseRevoke(v1::LeaseRevokeRequest {
                keyspace: local.keyspace.clone(),
                id: *id,
                request_id: None,
            }));
        }
        // A successor could attach keys to these leases, so it must wait for the revocations.
        let deadline = state.begin_write().await?;
        execute_all(local, revokes, Reason::LeaseNotFound, deadline).await?;
        state.end_write();
    }
    Ok(())
}

async fn unused_leases(local: &Side) -> Result<Vec<u64>, GatewayError> {
    let catalog = local.gateway.node().catalog();
    let (mut owned, mut used) = (BTreeSet::new(), BTreeSet::new());
    for range in &keyspace(&catalog, &local.keyspace)?.ranges {
        let mut from = Some(0);
        while let Some(id) = from {
            let list = Request::LeaseShow(v1::LeaseShowRequest {
                keyspace: local.keyspace.clone(),
                id,
                range: range.id.0,
                all: true,
                ..v1::LeaseShowRequest::default()
            });
            let page: v1::LeaseShowResponse =
                execute_for_link(&local.gateway, list, Instant::now() + STEP_TIMEOUT).await?;
            if !page.all {
                return Ok(Vec::new());
            }
            for lease in page.held {
                owned.extend((lease.ttl_ms > 0).then_some(lease.id));
                used.extend((!lease.keys.is_empty()).then_some(lease.id));
            }
            from = Some(page.next).filter(|next| *next != 0);
        }
        // An ended range may have passed its keys on before it responded.
        if !local.gateway.node().catalog().serves(range.id) {
            return Ok(Vec::new());
        }
    }
    Ok(owned.difference(&used).copied().collect())
}

/// Executes requests concurrently. A failure for the reason `tolerated` counts as success.
#[boxed_future]
async fn execute_all(
    local: &Side,
    requests: Vec<Request>,
    tolerated: Reason,
    deadline: Instant,
) -> Result<(), GatewayError> {
    let mut running = Vec::new();
    for request in requests {
        let context = Context::new(Instant::now(), deadline);
        running.push(local.gateway.boxed().execute_through_splits(request, context));
    }
    let mut results = stream::iter(running).buffered(CONCURRENCY);
    while let Some(result) = results.next().await {
        match result {
            Err(error) if error.reason() != Some(tolerated) => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(())
}
