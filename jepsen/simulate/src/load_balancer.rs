//! The endpoint of the workloads' clients: a load balancer that sends each attempt to a random node, with a
//! random timeout.
//!
//! It decodes the client library's gRPC calls and passes them to [`World::serve`], so that the ledger, the receipt
//! checks and the trace see every attempt.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full};
use parking_lot::Mutex;
use prost::Message;
use quorate_client::{InProcess, Request, Response};
use quorate_gateway::request::deadline;
use quorate_gateway::request::handler::Handler;
use quorate_gateway::{WatchService, status_of};
use quorate_proto::v1::watch_server::WatchServer;
use quorate_server::admin::Administer;
use quorate_workloads::Random;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::metadata::MetadataMap;

use crate::client_faults::{BREAK_DELAY_MAX, HOLD_PERCENT, HOLD_TIMES, LOSS_PERCENT};
use crate::client_network::{connection_reset, until_broken};
use crate::request::Failure;
use crate::situations::Situation;
use crate::world::SharedWorld;

/// The length of the flag and the size that precede a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;

/// One client's load balancer.
#[derive(Clone)]
pub(crate) struct LoadBalancer {
    pub(crate) world: SharedWorld,
    /// The indexes of the nodes to choose from.
    pub(crate) nodes: Vec<usize>,
    /// The range of timeouts. The client's own applies too.
    pub(crate) timeouts: (Duration, Duration),
    pub(crate) random: Arc<Mutex<Random>>,
    /// Whether it holds some first attempts of writes.
    pub(crate) holds_attempts: bool,
    /// Whether it drops some responses to writes.
    pub(crate) loses_responses: bool,
}

impl std::fmt::Debug for LoadBalancer {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.nodes.fmt(formatter)
    }
}

impl InProcess for LoadBalancer {
    fn call(&self, call: http::Request<Body>) -> BoxFuture<'static, http::Response<Body>> {
        let mut forward = RunToEnd(Some(Box::pin(self.clone().forward(call))));
        Box::pin(async move {
            let response = forward.0.as_mut().expect("it was just set").await;
            forward.0.take();
            response.unwrap_or_else(Status::into_http)
        })
    }
}

/// A call that continues in a task if its client stops waiting, so that the ledger still records it.
struct RunToEnd(Option<BoxFuture<'static, Result<http::Response<Body>, Status>>>);

impl Drop for RunToEnd {
    fn drop(&mut self) {
        if let (Some(call), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn(call);
        }
    }
}

fn decode<M: Message + Default>(frame: &Bytes) -> M {
    M::decode(frame.slice(FRAME_HEADER_BYTES..)).expect("the client library encoded it")
}

fn encode(message: &impl Message) -> http::Response<Body> {
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len() as u32);
    frame.extend(message.encode_to_vec());
    let trailers = http::HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
    let body = Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))));
    http::Response::new(Body::new(body))
}

async fn watch(
    world: &SharedWorld,
    at: usize,
    call: http::Request<Body>,
) -> Option<http::Response<Body>> {
    let mut process = world.process(at)?;
    let server = WatchServer::new(WatchService::new(process.gateway.watches().clone()));
    let mut server = world.check_services(at, Handler::from_service(server));
    let Ok(response) = process.run_while_alive(server.call(call)).await?;
    let stopped = async move { _ = process.alive.changed().await };
    Some(until_broken(response, Box::pin(stopped)))
}

impl LoadBalancer {
    /// Serves one attempt. `None` if the client gets no response.
    pub(crate) async fn serve(
        &self,
        at: usize,
        timeout: Duration,
        mut request: Request,
    ) -> Option<Result<Response, Failure>> {
        let (world, sent) = (self.world.clone(), Instant::now());
        let id = request.request_id_mut().and_then(|it| *it);
        let is_first_attempt = id.is_some_and(|it| it.retry_age_us.unwrap_or(0) == 0);
        let occurs = |percent| is_first_attempt && self.random.lock().percent(percent as usize);
        // Clients share the clock of a node, which a fault may have set ahead.
        let may_hold = self.holds_attempts && world.truth.lock().are_clocks_in_bounds();
        if may_hold && occurs(HOLD_PERCENT) {
            let hold = self.random.lock().between(HOLD_TIMES.0, HOLD_TIMES.1);
            let end = (*world.held_until.lock()).max(Some(sent + hold + timeout));
            *world.held_until.lock() = end;
            tokio::spawn(async move {
                sleep(hold).await;
                world.reach(Situation::AttemptHeld);
                world.serve_unanswered(at, timeout, request, sent).await;
            });
        } else if self.loses_responses && occurs(LOSS_PERCENT) {
            world.reach(Situation::ResponseLost);
            world.serve_unanswered(at, timeout, request, sent).await;
        } else {
            return Some(world.serve(at, timeout, request).await);
        }
        let delay = self.random.lock().between(Duration::ZERO, BREAK_DELAY_MAX);
        sleep(delay).await;
        None
    }

    async fn forward(self, call: http::Request<Body>) -> Result<http::Response<Body>, Status> {
        let (at, timeout) = {
            let (mut random, (min, max)) = (self.random.lock(), self.timeouts);
            (*random.pick(&self.nodes), random.between(min, max))
        };
        if call.uri().path() == "/quorate.v1.Watch/Watch" {
            return watch(&self.world, at, call).await.ok_or_else(connection_reset);
        }
        let ((head, body), now) = (call.into_parts(), Instant::now());
        let deadline = deadline::for_call(&MetadataMap::from_headers(head.headers), now)?;
        let (deadline, frame) = (deadline.min(now + timeout), body.collect().await?.to_bytes());
        let method = head.uri.path();
        macro_rules! serve {
            ($variant:ident) => {
                match self
                    .serve(at, deadline - now, Request::$variant(decode(&frame)))
                    .await
                    .ok_or_else(connection_reset)?
                {
                    Ok(Response::$variant(response)) => Ok(encode(&response)),
                    Ok(other) => panic!("{method} returned {other:?}"),
                    Err(failure) => Err(status_of(*failure.wire)),
                }
            };
        }
        macro_rules! administer {
            ($method:ident) => {{
                let mut process = self.world.process(at).ok_or_else(connection_reset)?;
                let gateway = process.gateway.clone();
                let served = process
                    .run_while_alive(gateway.admin().boxed().$method(decode(&frame), deadline));
                let served = served.await.ok_or_else(connection_reset)?.map_err(Status::from);
                Ok(encode(&served.inspect_err(|it| self.world.check_status(at, now, None, it))?))
            }};
        }
        match method.trim_start_matches("/quorate.v1.") {
            "Kv/Get" => serve!(Get),
            "Kv/Put" => serve!(Put),
            "Kv/Delete" => serve!(Delete),
            "Kv/Scan" => serve!(Scan),
            "Kv/Query" => serve!(Query),
            "Kv/Batch" => serve!(Batch),
            "Kv/CompareAndSet" => serve!(CompareAndSet),
            "Kv/Txn" => serve!(Txn),
            "Lease/Grant" => serve!(LeaseGrant),
            "Lease/Revoke" => serve!(LeaseRevoke),
            "Admin/CreateIndex" => administer!(create_index),
            "Admin/DropIndex" => administer!(drop_index),
            // The client asks for routes, but has no use for them with one endpoint.
            "Admin/Status" | "Admin/ListKeyspaces" => Err(Status::unimplemented(method)),
            _ => panic!("the load balancer does not forward {method}"),
        }
    }
}
