//! Runs blocking disk I/O without stalling other async tasks.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use super::{Disk, Doorbell, Next, Worker};

/// A worker that runs one closure and stops.
struct Errand<F>(Option<F>);

impl<F: FnOnce() + Send> Worker for Errand<F> {
    fn step(&mut self) -> Next {
        if let Some(work) = self.0.take() {
            work();
        }
        Next::Stop
    }
}

/// Runs `work` on one of the disk's background workers instead of the caller's thread, which may
/// belong to an async runtime. The work continues if the caller stops waiting. Returns `None` if it
/// panicked.
///
/// # Errors
/// The worker cannot be started.
pub async fn apart<T: Send + 'static>(
    disk: &dyn Disk,
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (told, outcome) = oneshot::channel();
    let errand = Errand(Some(move || drop(told.send(work()))));
    disk.spawn(name, Doorbell::new(), Box::new(errand))?;
    Ok(outcome.await.ok())
}

/// Runs the possibly blocking `work` on the current thread. On a multi-threaded runtime, another
/// thread takes over this thread's other tasks, which costs tens of microseconds.
///
/// Without this, one blocked thread can stall a whole node, because the runtime's idle threads do
/// not poll sockets and timers in its place.
pub(crate) fn waiting<T>(work: impl FnOnce() -> T) -> T {
    if has_other_tasks() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Whether this thread belongs to a multi-threaded runtime, which can move its tasks to another
/// thread. Simulations are single-threaded.
pub(super) fn has_other_tasks() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread)
}
