//! The bounded channel through which openraft's tasks send messages.
//!
//! tokio's channel allocates blocks of 32 messages and cycles through them. A group has several channels with
//! messages of over 100 bytes, and rarely more than one message in each. This channel allocates on demand and
//! reuses its first slots, which saves memory and cache misses on a node with many groups.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::mpsc::{
    Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError,
};
use tokio::task::coop::cooperative;
use tracing_mutex::parkinglot::Mutex;

/// An empty queue frees its buffer if it has more slots than this.
const RETAINED_SLOTS_MAX: usize = 16;

/// A multi-producer, single-consumer channel that uses little memory while it is empty.
pub struct CompactMpsc;

struct State<T> {
    queue: VecDeque<T>,
    capacity: usize,
    senders: usize,
    has_receiver: bool,
    waiting_receiver: Option<Waker>,
    /// Senders that found the queue full.
    waiting_senders: Vec<Waker>,
}

type Shared<T> = Arc<Mutex<State<T>>>;

/// The sending half of a [`CompactMpsc`].
pub struct Sender<T>(Shared<T>);

/// A sender that does not keep the channel open.
pub struct WeakSender<T>(Shared<T>);

/// The receiving half of a [`CompactMpsc`].
pub struct Receiver<T>(Shared<T>);

impl Mpsc for CompactMpsc {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(capacity: usize) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Mutex::new(State {
            queue: VecDeque::new(),
            capacity,
            senders: 1,
            has_receiver: true,
            waiting_receiver: None,
            waiting_senders: Vec::new(),
        }));
        (Sender(shared.clone()), Receiver(shared))
    }
}

impl<T> Sender<T> {
    /// Takes the message out of `message` once there is space for it.
    fn poll_send(
        &self,
        message: &mut Option<T>,
        cx: &Context<'_>,
    ) -> Poll<Result<(), SendError<T>>> {
        let mut state = self.0.lock();
        if state.queue.len() >= state.capacity {
            let waiting = &mut state.waiting_senders;
            if !waiting.iter().any(|waker| waker.will_wake(cx.waker())) {
                waiting.push(cx.waker().clone());
            }
            return Poll::Pending;
        }
        let message = message.take().expect("a completed send is not polled");
        if !state.has_receiver {
            return Poll::Ready(Err(SendError(message)));
        }
        state.queue.push_back(message);
        let receiver = state.waiting_receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }
}

impl<T: Send> MpscSender<CompactMpsc, T> for Sender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let mut message = Some(message);
        cooperative(poll_fn(move |cx| self.poll_send(&mut message, cx)))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.clone())
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.lock().senders += 1;
        Sender(self.0.clone())
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.senders -= 1;
        let is_last = state.senders == 0;
        let receiver = state.waiting_receiver.take_if(|_| is_last);
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }
}

impl<T: Send> MpscWeakSender<CompactMpsc, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        let mut state = self.0.lock();
        (state.senders > 0).then(|| {
            state.senders += 1;
            Sender(self.0.clone())
        })
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        WeakSender(self.0.clone())
    }
}

impl<T> Receiver<T> {
    /// Takes the next message. If there is none yet, the next one wakes `waker`.
    fn pop(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.0.lock();
        let Some(message) = state.queue.pop_front() else {
            if state.senders == 0 {
                return Err(TryRecvError::Disconnected);
            }
            match (&mut state.waiting_receiver, waker) {
                (Some(waiting), Some(waker)) => waiting.clone_from(waker),
                (waiting @ None, waker) => *waiting = waker.cloned(),
                (Some(_), None) => {}
            }
            return Err(TryRecvError::Empty);
        };
        if state.queue.is_empty() {
            // Moves the ring buffer's head back to its first slot.
            state.queue.clear();
            if state.queue.capacity() > RETAINED_SLOTS_MAX {
                state.queue = VecDeque::new();
            }
        }
        // All are woken, because the first may have been cancelled.
        let senders = std::mem::take(&mut state.waiting_senders);
        drop(state);
        senders.into_iter().for_each(Waker::wake);
        Ok(message)
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        cooperative(poll_fn(|cx| match self.pop(Some(cx.waker())) {
            Ok(message) => Poll::Ready(Some(message)),
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
            Err(TryRecvError::Empty) => Poll::Pending,
        }))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.pop(None)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.has_receiver = false;
        // These are dropped outside the lock: a message or a task may own a sender.
        let _unread = std::mem::take(&mut state.queue);
        let _waker = state.waiting_receiver.take();
        let senders = std::mem::take(&mut state.waiting_senders);
        drop(state);
        senders.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_full_channel_delivers_all_messages_in_order() {
        let (sender, mut receiver) = CompactMpsc::channel(2);
        for id in 0..4 {
            let sender = sender.clone();
            tokio::spawn(async move {
                for number in 0..2_000 {
                    sender.send((id, number)).await.unwrap();
                }
            });
        }
        drop(sender);
        let mut received = [0; 4];
        while let Some((id, number)) = timeout(TIMEOUT, receiver.recv()).await.unwrap() {
            assert_eq!(number, received[id]);
            received[id] += 1;
        }
        assert_eq!(received, [2_000; 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_the_receiver_frees_messages_and_fails_waiting_senders() {
        let (sender, receiver) = CompactMpsc::channel(1);
        let unread = Arc::new(());
        sender.send(unread.clone()).await.unwrap();
        let waiting = tokio::spawn(async move { sender.send(Arc::new(())).await });
        sleep(TIMEOUT).await;
        assert!(!waiting.is_finished());
        drop(receiver);
        assert_eq!(Arc::strong_count(&unread), 1);
        assert!(timeout(TIMEOUT, waiting).await.unwrap().unwrap().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_weak_sender_does_not_keep_the_channel_open() {
        let (sender, mut receiver) = CompactMpsc::channel(1);
        let weak = sender.downgrade();
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
        weak.upgrade().unwrap().send(1).await.unwrap();
        drop(sender);
        assert!(weak.upgrade().is_none());
        assert_eq!(receiver.try_recv(), Ok(1));
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Disconnected));
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_leaves_no_buffer_behind() {
        let (sender, mut receiver) = CompactMpsc::channel(1_000);
        for number in 0..1_000 {
            sender.send(number).await.unwrap();
        }
        while receiver.try_recv().is_ok() {}
        assert_eq!(receiver.0.lock().queue.capacity(), 0);
    }
}
