//! The metadata that accompanies a request through the gateway.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_tls::Caller;
use quorate_types::{Author, NodeId, RangeId, Timestamp};
use tokio::time::Instant;

/// A request's origin and deadline.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// When this node received it.
    pub arrived: Instant,
    /// When the client stops waiting for the response.
    pub deadline: Instant,
    /// Set if another gateway forwarded it. It is then served here or not at all, which prevents forwarding
    /// loops.
    pub forwarded: Option<Forwarded>,
    /// Whether the gateway assigned the write's request ID, for its own retries, because the client sent
    /// none.
    pub is_id_generated: bool,
    /// Whether the gateway started the session, because the client sent no token. Such a client may have written
    /// before, so its write is forwarded without a send time: with clock skew, it would keep those earlier values.
    pub is_session_generated: bool,
    /// The author, as determined by the node that the client is connected to.
    pub author: Author,
    /// Digest of the client's request (see `digest`); 0: none.
    pub digest: u32,
    /// The request is a compare-and-set that changes only the encryption of a stored value. The keyspace's size
    /// limits, schemas and default TTL do not apply. Its value is an encoded `SavedRow`, so that it can have siblings.
    pub is_rewrite: bool,
    /// The request is a keep-alive that must fail with `PERMISSION_DENIED` if `author` does not own one of its leases.
    pub is_owner_only: bool,
}

/// The origin and target of a forwarded request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forwarded {
    /// The node that the client is connected to.
    pub from: NodeId,
    /// The target range.
    pub range: RangeId,
    /// When it was sent, by the sender's clock; `None` if the sender omitted it.
    pub sent_at: Option<Timestamp>,
    /// The epoch of the sender's catalog; 0 if the sender omitted it.
    pub catalog_epoch: u64,
}

impl Context {
    /// The context of a request that came directly from a client.
    pub fn new(arrived: Instant, deadline: Instant) -> Context {
        Context {
            arrived,
            deadline,
            forwarded: None,
            is_id_generated: false,
            is_session_generated: false,
            author: Author::NONE,
            digest: 0,
            is_rewrite: false,
            is_owner_only: false,
        }
    }

    /// Shortens the deadline to `limit`, if that is earlier.
    pub fn until(self, limit: Instant) -> Context {
        Context { deadline: self.deadline.min(limit), ..self }
    }

    /// Shortens the deadline to the time budget of the request's level, if it has one.
    pub(crate) fn within(self, budget: Option<Duration>) -> Context {
        budget.map_or(self, |budget| self.until(self.arrived + budget))
    }

    /// The time until the deadline; zero once it has passed.
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Whether the deadline has passed.
    pub fn is_expired(&self) -> bool {
        Instant::now() >= self.deadline
    }
}

/// The remote address of a call.
pub fn address_of(call: &tonic::Extensions) -> Option<SocketAddr> {
    call.get::<Caller>()?.address
}
