//! Opens TCP connections. The addresses of a name are tried in a staggered race, as in RFC 8305 (Happy
//! Eyeballs), so that neither a slow lookup nor the number of addresses shortens the timeout of one.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tower_service::Service;

use crate::resolver::KnownAddresses;

/// How long an address is tried alone, before the next one is tried too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(150);

/// How a connection finds the addresses of a name, and in which order it tries them.
#[derive(Clone, Debug)]
pub enum AddressOrder {
    /// The system's current addresses, in its order.
    System,
    /// The best known addresses, sorted, and rotated to start at this index, modulo their number.
    StartingAt(usize, KnownAddresses),
}

/// Opens plaintext connections with `TCP_NODELAY`, for `tonic` channels.
#[derive(Clone, Debug)]
pub struct TcpConnector {
    connect_timeout: Duration,
    order: AddressOrder,
}

/// Returns a connector that gives each address of a name `connect_timeout`.
pub fn tcp_connector(connect_timeout: Duration) -> TcpConnector {
    TcpConnector { connect_timeout, order: AddressOrder::System }
}

impl TcpConnector {
    /// Tries the addresses of a name in the given order.
    #[must_use]
    pub fn with_address_order(self, order: AddressOrder) -> Self {
        Self { order, ..self }
    }

    /// Connects to the host and port of `uri`.
    pub(crate) async fn connect(&self, uri: &Uri) -> io::Result<TcpStream> {
        let (Some(host), Some(port)) = (uri.host(), uri.port_u16()) else {
            return Err(io::Error::other(format!("invalid address {uri}: expected HOST:PORT")));
        };
        let addresses = self.addresses(format!("{host}:{port}")).await?;
        let connect = |address| timeout(self.connect_timeout, TcpStream::connect(address));
        let stream = race(addresses, |address| {
            let connecting = connect(address);
            async { connecting.await? }
        });
        let stream = stream.await?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn addresses(&self, authority: String) -> io::Result<Vec<SocketAddr>> {
        match &self.order {
            AddressOrder::StartingAt(index, known) if authority.parse::<SocketAddr>().is_err() => {
                let look_up = move || Ok(authority.to_socket_addrs()?.collect());
                let mut addresses = known.refresh(look_up).await?;
                let first = index % addresses.len();
                addresses.rotate_left(first);
                Ok(addresses)
            }
            _ => Ok(lookup_host(authority).await?.collect()),
        }
    }
}

/// Returns the first connection that is established, or else the last error.
async fn race<T, F>(addresses: Vec<SocketAddr>, connect: impl Fn(SocketAddr) -> F) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = io::Result<T>> + Send + 'static,
{
    let (mut untried, mut attempts) = (addresses.into_iter(), JoinSet::new());
    let mut last_error = io::Error::other("the name has no address");
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(connect(address));
        }
        tokio::select! {
            biased;
            ended = attempts.join_next() => match ended.transpose()? {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(error)) => last_error = error,
                None => return Err(last_error),
            },
            () = sleep(NEXT_ADDRESS_DELAY), if !untried.as_slice().is_empty() => {}
        }
    }
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(&uri).await.map(TokioIo::new) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Races addresses whose ports are their delays in milliseconds. Those with an odd delay then fail.
    async fn winner(delays_ms: &[u16]) -> Result<u16, String> {
        let addresses = delays_ms.iter().map(|port| ([127, 0, 0, 1], *port).into()).collect();
        let connect = |address: SocketAddr| async move {
            let port = address.port();
            sleep(Duration::from_millis(port.into())).await;
            if port.is_multiple_of(2) { Ok(port) } else { Err(io::Error::other(port.to_string())) }
        };
        race(addresses, connect).await.map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_address_wins_unless_it_fails_or_is_much_slower() {
        assert_eq!(winner(&[100, 2]).await, Ok(100));
        assert_eq!(winner(&[402, 400, 400, 400, 400]).await, Ok(402));
        assert_eq!(winner(&[1, 400, 2]).await, Ok(2));
        assert_eq!(winner(&[400, 1]).await, Ok(400));
        assert_eq!(winner(&[1, 3]).await, Err("3".to_owned()));
    }
}
