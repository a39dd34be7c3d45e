//! Messages between the nodes, over Quorate's gRPC peer transport. Rolling upgrades require that protocol.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::transport::{
    Class, GrpcTransport, PeerHandler, PeerService, PeerTransport, TransportOptions,
};
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::{AppendRequest, Entry, Envelope};
use quorate_types::NodeId;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::replica::Event;

const CONNECT_PAUSE: Duration = Duration::from_millis(10);

/// A message between the leader and a follower. It travels in the three fields of an [`Entry`].
pub struct Message {
    /// From a follower: the batches that it has synced. From the leader: the follower's committed puts.
    pub completed: usize,
    /// From a follower: the number of puts that it forwards in `payload`.
    pub forwarded: usize,
    /// Forwarded puts, or a batch for the follower's log.
    pub payload: Bytes,
}

/// Passes received messages to the replica.
struct Inbox(UnboundedSender<Event>);

impl PeerHandler for Inbox {
    fn receive(&self, from: NodeId, envelopes: Vec<Envelope>) {
        let entries = envelopes.into_iter().flat_map(|it| match it.body {
            Some(Body::Append(append)) => append.entries,
            _ => Vec::new(),
        });
        for entry in entries {
            let message = Message {
                completed: entry.term as usize,
                forwarded: entry.index as usize,
                payload: entry.payload,
            };
            // The process exits if the replica has stopped.
            drop(self.0.send(Event::Received(from.0 as usize, message)));
        }
    }

    fn lost(&self, _: NodeId, _: Class) {}
}

/// The connections of one node.
pub struct Network {
    transport: Arc<GrpcTransport>,
    peers: Vec<NodeId>,
    /// The transport and the service stop when these are dropped.
    _handles: (Arc<dyn PeerHandler>, watch::Sender<bool>),
}

impl Network {
    /// Starts to connect to the other `addresses`, and returns the service that accepts their connections.
    pub fn start(
        node: usize,
        addresses: &[String],
        events: UnboundedSender<Event>,
    ) -> (Network, PeerService) {
        let options = TransportOptions {
            node: NodeId(node as u64),
            cluster: "floor".to_owned(),
            address_overrides: BTreeMap::new(),
            credentials: None,
        };
        let inbox: Arc<dyn PeerHandler> = Arc::new(Inbox(events));
        let transport = GrpcTransport::new(options.clone());
        transport.start(Arc::downgrade(&inbox));
        let nodes = (0..).map(NodeId).zip(addresses);
        let peers: Vec<_> = nodes.filter(|(id, _)| *id != options.node).collect();
        for (peer, address) in &peers {
            transport.set_peer(*peer, address);
        }
        let (stop, stopped) = watch::channel(false);
        let service = PeerService::new(options, Arc::downgrade(&inbox), stopped);
        let network = Network {
            transport,
            peers: peers.into_iter().map(|(peer, _)| peer).collect(),
            _handles: (inbox, stop),
        };
        (network, service)
    }

    /// Waits until all other nodes are connected.
    pub async fn await_peers(&self) {
        while !self.peers.iter().all(|it| self.transport.connected(*it)) {
            tokio::time::sleep(CONNECT_PAUSE).await;
        }
    }

    /// Sends a message, unless it has no content.
    pub fn send(&self, to: usize, message: Message) -> io::Result<()> {
        if message.completed == 0 && message.payload.is_empty() {
            return Ok(());
        }
        let entries = vec![Entry {
            term: message.completed as u64,
            index: message.forwarded as u64,
            payload: message.payload,
        }];
        let append = AppendRequest {
            entries,
            ..AppendRequest::default()
        };
        let envelope = Envelope {
            body: Some(Body::Append(append)),
            ..Envelope::default()
        };
        let to = NodeId(to as u64);
        let sent = self.transport.send(to, Class::Consensus, envelope);
        sent.map_err(io::Error::other)
    }
}
