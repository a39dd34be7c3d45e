//! Fetches in the background what routing cannot learn from receipts. Failures are ignored: requests work
//! without routes, and a refresh is repeated later.

use std::sync::Weak;

use quorate_proto::v1;
use quorate_types::{NodeId, RangeId};
use tokio::time::timeout;
use tonic::Code;

use crate::client::Shared;
use crate::endpoints::Visited;
use crate::limits::ATTEMPT_TIMEOUT;
use crate::routing::Location;

/// Fetches the endpoints' locations and the keyspace's ranges.
pub(crate) async fn refresh_keyspace(shared: Weak<Shared>, keyspace: String) {
    refresh_locations(shared.clone()).await;
    let Some(shared) = shared.upgrade() else {
        return;
    };
    let index = shared.endpoints.pick_identified();
    let index = index.unwrap_or_else(|| shared.endpoints.pick(None, Visited::default()));
    let mut admin = shared.endpoints.get(index).admin();
    let list = admin.list_keyspaces(v1::ListKeyspacesRequest { name: keyspace });
    if let Ok(Ok(response)) = timeout(ATTEMPT_TIMEOUT, list).await {
        for keyspace in &response.into_inner().keyspaces {
            shared.routes.record_keyspace(keyspace);
        }
    }
}

/// Asks each unidentified endpoint for its node.
pub(crate) async fn refresh_locations(shared: Weak<Shared>) {
    let Some(shared) = shared.upgrade() else {
        return;
    };
    let endpoints = &shared.endpoints;
    let calls = endpoints.unidentified().into_iter().map(|index| {
        let mut admin = endpoints.get(index).admin();
        async move {
            let call = admin.status(v1::StatusRequest {});
            if let Ok(Ok(response)) = timeout(ATTEMPT_TIMEOUT, call).await {
                endpoints.set_location(index, Some(location(response.into_inner())));
            }
        }
    });
    futures::future::join_all(calls).await;
}

/// Asks endpoint `index` for the keyspace's leaders, which receipts of eventual requests do not name.
pub(crate) async fn refresh_leaders(shared: Weak<Shared>, keyspace: String, index: usize) {
    let Some(shared) = shared.upgrade() else {
        return;
    };
    let mut admin = shared.endpoints.get(index).admin();
    let call = admin
        .ranges(v1::RangesRequest { keyspace: keyspace.clone(), ..v1::RangesRequest::default() });
    let routes = &shared.routes;
    match timeout(ATTEMPT_TIMEOUT, call).await {
        Ok(Ok(response)) => {
            for range in response.into_inner().ranges {
                let leader = (range.leader != 0).then_some(NodeId(range.leader));
                routes.update(RangeId(range.id), |route| route.leader = leader);
            }
        }
        Ok(Err(status)) if status.code() == Code::PermissionDenied => {
            routes.stop_leader_refresh(&keyspace);
        }
        Ok(Err(_)) | Err(_) => {}
    }
}

fn location(status: v1::StatusResponse) -> Location {
    let mut nodes = status.nodes.into_iter();
    let own = nodes.find(|node| node.id == status.answered_by);
    let own = own.unwrap_or_default();
    Location { node: NodeId(status.answered_by), region: own.region, zone: own.zone }
}
