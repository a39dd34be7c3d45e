//! A mutex whose holder may block on disk I/O.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::waiting;

/// A holder that takes longer than this is probably blocked on I/O.
const BRIEF: Duration = Duration::from_millis(2);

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
        let soon = self.0.try_lock_for(BRIEF);
        soon.unwrap_or_else(|| waiting(|| self.0.lock()))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn other_tasks_go_on_while_one_waits_for_the_lock() {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).build().unwrap();
        let mutex = Arc::new(DiskMutex::new(()));
        let held = mutex.lock();
        let (tell, told) = std::sync::mpsc::channel();
        let wanted = mutex.clone();
        runtime.spawn(async move {
            tokio::spawn(async move { tell.send(()) });
            drop(wanted.lock());
        });
        let went_on = told.recv_timeout(Duration::from_secs(30));
        drop(held);
        assert_eq!(went_on, Ok(()));
    }
}
