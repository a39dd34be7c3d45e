//! Starts the gateway of a node, and what works beside it for as long as it is there.

use std::sync::Arc;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;

use crate::background::{clock_check, eviction, foreign_leases, indexes, transactions};
use crate::gateway::{Gateway, GatewayOptions};
use crate::links;
use crate::server::peer;

impl Gateway {
    /// The gateway of a node. It also serves what other nodes' gateways send on. Needs a runtime.
    pub fn new(node: RaftNode, eventual: EventualNode, options: GatewayOptions) -> Gateway {
        let gateway = Gateway::alone(node, eventual, options);
        let handler = Arc::new(peer::Handler::new(&gateway));
        gateway.node().set_forward_handler(handler);
        tokio::spawn(clock_check::watch(gateway.downgrade()));
        tokio::spawn(foreign_leases::watch(gateway.downgrade()));
        tokio::spawn(transactions::watch(gateway.downgrade()));
        tokio::spawn(indexes::watch(gateway.downgrade()));
        tokio::spawn(eviction::watch(gateway.downgrade()));
        tokio::spawn(links::watch(gateway.downgrade()));
        gateway
    }
}
