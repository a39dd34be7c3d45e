//! Counts large responses against the node's limit from their encoding until they are sent.
//!
//! The codec drops a response, and with it the memory reserved for it, as soon as it has encoded it.
//! The transport then keeps the encoded bytes for as long as the client is slow to receive them.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use http_body::{Frame, SizeHint};

use crate::request::admission::Admission;
use crate::request::response::with_guard;

/// Smaller frames are not counted, so that watches that are not read do not block reads.
const COUNTED_MIN_BYTES: usize = 256 << 10;

/// Returns a function that makes a response count against `admission`.
pub fn count_unsent(admission: &Admission) -> impl Fn(Response) -> Response + Clone + use<> {
    let admission = admission.clone();
    move |response| {
        let admission = admission.clone();
        response.map(|body| Body::new(CountedBody { body, admission }))
    }
}

struct CountedBody {
    body: Body,
    admission: Admission,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(task));
        let counted = |data: Bytes| match data.len() {
            ..COUNTED_MIN_BYTES => data,
            bytes => with_guard(data, self.admission.reserve_unsent(bytes)),
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;
    use crate::request::admission::Limits;

    #[tokio::test]
    async fn a_large_frame_counts_until_the_transport_drops_it() {
        let admission = Admission::new(Limits::default());
        let counted = CountedBody {
            body: Body::from(vec![0; COUNTED_MIN_BYTES]),
            admission: admission.clone(),
        };
        let frame = Body::new(counted).into_data_stream().next().await;
        assert_eq!(admission.response_bytes(), COUNTED_MIN_BYTES);
        drop(frame);
        assert_eq!(admission.response_bytes(), 0);
    }
}
