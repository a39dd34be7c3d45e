//! Write coalescing: sends a small request or response in one packet.
//!
//! The HTTP/2 library writes a frame of 256 bytes or more separately from its header, and flushes
//! it before taking the next frame. A response and its trailing status would therefore take two
//! system calls and two packets, and wake the client twice. A request would take three, because its
//! headers go first, and the node would send an extra packet just to acknowledge them.
//!
//! Go's gRPC client sends a PING after nearly every response, to estimate the bandwidth. Its acknowledgement
//! waits briefly for the next response, which saves a packet and makes the client ping less often.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;
use tower_service::Service;

/// Maximum bytes to buffer. Larger writes are not worth copying.
const BUFFER_MAX_BYTES: usize = 8 << 10;
/// Maximum time that a PING acknowledgement waits for another write.
const PING_ACK_DELAY: Duration = Duration::from_millis(5);
/// The frame header of a PING acknowledgement, and the size of the whole frame (RFC 9113, section 6.7).
const PING_ACK_HEADER: [u8; 9] = [0, 0, 8, 6, 1, 0, 0, 0, 0];
const PING_BYTES: usize = 17;

/// A connection that buffers a small write across one flush, to coalesce it with the next write.
///
/// Use it only with a writer that flushes every time its task runs, as HTTP connections do, and
/// that shuts the connection down when it is done.
#[derive(Debug)]
pub struct CoalescingStream<T> {
    connection: T,
    buffered: Vec<u8>,
    /// Whether the last write was buffered and no flush has happened since.
    expects_more: bool,
    /// A vectored write with fewer slices than this is known to end its message.
    slices_min: usize,
    /// Set while the buffer holds only a PING acknowledgement. Flushes do not send it until this timer fires.
    ping_ack_timer: Option<Pin<Box<Sleep>>>,
    /// Without a driver, every skipped flush wakes the task.
    driver: Option<FlushDriver>,
}

/// Polls a connection again if its last flush was skipped. Most skipped flushes are followed by another in the
/// same poll, so waking the task for each would poll it twice for every response.
#[derive(Clone, Debug, Default)]
pub struct FlushDriver {
    has_skipped_flush: Arc<AtomicBool>,
}

impl FlushDriver {
    /// Polls the future that writes to the stream.
    pub fn poll<F: Future>(&self, writer: Pin<&mut F>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let polled = writer.poll(cx);
        if self.has_skipped_flush.swap(false, Ordering::Relaxed) {
            cx.waker().wake_by_ref();
        }
        polled
    }
}

impl<T> CoalescingStream<T> {
    /// Wraps the server side of a connection.
    pub fn for_server(connection: T) -> CoalescingStream<T> {
        CoalescingStream::new(connection, 2)
    }

    /// Takes over waking the task. From now on, the stream must be used only within [`FlushDriver::poll`].
    #[must_use]
    pub fn driver(&mut self) -> FlushDriver {
        self.driver.get_or_insert_default().clone()
    }

    /// Wraps the client side of a connection.
    fn for_client(connection: T) -> CoalescingStream<T> {
        CoalescingStream::new(connection, 1)
    }

    fn new(connection: T, slices_min: usize) -> CoalescingStream<T> {
        CoalescingStream {
            connection,
            buffered: Vec::new(),
            expects_more: false,
            slices_min,
            ping_ack_timer: None,
            driver: None,
        }
    }
}

impl<T: AsyncWrite + Unpin> CoalescingStream<T> {
    fn buffer(&mut self, slices: &[IoSlice<'_>]) {
        for slice in slices {
            self.buffered.extend_from_slice(slice);
        }
    }

    fn poll_send_buffered(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffered.is_empty() {
            match ready!(Pin::new(&mut self.connection).poll_write(cx, &self.buffered))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => drop(self.buffered.drain(..sent)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Whether the bytes look like a PING acknowledgement. Other data that does is merely delayed.
fn is_ping_ack(bytes: &[u8]) -> bool {
    bytes.len() == PING_BYTES && bytes.starts_with(&PING_ACK_HEADER)
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.buffered.is_empty() && bytes == PING_BYTES && is_ping_ack(&slices[0]) {
            self.buffer(slices);
            self.ping_ack_timer = Some(Box::pin(tokio::time::sleep(PING_ACK_DELAY)));
            return Poll::Ready(Ok(bytes));
        }
        self.ping_ack_timer = None;
        let fits = self.buffered.len() + bytes <= BUFFER_MAX_BYTES;
        self.expects_more = fits && slices.len() >= self.slices_min;
        if self.expects_more || fits && !self.buffered.is_empty() {
            self.buffer(slices);
            return Poll::Ready(Ok(bytes));
        }
        ready!(self.poll_send_buffered(cx))?;
        Pin::new(&mut self.connection).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let skips = std::mem::take(&mut self.expects_more);
        // Wake the task, so that the next flush sends the data even if no write follows.
        match &self.driver {
            Some(driver) => driver.has_skipped_flush.store(skips, Ordering::Relaxed),
            None if skips => cx.waker().wake_by_ref(),
            None => {}
        }
        if skips {
            return Poll::Ready(Ok(()));
        }
        let timer = self.ping_ack_timer.as_mut();
        if timer.is_none_or(|timer| timer.as_mut().poll(cx).is_ready()) {
            self.ping_ack_timer = None;
            ready!(self.poll_send_buffered(cx))?;
        }
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_buffered(cx))?;
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CoalescingStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_read(cx, buffer)
    }
}

/// A connector for `tonic` channels that wraps each connection in [`CoalescingStream`].
#[derive(Clone, Debug)]
pub struct CoalescingConnector<C>(pub C);

impl<C, T> Service<Uri> for CoalescingConnector<C>
where
    C: Service<Uri, Response = TokioIo<T>>,
    C::Future: Send + 'static,
{
    type Response = TokioIo<CoalescingStream<T>>;
    type Error = C::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, C::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), C::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.0.call(uri);
        Box::pin(async move {
            let connection = connecting.await?.into_inner();
            Ok(TokioIo::new(CoalescingStream::for_client(connection)))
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
        let slices = [IoSlice::new(b"head "), IoSlice::new(body)];
        let written = to.write_vectored(&slices).await.unwrap();
        to.flush().await.unwrap();
        written
    }

    #[tokio::test]
    async fn response_is_coalesced_with_its_status() {
        let mut sending = CoalescingStream::for_server(Vec::new());
        write_frame(&mut sending, b"answer").await;
        sending.write_all(b" status").await.unwrap();
        assert_eq!(sending.connection, b"");
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, b"head answer status");
    }

    #[tokio::test]
    async fn request_is_coalesced_with_its_headers() {
        let mut sending = CoalescingStream::for_client(Vec::new());
        sending.write_all(b"headers ").await.unwrap();
        sending.flush().await.unwrap();
        write_frame(&mut sending, b"call").await;
        assert_eq!(sending.connection, b"");
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, b"headers head call");
    }

    #[tokio::test(start_paused = true)]
    async fn buffered_write_is_sent_without_a_following_write() {
        let (near, mut far) = duplex(64);
        tokio::spawn(async move {
            let mut sending = CoalescingStream::for_server(near);
            let slices = [IoSlice::new(b"head "), IoSlice::new(b"event")];
            assert_eq!(sending.write_vectored(&slices).await.unwrap(), 10);
            let flush_and_idle = |cx: &mut Context<'_>| {
                assert!(Pin::new(&mut sending).poll_flush(cx).is_ready());
                Poll::<()>::Pending
            };
            poll_fn(flush_and_idle).await;
        });
        let mut got = [0; 10];
        let read = tokio::time::timeout(Duration::from_secs(1), far.read_exact(&mut got));
        read.await.unwrap().unwrap();
        assert_eq!(&got, b"head event");
    }

    #[test]
    fn driver_wakes_the_task_only_if_data_is_left() {
        struct Woken(AtomicBool);
        impl std::task::Wake for Woken {
            fn wake(self: Arc<Self>) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        for has_status in [false, true] {
            let mut sending = CoalescingStream::for_server(Vec::new());
            let driver = sending.driver();
            let writer = std::pin::pin!(async {
                write_frame(&mut sending, b"response").await;
                if has_status {
                    sending.write_all(b" status").await.unwrap();
                    sending.flush().await.unwrap();
                }
                std::future::pending::<()>().await;
            });
            let woken = Arc::new(Woken(AtomicBool::new(false)));
            let waker = woken.clone().into();
            let polled = driver.poll(writer, &mut Context::from_waker(&waker));
            assert!(polled.is_pending());
            assert_eq!(woken.0.load(Ordering::Relaxed), !has_status);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ping_ack_waits_briefly_for_the_next_write() {
        let ack = [&PING_ACK_HEADER[..], b"8 bytes."].concat();
        let mut sending = CoalescingStream::for_server(Vec::new());
        sending.write_all(&ack).await.unwrap();
        sending.flush().await.unwrap();
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, b"");
        sending.write_all(b"response").await.unwrap();
        sending.flush().await.unwrap();
        assert_eq!(sending.connection, [&ack[..], b"response"].concat());

        // Without another write, the timer wakes the connection's task.
        let (near, mut far) = duplex(64);
        let mut sending = CoalescingStream::for_server(near);
        sending.write_all(&ack).await.unwrap();
        tokio::spawn(poll_fn(move |cx| {
            assert!(Pin::new(&mut sending).poll_flush(cx).is_ready());
            Poll::<()>::Pending
        }));
        let mut got = [0; PING_BYTES];
        let read = tokio::time::timeout(2 * PING_ACK_DELAY, far.read_exact(&mut got));
        read.await.unwrap().unwrap();
        assert_eq!(got[..], ack);
    }

    #[tokio::test]
    async fn slow_reader_gets_all_data_in_order_with_a_bounded_buffer() {
        let (near, mut far) = duplex(100);
        let send = async {
            let (mut sending, mut sent) = (CoalescingStream::for_server(near), Vec::new());
            for (byte, length) in (0..).zip([300, 5_000, 5_000, 20_000, 1, 300]) {
                let body = vec![byte; length];
                let frame = [b"head ", &body[..]].concat();
                let written = write_frame(&mut sending, &body).await;
                sending.write_all(&frame[written..]).await.unwrap();
                assert!(sending.buffered.len() <= BUFFER_MAX_BYTES);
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
