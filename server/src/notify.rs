//! Notifies the service manager of the node's state, as required by systemd's `Type=notify`.
//!
//! The manager passes a socket in `NOTIFY_SOCKET`. If that is unset, nothing is sent. `server` decides when
//! to notify.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The target of this module's log events. Operators' log filters name it, so it must not change.
const LOG_TARGET: &str = "quorate::notify";
/// Holds the socket's path, or an abstract name prefixed with `@`.
const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// A state to report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceState {
    /// The node is serving its ports.
    Ready,
    /// The node is shutting down, on request or after a failure.
    Stopping,
}

impl ServiceState {
    fn message(self) -> &'static [u8] {
        match self {
            Self::Ready => b"READY=1",
            Self::Stopping => b"STOPPING=1",
        }
    }
}

/// Sends a notification if a socket is configured. Failures are only logged.
pub fn report(state: ServiceState) {
    let Some(name) = std::env::var_os(SOCKET_VARIABLE) else {
        return;
    };
    if let Err(error) = send(&name, state) {
        let name = name.display();
        tracing::warn!(target: LOG_TARGET, %error, "failed to notify {SOCKET_VARIABLE}={name} of state {state:?}");
    }
}

fn send(name: &OsStr, state: ServiceState) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    // Never block the node on a full socket buffer.
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.message(), &address(name)?)?;
    Ok(())
}

fn address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => quorate_platform::platform().abstract_socket(name),
        None => SocketAddr::from_pathname(name),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(name: &OsStr) {
        let listener = UnixDatagram::bind_addr(&address(name).unwrap()).unwrap();
        let mut buffer = [0; 64];
        for (state, message) in
            [(ServiceState::Ready, "READY=1"), (ServiceState::Stopping, "STOPPING=1")]
        {
            send(name, state).unwrap();
            let length = listener.recv(&mut buffer).unwrap();
            assert_eq!(std::str::from_utf8(&buffer[..length]).unwrap(), message);
        }
    }

    #[test]
    fn notifies_path_socket() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path().join("notify").as_os_str());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn notifies_abstract_socket() {
        check(format!("@quorate-notify-{}", std::process::id()).as_ref());
    }

    #[test]
    fn missing_socket_fails_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let name = dir.path().join("nobody");
        assert!(send(name.as_os_str(), ServiceState::Ready).is_err());
    }
}
