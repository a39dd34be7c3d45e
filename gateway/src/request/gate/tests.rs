//! Tests of the gate, with a paused clock and a simulated CPU.

use axum::response::IntoResponse;
use futures::future::{join_all, pending};
use quorate_types::{Effect, Reason};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::*;
use crate::request::handler::Handler;
use crate::server::http::serve_port;
use crate::server::port::{EarlyRefusal, HttpVersions, PortService};
use crate::server::secure::Listener;

/// The CPU serves 1,000 requests per second.
const COST: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Cpu(Mutex<Instant>);

impl SimulatedCpu for Cpu {
    fn schedule_request(&self) -> Instant {
        let mut idle_at = self.0.lock();
        *idle_at = Instant::now().max(*idle_at) + COST;
        *idle_at
    }

    fn idle_at(&self) -> Instant {
        *self.0.lock()
    }
}

fn slow_gate() -> Arc<Gate> {
    let gate = Arc::new(Gate::default());
    gate.simulate(Arc::new(Cpu(Mutex::new(Instant::now()))));
    gate
}

async fn serve(gate: &Arc<Gate>, deadline: Instant) -> Result<(), GatewayError> {
    gate.wait(deadline).await.map(|mut turn| turn.is_finished = Instant::now() < deadline)
}

/// Offers 2,000 requests per second for ten seconds, with a timeout that the gate knows and one after which clients
/// give up. Returns how many succeed.
async fn served_of_overload(known: Duration, actual: Duration) -> usize {
    let (gate, mut requests) = (slow_gate(), Vec::new());
    for _ in 0..1_000 {
        for gate in std::iter::repeat_n(gate.clone(), 20) {
            let request = async move { serve(&gate, Instant::now() + known).await.is_ok() };
            requests.push(tokio::spawn(timeout(actual, request)));
        }
        sleep(10 * COST).await;
    }
    assert!(gate.is_overloaded());
    join_all(requests).await.into_iter().filter(|it| matches!(it, Ok(Ok(true)))).count()
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_serves_its_capacity() {
    let served = served_of_overload(SECOND, SECOND).await;
    assert!(served > 9_000, "{served}");
}

#[tokio::test(start_paused = true)]
async fn it_does_so_for_clients_that_give_up_early() {
    let served = served_of_overload(5 * SECOND, SECOND).await;
    assert!(served > 8_000, "{served}");
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_fits_its_timeout_is_served_whole() {
    let (gate, deadline) = (slow_gate(), Instant::now() + 10 * SECOND);
    let served = join_all((0..4_000).map(|_| async { serve(&gate, deadline).await.is_ok() })).await;
    assert!(served.into_iter().all(|it| it) && !gate.is_overloaded());
}

#[tokio::test(start_paused = true)]
async fn a_refusal_has_no_effect_and_leaves_time_for_a_retry() {
    let (gate, deadline) = (slow_gate(), Instant::now() + 2 * SECOND);
    let request = || async { serve(&gate, deadline).await.map_err(|it| (it, Instant::now())) };
    let (error, at) = join_all((0..4_000).map(|_| request())).await.pop().unwrap().unwrap_err();
    assert_eq!((error.reason(), error.effect()), (Some(Reason::Overloaded), Effect::None));
    assert!(at + SECOND / 2 < deadline);
}

#[tokio::test(start_paused = true)]
async fn requests_that_never_end_keep_no_other_out() {
    let (gate, deadline) = (Arc::new(Gate::default()), Instant::now() + 2 * SECOND);
    let stuck = join_all((0..2_000).map(|_| gate.wait(deadline))).await;
    assert!(stuck.iter().all(Result::is_ok));
    sleep(2 * SECOND).await;
    assert!(gate.try_enter().unwrap().is_some());
    assert!(!gate.state.lock().is_ticking, "an idle node runs no timer");
}

/// A gate whose queue is full, and stays so.
fn full_gate() -> Arc<Gate> {
    let (gate, later) = (Arc::new(Gate::default()), Instant::now() + 3_600 * SECOND);
    let mut state = gate.state.lock();
    state.limit.adjust(Sample { at: later, completed: 0, busy: SECOND }, SECOND, true);
    let waiter = |_| Waiter { refuse_at: later, admit: oneshot::channel().0 };
    (state.waiting, state.missed_at) = ((0..state.limit.get()).map(waiter).collect(), Some(later));
    gate.client_tasks.set_limited(true);
    drop(state);
    gate
}

#[tokio::test]
async fn a_port_refuses_only_gated_requests_early() {
    let handler = Handler::new(|_| Box::pin(async { "served".into_response() }));
    let mut service = PortService::grpc("test", HttpVersions::Http1, handler, |_| false);
    service.early_refusal =
        EarlyRefusal::new(|request| request.uri().path() == "/key", "refused".into_response());
    let (tcp, gate) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), full_gate());
    let address = tcp.local_addr().unwrap();
    tokio::spawn(serve_port(service, Listener::from(tcp).behind(&gate), Box::pin(pending())));
    let get = async |path: &str| {
        let (mut socket, mut response) =
            (TcpStream::connect(address).await.unwrap(), String::new());
        let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await.unwrap();
        timeout(30 * SECOND, socket.read_to_string(&mut response)).await.unwrap().unwrap();
        response
    };
    assert!(get("/key").await.ends_with("refused") && gate.is_overloaded());
    assert!(get("/lease").await.ends_with("served"));
    gate.state.lock().waiting.clear();
    assert!(get("/key").await.ends_with("served"));
}
