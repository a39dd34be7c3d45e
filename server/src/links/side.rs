//! A link worker's interface to one of the two clusters: it runs steps and watches for changes.
//!
//! Each node reads the credentials for the other cluster from `links/NAME` in its data directory: `ca.crt`
//! with a user's certificate and key for TLS, and `token` with an access token.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use futures::stream::{self, BoxStream, StreamExt};
use quorate_client::{Client, ClientOptions, TlsOptions, WatchBatch, WatchKind, WatchOptions};
use quorate_cluster::version::{ClusterVersion, OLDEST_VERSION};
use quorate_gateway::Gateway;
use quorate_proto::v1::{self, link_step_request::Step};
use quorate_types::{Revision, boxed_future};
use tokio::time::Instant;

use super::secrets::set_local_mark;
use super::{LinkError, STEP_TIMEOUT};
use crate::links::steps::{ANY_INCARNATION, link_step};

/// The interval between a watch's progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time that a watch tries to reach another node before the link restarts.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// One of a link's two clusters.
pub(super) struct Side {
    pub(super) gateway: Gateway,
    /// The client for the other cluster. `None` for this cluster.
    client: Option<Client>,
    pub(super) keyspace: String,
    pub(super) incarnation: u64,
    link: u64,
    /// Whether the link keeps a read-only copy.
    pub(super) is_copy: bool,
}

/// This cluster at index 0, and the other at index 1.
pub(super) type Sides = [Side; 2];

/// A key that has changed.
pub(super) struct KeyChange {
    pub(super) key: Bytes,
    /// The revision of the change. It and the new `value` are used only for strong keyspaces.
    pub(super) revision: u64,
    pub(super) value: Option<v1::LinkValue>,
}

/// The contents of one watch message.
#[derive(Default)]
pub(super) struct WatchUpdate {
    pub(super) changed: Vec<KeyChange>,
    /// The other cluster has reported all changes up to this revision. `None` for a message from this
    /// cluster.
    pub(super) complete: Option<u64>,
    /// Whether the watch skipped some changes.
    pub(super) has_gap: bool,
}

pub(super) type Changes = BoxStream<'static, Result<WatchUpdate, LinkError>>;

/// Returns the directory that holds this node's credentials for the other cluster.
pub(super) fn credentials_dir(gateway: &Gateway, link: &v1::Link) -> PathBuf {
    gateway.node().dir().join("links").join(&link.name)
}

impl Side {
    pub(super) fn local(gateway: &Gateway, link: &v1::Link) -> Side {
        let catalog = gateway.node().catalog();
        Side {
            gateway: gateway.clone(),
            client: None,
            keyspace: link.keyspace.clone(),
            incarnation: catalog.keyspace(&link.keyspace).map_or(0, |value| value.incarnation),
            link: link.id,
            is_copy: link.kind() == v1::link::Kind::Copy,
        }
    }

    /// Creates the side for the other cluster. It connects on first use, starting with a random endpoint.
    pub(super) fn remote(gateway: &Gateway, link: &v1::Link) -> Result<Side, LinkError> {
        let mut endpoints = link.endpoints.clone();
        let first = gateway.node().random() as usize % endpoints.len().max(1);
        endpoints.rotate_left(first);
        let options = ClientOptions {
            endpoints,
            keyspace: link.keyspace.clone(),
            timeout: STEP_TIMEOUT,
            ..ClientOptions::default()
        };
        let dir = credentials_dir(gateway, link);
        let client = if dir.join("ca.crt").exists() {
            Client::connect_with_tls(options, TlsOptions::new(&dir))?
        } else {
            Client::connect(options)?
        };
        let path = dir.join("token");
        let read_error =
            |why: &dyn std::fmt::Display| LinkError::Other(format!("{}: {why}", path.display()));
        let client = match std::fs::read(&path) {
            Ok(token) => {
                let token =
                    quorate_documents::into_text(token).map_err(|error| read_error(&error))?;
                client.with_access_token(token.trim())?
            }
            Err(error) if error.kind() == ErrorKind::NotFound => client,
            Err(error) => return Err(read_error(&error)),
        };
        Ok(Side {
            client: Some(client),
            incarnation: link.incarnation,
            ..Side::local(gateway, link)
        })
    }

    /// Runs a step, which fails if the keyspace is no longer the one that was linked.
    pub(super) async fn step(&self, step: Step) -> Result<v1::LinkStepResponse, LinkError> {
        self.send(step, self.incarnation).await
    }

    /// Describes the cluster and its keyspace.
    ///
    /// # Errors
    ///
    /// [`LinkError::Outdated`], [`LinkError::HistoryEnded`], or the failure of the step.
    pub(super) async fn describe(&self) -> Result<v1::LinkStepResponse, LinkError> {
        let described = self.send(Step::Describe(true), ANY_INCARNATION).await?;
        let version = ClusterVersion(described.cluster_version);
        if version < OLDEST_VERSION {
            return Err(LinkError::Outdated(version));
        }
        if ![ANY_INCARNATION, described.incarnation].contains(&self.incarnation) {
            let is_remote = self.client.is_some();
            let subject = if is_remote { "the other cluster's keyspace" } else { "the keyspace" };
            return Err(LinkError::HistoryEnded(subject));
        }
        Ok(described)
    }

    /// Marks a prefix secret, or removes its mark.
    pub(super) async fn set_mark(&self, prefix: &str, is_marked: bool) -> Result<(), LinkError> {
        match &self.client {
            Some(client) => {
                let admin = client.admin().wait_for_all_nodes(false);
                Ok(admin.set_secret(&self.keyspace, prefix, is_marked).await?)
            }
            None => Ok(set_local_mark(&self.gateway, &self.keyspace, prefix, is_marked).await?),
        }
    }

    #[boxed_future]
    async fn send(&self, step: Step, incarnation: u64) -> Result<v1::LinkStepResponse, LinkError> {
        let request = v1::LinkStepRequest {
            keyspace: self.keyspace.clone(),
            incarnation,
            link: self.link,
            step: Some(step),
        };
        match &self.client {
            Some(client) => Ok(client.admin().link_step(request).await?),
            None => Ok(link_step(&self.gateway, request, Instant::now() + STEP_TIMEOUT).await?),
        }
    }

    /// Watches for changes from a revision, or from now. With `tentative`, changes are reported as soon as
    /// they are visible. The watch of this cluster ignores both arguments: it is always tentative and starts
    /// now.
    pub(super) async fn changes(
        &self,
        from: Option<Revision>,
        tentative: bool,
    ) -> Result<Changes, LinkError> {
        let Some(client) = &self.client else {
            return self.local_changes();
        };
        let options = WatchOptions {
            from,
            tentative,
            progress_interval: Some(PROGRESS_INTERVAL),
            patience: Some(WATCH_TIMEOUT),
            ..WatchOptions::default()
        };
        let watch = client.watch_stored(options).await?;
        let messages = stream::unfold(watch, |mut watch| async move {
            let batch = watch.next_batch().await;
            Some((batch.map(to_update).map_err(LinkError::from), watch))
        });
        Ok(messages.boxed())
    }

    fn local_changes(&self) -> Result<Changes, LinkError> {
        let request = v1::WatchRequest {
            keyspace: self.keyspace.clone(),
            tentative: true,
            ..v1::WatchRequest::default()
        };
        let messages =
            self.gateway.watches().watch(request, self.gateway.watches().limits().open(None)?)?;
        let to_update = |message: v1::WatchResponse| {
            let entries = message.events.into_iter().filter_map(|event| event.entry);
            let changed =
                entries.map(|entry| KeyChange { key: entry.key, revision: 0, value: None });
            WatchUpdate {
                changed: changed.collect(),
                complete: None,
                has_gap: message.tentative_skipped > 0,
            }
        };
        let ended = |why: &str| LinkError::Other(format!("the local watch ended {why}"));
        let messages = messages
            .map(move |message| message.map(to_update).map_err(|status| ended(status.message())));
        Ok(messages.chain(stream::iter([Err(ended(""))])).boxed())
    }
}

/// The responses of both clusters to a `describe` step.
pub(super) type Descriptions = [v1::LinkStepResponse; 2];

/// Describes both clusters. Fails as [`Side::describe`] does.
pub(super) async fn describe([local, remote]: &Sides) -> Result<Descriptions, LinkError> {
    Ok(try_join(local.describe(), remote.describe()).await?.into())
}

fn to_update(batch: WatchBatch) -> WatchUpdate {
    let changed = batch.events.into_iter().map(|event| KeyChange {
        key: event.entry.key,
        revision: event.entry.revision.0,
        value: (event.kind == WatchKind::Put).then(|| v1::LinkValue {
            payload: event.entry.value,
            timestamp: event.entry.revision.0,
            expiry: event.entry.expires_at.map_or(0, |at| at.0),
            dot: None,
        }),
    });
    WatchUpdate {
        changed: changed.collect(),
        complete: Some(batch.complete.0),
        has_gap: batch.skipped > 0,
    }
}

/// Returns the next message, or `None` if none arrives in time.
pub(super) async fn next_update(
    changes: &mut Changes,
    timeout: Duration,
) -> Result<Option<WatchUpdate>, LinkError> {
    let next = tokio::time::timeout(timeout, changes.next()).await;
    next.ok().flatten().transpose()
}
