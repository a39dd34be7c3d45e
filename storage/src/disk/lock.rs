//! A lock whose holder may wait for the disk.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::waiting;

/// A holder that takes longer does more than work in memory.
const BRIEF: Duration = Duration::from_millis(2);

/// A mutex that is held across reads or writes of the disk. Who waits for it for more than a moment has
/// another thread take over the other tasks of its runtime, as the holder has.
#[derive(Debug, Default)]
pub struct DiskMutex<T>(Mutex<T>);

impl<T> DiskMutex<T> {
    /// One that nobody holds.
    pub fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    /// Waits until nobody else holds it.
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
