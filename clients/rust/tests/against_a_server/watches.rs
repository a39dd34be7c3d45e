//! Watches against servers whose streams break: the client resumes after the last event it received.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use quorate_client::{Client, ClientOptions, Code, WatchKind, WatchOptions};
use quorate_proto::v1;
use quorate_proto::v1::watch_server::{Watch, WatchServer};
use quorate_types::{Reason, Revision};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt};

use crate::balancer::Balancer;
use crate::frozen::Relay;

const RANGE: u64 = 7;
/// The revision of the only event with a large value.
const LARGE: u64 = 1_001;
const PROGRESS: Duration = Duration::from_millis(100);
/// Maximum time that a test waits.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How one stream ends, after the given number of events.
#[derive(Clone, Copy, Debug)]
enum StreamEnd {
    /// The stream stays open and idle after the last event.
    Never,
    /// The server ends it.
    After(usize),
    /// The stream fails with this reason.
    Refused(usize, &'static str),
    /// The stream goes silent, without progress notifications.
    Silent(usize),
}

/// State shared by all servers: how the next streams end, and the requests received.
#[derive(Default)]
struct Script {
    ends: VecDeque<StreamEnd>,
    requests: Vec<v1::WatchRequest>,
}

#[derive(Clone)]
struct Server {
    last: u64,
    script: Arc<Mutex<Script>>,
}

type Messages = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

fn position(revision: u64) -> v1::WatchPosition {
    v1::WatchPosition {
        range: RANGE,
        revision,
        // A position within a revision, which the client must send back unchanged.
        key: Some(Bytes::from_static(b"stored key")),
    }
}

fn message(revision: u64, events: Vec<v1::WatchEvent>) -> v1::WatchResponse {
    v1::WatchResponse {
        events,
        positions: vec![position(revision)],
        complete_revision: revision,
        ..v1::WatchResponse::default()
    }
}

fn event(revision: u64) -> v1::WatchEvent {
    let kind = if revision.is_multiple_of(5) {
        v1::watch_event::Kind::Delete
    } else {
        v1::watch_event::Kind::Put
    };
    v1::WatchEvent {
        kind: kind.into(),
        state: v1::watch_event::State::Committed.into(),
        entry: Some(v1::KeyValue {
            key: Bytes::from_static(b"k"),
            value: vec![0; if revision == LARGE { 400_000 } else { 0 }].into(),
            revision,
            ..v1::KeyValue::default()
        }),
        range: RANGE,
        ..v1::WatchEvent::default()
    }
}

fn refusal(reason: &str) -> Status {
    let mut details = ErrorDetails::new();
    let metadata = [("effect", "none"), ("first_revision", "90")];
    let metadata = metadata.map(|(name, value)| (name.to_owned(), value.to_owned()));
    details.set_error_info(reason, "quorate", metadata);
    let code = match reason {
        "REVISION_COLLECTED" => Code::OutOfRange,
        _ => Code::Unavailable,
    };
    Status::with_error_details(code, reason, details)
}

#[tonic::async_trait]
impl Watch for Server {
    type WatchStream = Messages;

    async fn watch(
        &self,
        request: tonic::Request<v1::WatchRequest>,
    ) -> Result<tonic::Response<Messages>, Status> {
        let request = request.into_inner();
        let begin = match request.positions.first() {
            Some(resume_at) => resume_at.revision,
            None => request.from_revision.saturating_sub(1),
        };
        let end = {
            let mut script = self.script.lock();
            script.requests.push(request);
            script.ends.pop_front().unwrap_or(StreamEnd::Never)
        };
        let all = begin + 1..=self.last;
        let events =
            |count| stream::iter(all.clone().take(count)).map(|at| message(at, vec![event(at)]));
        let opened = stream::iter([message(begin, Vec::new())]);
        let messages: Messages = match end {
            StreamEnd::Never => {
                Box::pin(opened.chain(events(usize::MAX)).map(Ok).chain(stream::pending()))
            }
            StreamEnd::After(count) => Box::pin(opened.chain(events(count)).map(Ok)),
            StreamEnd::Silent(count) => {
                Box::pin(opened.chain(events(count)).map(Ok).chain(stream::pending()))
            }
            StreamEnd::Refused(count, reason) => {
                let refused = stream::iter([Err(refusal(reason))]);
                Box::pin(opened.chain(events(count)).map(Ok).chain(refused))
            }
        };
        Ok(tonic::Response::new(messages))
    }
}

async fn start(last: u64, ends: &[StreamEnd]) -> (Client, Arc<Mutex<Script>>) {
    let script =
        Arc::new(Mutex::new(Script { ends: ends.iter().copied().collect(), requests: Vec::new() }));
    let mut endpoints = Vec::new();
    for _ in 0..3 {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = TcpListener::bind(any).await.unwrap();
        endpoints.push(listener.local_addr().unwrap().to_string());
        let script = Arc::clone(&script);
        let server = tonic::transport::Server::builder()
            .add_service(WatchServer::new(Server { last, script }))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
    }
    let options = ClientOptions { endpoints, ..ClientOptions::default() };
    (Client::connect(options).unwrap(), script)
}

fn options() -> WatchOptions {
    WatchOptions {
        progress_interval: Some(PROGRESS),
        ..WatchOptions::prefix("k").from(Revision(1))
    }
}

#[tokio::test]
async fn events_arrive_once_across_broken_streams() {
    let ends = [
        StreamEnd::After(0),
        StreamEnd::After(3),
        StreamEnd::Refused(2, "NODE_STOPPING"),
        StreamEnd::After(1),
        StreamEnd::Refused(0, "NO_LEADER"),
        StreamEnd::Silent(4),
        StreamEnd::After(7),
    ];
    let (client, script) = start(40, &ends).await;
    let events = async {
        let mut watch = client.watch(options()).await.unwrap();
        let mut events = Vec::new();
        while events.len() < 40 {
            let event = watch.next().await.unwrap();
            let is_delete = event.kind == WatchKind::Delete;
            assert_eq!(is_delete, event.entry.revision.0 % 5 == 0);
            events.push(event.entry.revision.0);
        }
        events
    };
    let events = tokio::time::timeout(TIMEOUT, events).await.unwrap();
    assert_eq!(events, (1..=40).collect::<Vec<u64>>());
    let requests = &script.lock().requests;
    assert_eq!(requests.len(), ends.len() + 1);
    // The client resumes at exactly the last position it received.
    assert_eq!(requests[2].positions, [position(3)]);
    assert!(requests.iter().all(|it| it.from_revision == 1 && it.prefix == "k"));
}

#[tokio::test]
async fn a_watch_begins_although_the_first_endpoint_is_frozen() {
    let (client, _) = start(1, &[]).await;
    let mut endpoints = client.endpoints();
    let relay = Relay::to(endpoints[0].parse().unwrap()).await;
    relay.freeze();
    endpoints[0] = relay.address.to_string();
    let client = Client::connect(ClientOptions {
        endpoints,
        timeout: Duration::from_secs(1),
        ..ClientOptions::default()
    });
    let mut watch = client.unwrap().watch(options()).await.unwrap();
    assert_eq!(watch.next().await.unwrap().entry.revision, Revision(1));
}

#[tokio::test]
async fn an_open_watch_leaves_a_frozen_endpoint_although_its_reader_waits_only_briefly() {
    let (client, _) = start(1, &[StreamEnd::Silent(0)]).await;
    let mut endpoints = client.endpoints();
    let relay = Relay::to(endpoints[0].parse().unwrap()).await;
    endpoints[0] = relay.address.to_string();
    let client = Client::connect(ClientOptions { endpoints, ..ClientOptions::default() });
    let mut watch = client.unwrap().watch(options()).await.unwrap();
    relay.freeze();
    // These waits are shorter than the idle timeout.
    let read = async { while tokio::time::timeout(PROGRESS, watch.next()).await.is_err() {} };
    tokio::time::timeout(TIMEOUT, read).await.unwrap();
    assert_eq!(watch.positions()[0].revision, Revision(1));
}

#[tokio::test]
async fn a_watch_keeps_its_stream_while_a_large_event_arrives() {
    let (client, script) = start(LARGE, &[]).await;
    let mut endpoints = client.endpoints();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = std::mem::replace(&mut endpoints[0], listener.local_addr().unwrap().to_string());
    // Relays the responses at 80 KB a second.
    tokio::spawn(async move {
        let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut responses, mut to_server) = TcpStream::connect(server).await.unwrap().into_split();
        tokio::spawn(async move { tokio::io::copy(&mut requests, &mut to_server).await });
        let mut buffer = [0; 8_000];
        while let Ok(count @ 1..) = responses.read(&mut buffer).await
            && to_client.write_all(&buffer[..count]).await.is_ok()
        {
            tokio::time::sleep(Duration::from_millis(100) * count as u32 / 8_000).await;
        }
    });
    let client = Client::connect(ClientOptions { endpoints, ..ClientOptions::default() });
    let mut watch = client.unwrap().watch(options().from(Revision(LARGE))).await.unwrap();
    assert_eq!(watch.next().await.unwrap().entry.value.len(), 400_000);
    assert_eq!(script.lock().requests.len(), 1);
}

#[tokio::test]
async fn a_watch_behind_a_balancer_resumes_on_a_new_connection() {
    let (client, _) = start(2, &[StreamEnd::Refused(1, "NO_MAJORITY")]).await;
    let balancer = Balancer::over(&[client.endpoints()[0].parse().unwrap()]).await;
    let mut watch = balancer.client().watch(options()).await.unwrap();
    for revision in 1..=2 {
        assert_eq!(watch.next().await.unwrap().entry.revision.0, revision);
    }
    assert!(balancer.accepted() > 1);
}

#[tokio::test]
async fn permanent_error_ends_the_watch_and_allows_resuming() {
    let (client, script) = start(9, &[StreamEnd::Refused(2, "REVISION_COLLECTED")]).await;
    let mut watch = client.watch(options()).await.unwrap();
    for revision in 1..=2 {
        assert_eq!(watch.next().await.unwrap().entry.revision.0, revision);
    }
    let error = watch.next().await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::RevisionCollected));
    assert_eq!(error.metadata("first_revision"), Some("90"));
    assert_eq!(script.lock().requests.len(), 1, "the watch was not retried");
    // A new watch can resume from the saved positions.
    let positions = watch.positions();
    assert_eq!(positions[0].revision, Revision(2));
    let resumed = WatchOptions { positions, ..options() };
    let mut watch = client.watch(resumed).await.unwrap();
    assert_eq!(watch.next().await.unwrap().entry.revision.0, 3);
}

#[tokio::test]
async fn watch_without_a_server_times_out() {
    let options_of = |timeout| ClientOptions {
        endpoints: vec!["127.0.0.1:1".to_owned()],
        timeout,
        ..ClientOptions::default()
    };
    let client = Client::connect(options_of(Duration::from_millis(300))).unwrap();
    let error = client.watch(options()).await.unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded, "{error}");
    // A running watch gives up only after its configured timeout.
    let ends = [StreamEnd::After(1); 1000];
    let (client, _script) = start(0, &ends).await;
    let with_timeout = WatchOptions { patience: Some(Duration::from_millis(200)), ..options() };
    let mut watch = client.watch(with_timeout).await.unwrap();
    // Each stream reports its position, which counts as a response.
    let batch = watch.next_batch().await.unwrap();
    assert!(batch.events.is_empty());
}
