//! What a client has seen and written, in the terms that the strong and the eventual path share.

pub(crate) mod key_view;
pub(crate) mod row;
pub(crate) mod row_lease;
pub(crate) mod session;
pub(crate) mod session_expiry;
pub(crate) mod typed;
pub(crate) mod value_lease;
pub(crate) mod write_context;
pub(crate) mod write_ids;

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;

use crate::request::opaque::ClusterTag;
use crate::request::request_ids::RequestIds;
use crate::routing::Router;

/// Tracks what a client has seen and written: sessions, causal contexts, fences and write IDs.
pub struct Causality {
    node: RaftNode,
    eventual_store: EventualNode,
    cluster: ClusterTag,
    request_ids: RequestIds,
    router: Arc<Router>,
}

impl Causality {
    pub(crate) fn new(
        node: RaftNode,
        eventual_store: EventualNode,
        cluster: ClusterTag,
        request_ids: RequestIds,
        router: Arc<Router>,
    ) -> Causality {
        Causality { node, eventual_store, cluster, request_ids, router }
    }

    /// The source of IDs for writes that have none.
    pub(crate) fn request_ids(&self) -> &RequestIds {
        &self.request_ids
    }
}
