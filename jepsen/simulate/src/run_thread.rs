//! The thread of a simulated run: builds its seeded runtime and captures panics in its tasks.

use std::cell::RefCell;
use std::sync::Once;
use std::sync::mpsc::{self, Sender};

use tokio::runtime::{Builder, Runtime};

thread_local! {
    /// Panics in tasks, which would otherwise go unnoticed.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// Called when a double panic on this thread is about to abort the process.
    static ON_DOUBLE_PANIC: RefCell<Option<Box<dyn FnOnce()>>> = const { RefCell::new(None) };
    /// The worker thread that runs this thread's `run_isolated` jobs.
    static WORKER: RefCell<Option<Sender<Job>>> = const { RefCell::new(None) };
}

/// A client and its server share one stack, on which a debug build keeps large futures.
const STACK_BYTES: usize = 16 << 20;
/// Rust's message for a panic during unwinding. The process aborts after it.
const DOUBLE_PANIC_MESSAGE: &str = "panic in a destructor during cleanup";

/// Builds a single-threaded runtime with a paused clock and a seeded RNG. Enables invariants and probes in this thread.
///
/// # Panics
///
/// If the runtime cannot be created.
pub fn seeded_runtime(seed: u64) -> Runtime {
    quorate_types::instrumentation::enable_in_thread();
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    // Otherwise tokio wakes the waiters of one value in a nondeterministic order.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    #[cfg(not(tokio_unstable))]
    let _ = seed;
    let runtime = builder.build();
    runtime.expect("a runtime without I/O needs no system resources")
}

/// Starts recording panics on every thread, and clears those recorded for this thread.
pub fn record_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if info.to_string().contains(DOUBLE_PANIC_MESSAGE)
                && let Some(notify) = ON_DOUBLE_PANIC.take()
            {
                notify();
                // Returning would abort the process, and all other runs with it.
                loop {
                    std::thread::park();
                }
            }
            let location = info.location().map_or(String::new(), ToString::to_string);
            // Ignore expected panics. openraft's core panics when its disk is gone, but its process is dead
            // by then. redb panics on a corrupt file, which the engine catches and reports.
            if !["openraft", "redb-"].iter().any(|name| location.contains(name)) {
                PANICS.with_borrow_mut(|panics| panics.push(format!("panicked at {location}")));
                print(info);
            }
        }));
    });
    PANICS.take();
}

/// Takes the panics recorded on this thread since [`record_panics`].
pub fn take_panics() -> Vec<String> {
    PANICS.take()
}

/// A job for the worker thread.
type Job = Box<dyn FnOnce() + Send>;

/// Runs a closure on a worker thread. Returns `None` if a double panic would have aborted the process; that
/// thread then stays parked, and the next call starts a new one.
///
/// This is needed because redb panics again during unwinding when its pages are corrupt.
///
/// # Panics
///
/// If the closure panics, or the system cannot create a thread.
pub fn run_isolated<T: Send + 'static>(task: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    let job = move || {
        // Clear the previous job's panics.
        record_panics();
        let abort_sender = sender.clone();
        ON_DOUBLE_PANIC.set(Some(Box::new(move || {
            // The caller is waiting for this message.
            let _ = abort_sender.send(None);
        })));
        let result = task();
        ON_DOUBLE_PANIC.take();
        let _ = sender.send(Some(result));
    };
    // Reuse the thread: a new one would have to allocate all its memory from the system again.
    let thread = WORKER.take().unwrap_or_else(start_thread);
    thread.send(Box::new(job)).expect("the worker thread outlives its sender");
    // A thread that panics exits without sending a result.
    let result = receiver.recv().expect("the job panicked on the worker thread");
    if result.is_some() {
        WORKER.set(Some(thread));
    }
    result
}

/// Starts a thread that runs jobs in sequence until its sender is dropped.
fn start_thread() -> Sender<Job> {
    let (sender, jobs) = mpsc::channel::<Job>();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    thread.spawn(move || jobs.into_iter().for_each(|job| job())).expect("failed to start a thread");
    sender
}

#[cfg(test)]
mod tests {
    use crate::run_thread::*;

    #[test]
    fn earlier_panics_are_not_reported_again() {
        let panicking = || std::panic::catch_unwind(|| panic!("of the first")).is_err();
        assert_eq!(run_isolated(panicking), Some(true));
        assert_eq!(run_isolated(take_panics), Some(Vec::new()));
    }

    // Double panics are tested in tests/doomed.rs.
    #[test]
    fn single_panic_propagates_to_the_caller() {
        let panics = || run_isolated::<i32>(|| panic!("once"));
        assert!(std::panic::catch_unwind(panics).is_err());
    }
}
