//! A mutex whose holder may block on disk I/O.

use std::time::Duration;

use tracing_mutex::parkinglot::{Mutex, MutexGuard};

use super::run_blocking;

/// A holder that takes longer than this is probably blocked on I/O.
const FAST_LOCK_TIMEOUT: Duration = Duration::from_millis(2);

/// A mutex that may be held across disk I/O. A thread that waits for it more than briefly hands its
/// other async tasks to another thread, as the holder does.
#[derive(Debug, Default)]
pub struct DiskMutex<T>(Mutex<T>);

impl<T> DiskMutex<T> {
    /// Creates an unlocked mutex.
    pub fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    /// Blocks until the lock is acquired.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        let guard = self.0.try_lock_for(FAST_LOCK_TIMEOUT);
        guard.unwrap_or_else(|| run_blocking(|| self.0.lock()))
    }

    /// Acquires the lock if it is free.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn waiting_for_the_lock_does_not_block_other_tasks() {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).build().unwrap();
        let mutex = Arc::new(DiskMutex::new(()));
        let held = mutex.lock();
        let (sender, receiver) = std::sync::mpsc::channel();
        let contended = mutex.clone();
        runtime.spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            drop(contended.lock());
        });
        let received = receiver.recv_timeout(Duration::from_secs(30));
        drop(held);
        assert_eq!(received, Ok(()));
    }
}
