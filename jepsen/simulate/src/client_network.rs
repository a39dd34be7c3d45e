//! The simulated network for gRPC calls: from clients to nodes, and between two clusters.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use quorate_client::{InProcess, Simulation};
use quorate_cluster::environment::{Clock, SimulatedClock};
use quorate_gateway::request::handler::Handler;
use quorate_storage::disk::sim::SeededRng;
use quorate_types::Timestamp;
use tokio::sync::watch;
use tokio::time::sleep;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

use crate::client_faults::{BREAK_DELAY_MAX, client_time, take_hold};

/// An address with this prefix reaches the node from the other cluster.
pub const WAN_PREFIX: &str = "wan.";
/// Maximum one-way latency between the clusters.
const WAN_LATENCY_MAX_MS: u64 = 30;

/// Carries the calls of the real client library to the gRPC services of simulated nodes.
#[derive(Clone)]
pub struct ClientNetwork(Arc<State>);

struct State {
    clock: SimulatedClock,
    rng: Mutex<SeededRng>,
    /// The services of each running node, and a channel that closes when its process ends.
    listeners: Mutex<BTreeMap<String, (Handler, watch::Receiver<()>)>>,
    /// The number of active partitions between the clusters.
    partitions: watch::Sender<u32>,
    /// The number of calls between the clusters that have been executed.
    executed: watch::Sender<u64>,
}

impl ClientNetwork {
    /// Creates a network without listeners, whose clients read `clock`.
    pub fn new(seed: u64, clock: SimulatedClock) -> ClientNetwork {
        ClientNetwork(Arc::new(State {
            clock,
            rng: Mutex::new(SeededRng::new(seed)),
            listeners: Mutex::default(),
            partitions: watch::Sender::new(0),
            executed: watch::Sender::new(0),
        }))
    }

    /// The clients' wall clock.
    pub fn clock(&self) -> SimulatedClock {
        self.0.clock.clone()
    }

    /// Serves calls to `address`. They break when `alive` closes.
    pub fn listen(&self, address: String, routes: Handler, alive: watch::Receiver<()>) {
        self.0.listeners.lock().insert(address, (routes, alive));
    }

    /// Stops serving calls to `address`.
    pub fn close(&self, address: &str) {
        self.0.listeners.lock().remove(address);
    }

    /// Breaks the calls between the clusters, until a matching [`ClientNetwork::heal`].
    pub fn partition(&self) {
        self.0.partitions.send_modify(|count| *count += 1);
    }

    /// Ends one partition.
    pub fn heal(&self) {
        self.0.partitions.send_modify(|count| *count -= 1);
    }

    /// Waits for `count` more calls between the clusters. The response to the last is then in flight.
    pub async fn await_calls(&self, count: u64) {
        let mut executed = self.0.executed.subscribe();
        let goal = *executed.borrow() + count;
        executed.wait_for(|count| *count >= goal).await.expect("the network owns the sender");
    }

    async fn call(self, address: String, request: Request<Body>) -> Option<Response<Body>> {
        let is_wan = address.starts_with(WAN_PREFIX);
        let latency = || {
            if is_wan {
                Duration::from_millis(1 + self.random() % WAN_LATENCY_MAX_MS)
            } else {
                Duration::ZERO
            }
        };
        let mut partitions = self.0.partitions.subscribe();
        if is_wan && *partitions.borrow() > 0 {
            return None;
        }
        sleep(latency()).await;
        let node = address.trim_start_matches(WAN_PREFIX);
        let (mut routes, mut alive) = self.0.listeners.lock().get(node).cloned()?;
        let mut broken = Box::pin(async move {
            let partitioned = async {
                if !is_wan || partitions.changed().await.is_err() {
                    pending::<()>().await;
                }
            };
            tokio::select! {
                biased;
                _ = alive.changed() => {}
                () = partitioned => {}
            }
        });
        let exchange = async {
            let Ok(response) = routes.call(request).await;
            self.0.executed.send_modify(|count| *count += u64::from(is_wan));
            sleep(latency()).await;
            response
        };
        let response = tokio::select! {
            biased;
            () = &mut broken => return None,
            response = exchange => response,
        };
        Some(until_broken(response, broken))
    }
}

/// Ends the body of a response with an error when its connection breaks.
pub(crate) fn until_broken(
    response: Response<Body>,
    broken: BoxFuture<'static, ()>,
) -> Response<Body> {
    response.map(|body| {
        let open = Some((BodyStream::new(body), broken));
        let frames = stream::unfold(open, async |open| {
            let (mut frames, mut broken) = open?;
            let frame = tokio::select! {
                biased;
                () = &mut broken => return Some((Err(connection_reset()), None)),
                frame = frames.next() => frame?,
            };
            Some((frame, Some((frames, broken))))
        });
        Body::new(StreamBody::new(frames.fuse()))
    })
}

pub(crate) fn connection_reset() -> Status {
    Status::unavailable("connection reset")
}

impl Simulation for ClientNetwork {
    fn connect(&self, address: &str) -> Arc<dyn InProcess> {
        Arc::new(Connection(self.clone(), address.to_owned()))
    }

    fn now(&self) -> Timestamp {
        client_time(self.0.clock.now())
    }

    fn random(&self) -> u64 {
        self.0.rng.lock().next_u64()
    }
}

struct Connection(ClientNetwork, String);

impl std::fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.1)
    }
}

impl InProcess for Connection {
    fn call(&self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let hold = take_hold(request.uri().path());
        let call = self.0.clone().call(self.1.clone(), request);
        if let Some(hold) = hold {
            tokio::spawn(async move {
                sleep(hold).await;
                call.await;
            });
            // Either the connection breaks, or the client's attempt times out.
            let breaks = !self.0.random().is_multiple_of(3);
            let break_delay_ms = self.0.random() % BREAK_DELAY_MAX.as_millis() as u64;
            return Box::pin(async move {
                sleep(if breaks { Duration::from_millis(break_delay_ms) } else { hold }).await;
                connection_reset().into_http()
            });
        }
        Box::pin(async { call.await.unwrap_or_else(|| connection_reset().into_http()) })
    }
}
