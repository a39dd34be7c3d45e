//! The address that the application talks to. Like a load balancer, it passes each request to some node.
//!
//! Requests for keys and leases go through the run's injector, and into its history. All others are streamed.

mod grpc;
mod http;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_client::secrets::MARK_PREFIX;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::call::{Call, Reply};
use super::history::{Exchange, History};
use super::injectors::Injector;
use super::probes::Probes;
use super::testbed::Testbed;
use crate::cluster::POLL_INTERVAL;
use crate::error::LabError;

/// Maximum bytes of the requests in flight. Further ones wait.
const IN_FLIGHT_MAX_BYTES: u32 = 256 << 20;
/// A request counts as at least this large, which bounds their number too.
const REQUEST_MIN_BYTES: u32 = 64 << 10;
/// How long requests may continue after the command has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which all nodes learn of a new keyspace, and its ranges elect leaders.
const CATALOG_SPREAD_TIME: Duration = Duration::from_millis(300);

/// The proxy's ports, which stay the same in all runs.
pub(super) struct Listeners {
    grpc: Arc<TcpListener>,
    http: Arc<TcpListener>,
    pub(super) grpc_address: SocketAddr,
    pub(super) http_address: SocketAddr,
}

impl Listeners {
    /// Listens on `port` and the next one, or on free ports if it is 0.
    pub(super) async fn bind(port: u16) -> Result<Self, LabError> {
        let bind = async |port| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            let bound = listener.and_then(|it| Ok((it.local_addr()?, Arc::new(it))));
            bound.map_err(|error| {
                LabError::refused(
                    format!("failed to listen on port {port}: {error}"),
                    "--port 0 picks free ports",
                )
            })
        };
        let (grpc_address, grpc) = bind(port).await?;
        let (http_address, http) = bind(if port == 0 { 0 } else { port.saturating_add(1) }).await?;
        Ok(Self { grpc, http, grpc_address, http_address })
    }
}

/// The proxy of one run.
pub(super) struct Proxy {
    testbed: Arc<Testbed>,
    injector: Box<dyn Injector>,
    probes: Option<Arc<Probes>>,
    history: Mutex<History>,
    in_flight: Arc<Semaphore>,
}

impl Proxy {
    /// Serves until the testbed closes.
    pub(super) async fn start(
        listeners: &Listeners,
        testbed: Arc<Testbed>,
        injector: Box<dyn Injector>,
        probes: Option<Arc<Probes>>,
    ) -> Arc<Self> {
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX_BYTES as usize));
        let proxy =
            Arc::new(Self { testbed, injector, probes, history: Mutex::default(), in_flight });
        proxy.move_leaders().await;
        proxy.testbed.spawn(grpc::accept(proxy.clone(), listeners.grpc.clone()));
        proxy.testbed.spawn(http::accept(proxy.clone(), listeners.http.clone()));
        proxy
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("lock is not poisoned")
    }

    /// Lets the requests in flight finish, so that the history has those that the command gave up on.
    pub(super) async fn drain(&self) {
        self.testbed.release_requests();
        let _ = timeout(DRAIN_TIMEOUT, self.in_flight.acquire_many(IN_FLIGHT_MAX_BYTES)).await;
    }

    /// Records which prefixes are marked secret now. If that is unknown, all values are masked.
    pub(super) async fn record_secrets(&self) {
        let lookup = async {
            let client = self.testbed.client("default").ok()?;
            for keyspace in client.admin().list_keyspaces().await.ok()? {
                let mut schemas = keyspace.options.iter().flat_map(|options| &options.schemas);
                if schemas.any(|schema| schema.prefix.starts_with(MARK_PREFIX)) {
                    let secrets = client.keyspace(&keyspace.name).ok()?.secrets().await.ok()?;
                    self.history().add_secrets(keyspace.name, secrets);
                }
            }
            Some(())
        };
        if lookup.await.is_none() {
            self.history().mask_all();
        }
    }

    async fn move_leaders(&self) {
        for node in self.injector.followers_only() {
            // If this fails, the fault also causes an election.
            self.testbed.cluster.transfer_leadership(node).await;
        }
    }

    /// Runs a change of keyspaces on a healthy cluster, because it belongs to a test's setup.
    async fn change_catalog<T>(&self, change: impl AsyncFnOnce(usize) -> T) -> T {
        let node = self.other_node().await;
        self.testbed.heal().await;
        let result = change(node).await;
        self.record_secrets().await;
        if !self.injector.followers_only().is_empty() {
            sleep(CATALOG_SPREAD_TIME).await;
            self.move_leaders().await;
        }
        result
    }

    /// The node for a request that is not about keys or leases.
    async fn other_node(&self) -> usize {
        self.injector.other_node().await.unwrap_or(self.testbed.leader)
    }

    /// Waits until a request of this size may be in flight.
    async fn admit(&self, bytes: usize) -> OwnedSemaphorePermit {
        let bytes =
            u32::try_from(bytes).unwrap_or(u32::MAX).clamp(REQUEST_MIN_BYTES, IN_FLIGHT_MAX_BYTES);
        self.in_flight
            .clone()
            .acquire_many_owned(bytes)
            .await
            .expect("the semaphore is never closed")
    }

    /// Routes a call, lets `send` pass it to a node, and records it. Returns the node's response, unless that is lost.
    /// The call continues if its client gives up, as a delayed packet would.
    async fn serve<T, Sent>(
        self: Arc<Self>,
        call: Call,
        permit: OwnedSemaphorePermit,
        send: impl FnOnce(usize) -> Sent + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        Sent: Future<Output = Option<(Reply, T)>> + Send,
    {
        let (sender, receiver) = oneshot::channel();
        self.testbed.clone().spawn(async move {
            let begin = self.testbed.started.elapsed();
            let route = self.injector.route(&call).await;
            if let Some(probes) = self.probes.as_ref().filter(|_| route.fault.is_some()) {
                probes.sample(route.node);
            }
            let (reply, response) = send(route.node).await.unzip();
            let reply = reply.unwrap_or_else(Reply::no_response);
            self.injector.observe(&call, &reply).await;
            let response = response.filter(|_| !route.loses_response && !sender.is_closed());
            let (end, is_delivered) = (self.testbed.started.elapsed(), response.is_some());
            self.history().record(&Exchange {
                call: &call,
                reply: &reply,
                route: &route,
                begin,
                end,
                is_delivered,
            });
            drop(permit);
            // The client may just have given up.
            let _ = sender.send(response);
        });
        receiver.await.ok().flatten()
    }
}

/// Waits for a connection. Errors are temporary, such as a lack of file descriptors.
async fn next_connection(listener: &TcpListener) -> TcpStream {
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            // Nagle's algorithm would only add latency.
            let _ = stream.set_nodelay(true);
            return stream;
        }
        sleep(POLL_INTERVAL).await;
    }
}
