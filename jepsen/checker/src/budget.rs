//! Time and memory limits for a check. A check that exceeds them reports *unknown*.

use std::fmt;

/// Steps between deadline checks. A check costs a system call, a step a few hundred nanoseconds.
const STEPS_BETWEEN_LOOKS: u32 = 4096;

/// The resource limits of a check. The caller supplies the clock, as a closure that reports expiry.
pub struct Budget<'a> {
    expired: &'a dyn Fn() -> bool,
    memory_max_bytes: usize,
    steps: u32,
    spent: Option<Spent>,
    /// Steps remaining for the current unit of work.
    left: u64,
}

/// The limit that was exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spent {
    /// The deadline has passed.
    Time,
    /// The memory limit is reached.
    Memory,
    /// There are more concurrent operations than the search supports.
    OpenOperations,
    /// The step limit for one unit of work is reached; the caller may grant more.
    Steps,
}

impl fmt::Display for Spent {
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
        Self {
            expired,
            memory_max_bytes,
            steps: 0,
            spent: None,
            left: u64::MAX,
        }
    }

    /// Sets the step limit for the next unit of work; `u64::MAX` means unlimited.
    pub fn grant(&mut self, steps: u64) {
        self.left = steps;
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
    pub fn step(&mut self, memory_bytes: usize) -> Result<(), Spent> {
        self.steps += 1;
        match self.left.checked_sub(1) {
            Some(left) => self.left = left,
            None => return Err(Spent::Steps),
        }
        if memory_bytes > self.memory_max_bytes {
            self.spent = Some(Spent::Memory);
        }
        if self.steps >= STEPS_BETWEEN_LOOKS {
            self.steps = 0;
            return self.look();
        }
        self.spent.map_or(Ok(()), Err)
    }

    /// Checks the deadline immediately. Call this between larger units of work.
    ///
    /// # Errors
    ///
    /// See [`Budget::step`].
    pub fn look(&mut self) -> Result<(), Spent> {
        if self.spent.is_none() && (self.expired)() {
            self.spent = Some(Spent::Time);
        }
        self.spent.map_or(Ok(()), Err)
    }
}
