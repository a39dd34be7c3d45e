//! The watch channel that openraft publishes its state through.
//!
//! It differs from tokio's in two ways. A thread may borrow the value again while it holds a borrow, as
//! accessors such as `Raft::voter_ids` do; with tokio's lock that deadlocks once the sender waits in between.
//! And it has one wait list instead of eight, since a group has about twenty channels with few receivers each.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use tokio::sync::Notify;
// Not checked for lock order, which would reject nested borrows.
use tracing_mutex::parkinglot::raw::{RwLock, RwLockReadGuard};

/// A watch channel whose borrows may be nested.
pub struct ReentrantWatch;

struct Shared<T> {
    value: RwLock<T>,
    /// The number of changes. It is incremented under the write lock.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// Notified after each change, and when the last sender is dropped.
    changed: Notify,
}

/// The sending half of a [`ReentrantWatch`].
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half of a [`ReentrantWatch`].
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen_version: u64,
}

impl Watch for ReentrantWatch {
    type Sender<T: Send + Sync> = Sender<T>;
    type Receiver<T: Send + Sync> = Receiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(init: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed: Notify::new(),
        });
        let receiver = Receiver::new(&shared, 0);
        (Sender(shared), receiver)
    }
}

impl<T: Send + Sync> WatchSender<ReentrantWatch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::SeqCst) == 0 {
            return Err(SendError(value));
        }
        // Swapping drops the old value outside the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::SeqCst);
        drop(value);
        self.0.changed.notify_waiters();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read_recursive()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0, self.0.version.load(Ordering::SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::SeqCst);
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>, seen_version: u64) -> Receiver<T> {
        shared.receivers.fetch_add(1, Ordering::SeqCst);
        Receiver { shared: shared.clone(), seen_version }
    }

    async fn wait_for_change(&mut self) -> Result<(), RecvError> {
        loop {
            // Created before the checks, so that no notification is missed.
            let notified = self.shared.changed.notified();
            // Read before the version, so that a sender's last value is reported before the error.
            let is_closed = self.shared.senders.load(Ordering::SeqCst) == 0;
            let version = self.shared.version.load(Ordering::SeqCst);
            if version != self.seen_version {
                self.seen_version = version;
                return Ok(());
            }
            if is_closed {
                return Err(RecvError(()));
            }
            notified.await;
        }
    }
}

impl<T: Send + Sync> WatchReceiver<ReentrantWatch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        tokio::task::coop::cooperative(self.wait_for_change())
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read_recursive()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read_recursive();
        self.seen_version = self.shared.version.load(Ordering::SeqCst);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Receiver::new(&self.shared, self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.receivers.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use openraft::type_config::AsyncRuntime;

    use super::*;
    use crate::consensus::runtime::QuorateRuntime;

    #[test]
    fn nested_borrows_do_not_deadlock_with_a_sender() {
        let (sender, receiver) = <QuorateRuntime as AsyncRuntime>::Watch::channel(0);
        let (done, finished) = std::sync::mpsc::channel();
        std::thread::spawn(move || (1..).try_for_each(|value| sender.send(value)));
        std::thread::spawn(move || {
            for _ in 0..20 {
                let outer = receiver.borrow_watched();
                // Gives the sender time to queue for the lock.
                std::thread::sleep(Duration::from_millis(1));
                assert_eq!(*outer, *receiver.borrow_watched());
            }
            done.send(()).unwrap();
        });
        finished.recv_timeout(Duration::from_secs(60)).unwrap();
    }

    #[test]
    fn each_receiver_sees_a_change_once() {
        let (sender, mut first) = ReentrantWatch::channel(0);
        assert!(!sender.send_if_different(0));
        assert_eq!(first.changed().now_or_never(), None);
        sender.send(1).unwrap();
        let (mut clone, late) = (first.clone(), sender.subscribe());
        assert_eq!(*first.borrow_and_update(), 1);
        assert_eq!(clone.changed().now_or_never(), Some(Ok(())));
        for mut receiver in [first, clone, late] {
            assert_eq!(receiver.changed().now_or_never(), None);
        }
        assert_eq!(sender.send(2), Err(SendError(2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_receiver_gets_the_last_value_and_then_an_error() {
        let (sender, mut receiver) = ReentrantWatch::channel(0);
        drop(sender.clone());
        tokio::spawn(async move { sender.send(1) });
        let waiting = async { (receiver.changed().await, receiver.changed().await) };
        let results = tokio::time::timeout(Duration::from_secs(1), waiting).await;
        assert_eq!(results.unwrap(), (Ok(()), Err(RecvError(()))));
        assert_eq!(*receiver.borrow_watched(), 1);
    }
}
