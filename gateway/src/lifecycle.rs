//! The conditions under which a node refuses all requests.

use std::sync::atomic::{AtomicI64, Ordering};

use quorate_raft::RaftNode;
use tokio::sync::watch;

use crate::request::errors::GatewayError;

/// Whether this node may serve: it is a member, it is not stopping, and its clock is within bounds.
pub(crate) struct Lifecycle {
    node: RaftNode,
    stopping: watch::Sender<bool>,
    /// The clock's offset from most other nodes in milliseconds; zero while it is within bounds.
    clock_offset_ms: AtomicI64,
}

impl Lifecycle {
    pub(crate) fn new(node: RaftNode) -> Lifecycle {
        Lifecycle {
            node,
            stopping: watch::Sender::new(false),
            clock_offset_ms: AtomicI64::default(),
        }
    }

    /// The clock's offset from most other nodes in milliseconds; zero while it is within bounds.
    pub(crate) fn clock_offset_ms(&self) -> &AtomicI64 {
        &self.clock_offset_ms
    }

    /// This node's Raft groups and catalog.
    pub(crate) fn node(&self) -> &RaftNode {
        &self.node
    }

    /// Stops accepting requests, because the node is shutting down.
    pub fn stop(&self) {
        self.stopping.send_replace(true);
    }

    /// Returns a receiver that is notified when [`Lifecycle::stop`] is called.
    pub fn watch_stop(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Whether [`Lifecycle::stop`] has been called.
    pub fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Checks that this node may accept a new request.
    ///
    /// # Errors
    ///
    /// [`GatewayError::Stopping`], [`GatewayError::NotMember`].
    pub fn check_serving(&self) -> Result<(), GatewayError> {
        if self.is_stopping() {
            return Err(GatewayError::Stopping);
        }
        self.node.refusal().map_or(Ok(()), |reason| Err(GatewayError::NotMember(reason)))
    }

    /// Checks that this node's clock is close enough to most other nodes' clocks to serve clients.
    ///
    /// # Errors
    ///
    /// [`GatewayError::ClockOffset`].
    pub fn check_clock(&self) -> Result<(), GatewayError> {
        match self.clock_offset_ms.load(Ordering::Relaxed) {
            0 => Ok(()),
            offset_ms => Err(GatewayError::ClockOffset { offset_ms }),
        }
    }
}
