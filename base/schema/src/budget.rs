//! The work budget of one schema check.
//!
//! The `jsonschema` crate has no limits and cannot be cancelled, but it calls back into this module
//! whenever it reads the value. The budget is therefore thread-local, and running out of it unwinds
//! the stack to the nearest [`attempt`]. `resume_unwind` does not run the panic hook.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;

/// Steps of a full check, and additional steps per byte of its values. A step is about one read of
/// a part of a value.
const STEPS_BASE: u64 = 2_000_000;
const STEPS_PER_BYTE: u64 = 128;
/// Duration of a full check, and additional time per byte of its values. It limits the work that
/// steps do not measure: regular expressions, arithmetic and compilation.
const TIME_BASE: Duration = Duration::from_secs(3);
const TIME_PER_BYTE: Duration = Duration::from_micros(2);
/// Maximum estimated size of the errors that a full check collects at a time.
const ERRORS_MAX_BYTES: usize = 64 << 20;
/// The stack of the thread that runs a full check. The check stops when it has used half of it.
pub const STACK_BYTES: usize = 16 << 20;

/// The limits of a quick check, which runs on an async worker thread for about a millisecond.
const QUICK_STEPS_MAX: u64 = 20_000;
const QUICK_ERRORS_MAX_BYTES: usize = 1 << 20;
const QUICK_STACK_MAX_BYTES: usize = 128 << 10;

/// Steps between two readings of the clock.
const STEPS_PER_CLOCK_READ: u64 = 64;

/// The limit that stopped a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Exceeded {
    /// The steps are used up.
    #[error("it takes too many steps")]
    Steps,
    /// The check's or the request's time is over.
    #[error("it takes too long")]
    Time,
    /// The stack is used up.
    #[error("it recurses too deeply")]
    Stack,
    /// The collected errors take too much memory.
    #[error("it produces too many errors")]
    Errors,
    /// A match could take too long.
    #[error("a regular expression is too expensive for one of its strings")]
    Pattern,
    /// The compiled schema would take too much memory.
    #[error("the compiled schema is too large")]
    Compilation,
}

/// Which limits apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Small limits. The caller repeats a check that exceeds them as a full check.
    Quick,
    /// All limits. The check also stops after the request's remaining time.
    Full {
        /// The time until the request's deadline.
        remaining: Duration,
    },
    /// All limits except time, for simulations, which must be deterministic.
    Untimed,
}

#[derive(Clone, Copy)]
struct Deadlines {
    check: Instant,
    request: Instant,
}

struct Budget {
    is_quick: Cell<bool>,
    was_exceeded: Cell<bool>,
    steps_left: Cell<u64>,
    errors_left_bytes: Cell<usize>,
    stack_base: Cell<usize>,
    deadlines: Cell<Option<Deadlines>>,
}

thread_local! {
    static BUDGET: Budget = const {
        Budget {
            is_quick: Cell::new(false),
            was_exceeded: Cell::new(false),
            steps_left: Cell::new(0),
            errors_left_bytes: Cell::new(0),
            stack_base: Cell::new(0),
            deadlines: Cell::new(None),
        }
    };
}

/// Starts a new budget on this thread.
pub fn start(mode: Mode) {
    let deadlines = match mode {
        Mode::Full { remaining } => Some(Deadlines {
            check: Instant::now() + TIME_BASE,
            request: Instant::now() + remaining,
        }),
        Mode::Quick | Mode::Untimed => None,
    };
    BUDGET.with(|budget| {
        budget.is_quick.set(mode == Mode::Quick);
        budget.was_exceeded.set(false);
        budget.stack_base.set(stack_position());
        budget.deadlines.set(deadlines);
    });
    reset_steps();
}

/// Runs `work` on a new thread with [`STACK_BYTES`] of stack, and waits for it.
///
/// # Errors
///
/// Why the thread failed to start or to finish.
pub fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, String> {
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("schema-check".to_owned());
        let thread = builder.stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| error.to_string())?;
        thread.join().map_err(|_| "the validator panicked".to_owned())
    })
}

/// Restores the initial number of steps.
pub(crate) fn reset_steps() {
    BUDGET.with(|budget| {
        let is_quick = budget.is_quick.get();
        let steps = if is_quick { QUICK_STEPS_MAX } else { STEPS_BASE };
        budget.steps_left.set(steps);
    });
}

/// Whether any limit was exceeded since [`start`].
pub fn was_exceeded() -> bool {
    BUDGET.with(|budget| budget.was_exceeded.get())
}

/// Runs `work`, which may call the other functions of this module and must drop the errors that it
/// collects.
///
/// # Errors
///
/// The limit that stopped `work`.
pub fn attempt<T>(work: impl FnOnce() -> T) -> Result<T, Exceeded> {
    BUDGET.with(|budget| {
        budget.errors_left_bytes.set(if budget.is_quick.get() {
            QUICK_ERRORS_MAX_BYTES
        } else {
            ERRORS_MAX_BYTES
        });
    });
    catch_unwind(AssertUnwindSafe(work)).map_err(|payload| match payload.downcast() {
        Ok(exceeded) => *exceeded,
        Err(panic) => resume_unwind(panic),
    })
}

/// Unwinds to the nearest [`attempt`].
pub fn stop(exceeded: Exceeded) -> ! {
    BUDGET.with(|budget| budget.was_exceeded.set(true));
    resume_unwind(Box::new(exceeded))
}

/// Stops a quick check before work that may take long.
pub(crate) fn require_full() {
    if BUDGET.with(|budget| budget.is_quick.get()) {
        stop(Exceeded::Steps);
    }
}

/// Accounts for a value before it is parsed: it extends a full check and uses up a quick one.
pub(crate) fn add_value(size_bytes: usize) {
    BUDGET.with(|budget| {
        if budget.is_quick.get() {
            return charge(size_bytes);
        }
        let steps = STEPS_PER_BYTE * size_bytes as u64;
        budget.steps_left.set(budget.steps_left.get() + steps);
        let time = TIME_PER_BYTE * u32::try_from(size_bytes).unwrap_or(u32::MAX);
        let extended = budget
            .deadlines
            .get()
            .map(|deadlines| Deadlines { check: deadlines.check + time, ..deadlines });
        budget.deadlines.set(extended);
    });
}

/// Spends steps, and checks the stack and, at intervals, the clock.
pub(crate) fn charge(steps: usize) {
    BUDGET.with(|budget| {
        let before = budget.steps_left.get();
        let Some(after) = before.checked_sub(steps as u64) else {
            stop(Exceeded::Steps);
        };
        budget.steps_left.set(after);
        let stack_max_bytes =
            if budget.is_quick.get() { QUICK_STACK_MAX_BYTES } else { STACK_BYTES / 2 };
        if budget.stack_base.get().abs_diff(stack_position()) > stack_max_bytes {
            stop(Exceeded::Stack);
        }
        if before / STEPS_PER_CLOCK_READ != after / STEPS_PER_CLOCK_READ {
            check_clock();
        }
    });
}

/// Lowers the limit on errors for the rest of the current [`attempt`].
pub(crate) fn limit_errors(max_bytes: usize) {
    BUDGET.with(|budget| budget.errors_left_bytes.update(|left| left.min(max_bytes)));
}

/// Accounts for the memory of one error.
pub(crate) fn charge_error(size_bytes: usize) {
    BUDGET.with(|budget| {
        let Some(left) = budget.errors_left_bytes.get().checked_sub(size_bytes) else {
            stop(Exceeded::Errors);
        };
        budget.errors_left_bytes.set(left);
    });
}

/// Stops the check if its time or the request's time is over.
pub(crate) fn check_clock() {
    let deadlines = BUDGET.with(|budget| budget.deadlines.get());
    if deadlines.is_some_and(|deadlines| Instant::now() >= deadlines.check.min(deadlines.request)) {
        stop(Exceeded::Time);
    }
}

/// Returns an address in the current stack frame.
fn stack_position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(std::hint::black_box(&local)).addr()
}
