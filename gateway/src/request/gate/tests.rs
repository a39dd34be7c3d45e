//! Tests of the gate, with a paused clock and a simulated CPU.

use futures::future::join_all;
use quorate_types::{Effect, Reason};
use tokio::time::{sleep, timeout};

use super::*;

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
