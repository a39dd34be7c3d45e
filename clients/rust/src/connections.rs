//! The connections to one endpoint, and their replacement. Behind a load balancer or a name with several
//! addresses, a new connection is the only way to reach another node.
//!
//! A connection is replaced only by one that has responded, and closes when its last call ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::{Mutex, RwLock};
use quorate_tls::{
    AddressOrder, CertificateOwner, CoalescingConnector, Connector, Credentials, KnownAddresses,
    tcp_connector,
};
use quorate_types::FieldError;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use tonic::transport::Endpoint as Settings;

use crate::auth_channel::{AuthChannel, Transport};
use crate::environment;
use crate::limits::{
    CONNECT_TIMEOUT, CONNECTION_WINDOW_BYTES, KEEP_ALIVE, KEEP_ALIVE_TIMEOUT, RECONNECT_INTERVAL,
    REPLACEMENT_TIMEOUT, STREAM_WINDOW_BYTES,
};
use crate::options::TlsOptions;

/// Counts the replacements of an endpoint's connections. A late failure on a replaced connection must not
/// replace its successor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation(u64);

/// The connections that an endpoint uses at one time. Each opens on first use, and reopens when it breaks.
#[derive(Debug)]
pub(crate) struct ConnectionSet(Vec<Transport>);

impl ConnectionSet {
    pub(crate) fn first(&self) -> Transport {
        self.0[0].clone()
    }
}

/// The connections to one address.
#[derive(Debug)]
pub(crate) struct Connections {
    /// `None` for services in this process.
    dialer: Option<Dialer>,
    current: RwLock<Current>,
    next_index: AtomicUsize,
    /// When [`Self::dial_if_due`] last returned connections.
    dialed_at: Mutex<Option<Instant>>,
    /// The latest replacement after a failure.
    replacement: Mutex<Option<Replacement>>,
}

/// A task that tests new connections, and adopts them if they respond. It ends when this is dropped.
#[derive(Debug)]
struct Replacement {
    task: AbortHandle,
    ended: Shared<BoxFuture<'static, ()>>,
    started_at: Instant,
}

impl Drop for Replacement {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Debug)]
struct Current {
    set: ConnectionSet,
    generation: Generation,
    replaced_at: Option<Instant>,
}

impl Current {
    fn replace(&mut self, set: ConnectionSet) {
        let generation = Generation(self.generation.0 + 1);
        *self = Self { set, generation, replaced_at: Some(Instant::now()) };
    }
}

fn is_due(last: Option<Instant>) -> bool {
    last.is_none_or(|last| last.elapsed() >= RECONNECT_INTERVAL)
}

impl Connections {
    /// Prepares `count` connections without opening them.
    ///
    /// # Errors
    ///
    /// The address is invalid, or requires TLS although there is no connector.
    pub(crate) fn prepare(
        address: &str,
        tls: Option<&Connector>,
        count: usize,
    ) -> Result<Arc<Self>, FieldError> {
        let mut settings = settings(address)?;
        if let Some(simulation) = environment::simulation() {
            return Ok(Self::fixed(Transport::Process(simulation.connect(address))));
        }
        let tls = match address.split_once("://") {
            Some(("https", _)) if tls.is_none() => {
                let problem = format!(
                    "`{address}` needs certificates: `Client::connect_with_tls` takes their directory"
                );
                return Err(FieldError::new("endpoints", problem));
            }
            Some(("http", _)) => None,
            Some(_) | None => tls.cloned(),
        };
        if tls.is_some() {
            let origin = settings.uri().to_string().replacen("http://", "https://", 1);
            let origin = origin.parse().map_err(|_| invalid_address(address, "is not an address"));
            settings = settings.origin(origin?);
        }
        // A random start spreads clients over the addresses of a name.
        let next_address = AtomicUsize::new(environment::random_u64() as usize);
        let dialer =
            Dialer { settings, tls, count, next_address, known: KnownAddresses::default() };
        Ok(Self::new(dialer.dial(), Some(dialer)))
    }

    /// One transport, which is never replaced.
    pub(crate) fn fixed(transport: Transport) -> Arc<Self> {
        Self::new(ConnectionSet(vec![transport]), None)
    }

    fn new(set: ConnectionSet, dialer: Option<Dialer>) -> Arc<Self> {
        let current = Current { set, generation: Generation::default(), replaced_at: None };
        Arc::new(Self {
            dialer,
            current: RwLock::new(current),
            next_index: AtomicUsize::new(0),
            dialed_at: Mutex::new(None),
            replacement: Mutex::new(None),
        })
    }

    /// The next of the current connections.
    pub(crate) fn next(&self) -> Transport {
        let set = &self.current.read().set;
        match set.0.len() {
            1 => set.first(),
            count => set.0[self.next_index.fetch_add(1, Ordering::Relaxed) % count].clone(),
        }
    }

    pub(crate) fn generation(&self) -> Generation {
        self.current.read().generation
    }

    pub(crate) fn is_replaceable(&self) -> bool {
        self.dialer.is_some()
    }

    /// Starts to replace the connections of generation `failed`, at most once per [`RECONNECT_INTERVAL`]. They stay
    /// in use until new ones respond, because a node without a majority still serves the weak levels.
    pub(crate) fn replace(self: &Arc<Self>, failed: Generation) {
        let mut latest = self.replacement.lock();
        let is_current = {
            let current = self.current.read();
            current.generation == failed && is_due(current.replaced_at)
        };
        let is_idle = |it: &Replacement| it.task.is_finished() && is_due(Some(it.started_at));
        if !is_current || !latest.as_ref().is_none_or(is_idle) {
            return;
        }
        let Some(set) = self.dial() else {
            return;
        };
        let connections = Arc::downgrade(self);
        let task = tokio::spawn(async move {
            let channel = AuthChannel { channel: set.first(), bearer: None };
            if timeout(REPLACEMENT_TIMEOUT, channel.health_check()).await == Ok(true)
                && let Some(connections) = connections.upgrade()
            {
                let mut current = connections.current.write();
                if current.generation == failed {
                    current.replace(set);
                }
            }
        });
        *latest = Some(Replacement {
            task: task.abort_handle(),
            ended: task.map(drop).boxed().shared(),
            started_at: Instant::now(),
        });
    }

    /// Waits up to `limit` for a replacement in flight, so that a retry does not return to the node that failed.
    pub(crate) async fn wait_for_replacement(&self, limit: Duration) {
        let ended = self.replacement.lock().as_ref().map(|it| it.ended.clone());
        if let Some(ended) = ended {
            // After a timeout, the retry uses the old connections.
            let _ = timeout(limit, ended).await;
        }
    }

    /// Prepares new connections, which the caller may test and then [`adopt`](Self::adopt).
    pub(crate) fn dial(&self) -> Option<ConnectionSet> {
        self.dialer.as_ref().map(Dialer::dial)
    }

    /// Like [`dial`](Self::dial), but at most once per [`RECONNECT_INTERVAL`] for all callers together.
    pub(crate) fn dial_if_due(&self) -> Option<ConnectionSet> {
        let mut dialed_at = self.dialed_at.lock();
        if !is_due(*dialed_at) {
            return None;
        }
        *dialed_at = Some(Instant::now());
        self.dial()
    }

    /// Replaces the connections with ones that have responded.
    pub(crate) fn adopt(&self, set: ConnectionSet) {
        self.current.write().replace(set);
    }
}

#[derive(Debug)]
struct Dialer {
    settings: Settings,
    tls: Option<Connector>,
    count: usize,
    next_address: AtomicUsize,
    known: KnownAddresses,
}

impl Dialer {
    /// All connections of a set start at the same address, so that eventual requests see earlier writes.
    fn dial(&self) -> ConnectionSet {
        let first = self.next_address.fetch_add(1, Ordering::Relaxed);
        let order = || AddressOrder::StartingAt(first, self.known.clone());
        // The connectors have their own timeouts. That of `settings` would include the lookup.
        let connect = |_| match &self.tls {
            Some(tls) => {
                let connector = tls.clone().with_address_order(order());
                self.settings.connect_with_connector_lazy(CoalescingConnector(connector))
            }
            None => {
                let connector = tcp_connector(CONNECT_TIMEOUT).with_address_order(order());
                self.settings.connect_with_connector_lazy(CoalescingConnector(connector))
            }
        };
        ConnectionSet((0..self.count).map(connect).map(Transport::Network).collect())
    }
}

/// Builds the TLS connector.
pub(crate) fn tls_connector(options: &TlsOptions) -> Result<Connector, FieldError> {
    let holder = options.user.clone().map_or(CertificateOwner::AnyUser, CertificateOwner::User);
    let credentials = Credentials::open(&options.certs_dir, holder).map_err(|error| {
        let problem = format!("{error}; {}", error.hint());
        FieldError::new("certs_dir", problem)
    })?;
    Ok(Connector::to_servers(credentials, CONNECT_TIMEOUT))
}

fn invalid_address(address: &str, problem: &str) -> FieldError {
    let problem = format!("`{address}` {problem}; allowed: HOST:PORT");
    FieldError::new("endpoints", problem)
}

/// Parses an address and sets all connection parameters explicitly.
fn settings(address: &str) -> Result<Settings, FieldError> {
    let authority = address.strip_prefix("http://");
    let authority = authority.or_else(|| address.strip_prefix("https://"));
    let authority = authority.unwrap_or(address);
    let settings = Settings::from_shared(format!("http://{authority}"))
        .map_err(|_| invalid_address(address, "is not an address"))?;
    if settings.uri().port_u16().is_none() {
        return Err(invalid_address(address, "has no port"));
    }
    Ok(settings
        .http2_keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn addresses_are_checked_before_anything_is_sent() {
        for address in ["", "no spaces:1", "host", "127.0.0.1:99999", "a b"] {
            let invalid_address = settings(address).err();
            assert!(invalid_address.is_some(), "{address:?}");
        }
        for address in ["localhost:7450", "[::1]:7450", "http://10.0.0.1:1", "https://a:1"] {
            assert!(settings(address).is_ok(), "{address:?}");
        }
    }
}
