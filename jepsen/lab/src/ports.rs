//! Free ports on loopback for processes that are about to start: the lab's nodes, those of
//! `quorate dev --port 0`, those of tests. Whoever listens itself binds port 0 instead.
//!
//! Between the choice of a port and its process's `bind`, and while that process is down, the port
//! is open to two takers. The system gives ports from 32,768 on to outgoing connections, so ours lie
//! below. Other callers of this module, in any process, are kept away by a claim: a UDP socket with
//! the same number, which does not hinder TCP and ends with its process.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

const PORT_FIRST: u16 = 12_000;
const PORT_END: u16 = 32_000;
/// Claims that one process holds, each an open file. The nodes of older ones have long listened.
const CLAIMS_MAX: usize = 128;
/// Processes with neighbouring ids begin their search this far apart.
const PROCESS_STRIDE: u32 = 997;

/// What this process has given out.
struct Given {
    /// Ports that were tried so far. A search goes on behind them.
    tried: u32,
    claims: VecDeque<UdpSocket>,
}

static GIVEN: Mutex<Given> = Mutex::new(Given {
    tried: 0,
    claims: VecDeque::new(),
});

/// The first of `count` ports in a row that are free, and that no other caller gets.
///
/// # Errors
///
/// What the system said of the last port that was tried, if there is no such row.
pub fn free_row(count: u16) -> io::Result<u16> {
    let mut given = GIVEN.lock().unwrap_or_else(PoisonError::into_inner);
    let firsts = u32::from((PORT_END - PORT_FIRST).saturating_sub(count));
    let mut refused = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for _ in 0..firsts {
        let own = std::process::id().wrapping_mul(PROCESS_STRIDE);
        let offset = own.wrapping_add(given.tried) % firsts;
        let first = PORT_FIRST + u16::try_from(offset).expect("it is a remainder");
        match (first..first + count)
            .map(claim)
            .collect::<io::Result<Vec<_>>>()
        {
            Ok(claims) => {
                given.tried = given.tried.wrapping_add(u32::from(count));
                given.claims.extend(claims);
                let old = given.claims.len().saturating_sub(CLAIMS_MAX);
                given.claims.drain(..old);
                return Ok(first);
            }
            Err(error) => {
                given.tried = given.tried.wrapping_add(1);
                refused = error;
            }
        }
    }
    Err(refused)
}

/// So many addresses on loopback whose ports are free, and that no other caller gets.
///
/// # Errors
///
/// As [`free_row`].
pub fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let address = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    (0..count).map(|_| free_row(1).map(address)).collect()
}

/// The claim comes first: to try a port that another process has chosen could fail its `bind`.
fn claim(port: u16) -> io::Result<UdpSocket> {
    let claim = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    Ok(claim)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn ports_whose_nodes_do_not_listen_yet_are_not_given_again() {
        let first = free_addresses(4).unwrap();
        let second = free_addresses(4).unwrap();
        assert!(first.iter().all(|port| !second.contains(port)), "{first:?}");
        // What another process would find.
        let error = claim(second[3].port()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }

    #[test]
    fn a_port_that_somebody_listens_at_is_not_claimed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        assert!(claim(listener.local_addr().unwrap().port()).is_err());
    }
}
