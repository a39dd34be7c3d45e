//! Rewrites the live rows of a quiet file into full pages. Deletes can leave pages that are two thirds empty.
//!
//! A first pass measures the rows. A second one rewrites them if the file is much larger.

use std::sync::atomic::Ordering;

use super::{Reclaim, release_all};
use crate::engine::error::EngineError;
use crate::engine::file::EngineFile;
use crate::engine::store::SharedState;

/// Bytes of rows that one step reads or rewrites.
const STEP_BYTES_MAX: u64 = 4 << 20;
/// Rows are rewritten if the file's blocks take more than this percentage of their packed size.
const SIZE_PERCENT_MAX: u64 = 150;
/// The engine is quiet if it flushes less than this between two calls of [`Repacker::plan`].
const QUIET_FLUSHED_BYTES_MAX: u64 = 1 << 20;
/// A file is measured in the background only if it has this many times `reclaim_bytes_min`.
const SIZE_FACTOR_MIN: u64 = 8;
/// The deletes before a restart are unknown, so a file is measured once after this many quiet calls.
const FIRST_PASS_QUIET_CALLS: u64 = 4;

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    Measuring {
        packed_bytes: u64,
    },
    Rewriting,
}

/// The repacking of one file.
#[derive(Default)]
pub(super) struct Repacker {
    phase: Phase,
    /// The key at which the next step starts.
    cursor: Vec<u8>,
    /// The bytes written to the file when the last pass ended.
    written_bytes: u64,
    /// The bytes that the engine had flushed at the previous [`Repacker::plan`].
    flushed_bytes: u64,
    /// The calls of [`Repacker::plan`] that found the engine quiet.
    quiet_calls: u64,
}

impl Repacker {
    /// Starts a pass if much of the file may have changed since the last one. Returns whether to take steps now.
    pub(super) fn plan(&mut self, file: &EngineFile, common: &SharedState, scope: Reclaim) -> bool {
        let flushed = common.flushed_bytes();
        let is_quiet =
            flushed - std::mem::replace(&mut self.flushed_bytes, flushed) < QUIET_FLUSHED_BYTES_MAX;
        let used = file.reclaimer.used_bytes.load(Ordering::Relaxed);
        let written = file.pages.counts.bytes_written.load(Ordering::Relaxed);
        self.quiet_calls += u64::from(is_quiet);
        let has_changed =
            written - self.written_bytes >= used / 4 || self.quiet_calls == FIRST_PASS_QUIET_CALLS;
        let is_large = used / SIZE_FACTOR_MIN >= common.options.reclaim_bytes_min;
        let is_forced = scope == Reclaim::Everything;
        if matches!(self.phase, Phase::Idle) && (is_forced || is_quiet && is_large && has_changed) {
            self.phase = Phase::Measuring { packed_bytes: 0 };
        }
        !matches!(self.phase, Phase::Idle) && (is_forced || is_quiet)
    }

    /// Takes one step. Returns whether another can follow.
    pub(super) fn step(
        &mut self,
        file: &EngineFile,
        common: &SharedState,
    ) -> Result<bool, EngineError> {
        let next = match self.phase {
            Phase::Idle => return Ok(false),
            Phase::Measuring { packed_bytes } => {
                let (bytes, next) = file.view().rows.packed_bytes(&self.cursor, STEP_BYTES_MAX)?;
                let packed_bytes = packed_bytes + bytes;
                let used = file.reclaimer.used_bytes.load(Ordering::Relaxed);
                self.phase = match next {
                    Some(_) => Phase::Measuring { packed_bytes },
                    None if used * 100 > packed_bytes * SIZE_PERCENT_MAX => Phase::Rewriting,
                    None => Phase::Idle,
                };
                next
            }
            Phase::Rewriting => {
                let writer = file.writer()?;
                let bytes_max = common.space.copy_bytes_max().min(STEP_BYTES_MAX);
                // While a reader pins the old pages, each step only takes more space.
                if !common.space.allows_background_work()
                    || bytes_max < STEP_BYTES_MAX && release_all(&writer)?
                {
                    return Ok(false);
                }
                let transaction = writer.begin()?;
                let next = writer.tables(&transaction)?.rows.repack(&self.cursor, bytes_max)?;
                writer.commit(transaction, &[])?;
                if next.is_none() {
                    self.phase = Phase::Idle;
                }
                next
            }
        };
        self.cursor = next.unwrap_or_default();
        self.written_bytes = file.pages.counts.bytes_written.load(Ordering::Relaxed);
        Ok(true)
    }
}
