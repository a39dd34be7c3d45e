//! Write coalescing: sends a small request or response in one packet.
//!
//! The HTTP/2 library writes a frame of 256 bytes or more separately from its header, and flushes
//! it before taking the next frame. A response and its trailing status would therefore take two
//! system calls and two packets, and wake the client twice. A request would take three, because its
//! headers go first, and the node would send an extra packet just to acknowledge them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;
use tower_service::Service;

/// Maximum bytes to buffer. Larger writes are not worth copying.
const HELD_MAX_BYTES: usize = 8 << 10;

/// A connection that buffers a small write across one flush, to coalesce it with the next write.
///
/// Use it only with a writer that flushes every time its task runs, as HTTP connections do, and
/// that shuts the connection down when it is done.
#[derive(Debug)]
pub struct Gathering<T> {
    connection: T,
    held: Vec<u8>,
    /// Whether the last write was buffered and no flush has happened since.
    expects_more: bool,
    /// A vectored write with fewer slices than this is known to end its message.
    pieces_min: usize,
}

impl<T> Gathering<T> {
    /// Wraps the server side of a connection.
    pub fn of_answers(connection: T) -> Gathering<T> {
        Gathering::holding(connection, 2)
    }

    /// Wraps the client side of a connection.
    fn of_calls(connection: T) -> Gathering<T> {
        Gathering::holding(connection, 1)
    }

    fn holding(connection: T, pieces_min: usize) -> Gathering<T> {
        Gathering {
            connection,
            held: Vec::new(),
            expects_more: false,
            pieces_min,
        }
    }
}

impl<T: AsyncWrite + Unpin> Gathering<T> {
    fn poll_send_held(&mut self, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(task, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // Reallocate, so that an idle connection holds no buffer.
                sent => self.held = self.held[sent..].to_vec(),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Gathering<T> {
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
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        let fits = self.held.len() + bytes <= HELD_MAX_BYTES;
        self.expects_more = fits && pieces.len() >= self.pieces_min;
        if self.expects_more || fits && !self.held.is_empty() {
            self.held.reserve(bytes);
            for piece in pieces {
                self.held.extend_from_slice(piece);
            }
            return Poll::Ready(Ok(bytes));
        }
        ready!(self.poll_send_held(task))?;
        Pin::new(&mut self.connection).poll_write_vectored(task, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.expects_more) {
            // Wake the task, so that the next flush sends the data even if no write follows.
            task.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send_held(task))?;
        Pin::new(&mut self.connection).poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_held(task))?;
        Pin::new(&mut self.connection).poll_shutdown(task)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Gathering<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(task, buffer)
    }
}

impl<T: Connected> Connected for Gathering<T> {
    type ConnectInfo = T::ConnectInfo;

    fn connect_info(&self) -> T::ConnectInfo {
        self.connection.connect_info()
    }
}

/// A connector for `tonic` channels that wraps each connection in [`Gathering`].
#[derive(Clone, Debug)]
pub struct Gathered<C>(pub C);

impl<C, T> Service<Uri> for Gathered<C>
where
    C: Service<Uri, Response = TokioIo<T>>,
    C::Future: Send + 'static,
{
    type Response = TokioIo<Gathering<T>>;
    type Error = C::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, C::Error>> + Send>>;

    fn poll_ready(&mut self, task: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.0.poll_ready(task)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.0.call(uri);
        Box::pin(async move {
            let connection = connecting.await?.into_inner();
            Ok(TokioIo::new(Gathering::of_calls(connection)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    async fn write_frame(to: &mut (impl AsyncWrite + Unpin), body: &[u8]) -> usize {
        let pieces = [IoSlice::new(b"head "), IoSlice::new(body)];
        let written = to.write_vectored(&pieces).await.unwrap();
        to.flush().await.unwrap();
        written
    }

    #[tokio::test]
    async fn an_answer_leaves_together_with_its_status() {
        let mut sending = Gathering::of_answers(Vec::new());
        write_frame(&mut sending, b"answer").await;
        sending.write_all(b" status").await.unwrap();
        assert_eq!(sending.connection, b"");
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, b"head answer status");
    }

    #[tokio::test]
    async fn a_call_leaves_together_with_its_headers() {
        let mut sending = Gathering::of_calls(Vec::new());
        sending.write_all(b"headers ").await.unwrap();
        sending.flush().await.unwrap();
        write_frame(&mut sending, b"call").await;
        assert_eq!(sending.connection, b"");
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, b"headers head call");
    }

    #[tokio::test(start_paused = true)]
    async fn what_nothing_follows_is_sent_all_the_same() {
        let (near, mut far) = duplex(64);
        tokio::spawn(async move {
            let mut sending = Gathering::of_answers(near);
            let pieces = [IoSlice::new(b"head "), IoSlice::new(b"event")];
            assert_eq!(sending.write_vectored(&pieces).await.unwrap(), 10);
            let flush_and_rest = |task: &mut Context<'_>| {
                assert!(Pin::new(&mut sending).poll_flush(task).is_ready());
                Poll::<()>::Pending
            };
            poll_fn(flush_and_rest).await;
        });
        let mut got = [0; 10];
        let read = tokio::time::timeout(Duration::from_secs(1), far.read_exact(&mut got));
        read.await.unwrap().unwrap();
        assert_eq!(&got, b"head event");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_all_in_order_and_little_waits_for_it() {
        let (near, mut far) = duplex(100);
        let send = async {
            let (mut sending, mut sent) = (Gathering::of_answers(near), Vec::new());
            for (byte, length) in (0..).zip([300, 5_000, 5_000, 20_000, 1, 300]) {
                let body = vec![byte; length];
                let frame = [b"head ", &body[..]].concat();
                let written = write_frame(&mut sending, &body).await;
                sending.write_all(&frame[written..]).await.unwrap();
                assert!(sending.held.len() <= HELD_MAX_BYTES);
                sent.extend(frame);
            }
            sending.shutdown().await.unwrap();
            sent
        };
        let mut got = Vec::new();
        let (sent, read) = tokio::join!(send, far.read_to_end(&mut got));
        assert_eq!(read.unwrap(), sent.len());
        assert!(got == sent);
    }
}
