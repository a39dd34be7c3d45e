//! Refreshes the catalog when a request needs a keyspace, range or index that the local copy lacks. It
//! may have just been created through another node, or this node may be new. The gateway asks the leader of the
//! meta range before it rejects the request.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_proto::v1::pipeline_request::Request;
use quorate_raft::UpdateError;
use quorate_types::{RangeId, boxed_future, validate_keyspace_name};
use tokio::time::Instant;

use crate::request::errors::GatewayError;
use crate::routing::Router;

/// Maximum time that a request waits for a newer catalog. It is short, so that the client soon tries another
/// node, which may know more.
const NEWEST_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for a range, among near nodes.
const RANGE_WAIT_MAX: Duration = Duration::from_millis(500);

impl Router {
    /// The newest catalog, if it can be fetched by the deadline.
    async fn newest_catalog(&self, deadline: Instant) -> Option<Arc<CatalogView>> {
        let newest = tokio::time::timeout_at(deadline, self.node.confirmed_catalog(deadline));
        Box::pin(newest).await.ok().flatten()
    }

    /// The newest catalog if it can be fetched quickly, else the local copy.
    pub async fn newest_or_local_catalog(&self, deadline: Instant) -> Arc<CatalogView> {
        let until = deadline.min(Instant::now() + self.node.scaled_timeout(NEWEST_WAIT_MAX));
        let newest = self.newest_catalog(until).await;
        newest.unwrap_or_else(|| self.node.catalog())
    }

    /// Refreshes the catalog if `range` is newer than the local copy.
    ///
    /// # Errors
    ///
    /// `RANGE_MOVED`: the range may be newer than the local catalog, and the refresh failed.
    pub(super) async fn refresh_for_range(
        &self,
        range: RangeId,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        if range.0 < self.node.catalog().wire().next_range {
            return Ok(());
        }
        let deadline = deadline.min(Instant::now() + self.node.scaled_timeout(RANGE_WAIT_MAX));
        let newest = self.newest_catalog(deadline).await;
        newest.map(drop).ok_or(GatewayError::RangeMoved { range })
    }

    /// Refreshes the catalog, and returns whether it is newer than the epoch `known`.
    ///
    /// # Errors
    ///
    /// `NO_LEADER`: the meta range did not respond.
    #[boxed_future]
    pub(crate) async fn learn_newer_catalog(
        &self,
        known: u64,
        deadline: Instant,
    ) -> Result<bool, GatewayError> {
        let until = deadline.min(Instant::now() + self.node.scaled_timeout(NEWEST_WAIT_MAX));
        let Some(newest) = self.newest_catalog(until).await else {
            let mut missing = self.node.catalog().replicas(RangeId::META).to_vec();
            missing.retain(|node| !self.node.peer_reachable(*node));
            return Err(GatewayError::NoLeader { range: RangeId::META, missing, hint: None });
        };
        Ok(newest.epoch() > known)
    }

    /// Waits until the local catalog has a keyspace, if the cluster has it. The caller checks the result.
    #[boxed_future]
    pub async fn learn_keyspace(&self, name: &str) {
        let is_known = || self.node.catalog().keyspace(name).is_some();
        if is_known() || validate_keyspace_name(name).is_err() {
            return;
        }
        let arrived = Instant::now();
        let until = arrived + NEWEST_WAIT_MAX;
        let learned = async {
            let mut last_query = self.catalog_requested_at.lock().await;
            if is_known() || last_query.is_some_and(|last_query| last_query >= arrived) {
                return;
            }
            let query_started = Instant::now();
            let exists = self.keyspace_exists(name, until).await;
            *last_query = Some(query_started);
            drop(last_query);
            if exists {
                let mut catalogs = self.node.watch_catalog();
                // This fails only if the node is stopping.
                let _ = catalogs.wait_for(|catalog| catalog.keyspace(name).is_some()).await;
            }
        };
        // On timeout, the request is refused based on the local catalog.
        let _ = tokio::time::timeout_at(until, learned).await;
    }

    /// Whether the newest catalog has the keyspace. Updates are validated against the newest catalog, so this
    /// submits one that always fails, and inspects the error.
    async fn keyspace_exists(&self, name: &str, deadline: Instant) -> bool {
        let update = self.node.update_catalog(deadline, |newest| {
            let mut keyspaces = newest.keyspaces.iter();
            Err(if keyspaces.any(|keyspace| keyspace.name == name) {
                CatalogError::KeyspaceExists(name.to_owned())
            } else {
                CatalogError::KeyspaceMissing(name.to_owned())
            })
        });
        matches!(update.await, Err(UpdateError::Refused(CatalogError::KeyspaceExists(_))))
    }

    /// The request's keyspace, if the local catalog lacks it.
    pub(crate) fn unknown_keyspace<'a>(&self, request: &'a Request) -> Option<&'a str> {
        request.keyspace().filter(|name| self.node.catalog().keyspace(name).is_none())
    }

    /// Like `learn_keyspace`. After a timeout, the caller refuses its request based on the local catalog.
    #[boxed_future]
    pub(crate) async fn learn_keyspace_until(&self, name: &str, deadline: Instant) {
        let _ = tokio::time::timeout_at(deadline, self.learn_keyspace(name)).await;
    }
}
