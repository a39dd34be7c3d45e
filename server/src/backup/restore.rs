//! The writes of a restore: creating a closed keyspace, loading its pages, sealing and opening it, and adding
//! users.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use prost::Message;
use quorate_cluster::access::change::with_users_restored;
use quorate_cluster::catalog::{CatalogView, KeyspaceView};
use quorate_cluster::history_start::discard_revisions;
use quorate_cluster::restores::{Restore, with_restore, with_restore_started};
use quorate_cluster::splits::set_splitting;
use quorate_gateway::Gateway;
use quorate_gateway::catalog_changes::{await_all_nodes, splitting};
use quorate_gateway::keyring::settings::set_needed_keys;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::any_keyspace;
use quorate_gateway::request::secret_marks::check_secrets;
use quorate_proto::internal::{CatalogAccess, Load, backup_call::Call, load::Seal};
use quorate_proto::v1;
use quorate_types::{
    Api, LeaseId, Mode, RangeId, Revision, key_at, user_interval, validate_keyspace_name,
};
use tokio::time::Instant;

use super::find_keyspace;
use crate::backup::replica::backup_on_any_replica;
use crate::backup::save;

/// The highest revision that a restore advances the cluster to. JSON numbers are exact up to here.
const RESTORED_REVISION_MAX: Revision = Revision(1 << 53);

/// Creates the keyspace to restore into. Fails with `KEYSPACE_EXISTS` if one with this name has keys.
pub(super) async fn begin_restore(
    gateway: &Gateway,
    request: v1::BeginRestoreRequest,
    deadline: Instant,
) -> Result<v1::BeginRestoreResponse, GatewayError> {
    let saved = request.keyspace.unwrap_or_default();
    validate_keyspace_name(&saved.name)?;
    let catalog =
        gateway.node().confirmed_catalog(deadline).await.ok_or(GatewayError::CatalogUnknown)?;
    let newest = Revision(request.newest_revision);
    let is_ahead = gateway.read_points().check_not_in_future(newest).is_err();
    if is_ahead && newest > RESTORED_REVISION_MAX {
        return Err(GatewayError::field("newest_revision", "is after the year 2255"));
    }
    let existing = catalog.keyspace(&saved.name);
    if let Some(existing) = existing.filter(|existing| !existing.is_being_restored())
        && !is_replaceable(gateway, existing, request.dry_run, deadline).await?
    {
        return Err(GatewayError::KeyspaceExists { name: saved.name });
    }
    if request.dry_run {
        return Ok(v1::BeginRestoreResponse::default());
    }
    if is_ahead {
        gateway.node().advance_revision_time(newest.into()).await;
    }
    let replaced = existing.map(|existing| existing.id.0);
    let updated = gateway
        .boxed()
        .change_catalog(deadline, &saved.name, &|base| {
            let next = with_restore_started(base, &saved, &request.authors, replaced)?;
            check_secrets(next, &saved.name)
        })
        .await?;
    gateway.node().await_catalog_everywhere(updated.epoch(), deadline).await;
    let authors = updated.wire().access.iter().flat_map(|access| &access.authors);
    let numbers: BTreeMap<&String, u32> = authors.zip(1..).collect();
    let created = any_keyspace(&updated, &saved.name)?;
    Ok(v1::BeginRestoreResponse {
        incarnation: created.incarnation,
        warnings: updated.placement_problems(created),
        authors: request
            .authors
            .iter()
            .map(|name| numbers.get(name).copied().unwrap_or(0))
            .collect(),
    })
}

/// Whether an existing keyspace is empty and can be replaced. Unless `dry_run` is set, an empty
/// keyspace is closed and checked again, because a write between the first check and the replacement
/// would be lost.
async fn is_replaceable(
    gateway: &Gateway,
    existing: &KeyspaceView,
    dry_run: bool,
    deadline: Instant,
) -> Result<bool, GatewayError> {
    let mut is_closed = existing.is_closed();
    let mut has_keys = save::has_keys(gateway, existing, deadline).await?;
    if !has_keys && !dry_run {
        let closed = gateway
            .boxed()
            .change_catalog(deadline, &existing.name, &|base| {
                with_restore(base, existing, Some(&Restore::default()))
            })
            .await?;
        gateway.node().await_catalog_everywhere(closed.epoch(), deadline).await;
        (is_closed, has_keys) = (true, save::has_keys(gateway, existing, deadline).await?);
    }
    if has_keys && is_closed {
        let before = existing.restore.as_ref().filter(|_| !existing.is_closed());
        gateway
            .boxed()
            .change_catalog(deadline, &existing.name, &|base| with_restore(base, existing, before))
            .await?;
    }
    Ok(!has_keys)
}

/// Loads a page, sending each range the part that belongs to it.
pub(super) async fn load_rows(
    gateway: &Gateway,
    request: v1::LoadRowsRequest,
    deadline: Instant,
) -> Result<v1::LoadRowsResponse, GatewayError> {
    let catalog = gateway.node().catalog();
    let keyspace = find_keyspace(&catalog, request.keyspace.as_ref())?;
    if !keyspace.is_being_restored() {
        return Err(GatewayError::field("keyspace", "is not being restored"));
    }
    let page = request.page.unwrap_or_default();
    let newest = page.rows.iter().map(|row| row.revision).max();
    gateway.read_points().check_not_in_future(Revision(newest.unwrap_or(0)))?;
    let mut loads = split_by_range(keyspace, page);
    let mode = keyspace.options.mode;
    let mut loading = Vec::new();
    for range in &keyspace.ranges {
        let Some(part) = loads.remove(&range.id) else {
            continue;
        };
        let load = Load { number: request.number, is_mixed: mode == Mode::Mixed, ..part };
        loading.push(async move {
            if mode == Mode::Eventual {
                gateway.node().admit_data(range.id, load.encoded_len(), deadline).await?;
                let reservation = gateway.node().throttle_write(load.encoded_len(), deadline).await;
                reservation.map_err(|_| GatewayError::TimedOut)?;
                return Ok(gateway.eventual().load(range.id, load.rows, deadline).await?);
            }
            backup_on_any_replica(gateway, range, &Call::Load(load), deadline).await.map(drop)
        });
    }
    try_join_all(loading).await?;
    Ok(v1::LoadRowsResponse {})
}

/// Advances all ranges past the backup's revisions and the current time, enforces unique indexes, then
/// opens the keyspace to clients.
pub(super) async fn end_restore(
    gateway: &Gateway,
    request: v1::EndRestoreRequest,
    deadline: Instant,
) -> Result<v1::EndRestoreResponse, GatewayError> {
    let catalog =
        gateway.node().confirmed_catalog(deadline).await.ok_or(GatewayError::CatalogUnknown)?;
    let keyspace = find_keyspace(&catalog, request.keyspace.as_ref())?;
    let Some(mut restore) = keyspace.restore.clone().filter(|_| keyspace.is_being_restored())
    else {
        return Ok(v1::EndRestoreResponse {});
    };
    let splitting = splitting(&request.split)?.unwrap_or_default();
    gateway.read_points().check_not_in_future(Revision(request.through))?;
    restore.ended = Revision(gateway.node().now().0.max(request.through + 1));
    let is_etcd = keyspace.options.api == Api::Etcd;
    let seal = Seal {
        revision: restore.ended.0,
        // etcd clients see all earlier revisions as compacted.
        floor: if is_etcd { u64::MAX } else { request.floor },
        etcd_revision: if is_etcd { request.etcd_revision.clamp(1, i64::MAX / 2) } else { 0 },
        is_alone: keyspace.ranges.len() == 1,
    };
    if keyspace.options.mode != Mode::Eventual {
        let call = &Call::Load(Load { seal: Some(seal), ..Load::default() });
        try_join_all(
            keyspace
                .ranges
                .iter()
                .map(|range| backup_on_any_replica(gateway, range, call, deadline)),
        )
        .await?;
    }
    gateway.boxed().enforce_unique_indexes(keyspace, deadline).await?;
    let complete =
        if request.complete_through == 0 { request.through } else { request.complete_through };
    let open = |base: &_| {
        let mut next = with_restore(base, keyspace, Some(&restore))?;
        discard_revisions(&mut next, keyspace.id.0, Revision(complete));
        set_splitting(&mut next, &keyspace.name, splitting)?;
        set_needed_keys(&mut next, keyspace, &request.secret_keys);
        Ok(next)
    };
    let opened = gateway.boxed().change_catalog(deadline, &keyspace.name, &open);
    gateway.node().await_catalog_everywhere(opened.await?.epoch(), deadline).await;
    Ok(v1::EndRestoreResponse {})
}

/// Adds the saved users and roles whose names are not taken.
pub(super) async fn restore_users(
    gateway: &Gateway,
    request: v1::RestoreUsersRequest,
    deadline: Instant,
) -> Result<v1::RestoreUsersResponse, GatewayError> {
    let saved = CatalogAccess::decode(request.users)
        .map_err(|error| GatewayError::field("users", error.to_string()))?;
    let saved = CatalogAccess { enabled: request.check_rights, ..saved };
    let count = |catalog: &CatalogView| {
        catalog.wire().access.as_ref().map_or(0, |access| access.users.len())
    };
    let (before, key) = (count(&gateway.node().catalog()), gateway.random_bytes::<32>());
    let changed = gateway
        .boxed()
        .change_topology(deadline, "users", &|base| with_users_restored(base, &saved, &key))
        .await?;
    if request.check_rights {
        await_all_nodes(gateway.node(), changed.epoch(), deadline).await?;
    } else {
        gateway.node().await_catalog_everywhere(changed.epoch(), deadline).await;
    }
    Ok(v1::RestoreUsersResponse {
        users: u32::try_from(count(&changed).saturating_sub(before)).unwrap_or(u32::MAX),
    })
}

/// Splits a page by range, and encodes its keys.
fn split_by_range(keyspace: &KeyspaceView, page: v1::SavedPage) -> BTreeMap<RangeId, Load> {
    let mut loads: BTreeMap<RangeId, Load> = BTreeMap::new();
    for row in page.rows {
        let (range, key) = keyspace.route(&row.key);
        loads.entry(range.id).or_default().rows.push(v1::SavedRow { key, ..row });
    }
    for lease in page.leases {
        let (range, _) = keyspace.route(&LeaseId(lease.id).home_key());
        loads.entry(range.id).or_default().leases.push(lease);
    }
    let Some(sweep) = page.sweep else {
        return loads;
    };
    let swept = user_interval(keyspace.id, None, &sweep.start, &sweep.end);
    for range in keyspace.ranges.iter().filter(|range| range.interval.overlaps(&swept)) {
        let keys = swept.intersect(&range.interval);
        let kept = sweep.kept.iter().map(|position| key_at(keyspace.id, position));
        let kept = kept.filter(|key| keys.contains(key)).collect();
        loads.entry(range.id).or_default().sweep =
            Some(v1::Sweep { start: keys.start, end: keys.end, kept, revision: sweep.revision });
    }
    loads
}
