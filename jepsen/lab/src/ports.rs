//! Allocates free loopback ports for processes that are about to start: lab nodes,
//! `quorate dev --port 0`, and tests. Code that listens in its own process should bind port 0 instead.
//!
//! Before the process binds its port, and while it is down, two parties could take the port. The OS
//! assigns ephemeral ports from 32,768 up, so we use lower ones. Other callers of this module, in any
//! process, are excluded by a claim: a UDP socket on the same port number, which does not affect TCP
//! and is released when its process exits.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Mutex, PoisonError};

use tokio::net::TcpSocket;

const PORT_FIRST: u16 = 12_000;
const PORT_END: u16 = 32_000;
/// Maximum claims per process; each uses a file descriptor. Nodes with older claims are already listening.
const CLAIMS_MAX: usize = 128;
/// The distance between the first ports tried by processes with consecutive IDs.
const PROCESS_STRIDE: u32 = 997;

/// This process's allocation state.
struct Allocator {
    /// The number of ports tried so far. The next search continues after them.
    tried: u32,
    claims: VecDeque<UdpSocket>,
}

static ALLOCATOR: Mutex<Allocator> = Mutex::new(Allocator { tried: 0, claims: VecDeque::new() });

/// Claims `count` consecutive free ports and returns the first.
///
/// # Errors
///
/// Returns the OS error for the last port tried if no such block exists.
pub fn free_block(count: u16) -> io::Result<u16> {
    let mut allocator = ALLOCATOR.lock().unwrap_or_else(PoisonError::into_inner);
    let candidates = u32::from((PORT_END - PORT_FIRST).saturating_sub(count));
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for _ in 0..candidates {
        let process_offset = std::process::id().wrapping_mul(PROCESS_STRIDE);
        let offset = process_offset.wrapping_add(allocator.tried) % candidates;
        let first =
            PORT_FIRST + u16::try_from(offset).expect("the offset is within the port range");
        match (first..first + count).map(claim).collect::<io::Result<Vec<_>>>() {
            Ok(claims) => {
                allocator.tried = allocator.tried.wrapping_add(u32::from(count));
                allocator.claims.extend(claims);
                let old = allocator.claims.len().saturating_sub(CLAIMS_MAX);
                allocator.claims.drain(..old);
                return Ok(first);
            }
            Err(error) => {
                allocator.tried = allocator.tried.wrapping_add(1);
                last_error = error;
            }
        }
    }
    Err(last_error)
}

/// Claims `count` free ports and returns their loopback addresses.
///
/// # Errors
///
/// See [`free_block`].
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    (0..count).map(|_| free_block(1).map(address)).collect()
}

/// Claims a port before probing it, because probing another process's port could make its `bind` fail.
fn claim(port: u16) -> io::Result<UdpSocket> {
    let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    probe(port)?;
    Ok(claim)
}

/// Binds a TCP port without listening on it. Fails if the port is in use.
///
/// A child process that another thread is spawning holds a copy of every socket until it calls `exec`. A copy
/// of a listener would keep the port in use after we have closed ours.
fn probe(port: u16) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::net::TcpListener;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn probe_inherited_by_a_child_does_not_block_the_port() {
        let address = free_addresses(1).unwrap()[0];
        let _inherited = probe(address.port()).unwrap();
        TcpListener::bind(address).unwrap();
    }

    #[test]
    fn claimed_ports_are_not_reallocated() {
        let first = free_addresses(4).unwrap();
        let second = free_addresses(4).unwrap();
        assert!(first.iter().all(|port| !second.contains(port)), "{first:?}");
        // Another process would get this error.
        let error = claim(second[3].port()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn port_in_use_is_not_claimed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        assert!(claim(listener.local_addr().unwrap().port()).is_err());
    }
}
