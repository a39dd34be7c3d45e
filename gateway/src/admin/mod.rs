//! Operator requests: keyspaces, cluster status, repair, and `explain`.

pub(crate) mod advice;
pub mod as_json;
pub(crate) mod availability;
pub(crate) mod capacity;
pub(crate) mod explain;
pub(crate) mod indexes;
pub mod keyspaces;
mod merge;
pub(crate) mod nodes_wanted;
mod recovery;
mod remedies;
pub(crate) mod repair;
pub(crate) mod split;
pub(crate) mod status;
pub(crate) mod topology;

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;

use crate::access::Authorizer;
use crate::keyring::Keyring;
use crate::lifecycle::Lifecycle;
use crate::request::schema::Schemas;
use crate::routing::Router;
use crate::state::recent_latencies::RecentLatencies;

/// Serves the requests of operators.
pub struct Admin {
    pub(crate) node: RaftNode,
    pub(crate) eventual_store: EventualNode,
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) keyring: Arc<Keyring>,
    pub(crate) latencies: Arc<RecentLatencies>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
    pub(crate) authorizer: Arc<Authorizer>,
}

quorate_types::send_and_sync!(
    Admin: node, eventual_store, schemas, keyring, latencies, lifecycle, router, authorizer,
);
