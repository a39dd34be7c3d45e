//! A frozen endpoint, which accepts connections and never responds, does not use up a short timeout.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_client::{Client, WriteOptions};
use quorate_types::{Effect, LeaseId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::cluster::{Cluster, Fault};

/// No longer than one attempt may take, so a retry after a timeout would come too late.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Relays connections to a server until it is frozen.
pub struct Relay {
    pub address: SocketAddr,
    frozen: watch::Sender<bool>,
}

impl Relay {
    pub async fn to(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (frozen, is_frozen) = watch::channel(false);
        tokio::spawn(async move {
            while let Ok((mut inbound, _)) = listener.accept().await {
                let mut is_frozen = is_frozen.clone();
                tokio::spawn(async move {
                    let mut outbound = TcpStream::connect(server).await.unwrap();
                    tokio::select! {
                        biased;
                        _ = is_frozen.wait_for(|it| *it) => {}
                        _ = tokio::io::copy_bidirectional(&mut inbound, &mut outbound) => return,
                    }
                    std::future::pending::<()>().await;
                });
            }
        });
        Self { address, frozen }
    }

    pub fn freeze(&self) {
        self.frozen.send_replace(true);
    }
}

/// A client whose first endpoint is the relay.
fn client_through(cluster: &Cluster, relay: &Relay) -> Client {
    cluster.client_with(|options| {
        options.endpoints[0] = relay.address.to_string();
        options.timeout = TIMEOUT;
    })
}

#[tokio::test]
async fn a_first_connection_to_a_frozen_endpoint_is_abandoned() {
    let cluster = Cluster::start(2);
    let relay = Relay::to(cluster.addresses[0]).await;
    relay.freeze();
    let client = || client_through(&cluster, &relay);
    client().put("k", "v").await.unwrap();
    client().get("k").await.unwrap();
    client().pipeline().get("k").await.unwrap();
    let pipeline = client().pipeline();
    pipeline.renew_leases(&[LeaseId(1)], None).await.unwrap();
    client().admin().status().await.unwrap();
    // It is not safe to resend, so it is not sent to the frozen endpoint at all.
    let (client, options) = (client(), WriteOptions::default());
    client.increment("hits", 1, options).await.unwrap();
}

#[tokio::test]
async fn an_established_connection_to_a_frozen_endpoint_is_abandoned() {
    let cluster = Cluster::start(2);
    let relay = Relay::to(cluster.addresses[0]).await;
    let client = client_through(&cluster, &relay);
    client.put("k", "before").await.unwrap();
    relay.freeze();
    for key in ["a", "b", "c"] {
        client.put(key, "v").await.unwrap();
        assert_eq!(cluster.applied(key), 1);
    }
}

#[tokio::test]
async fn an_increment_that_was_sent_to_a_frozen_endpoint_is_not_resent() {
    let cluster = Cluster::start(2);
    let relay = Relay::to(cluster.addresses[0]).await;
    let client = client_through(&cluster, &relay);
    let increment = || client.increment("hits", 1, WriteOptions::default());
    // Endpoints take turns: the third increment goes to the first endpoint again.
    increment().await.unwrap();
    increment().await.unwrap();
    relay.freeze();
    assert_eq!(increment().await.unwrap_err().effect(), Effect::Unknown);
    assert_eq!(cluster.received().len(), 2);
}

#[tokio::test]
async fn a_slow_request_at_a_running_endpoint_is_not_abandoned() {
    let cluster = Cluster::start(2);
    cluster.faults([Fault::Delay(Duration::from_millis(700))]);
    cluster.client().put("k", "v").await.unwrap();
    assert_eq!(cluster.received().len(), 1);
}
