//! Serves the HTTP/2 clients whose `:authority` is not one host and port, which h2 would refuse.
//!
//! gRPC's C core sends the whole address list of a target such as `ipv4:A,B,C`, and etcd's Go client 3.5.0 a
//! list of URLs. If the first request of a connection has such an authority, all its header blocks are decoded,
//! and passed on without it. Other connections are inspected only up to their first request.

mod frames;
mod hpack;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::coop;

use self::frames::{FrameRewriter, Step};

/// The server side of an HTTP/2 connection, from its preface on. Reads omit an invalid `:authority`.
pub(super) struct AuthorityFilter<S> {
    stream: S,
    /// `None` once the connection is known to need no changes.
    rewriter: Option<Box<FrameRewriter>>,
}

impl<S> AuthorityFilter<S> {
    pub(super) fn new(stream: S) -> AuthorityFilter<S> {
        AuthorityFilter { stream, rewriter: Some(Box::new(FrameRewriter::new())) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityFilter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while let Some(rewriter) = &mut this.rewriter {
            if !rewriter.output.is_empty() {
                let count = rewriter.output.len().min(buffer.remaining());
                buffer.put_slice(&rewriter.output[..count]);
                rewriter.output.advance(count);
                return Poll::Ready(Ok(()));
            }
            // One read can hold many small blocks that expand to large ones.
            let budget = ready!(coop::poll_proceed(task));
            match rewriter.step()? {
                Step::Advanced => budget.made_progress(),
                Step::Finished => this.rewriter = None,
                Step::NeedsInput => {
                    drop(budget);
                    let start = buffer.filled().len();
                    ready!(Pin::new(&mut this.stream).poll_read(task, buffer))?;
                    if buffer.filled().len() == start {
                        return Poll::Ready(Ok(()));
                    }
                    rewriter.input.extend_from_slice(&buffer.filled()[start..]);
                    buffer.set_filled(start);
                }
            }
        }
        Pin::new(&mut this.stream).poll_read(task, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityFilter<S> {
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
        Pin::new(&mut self.stream).poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(task)
    }
}
