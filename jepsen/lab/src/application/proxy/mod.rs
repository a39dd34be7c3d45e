//! The address that the application talks to. Like a load balancer, it passes each request to some node.
//!
//! Requests for keys and leases go through the run's injector, and into its history. All others are streamed.

mod etcd;
mod grpc;
mod http;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_client::secrets::MARK_PREFIX;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use super::TestOptions;
use super::call::{Api, Call, Reply, Role, Source};
use super::coverage::{RunPlan, Targets, Tracked, Tracker};
use super::history::{Exchange, History};
use super::injectors::{self, Injector};
use super::locks::Locks;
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

/// One port of the proxy.
pub(super) struct Port {
    listener: Arc<TcpListener>,
    pub(super) address: SocketAddr,
}

/// The proxy's ports, which stay the same in all runs.
pub(super) struct Listeners {
    pub(super) grpc: Port,
    pub(super) http: Port,
    pub(super) etcd: Port,
}

impl Listeners {
    pub(super) async fn bind(options: &TestOptions) -> Result<Self, LabError> {
        let bind = async |port, option| {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
            let bound = listener
                .and_then(|it| Ok(Port { address: it.local_addr()?, listener: Arc::new(it) }));
            bound.map_err(|error| {
                LabError::refused(
                    format!("failed to listen on port {port}: {error}"),
                    format!("{option} 0 picks free ports"),
                )
            })
        };
        let port = options.port;
        Ok(Self {
            grpc: bind(port, "--port").await?,
            http: bind(if port == 0 { 0 } else { port.saturating_add(1) }, "--port").await?,
            etcd: bind(options.etcd_port, "--etcd-port").await?,
        })
    }
}

/// The proxy of one run.
pub(super) struct Proxy {
    testbed: Arc<Testbed>,
    injector: Box<dyn Injector>,
    probes: Option<Arc<Probes>>,
    history: Mutex<History>,
    /// Locked after `tracker`.
    locks: Arc<Mutex<Locks>>,
    tracker: Mutex<Tracker>,
    connections: AtomicU64,
    in_flight: Arc<Semaphore>,
}

impl Proxy {
    /// Serves until the testbed closes.
    pub(super) async fn start(
        listeners: &Listeners,
        testbed: Arc<Testbed>,
        plan: &RunPlan,
        targets: Option<Targets>,
        probes: Option<Arc<Probes>>,
    ) -> Arc<Self> {
        let locks = Arc::<Mutex<Locks>>::default();
        let proxy = Arc::new(Self {
            injector: injectors::create(plan, testbed.clone(), locks.clone()),
            testbed,
            probes,
            history: Mutex::default(),
            locks,
            tracker: Mutex::new(Tracker::new(targets)),
            connections: AtomicU64::new(0),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX_BYTES as usize)),
        });
        proxy.move_leaders().await;
        for (api, port) in [
            (Api::Grpc, &listeners.grpc),
            (Api::Http, &listeners.http),
            (Api::Etcd, &listeners.etcd),
        ] {
            proxy.testbed.spawn(proxy.clone().accept(api, port.listener.clone()));
        }
        proxy
    }

    async fn accept(self: Arc<Self>, api: Api, listener: Arc<TcpListener>) {
        let forwarder = http::Forwarder::new(self.clone(), api);
        loop {
            let (stream, proxy, forwarder) =
                (next_connection(&listener).await, self.clone(), forwarder.clone());
            let source = Source::Connection(self.connections.fetch_add(1, Ordering::Relaxed));
            self.testbed.spawn(async move {
                if api == Api::Grpc || api == Api::Etcd && is_http2(&stream).await {
                    grpc::serve(proxy, api, source, stream).await;
                } else {
                    forwarder.serve(stream).await;
                }
            });
        }
    }

    fn locks(&self) -> MutexGuard<'_, Locks> {
        self.locks.lock().expect("lock is not poisoned")
    }

    fn tracker(&self) -> MutexGuard<'_, Tracker> {
        self.tracker.lock().expect("lock is not poisoned")
    }

    /// The time that faults have added to the run.
    pub(super) fn added_time(&self) -> Duration {
        self.tracker().added_time()
    }

    /// Serves all further requests without faults.
    pub(super) async fn end_faults(&self) {
        self.tracker().stop();
        self.testbed.release_requests();
        self.testbed.heal().await;
    }

    /// The trace of the requests so far.
    pub(super) fn tracked(&self) -> Tracked {
        self.tracker().finish(&self.locks())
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
        self.tracker().converge(self.testbed.started.elapsed());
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
    /// The call continues if its client gives up, as a delayed packet would. Only the wait for a lock ends then.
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
        let (mut sender, receiver) = oneshot::channel();
        self.testbed.clone().spawn(async move {
            let begin = self.testbed.started.elapsed();
            self.locks().begin(&call, begin);
            let aim = self.tracker().begin(&call, &self.locks(), begin);
            let route = self.injector.route(&call, &aim).await;
            let delay = self.testbed.started.elapsed() - begin;
            if route.fault.is_some() {
                self.tracker().hit(&aim);
            }
            if let Some(probes) = self.probes.as_ref().filter(|_| route.fault.is_some()) {
                probes.sample(route.node, call.keyspace());
            }
            let sent = tokio::select! {
                sent = send(route.node) => sent,
                () = sender.closed(), if call.role == Role::Acquisition => None,
            };
            let (reply, response) = sent.unzip();
            let reply = reply.unwrap_or_else(Reply::no_response);
            self.locks().end(&call, &reply, self.testbed.started.elapsed());
            self.injector.observe(&call, &reply).await;
            let response = response.filter(|_| !route.loses_response && !sender.is_closed());
            let (end, is_delivered) = (self.testbed.started.elapsed(), response.is_some());
            let exchange =
                Exchange { call: &call, reply: &reply, route: &route, begin, end, is_delivered };
            self.tracker().end(&aim, &exchange, delay);
            self.history().record(&exchange);
            drop(permit);
            // The client may just have given up.
            let _ = sender.send(response);
        });
        receiver.await.ok().flatten()
    }
}

/// Whether a connection begins with HTTP/2's preface, `PRI`. No other method begins with `PR` and is served.
async fn is_http2(stream: &TcpStream) -> bool {
    let mut start = [0; 2];
    while matches!(stream.peek(&mut start).await, Ok(1)) {
        sleep(POLL_INTERVAL).await;
    }
    start == *b"PR"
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
