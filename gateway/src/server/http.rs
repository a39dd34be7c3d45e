//! Accepts a port's connections, and passes each to `http1` or `http2`.

use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use futures::future::BoxFuture;
use quorate_tls::{Acceptor, Replay};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::request::gate::Gate;
use crate::server::connections::{Connections, Registration};
use crate::server::port::{HttpVersions, PortService, Session};
use crate::server::secure::{Connection, Listener, enforce_certificate_changes};
use crate::server::socket::{ReadQuota, Socket};
use crate::server::{http1, http2};

/// Pause after a failed accept, for example when the system has no file descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(20);
/// The first bytes of an HTTP/2 connection.
const HTTP2_PREFIX: &[u8] = b"PRI ";

/// Serves a port until `stopped`, then waits for the requests in flight.
pub fn serve_port(
    service: PortService,
    listener: Listener,
    stopped: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    // Boxed here, so that the server is compiled with this crate's optimization level.
    Box::pin(async move {
        // Each connection holds a receiver until it has closed.
        let stopping = watch::Sender::new(());
        let connections = Connections::new(service.name, listener.limits, listener.memory);
        tokio::select! {
            biased;
            () = stopped => {}
            () = connections.limit_stalled_watches() => {}
            () = accept_connections(Arc::new(service), listener, &connections, &stopping) => {}
        }
        stopping.send_replace(());
        stopping.closed().await;
    })
}

async fn accept_connections(
    service: Arc<PortService>,
    listener: Listener,
    connections: &Arc<Connections>,
    stopping: &watch::Sender<()>,
) {
    let port = service.name;

    if let Some(tls) = &listener.tls {
        tokio::spawn(enforce_certificate_changes(tls.clone(), connections.clone()));
    }
    loop {
        let (tcp, address) = match listener.tcp.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(port, %error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let registration = connections.register().await;
        let (service, tls, stopping) =
            (service.clone(), listener.tls.clone(), stopping.subscribe());
        let (gate, state) = (listener.gate.clone(), registration.state.clone());
        tokio::spawn(async move {
            let served = serve_connection(tcp, registration, tls, service, gate.clone(), stopping);
            // The connections of peers and probes take no client slot.
            if let Err(error) =
                gate.client_tasks().run(Box::pin(served), || state.is_client()).await
            {
                tracing::debug!(port, %address, %error, "failed to serve a connection");
            }
        });
    }
}

/// Serves one connection. Once `stopping` changes, it accepts no further requests.
async fn serve_connection(
    tcp: TcpStream,
    registration: Registration,
    tls: Option<Acceptor>,
    service: Arc<PortService>,
    gate: Arc<Gate>,
    mut stopping: watch::Receiver<()>,
) -> Result<(), BoxError> {
    tcp.set_nodelay(true)?;
    let quota = Arc::new(ReadQuota::unlimited());
    let socket = Socket { tcp, state: registration.state.clone(), quota: quota.clone() };
    let mut prefix = Vec::new();
    let open = async {
        let established = Connection::establish(socket, tls.as_ref()).await;
        let (mut connection, caller) = established.inspect_err(|_| {
            metrics::counter!("quorate_tls_refused_total", "port" => service.name).increment(1);
        })?;
        if service.versions == HttpVersions::Http1And2 {
            prefix.resize(HTTP2_PREFIX.len(), 0_u8);
            connection.read_exact(&mut prefix).await?;
        }
        Ok::<_, BoxError>((connection, caller))
    };
    let (connection, caller) = tokio::select! {
        biased;
        opened = open => opened?,
        _ = stopping.changed() => return Ok(()),
    };
    let is_http2 = service.versions == HttpVersions::Http2 || prefix == HTTP2_PREFIX;
    let stream = Replay::new(prefix, connection);
    let session = Session { service, registration, quota, caller, gate };
    if is_http2 {
        Ok(Box::pin(http2::serve(stream, &session, stopping)).await?)
    } else {
        Box::pin(http1::serve(stream, &session, stopping)).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use axum::response::IntoResponse;
    use futures::FutureExt;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio::sync::{Barrier, oneshot};
    use tokio::time::timeout;

    use super::*;
    use crate::request::handler::Handler;

    const DEADLINE: Duration = Duration::from_secs(30);

    #[tokio::test]
    async fn stopping_waits_for_calls_in_flight_and_closes_idle_connections() {
        // The handler passes the barrier when a call arrives, and again before it responds.
        let barrier = Arc::new(Barrier::new(2));
        let shared = barrier.clone();
        let handler = Handler::new(move |_| {
            let barrier = shared.clone();
            Box::pin(async move {
                barrier.wait().await;
                barrier.wait().await;
                "done".into_response()
            })
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let service = PortService::grpc("test", HttpVersions::Http1And2, handler, |_| false);
        let server = serve_port(service, listener.into(), stopped.map(drop).boxed());
        let server = tokio::spawn(server);
        let test = async {
            let mut idle = TcpStream::connect(address).await.unwrap();
            let mut busy = TcpStream::connect(address).await.unwrap();
            busy.write_all(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n").await.unwrap();
            barrier.wait().await;
            drop(stop);
            assert_eq!(idle.read(&mut [0]).await.unwrap(), 0);
            assert!(!server.is_finished());
            barrier.wait().await;
            let mut response = String::new();
            busy.read_to_string(&mut response).await.unwrap();
            assert!(response.ends_with("done"), "{response}");
            server.await.unwrap();
        };
        timeout(DEADLINE, test).await.unwrap();
    }
}
