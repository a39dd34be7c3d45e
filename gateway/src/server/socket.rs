//! A connection's socket. The port can close it, and the protocol above it can pause its reads.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::server::connections::ConnectionState;

/// The bytes that a socket may still read; its last read may exceed them. HTTP libraries buffer whatever
/// arrives, so this returns control to their caller. Only the connection's task uses it.
#[derive(Debug)]
pub(super) struct ReadQuota {
    bytes: AtomicUsize,
    has_progressed: AtomicBool,
    is_write_blocked: AtomicBool,
}

impl ReadQuota {
    pub(super) fn unlimited() -> ReadQuota {
        ReadQuota {
            bytes: AtomicUsize::new(usize::MAX),
            has_progressed: AtomicBool::new(false),
            is_write_blocked: AtomicBool::new(false),
        }
    }

    pub(super) fn set(&self, bytes: usize) {
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether reads are paused. The task must then set a new quota or end, because it is woken at once.
    pub(super) fn is_used_up(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) == 0
    }

    /// Whether the client has sent or received anything since the last call.
    pub(super) fn take_has_progressed(&self) -> bool {
        self.has_progressed.swap(false, Ordering::Relaxed)
    }

    /// The kernel accepts a write whether or not the client is there, but only the client can drain a full buffer.
    fn record_write(&self, is_blocked: bool) {
        if self.is_write_blocked.swap(is_blocked, Ordering::Relaxed) && !is_blocked {
            self.has_progressed.store(true, Ordering::Relaxed);
        }
    }

    fn consume(&self, bytes: usize) {
        self.set(self.bytes.load(Ordering::Relaxed).saturating_sub(bytes));
        self.has_progressed.store(true, Ordering::Relaxed);
    }
}

/// An accepted TCP connection.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) tcp: TcpStream,
    pub(super) state: Arc<ConnectionState>,
    pub(super) quota: Arc<ReadQuota>,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.state.check_open(task.waker())?;
        if self.quota.is_used_up() {
            task.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.tcp).poll_read(task, buffer))?;
        self.quota.consume(buffer.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(task, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.tcp).poll_write_vectored(task, slices);
        self.quota.record_write(written.is_pending());
        match written {
            Poll::Ready(_) => self.state.record_write(),
            // A connection that waits to write may have stopped reading.
            Poll::Pending => self.state.check_open(task.waker())?,
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(task)
    }
}
