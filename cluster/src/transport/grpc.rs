//! The real transport: one gRPC stream per peer and class, dialled by the sender, carrying frames
//! of many envelopes. A node sends on the streams that it dialled and receives on those that its
//! peers dialled. With TLS, both sides must present node certificates.
//!
//! The streams to a peer open and close together, so a peer that gets heartbeats can also get requests.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::{select_all, try_join_all};
use futures::{Stream, StreamExt};
use prost::Message;
use quorate_proto::internal::envelope::Body;
use quorate_proto::internal::peer_client::PeerClient;
use quorate_proto::internal::peer_server::{Peer, PeerServer};
use quorate_proto::internal::{Envelope, Frame};
use quorate_tls::{Caller, Connector, Credentials, tls_error_message};
use quorate_types::{NodeId, chain};
use tokio::sync::{mpsc, watch};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use tracing_mutex::parkinglot::{Mutex, RwLock};

use super::lane::Lane;
use super::{Class, PEER_MESSAGE_MAX_BYTES, PeerHandler, PeerTransport, Rejection, SendError};

/// Maximum number of queued messages per peer and class.
const QUEUE_MESSAGES_MAX: usize = 16_384;
/// Maximum number of envelopes per frame.
const FRAME_ENVELOPES_MAX: usize = 256;
/// A frame with this many envelopes marks its connection as busy. The reads of one range send at most two at a
/// time, and waiting would only delay them.
const BUSY_ENVELOPES_MIN: usize = 3;
/// No envelope is added to a frame if it would exceed this size.
const FRAME_BYTES_TARGET: usize = 1 << 20;
/// Maximum framing overhead for a single envelope.
const FRAME_OVERHEAD_BYTES: usize = 16;
/// A peer gets this long to accept a connection, to open or end a stream, and to respond to a ping. The silence of a host
/// that is down only leads to a new connection.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(20);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(400);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(1000);
/// The receiver sends an empty frame this often, so that the dialler needs no ping while the connection works.
/// On a slow link, a ping would wait in the socket's buffer until it times out, and all queued data would be lost.
const EMPTY_FRAME_INTERVAL: Duration = Duration::from_millis(500);
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

const HEADER_FROM: &str = "quorate-from";
const HEADER_TO: &str = "quorate-to";
const HEADER_CLUSTER: &str = "quorate-cluster";
/// Present if the dialler expects empty frames.
const HEADER_KEEPALIVE: &str = "quorate-keepalive";

/// This node's identity and settings for peer connections.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// This node's ID.
    pub node: NodeId,
    /// The cluster's name. Nodes of other clusters are rejected.
    pub cluster: String,
    /// Addresses to dial instead of these peers' advertised ones, such as those of relays.
    pub address_overrides: BTreeMap<NodeId, String>,
    /// Certificates for mutual TLS. If `None`, peers are not authenticated.
    pub credentials: Option<Arc<Credentials>>,
}

#[derive(Debug)]
struct PeerLanes {
    address: String,
    /// By class.
    lanes: Arc<[Lane; Class::ALL.len()]>,
    dialler: tokio::task::AbortHandle,
}

impl Drop for PeerLanes {
    fn drop(&mut self) {
        self.dialler.abort();
    }
}

/// The gRPC implementation of the peer transport.
#[derive(Debug)]
pub struct GrpcTransport {
    options: TransportOptions,
    handler: OnceLock<Weak<dyn PeerHandler>>,
    peers: RwLock<HashMap<NodeId, PeerLanes>>,
    fallbacks: Mutex<HashMap<NodeId, String>>,
}

impl GrpcTransport {
    /// A transport without peers. Needs a tokio runtime once it has been started.
    pub fn new(options: TransportOptions) -> Arc<GrpcTransport> {
        Arc::new(GrpcTransport {
            options,
            handler: OnceLock::new(),
            peers: RwLock::default(),
            fallbacks: Mutex::default(),
        })
    }

    fn dial(&self, id: NodeId, address: &str, handler: &Weak<dyn PeerHandler>) -> PeerLanes {
        let dialler = Dialler {
            options: self.options.clone(),
            to: id,
            address: address.to_string(),
            other_address: self.fallbacks.lock().get(&id).cloned(),
            lanes: Arc::default(),
            handler: handler.clone(),
            last_rejection: Mutex::default(),
        };
        let (address, lanes) = (address.to_string(), dialler.lanes.clone());
        PeerLanes { address, lanes, dialler: tokio::spawn(dialler.run()).abort_handle() }
    }
}

impl PeerTransport for GrpcTransport {
    fn start(&self, handler: Weak<dyn PeerHandler>) {
        // A second start keeps the first handler.
        let _ = self.handler.set(handler);
    }

    fn set_peer(&self, id: NodeId, address: &str) {
        let Some(handler) = self.handler.get() else {
            return;
        };
        let address = self.options.address_overrides.get(&id).map_or(address, String::as_str);
        let mut peers = self.peers.write();
        if id == self.options.node || peers.get(&id).is_some_and(|p| p.address == address) {
            return;
        }
        let lanes = self.dial(id, address, handler);
        peers.insert(id, lanes);
    }

    fn set_fallback(&self, id: NodeId, address: &str) {
        if !self.options.address_overrides.contains_key(&id) {
            self.fallbacks.lock().insert(id, address.to_owned());
        }
    }

    fn send(&self, to: NodeId, class: Class, envelope: Envelope) -> Result<(), SendError> {
        let peers = self.peers.read();
        peers.get(&to).ok_or(SendError::Unknown)?.lanes[class as usize].send(envelope)
    }

    fn connected(&self, to: NodeId) -> bool {
        let peers = self.peers.read();
        peers.get(&to).is_some_and(|peer| peer.lanes.iter().all(Lane::is_connected))
    }
}

/// Maintains the streams to one peer, reconnecting as needed.
struct Dialler {
    options: TransportOptions,
    to: NodeId,
    address: String,
    /// The address to dial next if `address` fails.
    other_address: Option<String>,
    lanes: Arc<[Lane; Class::ALL.len()]>,
    handler: Weak<dyn PeerHandler>,
    /// The last rejection, so that it is logged only once.
    last_rejection: Mutex<String>,
}

impl Dialler {
    async fn run(mut self) {
        let mut pause = RECONNECT_PAUSE_MIN;
        loop {
            match self.exchange().await {
                Ok(()) => pause = RECONNECT_PAUSE_MIN,
                Err(problem) => {
                    tracing::debug!(to = %self.to, problem, "not connected");
                    pause = (pause * 2).min(RECONNECT_PAUSE_MAX);
                    if let Some(other) = &mut self.other_address {
                        std::mem::swap(&mut self.address, other);
                    }
                }
            }
            let Some(handler) = self.handler.upgrade() else {
                return;
            };
            self.lanes.iter().for_each(Lane::drop_old_responses);
            handler.lost(self.to);
            drop(handler);
            tokio::time::sleep(pause).await;
        }
    }

    /// One connection of each class, from dialling until the first of them ends.
    async fn exchange(&self) -> Result<(), String> {
        let certificates = self.options.credentials.as_ref().map(|it| it.changes());
        let opened = try_join_all(Class::ALL.map(|_| self.open())).await?;
        let held = Class::ALL.into_iter().zip(opened).map(|(class, (sender, responses))| {
            self.lanes[class as usize].connect(sender);
            Box::pin(self.hold(class, responses, certificates.clone()))
        });
        let held = select_all(held);
        tracing::debug!(to = %self.to, "connected");
        let (ended, ..) = held.await;
        self.lanes.iter().for_each(Lane::disconnect);
        ended
    }

    /// Opens one stream. Returns its queue, and the peer's side of it.
    async fn open(&self) -> Result<(mpsc::Sender<Envelope>, Streaming<Frame>), String> {
        let channel = self.connect().await?;
        let (sender, receiver) = self.queue();
        Ok((sender, self.call(channel, receiver).await?))
    }

    /// Keeps a stream open until it ends, also across changes of the certificates.
    async fn hold(
        &self,
        class: Class,
        mut responses: Streaming<Frame>,
        mut certificates: Option<watch::Receiver<()>>,
    ) -> Result<(), String> {
        loop {
            tokio::select! {
                ended = await_end(&mut responses) => return ended.or_else(|it| self.check_rejection(&it)),
                () = changed(&mut certificates) => self.renew(class, &mut responses).await?,
            }
        }
    }

    /// Fails if the peer has ended the stream with a rejection, so that its other address is dialled next.
    fn check_rejection(&self, status: &Status) -> Result<(), String> {
        let mut known = [Rejection::OtherCluster, Rejection::DuplicateId].into_iter();
        let Some(rejection) = known.find(|it| rejection_code(*it) == status.code()) else {
            return Ok(());
        };
        self.log_rejection(&format!("rejected this node: {rejection}"));
        if let Some(handler) = self.handler.upgrade() {
            handler.rejected(self.to, rejection);
        }
        Err(rejection.to_string())
    }

    /// Creates a queue that starts with the greeting for the peer.
    fn queue(&self) -> (mpsc::Sender<Envelope>, mpsc::Receiver<Envelope>) {
        let (sender, receiver) = mpsc::channel(QUEUE_MESSAGES_MAX);
        let greeting = self.handler.upgrade().and_then(|h| h.greet(self.to));
        if let Some(greeting) = greeting {
            // The queue is empty.
            let _ = sender.try_send(greeting);
        }
        (sender, receiver)
    }

    /// Replaces the connection with one that uses new certificates. New messages wait until all
    /// earlier ones have arrived, so none is lost or reordered.
    async fn renew(&self, class: Class, responses: &mut Streaming<Frame>) -> Result<(), String> {
        let channel = match self.connect().await {
            Ok(channel) => channel,
            Err(problem) => {
                // Keep using the old connection.
                tracing::debug!(to = %self.to, ?class, problem, "failed to reconnect");
                return Ok(());
            }
        };
        let (sender, receiver) = self.queue();
        // Without a sender the old queue ends, and with it the call.
        self.lanes[class as usize].connect(sender);
        let ended = tokio::time::timeout(RESPONSE_TIMEOUT, await_end(responses)).await;
        let ended = ended.map_err(|_| "old connection did not close in time")?;
        ended.map_err(|status| status.message().to_string())?;
        *responses = self.call(channel, receiver).await?;
        tracing::debug!(to = %self.to, ?class, "connected with new certificates");
        Ok(())
    }

    /// Opens a stream that sends the queue's messages.
    async fn call(
        &self,
        channel: Channel,
        queue: mpsc::Receiver<Envelope>,
    ) -> Result<Streaming<Frame>, String> {
        let mut client = PeerClient::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES);
        let request = self.request(frames(queue))?;
        let calling = tokio::time::timeout(RESPONSE_TIMEOUT, client.exchange(request));
        match calling.await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                if matches!(status.code(), Code::PermissionDenied | Code::NotFound) {
                    self.log_rejection(&format!("rejected this node: {}", status_message(&status)));
                }
                Err(status.message().to_string())
            }
            Err(_) => Err("timed out opening the peer stream".to_string()),
        }
    }

    /// Logs a rejection by or of a peer. It persists until an operator changes a setting.
    fn log_rejection(&self, problem: &str) {
        let mut logged = self.last_rejection.lock();
        if *logged != problem {
            *logged = problem.to_string();
            let (to, address) = (self.to, &self.address);
            tracing::warn!("node {to} at {address} {logged}");
        }
    }

    async fn connect(&self) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|error| error.to_string())?
            .tcp_nodelay(true)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(RESPONSE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let Some(credentials) = &self.options.credentials else {
            let endpoint = endpoint.connect_timeout(RESPONSE_TIMEOUT);
            return endpoint.connect().await.map_err(|error| error.to_string());
        };
        let connector = Connector::to_peers(credentials.clone(), RESPONSE_TIMEOUT);
        let connecting = endpoint.connect_with_connector(connector).await;
        connecting.map_err(|error| match tls_error_message(&error) {
            Some(rejection) => {
                self.log_rejection(&format!("is not connected: {rejection}"));
                rejection
            }
            None => error.to_string(),
        })
    }

    fn request<S>(&self, frames: S) -> Result<Request<S>, String> {
        let mut request = Request::new(frames);
        let headers = [
            (HEADER_FROM, self.options.node.0.to_string()),
            (HEADER_TO, self.to.0.to_string()),
            (HEADER_CLUSTER, self.options.cluster.clone()),
            (HEADER_KEEPALIVE, true.to_string()),
        ];
        for (name, value) in headers {
            let value = value.parse().map_err(|_| format!("invalid value for header {name}"))?;
            request.metadata_mut().insert(name, value);
        }
        Ok(request)
    }
}

/// The status code that ends the stream of a rejected process. The gRPC library never returns these itself.
const fn rejection_code(rejection: Rejection) -> Code {
    match rejection {
        Rejection::OtherCluster => Code::FailedPrecondition,
        Rejection::DuplicateId => Code::AlreadyExists,
    }
}

/// Waits for the end of a call, and so of its connection. The peer sends only empty frames on it.
async fn await_end(responses: &mut Streaming<Frame>) -> Result<(), Status> {
    while responses.message().await?.is_some() {}
    Ok(())
}

/// Waits until the certificates change. Never returns without certificates.
async fn changed(certificates: &mut Option<watch::Receiver<()>>) {
    let changed = match certificates {
        Some(certificates) => certificates.changed().await.is_ok(),
        None => false,
    };
    if !changed {
        std::future::pending().await
    }
}

/// The peer's error message, or that of its listener, as when a TLS port rejects plaintext.
fn status_message(status: &Status) -> String {
    let source = status.source().map(chain);
    source.unwrap_or_else(|| status.message().to_string())
}

/// Packs queued envelopes into frames. An envelope that does not fit starts the next frame, so only
/// a frame with a single envelope can exceed the target size.
///
/// On a busy connection, a frame waits for the runnable tasks. One sync or received frame
/// wakes many Raft groups, and their messages then share a packet and a sync at the peer.
fn frames(receiver: mpsc::Receiver<Envelope>) -> impl Stream<Item = Frame> {
    let carried_over: Option<Envelope> = None;
    let sent = metrics::counter!("quorate_peer_sent_bytes_total");
    futures::stream::unfold(
        (receiver, carried_over, false),
        |(mut receiver, carried_over, is_busy)| async move {
            let first = match carried_over.filter(fits_in_message) {
                Some(carried_over) => carried_over,
                None => next_envelope(&mut receiver).await?,
            };
            if is_busy {
                tokio::task::yield_now().await;
            }
            let mut bytes = first.encoded_len();
            let mut envelopes = vec![first];
            while envelopes.len() < FRAME_ENVELOPES_MAX {
                let Ok(next) = receiver.try_recv() else { break };
                let with_next = bytes + next.encoded_len();
                if with_next > FRAME_BYTES_TARGET {
                    return Some(((envelopes, bytes), (receiver, Some(next), false)));
                }
                envelopes.push(next);
                bytes = with_next;
            }
            // After a full frame, more envelopes are already waiting.
            let is_busy = (BUSY_ENVELOPES_MIN..FRAME_ENVELOPES_MAX).contains(&envelopes.len());
            Some(((envelopes, bytes), (receiver, None, is_busy)))
        },
    )
    .map(move |(envelopes, bytes)| {
        sent.increment(bytes as u64);
        Frame { envelopes }
    })
}

async fn next_envelope(receiver: &mut mpsc::Receiver<Envelope>) -> Option<Envelope> {
    loop {
        let next = receiver.recv().await?;
        if fits_in_message(&next) {
            return Some(next);
        }
    }
}

/// Whether an envelope fits in a message. An oversized one would break the connection on every
/// retry, losing all messages in flight.
fn fits_in_message(envelope: &Envelope) -> bool {
    let bytes = envelope.encoded_len();
    let fits = bytes + FRAME_OVERHEAD_BYTES <= PEER_MESSAGE_MAX_BYTES;
    if !fits {
        tracing::error!(bytes, range = envelope.group, "dropped an oversized message");
    }
    fits
}

/// The receiving side: accepts the streams that peers dial.
pub struct PeerService {
    options: TransportOptions,
    handler: Weak<dyn PeerHandler>,
    stopped: watch::Receiver<bool>,
}

impl PeerService {
    /// Creates a service that passes received messages to `handler`. It ends its streams once
    /// `stopped` is true; otherwise they would keep their connections open forever.
    pub fn new(
        options: TransportOptions,
        handler: Weak<dyn PeerHandler>,
        stopped: watch::Receiver<bool>,
    ) -> PeerService {
        PeerService { options, handler, stopped }
    }

    /// Wraps the service for a node's gRPC port.
    pub fn into_server(self) -> PeerServer<PeerService> {
        PeerServer::new(self)
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES)
    }

    /// Authorizes the dialling peer and returns its node ID.
    fn authorize_peer<T>(&self, request: &Request<T>) -> Result<NodeId, Status> {
        let caller = request.extensions().get::<Caller>();
        if self.options.credentials.is_some() && !caller.is_some_and(Caller::is_node) {
            return Err(Status::permission_denied(
                "only nodes may call this service, and the caller's certificate is not a node \
                 certificate; create one with `quorate cert create-node HOST…`",
            ));
        }
        let header = |name: &str| {
            request.metadata().get(name).and_then(|v| v.to_str().ok()).unwrap_or_default()
        };
        if header(HEADER_CLUSTER) != self.options.cluster {
            return Err(Status::permission_denied(format!(
                "it belongs to cluster {0:?}, but the caller belongs to {1:?}; start the caller with \
                 --cluster {0} and an empty --dir",
                self.options.cluster,
                header(HEADER_CLUSTER)
            )));
        }
        if header(HEADER_TO) != self.options.node.0.to_string() {
            return Err(Status::not_found(format!(
                "it is node {}, not node {}; check --peer",
                self.options.node,
                header(HEADER_TO)
            )));
        }
        let from = header(HEADER_FROM).parse().map(NodeId);
        from.map_err(|_| Status::invalid_argument(format!("missing {HEADER_FROM} header")))
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type ExchangeStream = Pin<Box<dyn Stream<Item = Result<Frame, Status>> + Send>>;

    async fn exchange(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Self::ExchangeStream>, Status> {
        let from = self.authorize_peer(&request)?;
        let handler = self.handler.clone();
        let keeps_alive = request.metadata().contains_key(HEADER_KEEPALIVE);
        let mut frames = request.into_inner();
        let (ended, end) = tokio::sync::oneshot::channel();
        tokio::spawn(async move {
            let mut incarnation = None;
            let received = metrics::counter!("quorate_peer_received_bytes_total");
            while let Ok(Some(frame)) = frames.message().await {
                let Some(handler) = handler.upgrade() else {
                    return;
                };
                received.increment(frame.encoded_len() as u64);
                // A stream starts with a heartbeat.
                let incarnation = *incarnation.get_or_insert_with(|| {
                    match frame.envelopes.first().and_then(|first| first.body.as_ref()) {
                        Some(Body::Beat(greeting)) => greeting.started,
                        Some(_) | None => 0,
                    }
                });
                if let Err(rejection) = handler.receive(from, incarnation, frame.envelopes) {
                    // The dialler may be gone.
                    let _ = ended.send(rejection);
                    return;
                }
            }
        });
        // The response stream has no envelopes. It ends when the dialler's stream ends or this node stops.
        let end_signals = Some((end, self.stopped.clone()));
        let empty_stream = futures::stream::unfold(end_signals, move |signals| async move {
            let (mut end, mut stopped) = signals?;
            let rejection = tokio::select! {
                ended = &mut end => Some(ended.ok()?),
                _ = stopped.wait_for(|stopped| *stopped) => return None,
                () = quorate_timers::next_round(EMPTY_FRAME_INTERVAL), if keeps_alive => None,
            };
            Some(match rejection {
                Some(it) => (Err(Status::new(rejection_code(it), it.to_string())), None),
                None => (Ok(Frame::default()), Some((end, stopped))),
            })
        });
        Ok(Response::new(Box::pin(empty_stream)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::StreamExt;
    use quorate_proto::internal::Failure;

    use super::*;

    fn envelope(id: u64, bytes: usize) -> Envelope {
        Envelope {
            id,
            body: Some(Body::Failure(Failure { problem: "x".repeat(bytes), answer_bytes: 0 })),
            ..Envelope::default()
        }
    }

    #[tokio::test]
    async fn only_a_busy_connection_waits_for_runnable_senders() {
        let (sender, receiver) = mpsc::channel(9);
        let mut frames = std::pin::pin!(frames(receiver));
        for (previous, expected) in [(3, 2), (2, 1)] {
            for id in 0..previous {
                sender.try_send(envelope(id, 1)).unwrap();
            }
            frames.next().await.unwrap();
            sender.try_send(envelope(3, 1)).unwrap();
            let runnable = async { sender.try_send(envelope(4, 1)).unwrap() };
            let (frame, ()) = futures::join!(frames.next(), runnable);
            assert_eq!(frame.unwrap().envelopes.len(), expected);
        }
    }

    /// A large message queued after small ones must not make their frame too large for the peer.
    /// That would break the connection for all ranges, and again on each retry.
    #[tokio::test]
    async fn large_messages_get_their_own_frame_and_oversized_ones_are_dropped() {
        let (sender, receiver) = mpsc::channel(9);
        let sizes = [
            (1, FRAME_BYTES_TARGET - 100),
            (2, 24 << 20),
            (3, 10),
            (4, 10),
            (5, PEER_MESSAGE_MAX_BYTES),
            (6, 10),
            (7, PEER_MESSAGE_MAX_BYTES),
        ];
        for (id, bytes) in sizes {
            sender.try_send(envelope(id, bytes)).unwrap();
        }
        drop(sender);
        let frames: Vec<Frame> = frames(receiver).collect().await;
        let ids = |frame: &Frame| frame.envelopes.iter().map(|e| e.id).collect::<Vec<_>>();
        let ids: Vec<_> = frames.iter().map(ids).collect();
        assert_eq!(ids, [vec![1], vec![2], vec![3, 4], vec![6]]);
        assert!(frames.iter().all(|f| f.encoded_len() <= PEER_MESSAGE_MAX_BYTES));
    }
}
