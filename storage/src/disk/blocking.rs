//! Runs blocking disk I/O without stalling other async tasks.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use super::{Disk, NextStep, Notifier, Worker};

/// A worker that runs one closure and stops.
struct OneShotWorker<F>(Option<F>);

impl<F: FnOnce() + Send> Worker for OneShotWorker<F> {
    fn step(&mut self) -> NextStep {
        if let Some(work) = self.0.take() {
            work();
        }
        NextStep::Stop
    }
}

/// Runs `work` on one of the disk's background workers instead of the caller's thread, which may
/// belong to an async runtime. The work continues if the caller stops waiting. Returns `None` if it
/// panicked.
///
/// # Errors
/// The worker cannot be started.
pub async fn run_in_background<T: Send + 'static>(
    disk: &dyn Disk,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (sender, outcome) = oneshot::channel();
    let task = OneShotWorker(Some(move || drop(sender.send(work()))));
    disk.spawn(name, Notifier::new(), Box::new(task))?;
    Ok(outcome.await.ok())
}

/// Runs the possibly blocking `work` on the current thread. On a multi-threaded runtime, another
/// thread takes over this thread's other tasks, which costs tens of microseconds.
///
/// Without this, one blocked thread can stall a whole node, because the runtime's idle threads do
/// not poll sockets and timers in its place.
pub(crate) fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    if is_multi_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// Whether this thread belongs to a multi-threaded runtime, which can move its tasks to another
/// thread. Simulations are single-threaded.
pub(super) fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}
