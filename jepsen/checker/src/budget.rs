//! Time and memory limits for a check. A check that exceeds them reports *unknown*.

use std::fmt;

/// Steps between deadline checks. A check costs a system call, a step a few hundred nanoseconds.
const DEADLINE_CHECK_STEPS: u32 = 4096;

/// The resource limits of a check. The caller supplies the clock, as a closure that reports expiry.
pub struct Budget<'a> {
    expired: &'a dyn Fn() -> bool,
    memory_max_bytes: usize,
    steps: u32,
    exceeded: Option<LimitExceeded>,
    /// Steps remaining for the current unit of work.
    steps_left: u64,
}

/// The limit that was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitExceeded {
    /// The deadline has passed.
    Time,
    /// The memory limit is reached.
    Memory,
    /// There are more concurrent operations than the search supports.
    OpenOperations,
    /// The step limit for one unit of work is reached; the caller may grant more.
    Steps,
}

impl fmt::Display for LimitExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Time => "deadline exceeded",
            Self::Memory => "memory limit exceeded",
            Self::OpenOperations => "too many concurrent operations",
            Self::Steps => "step limit exceeded",
        })
    }
}

impl<'a> Budget<'a> {
    /// Creates a budget that lasts until `expired` returns true, with a memory limit in bytes.
    pub fn new(expired: &'a dyn Fn() -> bool, memory_max_bytes: usize) -> Self {
        Self { expired, memory_max_bytes, steps: 0, exceeded: None, steps_left: u64::MAX }
    }

    /// Sets the step limit for the next unit of work; `u64::MAX` means unlimited.
    pub fn set_step_limit(&mut self, steps: u64) {
        self.steps_left = steps;
    }

    /// A budget without limits, for histories that are known to be small.
    pub fn unbounded() -> Budget<'static> {
        Budget::new(&|| false, usize::MAX)
    }

    /// Counts one step of a search that currently uses `memory_bytes`.
    ///
    /// # Errors
    ///
    /// Returns the exceeded limit, on this and every later call.
    pub fn step(&mut self, memory_bytes: usize) -> Result<(), LimitExceeded> {
        self.steps += 1;
        match self.steps_left.checked_sub(1) {
            Some(steps_left) => self.steps_left = steps_left,
            None => return Err(LimitExceeded::Steps),
        }
        if memory_bytes > self.memory_max_bytes {
            self.exceeded = Some(LimitExceeded::Memory);
        }
        if self.steps >= DEADLINE_CHECK_STEPS {
            self.steps = 0;
            return self.check_deadline();
        }
        self.exceeded.map_or(Ok(()), Err)
    }

    /// Checks the deadline immediately. Call this between larger units of work.
    ///
    /// # Errors
    ///
    /// See [`Budget::step`].
    pub fn check_deadline(&mut self) -> Result<(), LimitExceeded> {
        if self.exceeded.is_none() && (self.expired)() {
            self.exceeded = Some(LimitExceeded::Time);
        }
        self.exceeded.map_or(Ok(()), Err)
    }
}
