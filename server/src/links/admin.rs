//! Operator commands for links: create, alter, list with progress, and drop or promote.

use std::time::Duration;

use prost::Message;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::links::{check_can_link, with_copy_promoted, with_link, with_link_endpoints};
use quorate_cluster::replication::with_growing_keyspace;
use quorate_gateway::Gateway;
use quorate_gateway::catalog_changes::{catalog_error, default_options};
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::request::key::check_catalog_loaded;
use quorate_gateway::request::secret_marks::{check_secrets, is_mark, marks};
use quorate_proto::options::from_wire;
use quorate_proto::v1::link::Kind;
use quorate_proto::v1::{self, link_step_request::Step};
use quorate_types::{Api, KeyspaceOptions, Mode, chain};
use tokio::time::Instant;

use super::LinkError;
use super::leased_copies::with_link_dropped;
use super::recoveries::INCARNATION_CHANGED;
use super::relink::choose_winner;
use super::side::{Side, credentials_dir};
use super::state::LinkState;
use super::steps::ANY_INCARNATION;

/// The part of a request's timeout that is reserved for this cluster, in case the other one does not respond.
const LOCAL_TIME_RESERVE: Duration = Duration::from_millis(500);
/// The pause before retrying an update of a link's state that conflicted with its worker.
const END_RETRY_PAUSE: Duration = Duration::from_millis(10);
/// How long a promotion waits for a response of the source.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The part of a promotion's timeout that is not spent on waiting for the source's last writes.
const PROMOTION_RESERVE: Duration = Duration::from_millis(1_500);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Creates a link, and also its keyspace if this cluster does not have it yet.
///
/// # Errors
///
/// `FIELD_INVALID`, with the other cluster's error or the reason why the keyspaces are incompatible.
pub(crate) async fn create_link(
    gateway: &Gateway,
    request: v1::CreateLinkRequest,
    deadline: Instant,
) -> Result<v1::CreateLinkResponse, GatewayError> {
    let (catalog, name) = (gateway.node().catalog(), request.keyspace.as_str());
    check_catalog_loaded(&catalog)?;
    check_can_link(catalog.wire(), &request.name, name).map_err(catalog_error)?;
    let mut link = v1::Link {
        name: request.name.clone(),
        keyspace: name.to_owned(),
        endpoints: request.endpoints.clone(),
        id: gateway.node().random().max(1),
        ..v1::Link::default()
    };
    let described = async { Side::remote(gateway, &link)?.describe().await };
    let described = await_remote_cluster(gateway, &link, described, deadline).await?;
    let remote_options = v1::KeyspaceOptions::decode(described.options.clone()).ok();
    let remote_options =
        remote_options.and_then(|options| from_wire(&options, KeyspaceOptions::default()).ok());
    let remote_options = remote_options.ok_or_else(|| {
        GatewayError::field(
            "endpoints",
            "the other cluster's keyspace has options that this cluster does not support",
        )
    })?;
    link.incarnation = described.incarnation;
    link.set_kind(if remote_options.mode == Mode::Strong { Kind::Copy } else { Kind::BothWays });
    if is_own_keyspace(&catalog, &link, &described) {
        return Err(GatewayError::field("keyspace", "the endpoints belong to this cluster"));
    }
    let problem = incompatibility(&catalog, &link, &remote_options, request.overwrite);
    if let Some(problem) = problem {
        return Err(GatewayError::field("keyspace", problem));
    }
    if !request.without_access_control {
        check_access_control(&catalog, &link, &described)?;
    }
    if link.kind() == Kind::BothWays && catalog.keyspace(name).is_some() {
        let has_counters = remote_options.conflict.has_counters();
        choose_winner(gateway, &mut link, &request, has_counters, deadline).await?;
    } else if link.kind() == Kind::Copy && request.winner() != v1::LinkWinner::Unspecified {
        let problem = "a read-only copy always follows its source; --overwrite turns an existing keyspace into one";
        return Err(GatewayError::field("winner", problem));
    } else if request.winner() == v1::LinkWinner::Local {
        let problem = format!("`{name}` does not exist in this cluster, so it cannot win");
        return Err(GatewayError::field("winner", problem));
    }
    let options = local_options(&catalog, remote_options);
    // A copy and its link are created in one catalog change, so that the copy cannot accept a write in
    // between.
    let mut needs_create = catalog.keyspace(name).is_none();
    if link.kind() == Kind::BothWays {
        if std::mem::take(&mut needs_create) {
            gateway
                .boxed()
                .change_catalog(deadline, name, &|base| {
                    check_secrets(with_growing_keyspace(base, name, &options)?, name)
                })
                .await?;
        }
        let incarnation = Side::local(gateway, &link).incarnation;
        call_remote_cluster(
            gateway,
            &link,
            Step::Join(v1::Link { incarnation, ..link.clone() }),
            deadline,
        )
        .await?;
    }
    gateway
        .boxed()
        .change_catalog(deadline, name, &|base| {
            if !needs_create {
                return with_link(base, &link);
            }
            let mut next = with_link(&with_growing_keyspace(base, name, &options)?, &link)?;
            next.epoch = base.epoch + 1;
            check_secrets(next, name)
        })
        .await?;
    Ok(v1::CreateLinkResponse { link: Some(link) })
}

/// Refuses a link that carries the data of a cluster with access control to one without.
fn check_access_control(
    catalog: &CatalogView,
    link: &v1::Link,
    remote: &v1::LinkStepResponse,
) -> Result<(), GatewayError> {
    let (protected, open) = match (catalog.access().is_enabled(), remote.has_access_control) {
        (false, Some(true)) => ("the other", "this one"),
        (true, Some(false)) if link.kind() == Kind::BothWays => ("this", "the other one"),
        _ => return Ok(()),
    };
    let problem = format!(
        "{protected} cluster has access control, but {open} does not, so all its clients could read `{}`; enable \
         access control in both, or use --without-access-control",
        link.keyspace
    );
    Err(GatewayError::field("endpoints", problem))
}

/// Gives a link new endpoints, once they have proved to serve its keyspace.
///
/// # Errors
///
/// `FIELD_INVALID` if this cluster does not run the link, or the endpoints do not serve its keyspace.
pub(crate) async fn alter_link(
    gateway: &Gateway,
    request: &v1::AlterLinkRequest,
    deadline: Instant,
) -> Result<v1::AlterLinkResponse, GatewayError> {
    let catalog = gateway.node().catalog();
    let link = v1::Link {
        endpoints: request.endpoints.clone(),
        ..find_link(&catalog, &request.name)?.clone()
    };
    if link.kind() == Kind::Joined {
        let problem =
            format!("the other cluster runs link `{}`; change its endpoints there", link.name);
        return Err(GatewayError::field("name", problem));
    }
    let any = v1::Link { incarnation: ANY_INCARNATION, ..link.clone() };
    let described = async { Side::remote(gateway, &any)?.describe().await };
    let described = await_remote_cluster(gateway, &link, described, deadline).await?;
    if described.incarnation != link.incarnation || is_own_keyspace(&catalog, &link, &described) {
        let problem = format!(
            "`{}` at these endpoints is not the linked keyspace: they belong to another cluster, or the keyspace \
             {INCARNATION_CHANGED}",
            link.keyspace
        );
        return Err(GatewayError::field("endpoints", problem));
    }
    let change = |base: &_| with_link_endpoints(base, &link);
    gateway.boxed().change_catalog(deadline, &link.keyspace, &change).await?;
    Ok(v1::AlterLinkResponse { link: Some(link) })
}

fn find_link<'a>(catalog: &'a CatalogView, name: &str) -> Result<&'a v1::Link, GatewayError> {
    catalog.links().find(|link| link.name == name).ok_or_else(|| {
        let problem = format!("link `{name}` not found; list links with `quorate link list`");
        GatewayError::field("name", problem)
    })
}

async fn call_remote_cluster(
    gateway: &Gateway,
    link: &v1::Link,
    step: Step,
    deadline: Instant,
) -> Result<v1::LinkStepResponse, GatewayError> {
    let call = async { Side::remote(gateway, link)?.step(step).await };
    await_remote_cluster(gateway, link, call, deadline).await
}

/// Waits for calls to the other cluster, and converts their failure to advice for the operator.
pub(super) async fn await_remote_cluster<T>(
    gateway: &Gateway,
    link: &v1::Link,
    calls: impl Future<Output = Result<T, LinkError>>,
    deadline: Instant,
) -> Result<T, GatewayError> {
    let result = tokio::time::timeout_at(deadline - LOCAL_TIME_RESERVE, calls).await;
    let problem = match result {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error @ LinkError::Outdated(_))) => {
            return Err(GatewayError::field("endpoints", error.to_string()));
        }
        Ok(Err(error)) => chain(&error),
        Err(_) => format!(
            "node {} got no response from the other cluster at {}",
            gateway.node_id(),
            link.endpoints.join(",")
        ),
    };
    let dir = credentials_dir(gateway, link);
    let problem = if dir.exists() {
        problem
    } else {
        format!(
            "{problem}; if that cluster uses TLS, put its `ca.crt` and a certificate or `token` in \
                 `links/{}` in the data directory of each node of this cluster",
            link.name
        )
    };
    Err(GatewayError::field("endpoints", problem))
}

/// Lists all links, with the progress of those that this cluster runs.
///
/// # Errors
///
/// See [`GatewayError`].
pub(crate) async fn list_links(
    gateway: &Gateway,
    deadline: Instant,
) -> Result<v1::ListLinksResponse, GatewayError> {
    let catalog = gateway.node().catalog();
    check_catalog_loaded(&catalog)?;
    let mut links = Vec::new();
    for link in Vec::from_iter(catalog.links()) {
        let state = match link.kind() {
            Kind::Joined => None,
            Kind::BothWays | Kind::Copy | Kind::Unspecified => {
                Some(LinkState::open(gateway, link, deadline).await?)
            }
        };
        links.push(status(link, state));
    }
    Ok(v1::ListLinksResponse { links })
}

/// Drops a link. Once this returns, the link makes no more writes to a copy.
///
/// # Errors
///
/// `FIELD_INVALID` if the link does not exist or cannot be ended in the requested way.
pub(crate) async fn drop_link(
    gateway: &Gateway,
    request: &v1::DropLinkRequest,
    deadline: Instant,
) -> Result<v1::DropLinkResponse, GatewayError> {
    let (catalog, name) = (gateway.node().catalog(), &request.name);
    let refused = |problem: String| Err(GatewayError::field("name", problem));
    let link = find_link(&catalog, name)?;
    let keyspace = &link.keyspace;
    let state = match (link.kind() == Kind::Copy, request.promote) {
        (true, true) => Some(end_copy(gateway, link, request.force, deadline).await?),
        (false, false) => None,
        (true, false) => {
            return refused(format!(
                "`{keyspace}` is a read-only copy; run `quorate link promote {name}` to make it \
                     writable, or `quorate keyspace drop {keyspace}` to drop it and its link"
            ));
        }
        (false, true) => {
            return refused(format!(
                "`{keyspace}` is already writable in both clusters; run `quorate link drop {name}` to \
                     remove the link"
            ));
        }
    };
    let remove = if request.promote { with_copy_promoted } else { with_link_dropped };
    let changed =
        gateway.boxed().change_catalog(deadline, keyspace, &|base| Ok(remove(base, link))).await?;
    if request.promote {
        // A node that still sees a copy would refuse writes, or skip the keyspace's rules for forwarded ones.
        gateway.node().await_catalog_everywhere(changed.epoch(), deadline).await;
    }
    let leave_error = match link.kind() {
        Kind::BothWays => {
            call_remote_cluster(gateway, link, Step::Leave(true), deadline).await.err()
        }
        Kind::Copy | Kind::Joined | Kind::Unspecified => None,
    };
    Ok(v1::DropLinkResponse {
        status: Some(status(link, state)),
        left_there: leave_error.map(|error| error.to_string()).unwrap_or_default(),
    })
}

/// Waits until a copy has all writes that its source has acknowledged. `None`: the link or the source is down.
async fn await_catch_up(gateway: &Gateway, link: &v1::Link, deadline: Instant) -> Option<()> {
    let mut source_time = None;
    loop {
        let progress = LinkState::open(gateway, link, deadline).await.ok()?.progress;
        if progress.is_ended || !progress.problem.is_empty() {
            return None;
        }
        if source_time.is_none() {
            let source = Side::remote(gateway, link).ok()?;
            let described = tokio::time::timeout(SOURCE_TIMEOUT, source.describe()).await;
            source_time = Some(described.ok()?.ok()?.now);
        }
        if Some(progress.complete) >= source_time {
            return Some(());
        }
        tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Permanently stops the worker of a copy's link, by marking the link's state as ended.
async fn end_copy(
    gateway: &Gateway,
    link: &v1::Link,
    force: bool,
    deadline: Instant,
) -> Result<LinkState, GatewayError> {
    if !force {
        // A planned failover loses nothing. Any other goes ahead with what has arrived.
        let caught_up = await_catch_up(gateway, link, deadline);
        let _ = tokio::time::timeout_at(deadline - PROMOTION_RESERVE, caught_up).await;
    }
    loop {
        let mut state = LinkState::open(gateway, link, deadline).await?;
        let has_lost_writes = state.has_missed_recovery();
        let progress = &mut state.progress;
        if !force
            && !progress.is_ended
            && (progress.complete == 0
                || progress.complete < progress.whole_from
                || has_lost_writes)
        {
            let problem = format!(
                "`{}` is still being copied or repaired and is not a consistent snapshot; wait, or use \
                     --force to promote it as it is",
                link.keyspace
            );
            return Err(GatewayError::field("name", problem));
        }
        progress.is_ended = true;
        if state.save().await.is_ok() {
            state.await_last_transaction().await;
            return Ok(state);
        }
        tokio::time::sleep(END_RETRY_PAUSE).await;
    }
}

fn status(link: &v1::Link, state: Option<LinkState>) -> v1::LinkStatus {
    v1::LinkStatus {
        link: Some(link.clone()),
        lag_ms: state.as_ref().and_then(LinkState::lag).map(|lag| lag.as_millis() as u64),
        progress: state.map(|state| state.progress),
    }
}

/// Returns the options of a keyspace created for a link. A copy must accept every write that its source
/// accepted.
fn local_options(catalog: &CatalogView, remote_options: KeyspaceOptions) -> KeyspaceOptions {
    let base = default_options(catalog, None);
    if remote_options.mode != Mode::Strong {
        return KeyspaceOptions { replication: base.replication, ..remote_options };
    }
    KeyspaceOptions {
        mode: remote_options.mode,
        conflict: remote_options.conflict,
        partitioning: remote_options.partitioning,
        history: remote_options.history,
        key_max_bytes: remote_options.key_max_bytes,
        value_max_bytes: remote_options.value_max_bytes,
        schemas: remote_options.schemas.into_iter().filter(|(name, _)| is_mark(name)).collect(),
        ..base
    }
}

/// Whether the other keyspace is the one in this cluster. Keyspaces that the first release created can have the
/// same incarnation in different clusters.
fn is_own_keyspace(catalog: &CatalogView, link: &v1::Link, remote: &v1::LinkStepResponse) -> bool {
    remote.cluster_id == catalog.cluster_id()
        && catalog.keyspace(&link.keyspace).is_some_and(|it| it.incarnation == remote.incarnation)
}

/// Returns the reason why the two clusters' keyspaces cannot be linked, if there is one.
fn incompatibility(
    catalog: &CatalogView,
    link: &v1::Link,
    remote_options: &KeyspaceOptions,
    overwrite: bool,
) -> Option<String> {
    let (name, is_copy) = (&link.keyspace, link.kind() == Kind::Copy);
    if is_copy && remote_options.history.is_zero() {
        return Some(format!(
            "the source keyspace must keep history; run `quorate keyspace alter {name} --history 5m` in the \
             other cluster"
        ));
    }
    let keyspace = catalog.keyspace(name)?;
    let local = &keyspace.options;
    let shape = |options: &KeyspaceOptions| {
        format!(
            "mode {}, conflict {}, partitioning {}",
            options.mode, options.conflict, options.partitioning
        )
    };
    // A copy stores values as its source does, so a mark of its own would encrypt nothing.
    let own_mark = marks(local).find(|mark| marks(remote_options).all(|other| other != *mark));
    if local.api != Api::Quorate || shape(local) != shape(remote_options) {
        Some(format!(
            "`{name}` has {} in this cluster, but {} in the other; drop it in one cluster and create the \
             link from there",
            shape(local),
            shape(remote_options)
        ))
    } else if is_copy && !overwrite {
        Some(format!(
            "`{name}` already exists; --overwrite turns it into a copy and deletes the keys that the other \
             cluster lacks"
        ))
    } else if is_copy && local.history.is_zero() {
        Some(format!("a copy must keep history; run `quorate keyspace alter {name} --history 5m`"))
    } else {
        let mark = own_mark.filter(|_| is_copy)?;
        Some(format!(
            "`{mark}` is marked secret in this cluster, but not in the source, so the copy would store its \
             values unencrypted; run `quorate config secret mark {mark} --keyspace {name}` in the other \
             cluster, or `quorate config secret unmark {mark} --keyspace {name}` in this one"
        ))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_cluster::catalog::first_catalog;
    use quorate_cluster::replica_ids::set_cluster_id_if_missing;
    use quorate_proto::internal::CatalogNode;

    use super::*;
    use crate::links::origins::Labels;

    #[test]
    fn cluster_ids_tell_apart_keyspaces_of_the_first_release() {
        let node = CatalogNode { id: 1, weight: 1, ..CatalogNode::default() };
        let mut upgraded = first_catalog("c", vec![node], &[]).unwrap();
        set_cluster_id_if_missing(&mut upgraded, 7);
        let catalog = CatalogView::new(upgraded).unwrap();
        let link = v1::Link { keyspace: "default".to_owned(), ..v1::Link::default() };
        let described = |cluster_id| v1::LinkStepResponse {
            incarnation: catalog.keyspace("default").unwrap().incarnation,
            cluster_id,
            ..v1::LinkStepResponse::default()
        };
        let is_own = |id| is_own_keyspace(&catalog, &link, &described(id));
        assert_eq!([8, 7].map(is_own), [false, true]);
        let labels = Labels::new(&[described(7), described(8)]);
        assert_ne!(labels.current[0], labels.current[1]);
    }
}
