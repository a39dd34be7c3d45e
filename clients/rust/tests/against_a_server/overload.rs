//! A client adds little to the load of a node that is overloaded or slow.

use std::convert::Infallible;
use std::future::{Pending, pending};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_client::{Client, ClientOptions};
use quorate_types::{Effect, Reason};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Server;

use crate::balancer::Balancer;
use crate::cluster::{Cluster, Fault};
use crate::leases::wait_until;

const REQUESTS: usize = 40;

#[tokio::test]
async fn refused_requests_share_a_few_retries_and_last_until_their_timeout() {
    for is_pipelined in [false, true] {
        let cluster = Cluster::start(1);
        cluster.faults(vec![Fault::Refuse("OVERLOADED", "none"); 10_000]);
        let timeout = Duration::from_secs(1);
        let client = cluster.client_with(|options| options.timeout = timeout);
        let client = if is_pipelined { Client::clone(&client.pipeline()) } else { client };
        let started = Instant::now();
        let put = async || (client.put("k", "v").await.unwrap_err(), started.elapsed());
        let results = join_all((0..REQUESTS).map(|_| put())).await;
        let attempts = cluster.received().len();
        assert!((REQUESTS + 10..=REQUESTS + 20).contains(&attempts), "{attempts} attempts");
        // A request that was retried just before its timeout may end without another pause.
        for (error, elapsed) in results.iter().filter(|(error, _)| error.fate().attempts == 1) {
            assert_eq!((error.reason(), error.effect()), (Some(Reason::Overloaded), Effect::None));
            assert!(*elapsed >= timeout, "{elapsed:?}");
        }
    }
}

#[tokio::test]
async fn a_burst_of_refused_requests_succeeds_once_the_node_serves_again() {
    let cluster = Cluster::start(1);
    cluster.faults(vec![Fault::Refuse("OVERLOADED", "none"); 200]);
    let client = cluster.client_with(|options| options.timeout = Duration::from_secs(10));
    for result in join_all((0..200).map(|_| client.put("k", "v"))).await {
        result.unwrap();
    }
}

#[tokio::test]
async fn a_pipeline_keeps_a_burst_away_from_a_congested_node() {
    let cluster = Cluster::start(1);
    cluster.report_congestion();
    cluster.faults(vec![Fault::Delay(Duration::from_millis(5)); 200]);
    let client = cluster.client_with(|options| options.timeout = Duration::from_secs(60));
    let pipeline = client.pipeline();
    for result in join_all((0..200).map(|_| pipeline.put("k", "v"))).await {
        result.unwrap();
    }
    assert!(cluster.in_flight_peak() <= 16, "{}", cluster.in_flight_peak());
}

#[tokio::test]
async fn a_slow_node_keeps_its_connection() {
    let cluster = Cluster::start(1);
    let balancer = Balancer::over(&cluster.addresses).await;
    let attempt_timeout = Duration::from_secs(2);
    let client = Client::connect(ClientOptions { attempt_timeout, ..balancer.options() }).unwrap();
    cluster.faults([Fault::HangAfter]);
    let slow = client.put("slow", "v");
    let others = async {
        wait_until("the slow put arrives", || !cluster.received().is_empty()).await;
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            client.put("k", "v").await.unwrap();
        }
    };
    tokio::select! {
        written = slow => assert!(written.unwrap().receipt.replayed),
        () = others => {}
    }
    assert_eq!(balancer.accepted(), 1);
}

#[tokio::test]
async fn slow_attempts_complete_whatever_the_retry_budget_allows() {
    for is_pipelined in [false, true] {
        let cluster = Cluster::start(2);
        cluster.faults(vec![Fault::Delay(Duration::from_secs(1)); 10_000]);
        let client = cluster.client_with(|options| {
            options.attempt_timeout = Duration::from_millis(50);
            options.timeout = Duration::from_secs(15);
        });
        let client = if is_pipelined { Client::clone(&client.pipeline()) } else { client };
        for result in join_all((0..REQUESTS).map(|_| client.put("k", "v"))).await {
            result.unwrap();
        }
        assert_eq!(cluster.applied("k") as usize, REQUESTS);
    }
}

/// Counts health checks, and never responds to any call.
#[derive(Clone)]
struct Stalled(Arc<AtomicUsize>);

impl Service<http::Request<Body>> for Stalled {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pending<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.0.fetch_add(usize::from(request.uri().path().ends_with("/Check")), Ordering::SeqCst);
        pending()
    }
}

#[tokio::test]
async fn requests_to_stalled_nodes_share_their_health_checks() {
    let (checks, mut endpoints) = (Arc::new(AtomicUsize::new(0)), Vec::new());
    for _ in 0..2 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        endpoints.push(listener.local_addr().unwrap().to_string());
        let incoming = TcpListenerStream::new(listener);
        tokio::spawn(Server::builder().serve_with_incoming(Stalled(checks.clone()), incoming));
    }
    let options =
        ClientOptions { endpoints, timeout: Duration::from_secs(1), ..Default::default() };
    let client = Client::connect(options).unwrap();
    join_all((0..REQUESTS).map(|_| client.get("k"))).await;
    let checks = checks.load(Ordering::SeqCst);
    assert!((1..REQUESTS / 2).contains(&checks), "{checks} health checks");
}
