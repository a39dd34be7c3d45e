//! Starts a node's gateway together with the services that are built on top of it.

use quorate_etcd::etcd_for_peer;
use quorate_eventual::EventualNode;
use quorate_gateway::{Gateway, GatewayOptions, PeerHandlers};
use quorate_raft::RaftNode;

use crate::backup::backup_locally;
use crate::links;

/// Creates a node's gateway, registers the handlers of forwarded etcd and backup calls, and starts the task
/// that runs links. Requires a tokio runtime.
pub fn start_gateway(node: RaftNode, eventual: EventualNode, options: GatewayOptions) -> Gateway {
    let handlers = PeerHandlers {
        etcd: etcd_for_peer,
        backup: |gateway, range, call| Box::pin(backup_locally(gateway, range, call)),
    };
    let gateway = Gateway::new(node, eventual, options, |gateway| handlers.bind(gateway));
    tokio::spawn(links::run(gateway.downgrade()));
    gateway
}
