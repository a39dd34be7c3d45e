//! Work that waits for the disk, done where it holds up no other task.

use std::io;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;

use super::{Disk, Doorbell, Next, Worker};

/// A worker of one step.
struct Errand<F>(Option<F>);

impl<F: FnOnce() + Send> Worker for Errand<F> {
    fn step(&mut self) -> Next {
        if let Some(work) = self.0.take() {
            work();
        }
        Next::Stop
    }
}

/// Does `work` as a disk's background workers do theirs: not on the caller's thread, which may be one of a
/// runtime's. It goes on if the caller stops waiting. `None`: it has panicked.
///
/// # Errors
/// No worker can be started.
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

/// Does `work`, which may wait, on the caller's thread. If that is one of a runtime's, another thread takes
/// over its other tasks meanwhile, which costs some tens of microseconds.
///
/// One thread that waits can silence a whole node: the idle ones of a runtime do not look after sockets and
/// timers in its place.
pub(crate) fn waiting<T>(work: impl FnOnce() -> T) -> T {
    if has_other_tasks() {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Whether this thread is of a runtime that can do without it. A simulation's cannot.
pub(super) fn has_other_tasks() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread)
}
