//! Enforces limits on calls by counting their bytes in the auth middleware. This excludes `Kv` and `Lease`,
//! whose requests are counted individually in `Gateway::authorize_and_serve`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody, to_bytes};
use axum::extract::Request;
use axum::response::Response;
use http_body::Frame;
use tokio::time::{Sleep, sleep, timeout};
use tracing_mutex::parkinglot::Mutex;

use crate::request::errors::GatewayError;
use crate::request::handler::Handler;
use crate::state::limits::InFlight;

/// Maximum body size of an unauthenticated call, and maximum time to receive it.
const UNAUTHENTICATED_BODY_MAX_BYTES: usize = 16 << 10;
const UNAUTHENTICATED_BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// A body that reports the size of each data frame to a callback, which returns how long to pause after it.
struct MeteredBody<F> {
    body: Body,
    on_data: F,
    pause: Option<Pin<Box<Sleep>>>,
}

fn metered_body(
    body: Body,
    on_data: impl Fn(usize) -> Option<Duration> + Send + Unpin + 'static,
) -> Body {
    Body::new(MeteredBody { body, on_data, pause: None })
}

impl<F: Fn(usize) -> Option<Duration> + Unpin> HttpBody for MeteredBody<F> {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(cx));
            self.pause = None;
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            self.pause = (self.on_data)(data.len()).map(|time| Box::pin(sleep(time)));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

/// Serves a call of a user with limits. A long-running call (`is_long_running`) does not count as in flight,
/// and is throttled to the user's byte rate.
pub(super) async fn serve_user(
    in_flight: InFlight,
    is_long_running: bool,
    call: Request,
    next: &Handler,
) -> Response {
    let meter = in_flight.meter.clone();
    let charge = move |bytes| meter.charge(bytes).filter(|_| is_long_running);
    let response = if is_long_running {
        drop(in_flight);
        next.run(call.map(|body| metered_body(body, charge.clone()))).await
    } else {
        let in_flight = Arc::new(Mutex::new(in_flight));
        let shared = Arc::clone(&in_flight);
        let charge_request = move |bytes| {
            shared.lock().add_request_bytes(bytes);
            None
        };
        next.run(call.map(|body| metered_body(body, charge_request))).await
    };
    response.map(|body| metered_body(body, charge))
}

/// Serves a call that needs no authentication. It counts as in flight until its response ends.
///
/// # Errors
///
/// See [`read_small_body`].
pub(super) async fn serve_unauthenticated(
    in_flight: Option<[InFlight; 2]>,
    call: Request,
    next: &Handler,
) -> Result<Response, GatewayError> {
    let (parts, body) = call.into_parts();
    let call = Request::from_parts(parts, read_small_body(body).await?);
    let keep_in_flight = move |_| {
        let _guard = &in_flight;
        None
    };
    Ok(next.run(call).await.map(|body| metered_body(body, keep_in_flight)))
}

/// Reads the whole body of a call that needs no authentication.
///
/// # Errors
///
/// `FIELD_INVALID` if the body is too large or arrives too slowly.
pub(super) async fn read_small_body(body: Body) -> Result<Body, GatewayError> {
    match timeout(UNAUTHENTICATED_BODY_TIMEOUT, to_bytes(body, UNAUTHENTICATED_BODY_MAX_BYTES))
        .await
    {
        Ok(Ok(bytes)) => Ok(Body::from(bytes)),
        Ok(Err(_)) | Err(_) => {
            let problem = format!(
                "must be at most {UNAUTHENTICATED_BODY_MAX_BYTES} bytes and arrive within {UNAUTHENTICATED_BODY_TIMEOUT:?}"
            );
            Err(GatewayError::field("message", problem))
        }
    }
}
