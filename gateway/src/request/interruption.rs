//! Ends the response stream of a gRPC call with an error, from outside its service.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes, HttpBody};
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use tonic::Status;

/// Passes on the messages of `body` until `interruption` completes, and then ends with its status.
pub fn interrupt_on(interruption: BoxFuture<'static, Status>, body: Body) -> Body {
    Body::new(InterruptibleBody { body, interruption, is_finished: false })
}

struct InterruptibleBody {
    body: Body,
    interruption: BoxFuture<'static, Status>,
    is_finished: bool,
}

impl HttpBody for InterruptibleBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.is_finished {
            return Poll::Ready(None);
        }
        if let Poll::Ready(status) = self.interruption.poll_unpin(cx) {
            self.is_finished = true;
            let trailers = status.into_http::<Body>().headers().clone();
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.is_finished || self.body.is_end_stream()
    }
}
