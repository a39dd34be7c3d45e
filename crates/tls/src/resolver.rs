//! Name resolution for outgoing connections: the order in which the addresses of a name are tried.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper_util::client::legacy::connect::dns::{GaiResolver, Name};
use tower_service::Service;

/// Resolves a name anew for each connection, and orders its addresses.
#[derive(Clone, Copy, Debug)]
pub enum AddressOrder {
    /// The order in which the system returns them.
    System,
    /// Sorted, and rotated to start at this index, modulo their number.
    StartingAt(usize),
}

impl Service<Name> for AddressOrder {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let order = *self;
        Box::pin(async move {
            let mut addresses: Vec<SocketAddr> = GaiResolver::new().call(name).await?.collect();
            if let Self::StartingAt(index) = order {
                addresses.sort_unstable();
                addresses.dedup();
                let first = index.checked_rem(addresses.len()).unwrap_or(0);
                addresses.rotate_left(first);
            }
            Ok(addresses.into_iter())
        })
    }
}
