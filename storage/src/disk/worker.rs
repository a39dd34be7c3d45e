//! Background disk workers, and how they are woken.
//!
//! A worker is a state machine with a single `step` method. It never sleeps or waits itself, so the
//! same code runs on a thread in production and as a task in simulation.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};
// Not checked for lock order: a condition variable needs the plain mutex.
use tracing_mutex::parkinglot::raw::{Condvar, Mutex};

/// When to run a worker's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Immediately.
    Again,
    /// When the bell rings.
    Wait,
    /// When the bell rings, or after this timeout.
    WaitTimeout(Duration),
    /// Never: the worker has finished.
    Stop,
}

/// A background job that runs in steps. It is dropped when it stops.
pub trait Worker: Send {
    /// Performs one unit of work. May block only on disk I/O.
    fn step(&mut self) -> NextStep;
}

/// Wakes a waiting worker. Wakeups are never lost: a ring during a step causes another step. Clones
/// share the same bell.
#[derive(Clone, Debug, Default)]
pub struct Notifier {
    inner: Arc<NotifierState>,
}

#[derive(Debug, Default)]
struct NotifierState {
    notified: AtomicBool,
    lock: Mutex<()>,
    for_thread: Condvar,
    for_task: Notify,
}

impl Notifier {
    /// Creates a bell with no pending wakeup.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requests another step. Cheap if a wakeup is already pending.
    pub fn notify(&self) {
        if self.inner.notified.swap(true, Ordering::AcqRel) {
            return;
        }
        // Take the lock, so that the notification cannot fall between a thread's check of the flag
        // and its wait.
        drop(self.inner.lock.lock());
        self.inner.for_thread.notify_one();
        self.inner.for_task.notify_one();
    }

    /// Clears the pending wakeup, which the following step handles.
    fn clear(&self) {
        self.inner.notified.swap(false, Ordering::AcqRel);
    }

    fn wait_thread(&self, max_wait: Option<Duration>) {
        let mut guard = self.inner.lock.lock();
        while !self.inner.notified.load(Ordering::Acquire) {
            match max_wait {
                None => self.inner.for_thread.wait(&mut guard),
                Some(time) => {
                    self.inner.for_thread.wait_for(&mut guard, time);
                    return;
                }
            }
        }
    }

    async fn wait_task(&self, max_wait: Option<Duration>) {
        let notified = async {
            while !self.inner.notified.load(Ordering::Acquire) {
                self.inner.for_task.notified().await;
            }
        };
        match max_wait {
            None => notified.await,
            // A ring and a timeout both lead to another step.
            Some(time) => drop(tokio::time::timeout(time, notified).await),
        }
    }
}

/// A handle for waiting until a worker has stopped.
#[derive(Clone, Debug)]
pub struct WorkerHandle {
    ended: watch::Receiver<bool>,
}

impl WorkerHandle {
    /// Waits until the worker has stopped and was dropped (or panicked).
    pub async fn ended(&self) {
        let mut ended = self.ended.clone();
        // An error means that the sender is gone, and the worker with it.
        drop(ended.wait_for(|ended| *ended).await);
    }

    /// Whether the worker has stopped.
    pub fn has_ended(&self) -> bool {
        *self.ended.borrow() || self.ended.has_changed().is_err()
    }
}

/// Runs a worker on a thread of its own.
pub(super) fn spawn_thread(
    name: &str,
    notifier: Notifier,
    mut worker: Box<dyn Worker>,
) -> io::Result<WorkerHandle> {
    let (sender, ended) = watch::channel(false);
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        loop {
            notifier.clear();
            match worker.step() {
                NextStep::Again => {}
                NextStep::Wait => notifier.wait_thread(None),
                NextStep::WaitTimeout(time) => notifier.wait_thread(Some(time)),
                NextStep::Stop => break,
            }
        }
        drop(worker);
        sender.send_replace(true);
    })?;
    Ok(WorkerHandle { ended })
}

/// Interval at which a simulated worker checks whether its disk is still stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Runs a worker as a task on `runtime`. After each step, the task sleeps for the simulated disk
/// latency that `latency` returns, and reports it to `on_step`. A step that incurs latency also lasts while `is_stalled`.
pub(super) fn spawn_task(
    runtime: &tokio::runtime::Handle,
    notifier: Notifier,
    mut worker: Box<dyn Worker>,
    latency: fn() -> Duration,
    on_step: impl Fn(Duration) + Send + 'static,
    is_stalled: impl Fn() -> bool + Send + 'static,
) -> WorkerHandle {
    let (sender, ended) = watch::channel(false);
    runtime.spawn(async move {
        loop {
            notifier.clear();
            // Discard latency that other tasks incurred on this thread.
            let _ = latency();
            let next = worker.step();
            let spent = latency();
            if !spent.is_zero() {
                on_step(spent);
                tokio::time::sleep(spent).await;
                while is_stalled() {
                    tokio::time::sleep(STALL_POLL_INTERVAL).await;
                }
            }
            match next {
                NextStep::Again => tokio::task::yield_now().await,
                NextStep::Wait => notifier.wait_task(None).await,
                NextStep::WaitTimeout(time) => notifier.wait_task(Some(time)).await,
                NextStep::Stop => break,
            }
        }
        drop(worker);
        sender.send_replace(true);
    });
    WorkerHandle { ended }
}
