//! Opens a node's ports, each with its share of the process's file descriptors and memory.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_gateway::{ConnectionLimits, Listener};
use quorate_tls::{Acceptor, Credentials, Port};
use tokio::net::{TcpListener, TcpSocket};

use super::{LOG_TARGET, ServerError, ServerOptions};
use crate::address::{HostPort, is_outside_loopback};
use crate::file_limit::FileBudget;

/// Even if all these clients watch, a quarter of the node's watches remains for the other ports.
const HTTP_LIMITS: ConnectionLimits = ConnectionLimits { clients: 12_288, reserved: 256 };
const METRICS_LIMITS: ConnectionLimits = ConnectionLimits { clients: 52, reserved: 12 };
/// Connections that may wait to be accepted, as when all clients of a failed node arrive at once.
const BACKLOG: u32 = 4096;

/// The listeners of a node.
pub(super) struct Listeners {
    pub(super) metrics: Option<Listener>,
    pub(super) etcd: Option<Listener>,
    pub(super) grpc: Listener,
    pub(super) http: Listener,
}

impl Listeners {
    pub(super) async fn open(
        options: &ServerOptions,
        credentials: Option<&Arc<Credentials>>,
    ) -> Result<Listeners, ServerError> {
        let may_be_exposed = options.may_be_exposed();
        let grpc = listen(&options.listen, may_be_exposed).await?;
        let http = listen(&options.http_listen, may_be_exposed).await?;
        let etcd = match &options.etcd_listen {
            Some(address) => Some(listen(address, may_be_exposed).await?),
            None => None,
        };
        let metrics = match &options.metrics_listen {
            // This port gives no access to data.
            Some(address) => Some(listen(address, true).await?),
            None => None,
        };
        let mut budget = FileBudget::for_process(2 + etcd.iter().chain(&metrics).count());
        let mut listener = |name: &str, tcp, tls: Option<Port>, wanted: ConnectionLimits| {
            let memory = options.memory.limit;
            let clients = memory.scale(wanted.clients).max(METRICS_LIMITS.clients);
            let wanted = ConnectionLimits { clients, ..wanted };
            let limits = budget.take(wanted);
            if limits != wanted {
                tracing::warn!(
                    target: LOG_TARGET,
                    "the {name} port serves {} clients instead of {}; raise the hard limit of open files \
                     (`ulimit -Hn`) to 32768",
                    limits.clients,
                    wanted.clients
                );
            }
            let tls = credentials.zip(tls).map(|(it, port)| Acceptor::new(it.clone(), port));
            Listener::new(tcp, tls, limits, memory)
        };
        // In ascending order of the limits, as the budget requires.
        Ok(Listeners {
            metrics: metrics.map(|tcp| listener("metrics", tcp, None, METRICS_LIMITS)),
            etcd: etcd.map(|tcp| listener("etcd", tcp, Some(Port::Etcd), ConnectionLimits::GRPC)),
            grpc: listener("gRPC", grpc, Some(Port::Grpc), ConnectionLimits::GRPC),
            http: listener("HTTP", http, Some(Port::Http), HTTP_LIMITS),
        })
    }
}

/// Binds the first available address that `address` resolves to. The loopback check applies to the resolved
/// addresses.
pub async fn listen(address: &HostPort, may_be_exposed: bool) -> Result<TcpListener, ServerError> {
    let failed = |source| ServerError::Listen { address: address.clone(), source };
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for resolved in address.resolve().await.map_err(failed)? {
        if is_outside_loopback(resolved.ip()) && !may_be_exposed {
            return Err(ServerError::Exposed { address: address.clone(), resolved: resolved.ip() });
        }
        match bind(resolved) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(failed(last_error))
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
