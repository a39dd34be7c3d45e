//! Waiting for asynchronous conditions, and clients that run in the background of a test.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Repeats `attempt` until it succeeds. Returns its last error once the deadline has passed.
pub async fn retry<T, E>(
    deadline: Instant,
    pause_ms: u64,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, E> {
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(pause_ms)).await,
            result => return result,
        }
    }
}

/// Polls `condition`, and returns whether it holds by the deadline.
#[must_use]
pub async fn holds_by(
    deadline: Instant,
    pause_ms: u64,
    mut condition: impl AsyncFnMut() -> bool,
) -> bool {
    let attempt = async || condition().await.then_some(()).ok_or(());
    retry(deadline, pause_ms, attempt).await.is_ok()
}

/// Asks workers to finish.
#[derive(Clone, Default)]
pub struct Stop(Arc<AtomicBool>);

impl Stop {
    pub fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Tasks that run until they are asked to finish.
pub struct Workers<T> {
    pub stop: Stop,
    tasks: Vec<JoinHandle<T>>,
}

impl<T: Send + 'static> Workers<T> {
    /// Spawns one task for each item.
    pub fn spawn<World, Item, Work: Future<Output = T> + Send + 'static>(
        world: &Arc<World>,
        items: impl IntoIterator<Item = Item>,
        work: impl Fn(Arc<World>, Item, Stop) -> Work,
    ) -> Workers<T> {
        let stop = Stop::default();
        let spawn = |item| tokio::spawn(work(world.clone(), item, stop.clone()));
        let tasks = items.into_iter().map(spawn).collect();
        Workers { stop, tasks }
    }

    /// Stops the tasks and returns their results. If one has panicked, panics with its message.
    pub async fn finish(self) -> Vec<T> {
        self.stop.set();
        let mut results = Vec::new();
        for task in self.tasks {
            results.push(task.await.unwrap());
        }
        results
    }
}
