//! An in-process TCP proxy ("relay") on the loopback interface for each ordered pair of nodes.
//!
//! A blocked relay forwards nothing: streams stall and new connections hang, as they would with packet
//! loss. Buffered data is delivered after the heal if both ends are still connected. A relay can also
//! add delay, limit bandwidth or reset connections.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use quorate_workloads::Random;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::{Hosts, Link, LinkFault, LinkFaults, PeerPort};
use crate::error::LabError;
use crate::ports::free_addresses;

const BUFFER_BYTES: usize = 64 << 10;
/// Maximum chunks of a stream in flight at once.
const CHUNKS_MAX: usize = 256;

/// Whether traffic in one direction is forwarded.
type Gate = watch::Sender<bool>;

/// The relay that one node dials to reach another.
struct Relay {
    address: SocketAddr,
    accepting: AbortHandle,
}

/// All relays of one run.
pub(super) struct Proxies {
    /// Each node's client port, followed by its other ports.
    nodes: Vec<Vec<SocketAddr>>,
    /// For each pair of nodes, a relay to each peer port.
    relays: BTreeMap<(usize, usize), Vec<Relay>>,
    gates: BTreeMap<(usize, usize), Gate>,
    link_faults: BTreeMap<(usize, usize), watch::Sender<LinkFault>>,
    blocked: Arc<AtomicU64>,
    degraded: Arc<AtomicU64>,
}

impl Proxies {
    /// Allocates ports for the nodes and starts the relays between them.
    pub(super) async fn open(nodes: usize, peer_port: PeerPort) -> Result<Self, LabError> {
        let peer_ports = match peer_port {
            PeerPort::Shared => 0..1,
            PeerPort::Separate(count) => 1..1 + count,
        };
        let ports = peer_ports.end.max(2);
        let addresses = free_addresses(ports * nodes).map_err(LabError::Listen)?;
        let nodes = Vec::from_iter(addresses.chunks_exact(ports).map(<[_]>::to_vec));
        let pairs = pairs(nodes.len());
        let gates = pairs.iter().map(|pair| (*pair, watch::channel(true).0));
        let strain = |pair: &(usize, usize)| (*pair, watch::channel(LinkFault::default()).0);
        let mut proxies = Self {
            gates: gates.collect(),
            link_faults: pairs.iter().map(strain).collect(),
            relays: BTreeMap::new(),
            blocked: Arc::default(),
            degraded: Arc::default(),
            nodes,
        };
        for pair in pairs {
            for port in peer_ports.clone() {
                let relay = proxies.relay(pair, port).await.map_err(LabError::Listen)?;
                proxies.relays.entry(pair).or_default().push(relay);
            }
        }
        Ok(proxies)
    }

    async fn relay(&self, (from, to): (usize, usize), port: usize) -> io::Result<Relay> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        let direction = |pair| Direction {
            gate: self.gates[&pair].subscribe(),
            strain: self.link_faults[&pair].subscribe(),
            blocked: self.blocked.clone(),
            degraded: self.degraded.clone(),
        };
        let route = Route {
            target: self.nodes[to - 1][port],
            outbound: direction((from, to)),
            inbound: direction((to, from)),
        };
        let accepting = tokio::spawn(accept(listener, route)).abort_handle();
        Ok(Relay { address, accepting })
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        for relay in self.relays.values().flatten() {
            relay.accepting.abort();
        }
    }
}

/// All ordered pairs of nodes.
fn pairs(nodes: usize) -> Vec<(usize, usize)> {
    let all = (1..=nodes).flat_map(|from| (1..=nodes).map(move |to| (from, to)));
    all.filter(|(from, to)| from != to).collect()
}

#[async_trait]
impl Hosts for Proxies {
    fn listen(&self, node: usize) -> SocketAddr {
        self.nodes[node - 1][0]
    }

    fn http(&self, node: usize) -> SocketAddr {
        self.nodes[node - 1][1]
    }

    fn detour(&self, from: usize, to: usize) -> Option<SocketAddr> {
        self.relays.get(&(from, to)).map(|relays| relays[0].address)
    }

    fn peer_address(&self, Link { from, to }: Link, index: usize) -> SocketAddr {
        let relays = self.relays.get(&(from, to));
        relays.map_or(self.nodes[to - 1][1 + index], |relays| relays[index].address)
    }

    fn command(&self, _node: usize, program: &Path) -> Command {
        Command::new(program)
    }

    async fn cut(&self, cuts: &BTreeSet<Link>) -> Result<(), LabError> {
        for ((from, to), gate) in &self.gates {
            let (from, to) = (*from, *to);
            gate.send_replace(!cuts.contains(&Link { from, to }));
        }
        Ok(())
    }

    async fn held(&self) -> Result<u64, LabError> {
        Ok(self.blocked.load(Ordering::Relaxed))
    }

    /// Always zero, because the loopback interface does not lose or retransmit packets.
    async fn on_their_way(&self) -> Result<u64, LabError> {
        Ok(0)
    }

    async fn strain(&self, link_faults: &LinkFaults) -> Result<(), LabError> {
        for ((from, to), strain) in &self.link_faults {
            let (from, to) = (*from, *to);
            let wanted = link_faults.get(&Link { from, to }).copied().unwrap_or_default();
            strain.send_if_modified(|strain| std::mem::replace(strain, wanted) != wanted);
        }
        Ok(())
    }

    async fn strained(&self) -> Result<u64, LabError> {
        Ok(self.degraded.load(Ordering::Relaxed))
    }

    async fn close(&self) {}
}

/// A relay's target address and the state of both directions.
#[derive(Clone)]
struct Route {
    target: SocketAddr,
    outbound: Direction,
    inbound: Direction,
}

/// The fault state of one direction of a link.
#[derive(Clone)]
struct Direction {
    gate: watch::Receiver<bool>,
    strain: watch::Receiver<LinkFault>,
    blocked: Arc<AtomicU64>,
    degraded: Arc<AtomicU64>,
}

async fn accept(listener: TcpListener, route: Route) {
    while let Ok((dialler, _)) = listener.accept().await {
        tokio::spawn(forward(dialler, route.clone()));
    }
}

/// Forwards one connection until either end closes it or it is reset.
async fn forward(mut dialler: TcpStream, route: Route) {
    let (mut outbound, mut inbound) = (route.outbound, route.inbound);
    // A TCP handshake needs both directions.
    if !(outbound.wait_for_gate().await && inbound.wait_for_gate().await) {
        return;
    }
    // Dropping the dialer's socket tells it that the node is down.
    let Ok(mut node) = TcpStream::connect(route.target).await else {
        return;
    };
    // Disable Nagle's algorithm, which would only add latency.
    let _ = (dialler.set_nodelay(true), node.set_nodelay(true));
    let (mut outbound_resets, mut inbound_resets) = (outbound.clone(), inbound.clone());
    let (dialler_reads, dialler_writes) = dialler.split();
    let (node_reads, node_writes) = node.split();
    let is_reset = tokio::select! {
        () = outbound.copy(dialler_reads, node_writes) => false,
        () = inbound.copy(node_reads, dialler_writes) => false,
        () = outbound_resets.reset() => true,
        () = inbound_resets.reset() => true,
    };
    if is_reset {
        // Zero linger makes the close send a reset to both ends. If it fails, they get a normal close.
        let _ = (dialler.set_zero_linger(), node.set_zero_linger());
    }
}

impl Direction {
    /// Waits until the gate is open. Returns false if it will never open again.
    async fn wait_for_gate(&mut self) -> bool {
        if !*self.gate.borrow() {
            self.blocked.fetch_add(1, Ordering::Relaxed);
        }
        self.gate.wait_for(|open| *open).await.is_ok()
    }

    /// Waits until connections are to be reset.
    async fn reset(&mut self) {
        if self.strain.wait_for(|strain| strain.resets).await.is_err() {
            // The relays were dropped; the forwarding tasks detect that through the gate.
            std::future::pending::<()>().await;
        }
        self.degraded.fetch_add(1, Ordering::Relaxed);
    }

    fn strain(&self) -> LinkFault {
        *self.strain.borrow()
    }

    /// Forwards one direction: reads chunks as they arrive, and writes each when it is due.
    async fn copy(&mut self, from: impl AsyncRead + Unpin, to: impl AsyncWrite + Unpin) {
        let (sender, receiver) = mpsc::channel(CHUNKS_MAX);
        let reader = self.clone();
        tokio::select! {
            () = self.write(to, receiver) => {}
            // Let the writer drain all chunks after the reader has finished.
            () = async { reader.read(from, sender).await; std::future::pending().await } => {}
        }
    }

    async fn read(
        self,
        mut from: impl AsyncRead + Unpin,
        chunks: mpsc::Sender<(Instant, Vec<u8>)>,
    ) {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut random = Random::new(self.degraded.load(Ordering::Relaxed), 0);
        let mut due = Instant::now();
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            let strain = self.strain();
            let delay = random.between(strain.delay, strain.delay + strain.jitter);
            if !delay.is_zero() {
                self.degraded.fetch_add(1, Ordering::Relaxed);
            }
            // Preserve the stream's order.
            due = due.max(Instant::now() + delay);
            if chunks.send((due, buffer[..read].to_vec())).await.is_err() {
                return;
            }
        }
    }

    async fn write(
        &mut self,
        mut to: impl AsyncWrite + Unpin,
        mut chunks: mpsc::Receiver<(Instant, Vec<u8>)>,
    ) {
        while let Some((due, chunk)) = chunks.recv().await {
            // Avoid the timer if possible: even an expired one takes up to a millisecond.
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            if let Some(rate) = self.strain().bytes_per_second {
                self.degraded.fetch_add(1, Ordering::Relaxed);
                let seconds = chunk.len() as f64 / rate.max(1) as f64;
                tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
            }
            if !self.wait_for_gate().await || to.write_all(&chunk).await.is_err() {
                return;
            }
        }
        // Closing a stream also needs a packet, so wait for the gate.
        self.wait_for_gate().await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Longer than anything on loopback takes.
    const TIMEOUT: Duration = Duration::from_secs(10);
    const SHORT: Duration = Duration::from_millis(100);

    #[tokio::test]
    async fn blocked_data_is_delivered_after_the_heal() {
        let proxies = Proxies::open(2, PeerPort::Shared).await.unwrap();
        let node = TcpListener::bind(proxies.listen(2)).await.unwrap();
        let mut dialled = TcpStream::connect(proxies.detour(1, 2).unwrap()).await.unwrap();
        let (mut accepted, _) = node.accept().await.unwrap();
        let mut byte = [0];
        dialled.write_all(b"a").await.unwrap();
        accepted.read_exact(&mut byte).await.unwrap();
        let one_way = BTreeSet::from([Link { from: 1, to: 2 }]);
        proxies.cut(&one_way).await.unwrap();
        dialled.write_all(b"b").await.unwrap();
        let waited = tokio::time::timeout(SHORT, accepted.read_exact(&mut byte)).await;
        assert!(waited.is_err(), "{waited:?}");
        accepted.write_all(b"c").await.unwrap();
        let inbound = tokio::time::timeout(TIMEOUT, dialled.read_exact(&mut byte)).await;
        inbound.unwrap().unwrap();
        assert_eq!(proxies.held().await.unwrap(), 1);
        proxies.cut(&BTreeSet::new()).await.unwrap();
        let after = tokio::time::timeout(TIMEOUT, accepted.read_exact(&mut byte)).await;
        after.unwrap().unwrap();
        assert_eq!(byte, *b"b");
    }

    async fn connected(proxies: &Proxies) -> (TcpStream, TcpStream) {
        let node = TcpListener::bind(proxies.listen(2)).await.unwrap();
        let detour = proxies.detour(1, 2).unwrap();
        let dialled = TcpStream::connect(detour).await.unwrap();
        let (accepted, _) = node.accept().await.unwrap();
        (dialled, accepted)
    }

    fn strained(strain: LinkFault) -> LinkFaults {
        BTreeMap::from([(Link { from: 1, to: 2 }, strain)])
    }

    #[tokio::test]
    async fn delayed_data_arrives_in_order() {
        let proxies = Proxies::open(2, PeerPort::Shared).await.unwrap();
        let (mut dialled, mut accepted) = connected(&proxies).await;
        let strain = LinkFault { delay: SHORT, jitter: SHORT, ..LinkFault::default() };
        proxies.strain(&strained(strain)).await.unwrap();
        let begin = Instant::now();
        for byte in 0..20 {
            dialled.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut received = [0; 20];
        accepted.read_exact(&mut received).await.unwrap();
        assert!(begin.elapsed() >= SHORT);
        assert!(received.is_sorted(), "{received:?}");
        let delayed = proxies.strained().await.unwrap();
        assert!(delayed > 0);
        // The other direction is unaffected.
        accepted.write_all(b"c").await.unwrap();
        dialled.read_exact(&mut [0]).await.unwrap();
        assert_eq!(proxies.strained().await.unwrap(), delayed);
    }

    #[tokio::test]
    async fn bandwidth_limit_slows_transfers() {
        let proxies = Proxies::open(2, PeerPort::Shared).await.unwrap();
        let (mut dialled, mut accepted) = connected(&proxies).await;
        let strain = LinkFault { bytes_per_second: Some(10_000), ..LinkFault::default() };
        proxies.strain(&strained(strain)).await.unwrap();
        let begin = Instant::now();
        dialled.write_all(&[7; 2000]).await.unwrap();
        accepted.read_exact(&mut [0; 2000]).await.unwrap();
        assert!(begin.elapsed() >= 2 * SHORT, "{:?}", begin.elapsed());
    }

    #[tokio::test]
    async fn a_reset_is_seen_at_both_ends() {
        let proxies = Proxies::open(2, PeerPort::Shared).await.unwrap();
        let (mut dialled, mut accepted) = connected(&proxies).await;
        let strain = LinkFault { resets: true, ..LinkFault::default() };
        proxies.strain(&strained(strain)).await.unwrap();
        for end in [&mut dialled, &mut accepted] {
            let ended = tokio::time::timeout(TIMEOUT, end.read(&mut [0])).await.unwrap();
            let kind = ended.unwrap_err().kind();
            assert_eq!(kind, io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn each_peer_port_has_its_own_relay() {
        let proxies = Proxies::open(2, PeerPort::Separate(3)).await.unwrap();
        let link = Link { from: 1, to: 2 };
        for index in 0..3 {
            let own = proxies.peer_address(Link { from: 2, to: 2 }, index);
            let node = TcpListener::bind(own).await.unwrap();
            proxies.cut(&BTreeSet::from([link])).await.unwrap();
            let _dialled = TcpStream::connect(proxies.peer_address(link, index)).await.unwrap();
            assert!(tokio::time::timeout(SHORT, node.accept()).await.is_err());
            proxies.cut(&BTreeSet::new()).await.unwrap();
            tokio::time::timeout(TIMEOUT, node.accept()).await.unwrap().unwrap();
        }
    }

    #[test]
    fn pairs_are_ordered() {
        assert_eq!(pairs(2), [(1, 2), (2, 1)]);
        assert_eq!(pairs(5).len(), 20);
    }
}
