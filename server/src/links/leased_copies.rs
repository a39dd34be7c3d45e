//! Leased copies: values that a bidirectional link has replicated, and whose lease is in the other cluster.
//!
//! Only the link can report the end of such a lease, so a leased copy must not outlive its link. Its dot
//! marks it, so that a cluster can find it even if the other cluster and the link's state are lost.
//! Dropping a link schedules a cleanup in the catalog, which the leader of the meta range runs.
//!
//! A link would take that removal for a client's delete, and remove the original. So the old link reads
//! nothing once it is dropped ([`check_still_linked`]), and a new link never pairs an old copy (`pairs`).

use bytes::Bytes;
use quorate_cluster::catalog::{CatalogView, next_epoch};
use quorate_cluster::links::without_link;
use quorate_gateway::Gateway;
use quorate_gateway::request::errors::GatewayError;
use quorate_proto::internal::Catalog;
use quorate_proto::v1::{self, link_step_response::Key};
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{KeyspaceOptions, Mode, position_of};
use tokio::time::{Instant, sleep};

use super::steps::{apply_changes, link_dropped, scan_states};
use super::{LOG_TARGET, RETRY_PAUSE, STEP_TIMEOUT};

/// Prefix of the catalog setting that schedules a cleanup. The link's ID follows, and the value is the name of
/// its keyspace.
const SETTING: &str = "link-cleanup/";

/// Whether a bidirectional link of a keyspace with these options can encounter leases.
pub(super) fn supports_leases(options: &KeyspaceOptions) -> bool {
    options.mode == Mode::Mixed && !options.conflict.is_typed()
}

/// The next catalog, without a bidirectional link, and with a cleanup of its keyspace scheduled.
pub(super) fn with_link_dropped(base: &Catalog, link: &v1::Link) -> Catalog {
    let mut next = without_link(base, link);
    next.settings.insert(format!("{SETTING}{}", link.id), link.keyspace.clone());
    next
}

/// The scheduled cleanups: the ID and the keyspace of each dropped link.
pub(super) fn cleanups(catalog: &CatalogView) -> impl Iterator<Item = (u64, &String)> {
    let settings = catalog.wire().settings.iter();
    settings
        .filter_map(|(name, keyspace)| Some((name.strip_prefix(SETTING)?.parse().ok()?, keyspace)))
}

/// Confirms that no cleanup has changed the keys that a link has just read.
///
/// # Errors
///
/// Their ranges have had leased copies, and the link was dropped or the meta range does not respond.
pub(super) async fn check_still_linked(
    gateway: &Gateway,
    link_id: u64,
    keys: &[Key],
    deadline: Instant,
) -> Result<(), GatewayError> {
    let mut states = keys.iter().flat_map(|key| KeyState::decode(&key.state));
    if !states.any(|state| state.context().actors().any(|(actor, _)| actor.writes_leased_copies()))
    {
        return Ok(());
    }
    let catalog = gateway.node().confirmed_catalog(deadline).await;
    let catalog = catalog.ok_or(GatewayError::CatalogUnknown)?;
    let is_linked = catalog.links().any(|link| link.id == link_id);
    is_linked.then_some(()).ok_or_else(link_dropped)
}

/// Runs a scheduled cleanup, and removes it from the catalog.
pub(super) async fn clean_up(gateway: Gateway, link_id: u64, name: String) {
    // Wait for the link's last writes.
    sleep(STEP_TIMEOUT).await;
    let mut position = Some(Bytes::new());
    while let Some(start) = &position {
        match clean_page(&gateway, &name, start).await {
            Ok(next) => position = next,
            Err(error) => {
                tracing::debug!(target: LOG_TARGET, keyspace = name, %error, "failed to remove leased copies");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
    let finish = |base: &Catalog| {
        let mut next = next_epoch(base);
        next.settings.remove(&format!("{SETTING}{link_id}"));
        Ok(next)
    };
    // If this fails, the cleanup runs again.
    let deadline = Instant::now() + STEP_TIMEOUT;
    let _ = gateway.boxed().change_topology(deadline, "link", &finish).await;
}

/// Removes the leased copies of one page, and keeps their siblings. Returns the start of the next page, if any.
async fn clean_page(
    gateway: &Gateway,
    name: &str,
    start: &Bytes,
) -> Result<Option<Bytes>, GatewayError> {
    let (catalog, deadline) = (gateway.node().catalog(), Instant::now() + STEP_TIMEOUT);
    let Some(keyspace) = catalog.keyspace(name).filter(|it| supports_leases(&it.options)) else {
        return Ok(None);
    };
    let (states, resume) = scan_states(gateway, keyspace, start, &Bytes::new(), deadline).await?;
    // The page may contain the copies of a new link, which removes the old ones itself.
    let latest = gateway.node().confirmed_catalog(deadline).await;
    let latest = latest.ok_or(GatewayError::CatalogUnknown)?;
    if latest.keyspace(name).is_none_or(|it| it.link.is_some()) {
        return Ok(None);
    }
    let mut changes = Vec::new();
    for (key, state) in states {
        let dots = state.live().map(|(dot, _)| *dot);
        let copies: Dots = dots.filter(|dot| dot.actor.writes_leased_copies()).collect();
        changes.extend((!copies.is_empty()).then(|| v1::LinkChange {
            position: position_of(&key),
            replaces: copies.to_bytes(),
            ..v1::LinkChange::default()
        }));
    }
    apply_changes(gateway, keyspace, changes, deadline).await?;
    Ok(Some(resume).filter(|resume| !resume.is_empty()))
}
