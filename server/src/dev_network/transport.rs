//! A peer transport that blocks and delays the links that the network file lists.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, Weak};
use std::time::Duration;

use quorate_cluster::transport::{Class, PeerHandler, PeerTransport, SendError, SharedTransport};
use quorate_proto::internal::Envelope;
use quorate_types::NodeId;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::{ClientFault, DevNetwork, LinkFault};

/// Replaces the address of a blocked peer. It is invalid, so the connections close and dialing sends no packet.
const BLOCKED_ADDRESS: &str = "blocked by quorate dev";
/// Maximum number of delayed messages per peer.
const DELAYED_MESSAGES_MAX: usize = 4096;
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct DevTransport {
    /// The cluster's directory.
    pub(crate) dir: PathBuf,
    node: u64,
    inner: SharedTransport,
    handler: Arc<OnceLock<Weak<dyn PeerHandler>>>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// Whether any link has ever been delayed. Until then, sending takes no additional lock.
    has_queues: AtomicBool,
    client_fault: RwLock<Option<ClientFault>>,
}

#[derive(Debug, Default)]
struct Peer {
    address: Option<String>,
    fallback: Option<String>,
    fault: LinkFault,
    /// Stays in use after the delay ends, so that no message overtakes another.
    queue: Option<mpsc::Sender<DelayedMessage>>,
}

#[derive(Debug)]
struct DelayedMessage {
    due: Instant,
    class: Class,
    envelope: Envelope,
}

impl DevTransport {
    /// Wraps the transport of `node`, and applies the faults in the cluster directory `dir`.
    pub(crate) fn open(dir: PathBuf, node: u64, inner: SharedTransport) -> io::Result<Arc<Self>> {
        let transport = Self {
            dir,
            node,
            inner,
            handler: Arc::default(),
            peers: Mutex::default(),
            has_queues: AtomicBool::new(false),
            client_fault: RwLock::default(),
        };
        transport.reload().map(|()| Arc::new(transport))
    }

    pub(crate) fn reload(&self) -> io::Result<()> {
        // Read under the lock, so that concurrent reloads end with the newest file.
        let mut peers = self.peers();
        let network = DevNetwork::read(&self.dir)?;
        *self.client_fault.write().unwrap_or_else(PoisonError::into_inner) =
            network.clients.get(&self.node).copied();
        for id in (1..=network.nodes.len() as u64).map(NodeId) {
            let peer = peers.entry(id).or_default();
            peer.fault = network.link([self.node, id.0]);
            if peer.fault.delay_ms > 0 {
                peer.queue.get_or_insert_with(|| self.start_queue(id));
            }
            self.dial(id, peer);
        }
        Ok(())
    }

    pub(super) fn client_fault(&self) -> Option<ClientFault> {
        *self.client_fault.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn peers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Peer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn dial(&self, id: NodeId, peer: &Peer) {
        if let Some(fallback) = &peer.fallback {
            self.inner
                .set_fallback(id, if peer.fault.blocked { BLOCKED_ADDRESS } else { fallback });
        }
        if let Some(address) = &peer.address {
            self.inner.set_peer(id, if peer.fault.blocked { BLOCKED_ADDRESS } else { address });
        }
    }

    fn start_queue(&self, to: NodeId) -> mpsc::Sender<DelayedMessage> {
        self.has_queues.store(true, Ordering::Relaxed);
        let (sender, mut receiver) = mpsc::channel::<DelayedMessage>(DELAYED_MESSAGES_MAX);
        let (inner, handler) = (self.inner.clone(), self.handler.clone());
        tokio::spawn(async move {
            while let Some(DelayedMessage { due, class, envelope }) = receiver.recv().await {
                // Even an expired timer takes up to a millisecond.
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                let sent = loop {
                    match inner.send(to, class, envelope.clone()) {
                        Err(SendError::Full) => sleep(FULL_QUEUE_PAUSE).await,
                        sent => break sent,
                    }
                };
                if sent.is_err()
                    && let Some(handler) = handler.get().and_then(Weak::upgrade)
                {
                    handler.lost(to);
                }
            }
        });
        sender
    }
}

impl PeerTransport for DevTransport {
    fn start(&self, handler: Weak<dyn PeerHandler>) {
        self.inner.start(self.handler.get_or_init(|| handler).clone());
    }

    fn set_fallback(&self, id: NodeId, address: &str) {
        self.peers().entry(id).or_default().fallback = Some(address.to_owned());
    }

    fn set_peer(&self, id: NodeId, address: &str) {
        let mut peers = self.peers();
        let peer = peers.entry(id).or_default();
        peer.address = Some(address.to_owned());
        self.dial(id, peer);
    }

    fn send(&self, to: NodeId, class: Class, envelope: Envelope) -> Result<(), SendError> {
        if self.has_queues.load(Ordering::Relaxed)
            && self.inner.connected(to)
            && let Some(Peer { queue: Some(queue), fault, .. }) = self.peers().get(&to)
        {
            let due = Instant::now() + Duration::from_millis(fault.delay_ms);
            return queue
                .try_send(DelayedMessage { due, class, envelope })
                .map_err(|_| SendError::Full);
        }
        self.inner.send(to, class, envelope)
    }

    fn connected(&self, to: NodeId) -> bool {
        self.inner.connected(to)
    }
}
