//! Calls over a slow link, and the order in which a peer's addresses are dialled.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use quorate_proto::internal::Failure;
use quorate_proto::internal::envelope::Body;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use tracing_mutex::parkinglot::Mutex;

use super::*;

const PEER: NodeId = NodeId(2);
const TIMEOUT: Duration = Duration::from_secs(2);

/// Queues what is sent, and ignores what is received.
#[derive(Debug, Default)]
struct Queue(Mutex<VecDeque<Envelope>>);

impl PeerTransport for Queue {
    fn start(&self, _: Weak<dyn PeerHandler>) {}

    fn set_fallback(&self, _: NodeId, _: &str) {}

    fn set_peer(&self, _: NodeId, _: &str) {}

    fn send(&self, _: NodeId, _: Class, envelope: Envelope) -> Result<(), SendError> {
        self.0.lock().push_back(envelope);
        Ok(())
    }

    fn connected(&self, _: NodeId) -> bool {
        true
    }
}

impl PeerHandler for Queue {
    fn incarnation(&self) -> u64 {
        1
    }

    fn receive(&self, _: NodeId, _: u64, _: Vec<Envelope>) -> Result<(), Rejection> {
        Ok(())
    }

    fn rejected(&self, _: NodeId, _: Rejection) {}

    fn lost(&self, _: NodeId) {}
}

#[tokio::test(start_paused = true)]
async fn a_transfer_times_out_only_after_it_has_left_the_queue() {
    const IGNORED: u64 = 99;
    let queue = Arc::new(Queue::default());
    let calls = Arc::new(Calls::new(queue.clone(), 1, PEER_BUDGET_BYTES_DEFAULT));
    let responses = calls.clone();
    let peer = tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(1)).await;
            responses.record_heartbeat(PEER);
            let next = queue.0.lock().pop_front();
            if let Some(next) = next.filter(|it| it.group != IGNORED) {
                sleep(TIMEOUT * u32::from(next.group != NODE.0)).await;
                responses.complete(PEER, next.id, next.body.unwrap());
            }
        }
    });
    let send = |group| {
        calls.transfer(
            (PEER, 0),
            Class::Consensus,
            group,
            Body::Append(Default::default()),
            TIMEOUT,
        )
    };
    let results = futures::future::join_all((1..=16).map(send)).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");

    let started = Instant::now();
    assert_eq!(send(IGNORED).await, Err(CallError::TimedOut));
    assert_eq!(started.elapsed(), TIMEOUT);

    peer.abort();
    assert_eq!(timeout(TIMEOUT * 3, send(1)).await, Ok(Err(CallError::TimedOut)));
}

#[tokio::test]
async fn both_addresses_of_an_unreachable_peer_are_dialled() {
    let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (registered, configured) = (listen().await, listen().await);
    let transport = GrpcTransport::new(TransportOptions {
        node: NodeId(1),
        cluster: "c".to_owned(),
        address_overrides: BTreeMap::new(),
        credentials: None,
    });
    let handler: Arc<dyn PeerHandler> = Arc::new(Queue::default());
    transport.start(Arc::downgrade(&handler));
    transport.set_fallback(PEER, &configured.local_addr().unwrap().to_string());
    transport.set_peer(PEER, &registered.local_addr().unwrap().to_string());
    for listener in [&registered, &configured, &registered] {
        // One connection of each class. Dropping any of them fails the attempt.
        let accepted = futures::future::try_join_all(Class::ALL.map(|_| listener.accept()));
        timeout(TIMEOUT * 15, accepted).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn the_connections_of_a_simulated_link_share_its_bandwidth() {
    let network = SimulatedNetwork::new(1);
    network.set_bandwidth(1_000);
    let link = network.link(NodeId(1));
    let seconds = |class, bytes| {
        let failure = Failure { problem: "x".repeat(bytes), ..Failure::default() };
        let envelope = Envelope { body: Some(Body::Failure(failure)), ..Envelope::default() };
        link.send(PEER, class, envelope).unwrap();
        network.take_delays()[&(NodeId(1), PEER)].as_secs()
    };
    assert_eq!(seconds(Class::Bulk, 10_000), 10);
    assert_eq!(seconds(Class::Control, 100), 0);
    assert_eq!(seconds(Class::Consensus, 3_000), 6);
    assert_eq!(seconds(Class::Bulk, 1_000), 14);
}
