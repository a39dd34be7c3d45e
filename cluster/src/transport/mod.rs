//! Communication between nodes: the transport interface, and request-response calls on top of it.
//!
//! A transport carries envelopes and knows nothing of Raft. It never blocks: a slow or dead peer
//! affects only its own queue, and the sender gets an error immediately.

mod budget;
mod calls;
mod delivery;
mod grpc;
mod lane;
mod requests;
mod simulated;
mod simulated_strangers;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::sync::{Arc, Weak};

use quorate_proto::internal::Envelope;
use quorate_types::NodeId;
use quorate_types::limits::MESSAGE_MAX_BYTES;

pub use budget::{ByteBudget, PEER_BUDGET_BYTES_DEFAULT, Reservation};
pub use calls::{CallError, Calls};
pub use grpc::{GrpcTransport, PeerService, TransportOptions};
pub use requests::{NODE, PeerRequest};
pub use simulated::{DeliveryEvent, FaultRates, Link, MessageFilter, SimulatedNetwork};
pub use simulated_strangers::StrangerLink;

/// Space reserved in a message for the overhead around an envelope and around an entry in it.
const OVERHEAD_BYTES: usize = 64 << 10;

/// Maximum size of a request or response between nodes, which nodes of every version accept. A
/// larger one fails individually, reporting its size, and never reaches the shared connection.
pub const ENVELOPE_MAX_BYTES: usize = MESSAGE_MAX_BYTES - OVERHEAD_BYTES;

/// Maximum size of a proposed log entry, in bytes. Every node accepts an append with one such
/// entry.
pub const ENTRY_MAX_BYTES: usize = ENVELOPE_MAX_BYTES;

/// Maximum size of a message that a node sends or accepts: an append with the largest entry in any
/// log. Entries above [`ENTRY_MAX_BYTES`] are not proposed, but logs that predate that limit may
/// contain them, and they must reach all replicas.
pub const PEER_MESSAGE_MAX_BYTES: usize = 40 << 20;

/// Which of the connections of a pair of nodes a message takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Small, latency-sensitive messages: appends and reads.
    Consensus,
    /// Large messages that can wait: snapshots, and large client requests and responses.
    Bulk,
    /// Messages that must never wait behind data: heartbeats and votes.
    Control,
}

/// Client requests and responses of at least this size use the bulk connection, so that they do not
/// delay appends. On a slow link, a burst of them takes seconds.
const BULK_BYTES_MIN: usize = 8 << 10;

impl Class {
    /// All classes, in the order of their discriminants.
    pub const ALL: [Class; 3] = [Class::Consensus, Class::Bulk, Class::Control];

    /// The class of a forwarded client request or response.
    pub fn by_size(message: &impl prost::Message) -> Class {
        if message.encoded_len() < BULK_BYTES_MIN { Class::Consensus } else { Class::Bulk }
    }
}

/// Why a message was not handed to the network. It has not been sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// No address of that node is known.
    #[error("unknown node")]
    Unknown,
    /// There is no connection at the moment.
    #[error("the node is not connected")]
    NotConnected,
    /// The peer does not keep up: its queue is full.
    #[error("the send queue for the node is full")]
    Full,
}

/// Why a node closes the connection of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The two belong to different clusters.
    #[error("it belongs to another cluster with the same name")]
    OtherCluster,
    /// The process uses the ID of a member that still responds.
    #[error("another process has the same node ID, and still responds")]
    DuplicateId,
}

/// The interface to the network between nodes. Envelopes to one peer in one class arrive in order
/// or not at all. After a loss, all later envelopes are lost until the next connection.
/// A response may wait briefly for that connection.
pub trait PeerTransport: Send + Sync + Debug {
    /// Sets the handler for received messages and starts the transport.
    fn start(&self, handler: Weak<dyn PeerHandler>);
    /// Sets or updates a peer's address, as `HOST:PORT`.
    fn set_peer(&self, id: NodeId, address: &str);
    /// Sets an address to try whenever a peer cannot be reached at the one of a later
    /// [`PeerTransport::set_peer`].
    fn set_fallback(&self, id: NodeId, address: &str);

    /// Queues a message. Never blocks.
    fn send(&self, to: NodeId, class: Class, envelope: Envelope) -> Result<(), SendError>;
    /// Whether there is a connection now.
    fn connected(&self, to: NodeId) -> bool;
}

/// Handles messages from peers. Its methods must not block.
pub trait PeerHandler: Send + Sync {
    /// Identifies this process among all that use its node's ID. Its heartbeats carry the same number.
    fn incarnation(&self) -> u64;
    /// Receives messages from one process, in order. Its `incarnation` is 0 if it has sent no greeting.
    ///
    /// # Errors
    /// The transport must close the connection, and give the sender the reason.
    fn receive(
        &self,
        from: NodeId,
        incarnation: u64,
        envelopes: Vec<Envelope>,
    ) -> Result<(), Rejection>;
    /// Called when the process at a peer's address has rejected this one.
    fn rejected(&self, by: NodeId, rejection: Rejection);
    /// The first message to send on each new connection to a peer.
    fn greet(&self, peer: NodeId) -> Option<Envelope> {
        let _ = peer;
        None
    }
    /// Called when the connections to a peer break. Unanswered messages may have been lost.
    fn lost(&self, peer: NodeId);
}

/// A shared transport.
pub type SharedTransport = Arc<dyn PeerTransport>;
