//! What a node's Raft groups and its eventual store exchange without a request: the overlay marks that Raft responses
//! carry, and the attempts of writes that the logs have applied.

use std::sync::OnceLock;

use quorate_types::RangeId;
use quorate_types::causal::{MARK_UNABSORBED, WriteTag};
use tracing_mutex::parkinglot::Mutex;

use crate::machine::AppliedAttempt;

/// Most attempts that wait for the eventual store. Further ones are dropped, as during a long replay at startup.
const ATTEMPTS_MAX: usize = 1 << 18;

type Marks = Box<dyn Fn(RangeId) -> u64 + Send + Sync>;
type KnownWrites = Box<dyn Fn(WriteTag) -> bool + Send + Sync>;

/// The link of one node.
#[derive(Default)]
pub struct OverlayLink {
    marks: OnceLock<Marks>,
    known_writes: OnceLock<KnownWrites>,
    attempts: Mutex<Vec<AppliedAttempt>>,
}

impl std::fmt::Debug for OverlayLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OverlayLink").finish_non_exhaustive()
    }
}

impl OverlayLink {
    /// Sets the source of the marks. Only the first call has an effect. `marks` must not block.
    pub fn set_marks(&self, marks: impl Fn(RangeId) -> u64 + Send + Sync + 'static) {
        let _ = self.marks.set(Box::new(marks));
    }

    /// A log index that covers every majority write which this node has stored outside the range's log, or
    /// [`MARK_UNABSORBED`].
    pub(crate) fn mark(&self, range: RangeId) -> u64 {
        self.marks.get().map_or(MARK_UNABSORBED, |marks| marks(range))
    }

    /// Sets the test for whether the eventual store knows an attempt of a write. Only the first call has an effect.
    pub fn set_known_writes(&self, is_known: impl Fn(WriteTag) -> bool + Send + Sync + 'static) {
        let _ = self.known_writes.set(Box::new(is_known));
    }

    /// True until the eventual store has started, because it may read the write from its journal.
    pub(crate) fn knows_write(&self, tag: WriteTag) -> bool {
        self.known_writes.get().is_none_or(|is_known| is_known(tag))
    }

    pub(crate) fn add_attempts(&self, mut applied: Vec<AppliedAttempt>) {
        if !applied.is_empty() {
            let mut attempts = self.attempts.lock();
            applied.truncate(ATTEMPTS_MAX - attempts.len());
            attempts.append(&mut applied);
        }
    }

    /// Returns the attempts that were applied since the last call.
    pub fn take_attempts(&self) -> Vec<AppliedAttempt> {
        std::mem::take(&mut self.attempts.lock())
    }
}
