//! A TCP proxy for one node that drops connections at random byte offsets.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_types::stable_hash;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

const BUFFER_BYTES: usize = 2048;
/// A connection is dropped after at most this many bytes in one direction.
const BYTES_MAX: u64 = 6 << 10;

/// A proxy that runs until it is dropped.
pub struct Proxy {
    pub address: SocketAddr,
    disconnects: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Proxy {
    /// Listens on a free port and forwards to `node`. `seed` determines where connections are dropped.
    pub async fn start(node: SocketAddr, seed: u64) -> Proxy {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let disconnects = Arc::<AtomicU64>::default();
        let task = tokio::spawn(accept(listener, node, seed, disconnects.clone()));
        Proxy { address, disconnects, task }
    }

    /// Returns the number of connections dropped so far.
    pub fn disconnects(&self) -> u64 {
        self.disconnects.load(Ordering::Relaxed)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn accept(listener: TcpListener, node: SocketAddr, seed: u64, disconnects: Arc<AtomicU64>) {
    for number in 0_u64.. {
        let Ok((client, _)) = listener.accept().await else {
            return;
        };
        // If the node is down, closing the client's socket passes the failure on.
        if let Ok(server) = TcpStream::connect(node).await {
            tokio::spawn(relay(client, server, [seed, number], disconnects.clone()));
        }
    }
}

/// Forwards data until either side closes or either direction reaches its byte limit.
async fn relay(client: TcpStream, server: TcpStream, seed: [u64; 2], disconnects: Arc<AtomicU64>) {
    let (client_reads, client_writes) = client.into_split();
    let (server_reads, server_writes) = server.into_split();
    let hit_limit = tokio::select! {
        hit_limit = copy(client_reads, server_writes, bytes_until_disconnect(seed, 0)) => hit_limit,
        hit_limit = copy(server_reads, client_writes, bytes_until_disconnect(seed, 1)) => hit_limit,
    };
    if hit_limit {
        disconnects.fetch_add(1, Ordering::Relaxed);
    }
}

fn bytes_until_disconnect([seed, number]: [u64; 2], direction: u64) -> u64 {
    let hash_input = [seed, number, direction].map(u64::to_be_bytes).concat();
    stable_hash(&hash_input) % BYTES_MAX
}

/// Copies up to `left` bytes. Returns whether it stopped because it reached that limit.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut left: u64,
) -> bool {
    let mut buffer = [0; BUFFER_BYTES];
    while left > 0 {
        let Ok(read @ 1..) = from.read(&mut buffer).await else {
            return false;
        };
        let len = read.min(usize::try_from(left).unwrap_or(usize::MAX));
        if to.write_all(&buffer[..len]).await.is_err() {
            return false;
        }
        left -= len as u64;
    }
    true
}
