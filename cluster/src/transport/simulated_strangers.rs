//! The transport of a simulated process that reaches the nodes of a cluster, but is not at an address that they dial: a
//! copy of a node, or a node of another cluster.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use quorate_proto::internal::Envelope;
use quorate_types::NodeId;
use tracing_mutex::parkinglot::Mutex;

use super::{Class, PeerHandler, PeerTransport, SendError, SimulatedNetwork};

const LATENCY: Duration = Duration::from_millis(1);

/// Sends to a simulated network under the ID of one of its nodes, and receives only rejections.
#[derive(Debug)]
pub struct StrangerLink {
    node: NodeId,
    network: SimulatedNetwork,
    handler: OnceLock<Weak<dyn PeerHandler>>,
    /// The peers that have received a greeting since they last rejected this process.
    connected: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl StrangerLink {
    /// A transport for a process that claims to be `node`.
    pub fn new(network: &SimulatedNetwork, node: NodeId) -> Arc<StrangerLink> {
        let (network, handler) = (network.clone(), OnceLock::new());
        Arc::new(StrangerLink { node, network, handler, connected: Arc::default() })
    }
}

impl PeerTransport for StrangerLink {
    fn start(&self, handler: Weak<dyn PeerHandler>) {
        // A second start keeps the first handler.
        let _ = self.handler.set(handler);
    }

    fn set_peer(&self, _: NodeId, _: &str) {}

    fn set_fallback(&self, _: NodeId, _: &str) {}

    fn send(&self, to: NodeId, _: Class, envelope: Envelope) -> Result<(), SendError> {
        let sender = self.handler.get().cloned().ok_or(SendError::NotConnected)?;
        let (from, network, connected) = (self.node, self.network.clone(), self.connected.clone());
        tokio::spawn(async move {
            tokio::time::sleep(LATENCY).await;
            let (Some(sender), Some(receiver)) = (sender.upgrade(), network.handler(to)) else {
                return;
            };
            let is_new = connected.lock().insert(to);
            let greeting = is_new.then(|| sender.greet(to)).flatten();
            let envelopes = greeting.into_iter().chain([envelope]).collect();
            if let Err(rejection) = receiver.receive(from, sender.incarnation(), envelopes) {
                connected.lock().remove(&to);
                sender.rejected(to, rejection);
            }
        });
        Ok(())
    }

    fn connected(&self, _: NodeId) -> bool {
        true
    }
}
