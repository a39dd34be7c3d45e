//! The bodies of the requests on an HTTP/2 connection.
//!
//! Flow control counts only payloads, but an unread frame takes far more memory than a small payload. Compaction
//! moves such frames into contiguous buffers. Their window is released only when the service reads them.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use h2::RecvStream;
use http_body::Frame;
use tonic::Status;
use tracing_mutex::parkinglot::Mutex;

/// Smaller frames are copied together, into chunks of at least this size.
const CHUNK_MIN_BYTES: usize = 8 << 10;

/// The request bodies of one connection.
#[derive(Default)]
pub(super) struct RequestBodies(Vec<Weak<Mutex<UnreadData>>>);

impl RequestBodies {
    /// Returns the body of a new request. Its trailers are ignored.
    pub(super) fn add(&mut self, stream: RecvStream) -> Body {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|body| body.strong_count() > 0);
            // Amortizes the cost of the line above.
            self.0.reserve(self.0.len());
        }
        let unread = Arc::new(Mutex::new(UnreadData {
            chunks: VecDeque::new(),
            tail: Vec::new(),
            stream,
            reader: Waker::noop().clone(),
        }));
        self.0.push(Arc::downgrade(&unread));
        Body::new(RequestBody(unread))
    }

    /// Takes all unread frames out of h2's buffers.
    pub(super) fn compact(&self) {
        for body in self.0.iter().filter_map(Weak::upgrade) {
            body.lock().compact();
        }
    }
}

/// What the service has not read of one body: `chunks`, then `tail`, then `stream`.
struct UnreadData {
    chunks: VecDeque<Bytes>,
    tail: Vec<u8>,
    stream: RecvStream,
    /// h2 keeps only the waker of the last poll, so compaction polls with that of the service.
    reader: Waker,
}

impl UnreadData {
    fn compact(&mut self) {
        // h2 has woken the reader for each frame, and reports the end or an error again.
        while let Poll::Ready(Some(Ok(data))) =
            self.stream.poll_data(&mut Context::from_waker(&self.reader))
        {
            if self.tail.is_empty() && data.len() >= CHUNK_MIN_BYTES {
                self.chunks.push_back(data);
                continue;
            }
            self.tail.extend_from_slice(&data);
            if self.tail.len() >= CHUNK_MIN_BYTES {
                self.chunks.push_back(std::mem::take(&mut self.tail).into_boxed_slice().into());
            }
        }
    }

    fn poll_data(&mut self, task: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if let Some(chunk) = self.chunks.pop_front() {
            return Poll::Ready(Some(Ok(chunk)));
        }
        if !self.tail.is_empty() {
            return Poll::Ready(Some(Ok(std::mem::take(&mut self.tail).into())));
        }
        let polled = self.stream.poll_data(task);
        if polled.is_pending() {
            self.reader.clone_from(task.waker());
        }
        polled
    }

    fn release_window(&mut self, bytes: usize) {
        // Fails only if h2 has released the window itself, for a closed stream.
        let _ = self.stream.flow_control().release_capacity(bytes);
    }
}

impl Drop for UnreadData {
    fn drop(&mut self) {
        let bytes = self.tail.len() + self.chunks.iter().map(Bytes::len).sum::<usize>();
        if bytes > 0 {
            self.release_window(bytes);
        }
    }
}

struct RequestBody(Arc<Mutex<UnreadData>>);

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut unread = self.0.lock();
        let Some(data) = ready!(unread.poll_data(task)?) else {
            return Poll::Ready(None);
        };
        unread.release_window(data.len());
        Poll::Ready(Some(Ok(Frame::data(data))))
    }
}
