//! Starts a node's gateway and the background tasks that run for its lifetime.

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;

use crate::background::{
    clock_check, eviction, foreign_leases, idle_ranges, indexes, transactions,
};
use crate::gateway::{Gateway, GatewayOptions};
use crate::server::peer::{self, PeerHandlers};

impl Gateway {
    /// Creates a node's gateway, which also serves requests that other gateways forward. Requires a tokio
    /// runtime.
    pub fn new(
        node: RaftNode,
        eventual: EventualNode,
        options: GatewayOptions,
        handlers: PeerHandlers,
    ) -> Gateway {
        let gateway = Gateway::without_tasks(node, eventual, options);
        let handler = Arc::new(peer::Handler::new(&gateway, handlers));
        gateway.node().set_forward_handler(handler);
        tokio::spawn(clock_check::run(gateway.downgrade()));
        tokio::spawn(foreign_leases::run(gateway.downgrade()));
        tokio::spawn(transactions::run(gateway.downgrade()));
        tokio::spawn(idle_ranges::run(gateway.downgrade()));
        tokio::spawn(indexes::run(gateway.downgrade()));
        tokio::spawn(eviction::run(gateway.downgrade()));
        gateway
    }
}
