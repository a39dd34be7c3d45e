//! The gate: the one queue in which a node's requests wait for CPU time, before they have had any effect.
//!
//! Without it, all requests of an overloaded node would share the CPU, and all would time out. The gate lets only as many
//! execute as can finish soon (`limit`), and refuses a request that has waited for half of its timeout. A burst
//! may so fill a long queue. But once a request has waited in vain, the queue is kept short for a while, and further
//! requests are refused on arrival. That is cheaper, and those that are admitted have not been abandoned yet.
//!
//! A request that has been executing for long waits for something else, such as a partition. It no longer counts, so it
//! keeps no other request out. That time is counted in ticks, which are rare while the CPU is saturated.

mod client_tasks;
mod limit;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, counter, histogram};
use quorate_eventual::Saturation;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::probe;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tracing_mutex::parkinglot::Mutex;

use self::client_tasks::ClientTasks;
use self::limit::{LIMIT_MIN, Limit, Sample, WINDOW};
use crate::request::errors::GatewayError;

/// The interval between adjustments of the limit, while the node is busy.
const TICK: Duration = Duration::from_millis(10);
/// A request counts as executing for one to two generations.
const GENERATION_TICKS: u64 = 20;
/// The interval between searches for the waiting requests that must be refused.
const SWEEP_INTERVAL: Duration = Duration::from_millis(25);
/// The queue is kept short for this long after a request has waited in vain.
const SHEDDING_TIME: Duration = Duration::from_secs(30);
/// Costly requests are refused for this long after any other. It is the default timeout of the client libraries, so the
/// retries of a backlog have ended by then.
const COSTLY_REFUSAL_TIME: Duration = Duration::from_secs(5);
/// A node reports overload for this long after it has refused a request, or a client has stopped waiting.
const OVERLOAD_REPORT_TIME: Duration = Duration::from_secs(5 * 60);

/// The CPU of a simulated node, on which tasks would otherwise take no time.
pub trait SimulatedCpu: Debug + Send + Sync {
    /// Queues the work of one request, and returns when it will be done.
    fn schedule_request(&self) -> Instant;
    /// Queues the additional work of a costly request.
    fn schedule_costly_work(&self) {}
    /// When all queued work will be done.
    fn idle_at(&self) -> Instant;
}

/// The gate of one node.
#[derive(Debug, Default)]
pub struct Gate {
    state: Mutex<State>,
    cpu: OnceLock<Arc<dyn SimulatedCpu>>,
    saturation: OnceLock<Arc<Saturation>>,
    refused: OnceLock<Counter>,
    client_tasks: ClientTasks,
}

#[derive(Debug, Default)]
struct State {
    limit: Limit,
    /// The executing requests that were admitted in this generation, and in the one before.
    executing: [usize; 2],
    generation: u64,
    completed: u64,
    waiting: VecDeque<Waiter>,
    /// When a request has last waited in vain: it left the queue without a turn, or got one too late to finish.
    missed_at: Option<Instant>,
    /// When a request was last refused, or abandoned in the queue.
    dropped_at: Option<Instant>,
    is_ticking: bool,
}

#[derive(Debug)]
struct Waiter {
    refuse_at: Instant,
    /// Gets the generation of its admission. Dropping it refuses the request.
    admit: oneshot::Sender<u64>,
}

/// Counts a request as executing.
#[derive(Debug)]
pub(super) struct Turn {
    gate: Arc<Gate>,
    generation: u64,
    has_waited: bool,
    /// Whether the request has finished before its deadline. Otherwise its work may go on, in the log for example, so
    /// it counts until its generation ends.
    pub(super) is_finished: bool,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = self.gate.state.lock();
        if !self.is_finished {
            state.missed_at = state.missed_at.max(self.has_waited.then(Instant::now));
            return;
        }
        let age = (state.generation - self.generation) as usize;
        if let Some(executing) = state.executing.get_mut(age) {
            *executing -= 1;
        }
        state.completed += 1;
        if !state.waiting.is_empty() {
            state.admit_waiting(Instant::now());
        }
    }
}

impl State {
    fn executing(&self) -> usize {
        self.executing.iter().sum()
    }

    fn has_capacity(&self) -> bool {
        self.executing() < self.limit.get() || is_planted(Bug::AdmitEverything)
    }

    fn is_shedding(&self, now: Instant) -> bool {
        self.missed_at.is_some_and(|at| now - at < SHEDDING_TIME) && self.limit.is_saturated(now)
    }

    /// The length of the queue while it is kept short.
    fn short_queue_max(&self) -> usize {
        self.limit.get() / 2
    }

    /// Whether a waiting request may still be admitted.
    fn may_admit(&mut self, waiter: &Waiter, now: Instant) -> bool {
        let is_missed = waiter.admit.is_closed() || now >= waiter.refuse_at;
        if is_missed {
            (self.missed_at, self.dropped_at) = (Some(now), Some(now));
        }
        !is_missed
    }

    fn admit_waiting(&mut self, now: Instant) {
        while self.has_capacity()
            && let Some(waiter) = self.waiting.pop_front()
        {
            if self.may_admit(&waiter, now) && waiter.admit.send(self.generation).is_ok() {
                self.executing[0] += 1;
            }
        }
    }

    /// Refuses the requests that are overdue, and the oldest of a queue that must be short.
    fn sweep(&mut self, now: Instant) {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|waiter| self.may_admit(waiter, now));
        if self.is_shedding(now) {
            waiting.drain(..waiting.len().saturating_sub(self.short_queue_max()));
        }
        self.waiting = waiting;
    }
}

impl Gate {
    /// Admits a request at once, or returns `None` if it must call [`Gate::wait`].
    ///
    /// # Errors
    ///
    /// `OVERLOADED`, without effect.
    pub(super) fn try_enter(self: &Arc<Self>) -> Result<Option<Turn>, GatewayError> {
        if self.cpu.get().is_some() {
            return Ok(None);
        }
        self.enter(&mut self.state.lock())
    }

    fn enter(self: &Arc<Self>, state: &mut State) -> Result<Option<Turn>, GatewayError> {
        if !state.is_ticking && state.executing() >= LIMIT_MIN {
            state.is_ticking = true;
            tokio::spawn(self.clone().tick_while_busy());
        }
        if state.waiting.is_empty() && state.has_capacity() {
            state.executing[0] += 1;
            let (gate, generation) = (self.clone(), state.generation);
            return Ok(Some(Turn { gate, generation, has_waited: false, is_finished: false }));
        }
        self.check_queue(state).map(|()| None)
    }

    fn check_queue(&self, state: &mut State) -> Result<(), GatewayError> {
        let now = Instant::now();
        if state.waiting.len() >= state.short_queue_max() && state.is_shedding(now) {
            state.dropped_at = Some(now);
            return Err(self.refusal());
        }
        Ok(())
    }

    /// Whether a request that arrives now is refused. If so, it has been counted.
    pub(crate) fn refuses_arrival(&self) -> bool {
        self.check_queue(&mut self.state.lock()).is_err()
    }

    /// Whether a request is refused because it is costly, and other requests have been refused lately. If so, it has been
    /// counted. `is_costly` is called only on an overloaded node.
    pub(crate) fn refuses_costly(&self, is_costly: impl FnOnce() -> bool) -> bool {
        let is_recent = |at: Instant| at.elapsed() < COSTLY_REFUSAL_TIME;
        let is_overloaded = || self.state.lock().dropped_at.is_some_and(is_recent);
        let is_refused = self.client_tasks.is_limited()
            && is_overloaded()
            && !is_planted(Bug::ServeLateWrites)
            && is_costly();
        if is_refused {
            probe!("admission: late eventual write refused for lack of CPU time");
            self.count_refusal();
        }
        is_refused
    }

    /// Charges a simulated CPU for a request that is costly.
    pub(crate) fn simulate_costly(&self, is_costly: impl FnOnce() -> bool) {
        if let Some(cpu) = self.cpu.get().filter(|_| is_costly()) {
            cpu.schedule_costly_work();
        }
    }

    /// Waits for a request's turn, for at most half of the time until `deadline`.
    ///
    /// # Errors
    ///
    /// `OVERLOADED`, without effect.
    pub(super) async fn wait(self: &Arc<Self>, deadline: Instant) -> Result<Turn, GatewayError> {
        let started = Instant::now();
        let (admit, admitted) = oneshot::channel();
        let turn = {
            let mut state = self.state.lock();
            let turn = self.enter(&mut state)?;
            if turn.is_none() {
                let refuse_at = started + deadline.saturating_duration_since(started) / 2;
                state.waiting.push_back(Waiter { refuse_at, admit });
            }
            turn
        };
        let turn = match turn {
            Some(turn) => turn,
            None => {
                let generation = admitted.await.map_err(|_| self.refusal())?;
                histogram!("quorate_gateway_queue_seconds").record(started.elapsed());
                Turn { gate: self.clone(), generation, has_waited: true, is_finished: false }
            }
        };
        if let Some(cpu) = self.cpu.get() {
            sleep_until(cpu.schedule_request()).await;
        }
        Ok(turn)
    }

    fn refusal(&self) -> GatewayError {
        probe!("admission: request refused for lack of CPU time");
        self.count_refusal();
        GatewayError::NoCpuTime
    }

    fn count_refusal(&self) {
        self.refused.get_or_init(|| counter!("quorate_gateway_queue_refused_total")).increment(1);
    }

    /// Whether clients should keep fewer requests in flight.
    pub(crate) fn is_congested(&self) -> bool {
        self.client_tasks.is_limited() && {
            let state = self.state.lock();
            state.limit.is_congested(state.executing() + state.waiting.len(), Instant::now())
        }
    }

    /// The number of waiting requests.
    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Whether a request was refused, or abandoned in the queue, within the last five minutes.
    pub fn is_overloaded(&self) -> bool {
        self.state.lock().dropped_at.is_some_and(|at| at.elapsed() < OVERLOAD_REPORT_TIME)
    }

    /// The tasks that yield to all others while the CPU is saturated.
    pub(crate) fn client_tasks(&self) -> &ClientTasks {
        &self.client_tasks
    }

    /// Makes requests take time on `cpu`. Only the first call has an effect.
    pub fn simulate(&self, cpu: Arc<dyn SimulatedCpu>) {
        let _ = self.cpu.set(cpu);
    }

    /// Records in `saturation` whenever the CPU is saturated. Only the first call has an effect.
    pub(crate) fn report_to(&self, saturation: Arc<Saturation>) {
        let _ = self.saturation.set(saturation);
    }

    async fn tick_while_busy(self: Arc<Self>) {
        let started = Instant::now();
        let (mut busy_at, mut swept_at) = (started, started);
        for tick in 1_u64.. {
            let due = Instant::now() + TICK;
            // The delay that counts is that of the clients' tasks.
            sleep_until(due).await;
            self.client_tasks.run(async {}, || true).await;
            let busy = match self.cpu.get() {
                Some(cpu) => {
                    sleep_until(cpu.idle_at()).await;
                    started.elapsed()
                }
                None => runtime_busy_time(),
            };
            let (mut state, now) = (self.state.lock(), Instant::now());
            let has_waiters = !state.waiting.is_empty();
            if has_waiters || state.executing() >= LIMIT_MIN {
                busy_at = now;
            } else if now - busy_at > 4 * WINDOW {
                (state.limit, state.is_ticking) = (Limit::default(), false);
                self.client_tasks.set_limited(false);
                return;
            }
            let sample = Sample { at: now, completed: state.completed, busy };
            state.limit.adjust(sample, now - due, has_waiters);
            self.client_tasks.set_limited(state.limit.is_saturated(now));
            if let Some(it) = self.saturation.get().filter(|_| self.client_tasks.is_limited()) {
                it.record();
            }
            if tick.is_multiple_of(GENERATION_TICKS) {
                (state.executing, state.generation) =
                    ([0, state.executing[0]], state.generation + 1);
            }
            if now - swept_at >= SWEEP_INTERVAL {
                swept_at = now;
                state.sweep(now);
            }
            state.admit_waiting(now);
        }
    }
}

/// The time that the threads of the current runtime have spent on tasks.
fn runtime_busy_time() -> Duration {
    let metrics = tokio::runtime::Handle::current().metrics();
    (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum()
}
