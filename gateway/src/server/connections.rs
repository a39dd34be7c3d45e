//! Limits the open connections of one port, and reserves some of them for probes and peers.
//!
//! Only a request shows what a connection is for, so there are two limits. A connection takes a socket when it
//! is accepted, and a client slot with its first request that is not from a probe or a peer. There are more
//! sockets than slots.
//!
//! | exhausted | evicts the longest idle connection | if there is none |
//! | --- | --- | --- |
//! | sockets | without a slot | new connections wait in the kernel's backlog |
//! | client slots | with a slot | the request is refused |
//!
//! A connection with a request in flight, such as a watch, is never evicted for another one.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

use axum::body::Body;
use futures::task::AtomicWaker;
use metrics::{Counter, Gauge, counter, gauge};
use quorate_tls::CertificateDer;
use quorate_types::memory::MemoryLimit;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tracing_mutex::parkinglot::Mutex;

use crate::metrics::observe_memory;
use crate::server::watch_backlog::{self, WatchBacklog};

/// A client that was served within this time is not evicted.
const CLIENT_IDLE_MIN: Duration = Duration::from_secs(1);
/// The time that a new connection to a full port has to send its request.
const UNADMITTED_IDLE_MIN: Duration = Duration::from_millis(500);
/// Minimum interval between searches for idle connections, which visit all connections.
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// How many connections a port keeps open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// The connections that clients can use.
    pub clients: usize,
    /// Additional connections for probes and peers, and for refusing further clients.
    pub reserved: usize,
}

impl ConnectionLimits {
    /// The limits of a gRPC port, if the process may open enough files.
    pub const GRPC: ConnectionLimits = ConnectionLimits { clients: 4096, reserved: 256 };

    /// The number of file descriptors that the connections need.
    pub const fn total(self) -> usize {
        self.clients + self.reserved
    }
}

/// The open connections of one port.
#[derive(Debug)]
pub(super) struct Connections {
    port: &'static str,
    limits: ConnectionLimits,
    sockets: Arc<Semaphore>,
    table: Mutex<Table>,
    watch_backlog: WatchBacklog,
    open: Gauge,
    closed: Counter,
    refused: Counter,
}

#[derive(Debug, Default)]
struct Table {
    /// The connections that have a client slot.
    clients: Pool,
    unadmitted: Pool,
    next_id: u64,
}

/// Connections that compete for one limit.
#[derive(Debug, Default)]
struct Pool {
    members: HashMap<u64, Arc<ConnectionState>>,
    /// The idle time and ID of the members that were idle at the last search, in ascending order.
    idle: Vec<(Duration, u64)>,
    searched_at: Option<Instant>,
}

impl Pool {
    /// Removes the member that has been idle longest, if that is at least `idle_min`.
    fn remove_idle(&mut self, idle_min: Duration) -> Option<Arc<ConnectionState>> {
        let now = Instant::now();
        let idle_time =
            |state: &ConnectionState| state.idle_time(now).filter(|time| *time >= idle_min);
        if self.searched_at.is_none_or(|at| now - at >= SEARCH_INTERVAL) {
            let members = self.members.iter();
            self.idle = members.filter_map(|(id, state)| Some((idle_time(state)?, *id))).collect();
            self.idle.sort_unstable();
            self.searched_at = Some(now);
        }
        while let Some((_, id)) = self.idle.pop() {
            if self.members.get(&id).is_some_and(|state| idle_time(state).is_some()) {
                return self.members.remove(&id);
            }
        }
        None
    }
}

impl Connections {
    /// Creates an empty set. `port` is the label in metrics.
    pub(super) fn new(
        port: &'static str,
        limits: ConnectionLimits,
        memory: MemoryLimit,
    ) -> Arc<Connections> {
        gauge!("quorate_connections_max", "port" => port).set(limits.clients as f64);
        Arc::new(Connections {
            port,
            limits,
            sockets: Arc::new(Semaphore::new(limits.total())),
            table: Mutex::default(),
            watch_backlog: WatchBacklog::new(memory),
            open: gauge!("quorate_connections", "port" => port),
            closed: counter!("quorate_connections_closed_total", "port" => port),
            refused: counter!("quorate_connections_refused_total", "port" => port),
        })
    }

    /// Registers a new connection. If the port has no free socket, this waits until another one has closed.
    pub(super) async fn register(self: &Arc<Self>) -> Registration {
        let socket = loop {
            if self.sockets.available_permits() == 0 {
                self.evict(&mut self.table.lock().unadmitted, UNADMITTED_IDLE_MIN);
            }
            if let Ok(Ok(socket)) =
                timeout(SEARCH_INTERVAL, self.sockets.clone().acquire_owned()).await
            {
                break socket;
            }
        };
        let state = Arc::new(ConnectionState::new());
        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.unadmitted.members.insert(id, state.clone());
        self.open.increment(1);
        Registration { id, state, connections: self.clone(), _socket: socket }
    }

    /// Closes a pool's longest idle connection. Returns whether there was one.
    fn evict(&self, pool: &mut Pool, idle_min: Duration) -> bool {
        let Some(state) = pool.remove_idle(idle_min) else {
            return false;
        };
        self.close(&state);
        true
    }

    /// Closes the connections whose certificate chain `accepts` rejects. Verifying each chain takes time, so
    /// call this only on a thread that may block.
    pub(super) fn close_unless(&self, accepts: impl Fn(&[CertificateDer<'_>]) -> bool) {
        let table = self.table.lock();
        let all = table.clients.members.values().chain(table.unadmitted.members.values());
        let all: Vec<_> = all.cloned().collect();
        drop(table);
        // Most callers have several connections.
        let mut verdicts = HashMap::new();
        for state in &all {
            let Some(chain) = state.chain.get() else {
                continue;
            };
            if !*verdicts.entry(chain).or_insert_with(|| accepts(chain)) {
                self.close(state);
            }
        }
    }

    /// Keeps the stalled watches within their limits. Never returns.
    pub(super) async fn limit_stalled_watches(&self) {
        loop {
            observe_memory(self.watch_backlog.usage(), self.port);
            tokio::time::sleep(watch_backlog::CHECK_INTERVAL).await;
            for state in self.watch_backlog.excess() {
                self.close(&state);
            }
        }
    }

    fn close(&self, state: &ConnectionState) {
        if !state.is_closed.swap(true, Ordering::Release) {
            state.task.wake();
            self.closed.increment(1);
        }
    }
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub(super) struct Registration {
    id: u64,
    pub(super) state: Arc<ConnectionState>,
    connections: Arc<Connections>,
    _socket: OwnedSemaphorePermit,
}

impl Registration {
    /// Takes a client slot, unless the connection has one. Returns `false` if none is available.
    pub(super) fn admit(&self) -> bool {
        if self.state.is_client() {
            return true;
        }
        let port = &self.connections;
        let mut table = port.table.lock();
        let is_full = table.clients.members.len() >= port.limits.clients;
        if is_full && !port.evict(&mut table.clients, CLIENT_IDLE_MIN) {
            port.refused.increment(1);
            return false;
        }
        table.unadmitted.members.remove(&self.id);
        table.clients.members.insert(self.id, self.state.clone());
        self.state.is_client.store(true, Ordering::Relaxed);
        true
    }

    /// Whether the connection occupies one of the reserved sockets.
    pub(super) fn uses_reserve(&self) -> bool {
        let port = &self.connections;
        !self.state.is_client() && port.sockets.available_permits() < port.limits.reserved
    }

    /// Returns a function that counts a watch's response in the port's [`WatchBacklog`].
    pub(super) fn track_watch(&self) -> impl FnOnce(Body) -> Body + use<> {
        let (backlog, state) = (self.connections.watch_backlog.clone(), self.state.clone());
        move |body| backlog.track(body, state)
    }

    /// Protects the connection from eviction until the result is dropped.
    pub(super) fn start_request(&self) -> RequestGuard {
        self.state.requests.fetch_add(1, Ordering::Relaxed);
        RequestGuard(self.state.clone())
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut table = self.connections.table.lock();
        table.clients.members.remove(&self.id);
        table.unadmitted.members.remove(&self.id);
        self.connections.open.decrement(1);
    }
}

/// A request whose response is not complete.
#[derive(Debug)]
pub(super) struct RequestGuard(Arc<ConnectionState>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.record_activity();
        self.0.requests.fetch_sub(1, Ordering::Release);
    }
}

/// What the port knows about one connection.
#[derive(Debug)]
pub(super) struct ConnectionState {
    opened_at: Instant,
    /// When the connection was last served, in microseconds since `opened_at`.
    active_micros: AtomicU64,
    requests: AtomicUsize,
    is_client: AtomicBool,
    is_closed: AtomicBool,
    task: AtomicWaker,
    /// The client's verified certificate chain, with TLS.
    pub(super) chain: OnceLock<Vec<CertificateDer<'static>>>,
}

impl ConnectionState {
    fn new() -> ConnectionState {
        ConnectionState {
            opened_at: Instant::now(),
            active_micros: AtomicU64::new(0),
            requests: AtomicUsize::new(0),
            is_client: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            task: AtomicWaker::new(),
            chain: OnceLock::new(),
        }
    }

    pub(super) fn is_client(&self) -> bool {
        self.is_client.load(Ordering::Relaxed)
    }

    /// Whether a request is in flight.
    fn is_busy(&self) -> bool {
        self.requests.load(Ordering::Acquire) > 0
    }

    /// Records that bytes were sent. The transport may still be sending a response after its request has ended.
    pub(super) fn record_write(&self) {
        if self.is_client() && !self.is_busy() {
            self.record_activity();
        }
    }

    fn record_activity(&self) {
        let micros = u64::try_from(self.opened_at.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.active_micros.store(micros, Ordering::Relaxed);
    }

    fn idle_time(&self, now: Instant) -> Option<Duration> {
        let active = || Duration::from_micros(self.active_micros.load(Ordering::Relaxed));
        (!self.is_busy()).then(|| (now - self.opened_at).saturating_sub(active()))
    }

    /// Fails if the port has closed the connection. Otherwise `task` is woken when it does.
    pub(super) fn check_open(&self, task: &Waker) -> io::Result<()> {
        self.task.register(task);
        if self.is_closed.load(Ordering::Acquire) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: ConnectionLimits = ConnectionLimits { clients: 2, reserved: 1 };

    fn is_open(connection: &Registration) -> bool {
        connection.state.check_open(Waker::noop()).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_idle_clients_are_evicted() {
        let port = Connections::new("test", LIMITS, MemoryLimit::default());
        let (watching, idle) = (port.register().await, port.register().await);
        assert!(watching.admit() && idle.admit());
        let _watch = watching.start_request();
        let new = port.register().await;
        assert!(new.uses_reserve() && !new.admit());
        tokio::time::sleep(CLIENT_IDLE_MIN).await;
        assert!(new.admit());
        assert!(is_open(&watching) && !is_open(&idle));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_gives_up_its_socket() {
        let port = Connections::new("test", LIMITS, MemoryLimit::default());
        let (client, peer) = (port.register().await, port.register().await);
        assert!(client.admit());
        let _exchange = peer.start_request();
        let silent = port.register().await;
        assert!(timeout(UNADMITTED_IDLE_MIN / 2, port.register()).await.is_err());
        assert!(is_open(&silent));
        // The socket counts until it is really closed.
        assert!(timeout(CLIENT_IDLE_MIN, port.register()).await.is_err());
        assert!(is_open(&client) && is_open(&peer) && !is_open(&silent));
        drop(silent);
        assert!(port.register().await.admit());
    }
}
