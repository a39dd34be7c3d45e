//! A TCP load balancer that counts its connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_client::{Client, ClientOptions};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

pub struct Balancer {
    address: SocketAddr,
    accepted: Arc<AtomicUsize>,
    open: Arc<AtomicUsize>,
    listening: JoinHandle<()>,
}

impl Balancer {
    /// Forwards each connection to the next of `backends`.
    pub async fn over(backends: &[SocketAddr]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let counts: [Arc<AtomicUsize>; 2] = Default::default();
        let [accepted, open] = counts.clone();
        let backends = backends.to_vec();
        let listening = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let backend = backends[accepted.fetch_add(1, Ordering::SeqCst) % backends.len()];
                open.fetch_add(1, Ordering::SeqCst);
                let open = Arc::clone(&open);
                tokio::spawn(async move {
                    let _ = forward(client, backend).await;
                    open.fetch_sub(1, Ordering::SeqCst);
                });
            }
        });
        let [accepted, open] = counts;
        Self { address, accepted, open, listening }
    }

    /// Refuses new connections, and keeps the open ones.
    pub async fn stop_listening(self) {
        self.listening.abort();
        self.listening.await.unwrap_err();
    }

    pub fn options(&self) -> ClientOptions {
        ClientOptions { endpoints: vec![self.address.to_string()], ..ClientOptions::default() }
    }

    /// A client whose only endpoint is this balancer.
    pub fn client(&self) -> Client {
        Client::connect(self.options()).unwrap()
    }

    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    pub fn open(&self) -> usize {
        self.open.load(Ordering::SeqCst)
    }
}

async fn forward(mut client: TcpStream, backend: SocketAddr) -> std::io::Result<()> {
    let mut server = TcpStream::connect(backend).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
