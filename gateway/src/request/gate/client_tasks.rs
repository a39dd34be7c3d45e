//! Keeps the runtime's run queue short while the CPU is saturated.
//!
//! Tokio runs tasks in the order of their wakeups. Behind thousands of client connections, every step of Raft would
//! wait until all have been read, which causes elections. So only a few tasks of clients enter that queue at a time.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;

use tokio::sync::Semaphore;

/// The tasks of clients that may be in the run queue.
const RUNNABLE_MAX: usize = 64;
/// A pipeline counts as this many tasks.
const PIPELINE_TASKS: u32 = 32;

/// The tasks that serve a node's client connections and calls.
#[derive(Debug)]
pub(crate) struct ClientTasks {
    is_limited: AtomicBool,
    runnable: Semaphore,
}

impl Default for ClientTasks {
    fn default() -> ClientTasks {
        ClientTasks { is_limited: AtomicBool::new(false), runnable: Semaphore::new(RUNNABLE_MAX) }
    }
}

impl ClientTasks {
    /// Whether the CPU is saturated.
    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited.load(Ordering::Relaxed)
    }

    pub(super) fn set_limited(&self, is_limited: bool) {
        self.is_limited.store(is_limited, Ordering::Relaxed);
    }

    /// Runs the future of a task. Under the limit, it waits for a turn after each wakeup at which `is_client` holds.
    pub(crate) async fn run<F: Future>(&self, task: F, is_client: impl Fn() -> bool) -> F::Output {
        self.run_as(1, task, is_client).await
    }

    /// Like [`ClientTasks::run`], for a task that serves many requests after one wakeup.
    pub(crate) async fn run_pipeline<F: Future>(&self, task: F) -> F::Output {
        self.run_as(PIPELINE_TASKS, task, || true).await
    }

    async fn run_as<F: Future>(
        &self,
        tasks: u32,
        task: F,
        is_client: impl Fn() -> bool,
    ) -> F::Output {
        let (mut task, mut turn) = (pin!(task), pin!(None));
        poll_fn(|context| {
            if turn.is_none() && self.is_limited() && is_client() {
                turn.set(Some(self.wait_for_turn(tasks)));
            }
            if let Some(waiting) = turn.as_mut().as_pin_mut() {
                ready!(waiting.poll(context));
                turn.set(None);
            }
            task.as_mut().poll(context)
        })
        .await
    }

    /// A task holds its permit only while it is in the run queue, so one that blocks keeps no other waiting.
    async fn wait_for_turn(&self, tasks: u32) {
        match self.runnable.try_acquire_many(tasks) {
            Ok(_permit) => tokio::task::yield_now().await,
            Err(_) => drop(self.runnable.acquire_many(tasks).await),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use super::*;

    /// How many of 1,000 tasks of clients run before another task that was woken after them.
    async fn tasks_ahead(is_limited: bool) -> usize {
        let (tasks, done) = (Arc::new(ClientTasks::default()), Arc::new(AtomicUsize::new(0)));
        tasks.set_limited(is_limited);
        let spawn = |is_client: bool| {
            let (tasks, done) = (tasks.clone(), done.clone());
            let count = async move { done.fetch_add(1, Ordering::Relaxed) };
            tokio::spawn(async move { tasks.run(count, || is_client).await })
        };
        let clients = Vec::from_iter((0..1_000).map(|_| spawn(true)));
        let ahead = spawn(false).await.unwrap();
        futures::future::try_join_all(clients).await.unwrap();
        ahead
    }

    #[tokio::test]
    async fn other_tasks_overtake_those_of_clients() {
        assert_eq!(tasks_ahead(false).await, 1_000);
        assert!(tasks_ahead(true).await < 1_000 / 2);
    }
}
