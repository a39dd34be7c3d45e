//! A keyspace or a range that this node's copy of the catalog does not have: it may have been made a
//! moment ago, at another node, or this node is new. Whoever leads the catalog's range is asked before a
//! request is refused.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView};
use quorate_raft::UpdateError;
use quorate_types::{RangeId, validate_keyspace_name};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::request::errors::GatewayError;

/// How long a request waits for a newer catalog. Another node may know more, and is asked sooner.
const NEWEST_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for a range, among near nodes.
const RANGE_WAIT_MAX: Duration = Duration::from_millis(500);

impl Gateway {
    /// The newest catalog, if it can be had by the deadline.
    async fn newest_catalog(&self, deadline: Instant) -> Option<Arc<CatalogView>> {
        let newest = tokio::time::timeout_at(deadline, self.node().confirmed_catalog(deadline));
        Box::pin(newest).await.ok().flatten()
    }

    /// The newest catalog if it can be had soon, else this node's copy.
    pub(crate) async fn newest_or_own_catalog(&self, deadline: Instant) -> Arc<CatalogView> {
        let until = deadline.min(Instant::now() + self.node().time_for(NEWEST_WAIT_MAX));
        let newest = self.newest_catalog(until).await;
        newest.unwrap_or_else(|| self.node().catalog())
    }

    /// Has this node know of all ranges up to one, if the cluster has them.
    ///
    /// # Errors
    ///
    /// `RANGE_MOVED`: it may be newer than the catalog here, and no newer catalog is to be had.
    pub(crate) async fn learn_range(&self, range: RangeId) -> Result<(), GatewayError> {
        if range.0 < self.node().catalog().wire().next_range {
            return Ok(());
        }
        let deadline = Instant::now() + self.node().time_for(RANGE_WAIT_MAX);
        let newest = self.newest_catalog(deadline).await;
        newest.map(drop).ok_or(GatewayError::RangeMoved { range })
    }

    /// Waits until this node knows a keyspace, if the cluster has it. Whether it does is for the
    /// caller to see.
    pub(crate) async fn learn_keyspace(&self, name: &str) {
        let is_known = || self.node().catalog().keyspace(name).is_some();
        if is_known() || validate_keyspace_name(name).is_err() {
            return;
        }
        let arrived = Instant::now();
        let until = arrived + NEWEST_WAIT_MAX;
        let learned = async {
            let mut asked = self.newest_asked().lock().await;
            if is_known() || asked.is_some_and(|asked| asked >= arrived) {
                return;
            }
            let asks = Instant::now();
            let is_there = self.is_there(name, until).await;
            *asked = Some(asks);
            drop(asked);
            if is_there {
                let mut catalogs = self.node().watch_catalog();
                // A node that stops knows no more.
                let _ = catalogs
                    .wait_for(|catalog| catalog.keyspace(name).is_some())
                    .await;
            }
        };
        // Past it the request is refused by what is known here.
        let _ = tokio::time::timeout_at(until, learned).await;
    }

    /// Whether the newest catalog has the keyspace: a change that is refused either way is judged
    /// by that one.
    async fn is_there(&self, name: &str, deadline: Instant) -> bool {
        let judged = self.node().update_catalog(deadline, |newest| {
            let mut keyspaces = newest.keyspaces.iter();
            Err(if keyspaces.any(|keyspace| keyspace.name == name) {
                CatalogError::KeyspaceExists(name.to_owned())
            } else {
                CatalogError::KeyspaceMissing(name.to_owned())
            })
        });
        matches!(
            judged.await,
            Err(UpdateError::Refused(CatalogError::KeyspaceExists(_)))
        )
    }
}
