//! Returns the space of deleted data to the file system, while the engine serves.
//!
//! `gc` frees blocks within a file. `sweep` frees the obsolete history that `gc` misses, and `repack` the unused
//! parts of pages. This module then punches holes for the free blocks. Every step is short, and changes the result
//! of no read.

mod repack;
mod sweep;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use super::error::EngineError;
use super::file::{EngineFile, Writer};
use super::gc;
use super::pages::{BlockSet, FreeBlocks};
use super::store::{Engine, Inner, SharedState};
use super::view::FileView;
use repack::Repacker;
use sweep::Sweeper;

/// Holes that are punched while flushes wait.
const STEP_HOLES_MAX: usize = 64;
/// Unless it is defragmenting, a call repacks each file for at most this long, with a pause after each step.
const REPACK_TIME_MAX: Duration = Duration::from_secs(10);
const REPACK_PAUSE: Duration = Duration::from_millis(20);

/// How much [`Engine::reclaim_space`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reclaim {
    /// Keeps the space that was in use since the previous call, because a busy file needs it again.
    Idle,
    /// Returns all free space.
    Free,
    /// Also finishes garbage collection and repacking first.
    Everything,
}

/// The state of reclamation in one file. The first two locks are taken before the writer lock.
#[derive(Default)]
pub(super) struct Reclaimer {
    sweeper: Mutex<Sweeper>,
    repacker: Mutex<Repacker>,
    /// The oldest view that had a reader at the last attempt to free blocks.
    pinned_view: Mutex<Weak<FileView>>,
    /// The size of the blocks that are in use, as last measured.
    used_bytes: AtomicU64,
    /// The space that free blocks take, as last measured.
    pub(super) unused_bytes: AtomicU64,
    /// Whether punching a hole has failed.
    has_failed: AtomicBool,
}

impl Engine {
    /// The size of the free blocks that the engine can reuse, but that the file system does not take back.
    pub fn unreturnable_bytes(&self) -> u64 {
        let engine = self.shared();
        let reclaimers = engine.files.iter().map(|file| &file.reclaimer);
        let failed = reclaimers.filter(|it| it.has_failed.load(Ordering::Relaxed));
        failed.map(|it| it.unused_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Returns unused space to the file system. Call this periodically. It can be cancelled at any time.
    ///
    /// # Errors
    /// The engine is closed or has failed. A fatal error fails it.
    pub async fn reclaim_space(&self, scope: Reclaim) -> Result<(), EngineError> {
        let engine = self.shared();
        for file in &engine.files {
            let is_small = file.pages.allocated_bytes() < engine.common.options.reclaim_bytes_min;
            if scope == Reclaim::Everything || !is_small {
                Pass { engine: &engine, file, scope }.run().await?;
            }
        }
        Ok(())
    }
}

/// One call's work on one file.
struct Pass<'a> {
    engine: &'a Inner,
    file: &'a Arc<EngineFile>,
    scope: Reclaim,
}

impl Pass<'_> {
    async fn run(&self) -> Result<(), EngineError> {
        let scope = self.scope;
        while scope == Reclaim::Everything && self.step(gc::step).await? {}
        self.step(move |file, _| file.reclaimer.sweeper.lock().plan(&file.view(), scope)).await?;
        while self.step(|file, common| file.reclaimer.sweeper.lock().step(file, common)).await? {}
        self.release(scope).await?;
        let is_due = self
            .step(move |file, common| Ok(file.reclaimer.repacker.lock().plan(file, common, scope)));
        if !is_due.await? {
            return Ok(());
        }
        let deadline = Instant::now() + REPACK_TIME_MAX;
        while self.step(|file, common| file.reclaimer.repacker.lock().step(file, common)).await? {
            if scope != Reclaim::Everything {
                if Instant::now() >= deadline {
                    break;
                }
                tokio::time::sleep(REPACK_PAUSE).await;
            }
        }
        self.release(if scope == Reclaim::Idle { Reclaim::Free } else { scope }).await
    }

    /// Punches holes for the free blocks within `scope`.
    async fn release(&self, scope: Reclaim) -> Result<(), EngineError> {
        let found = self.step(move |file, _| {
            let writer = file.writer()?;
            let free = settled_free_blocks(&writer)?;
            file.reclaimer.used_bytes.store(free.used_bytes, Ordering::Relaxed);
            let unused = file.pages.allocated_bytes().saturating_sub(free.used_bytes);
            let garbage = file.pages.find_garbage(free);
            let unused = unused.min(garbage.all.bytes());
            file.reclaimer.unused_bytes.store(unused, Ordering::Relaxed);
            Ok(Arc::new(if scope == Reclaim::Idle { garbage.idle } else { garbage.all }))
        });
        let blocks = found.await?;
        // The next commits need a few blocks. Another program might take them if they were returned.
        let mut is_left = scope == Reclaim::Everything
            || blocks.bytes() >= self.engine.common.options.reclaim_bytes_min;
        while is_left {
            let blocks = blocks.clone();
            is_left = self
                .step(move |file, _| Ok(punch(&file.writer()?, &blocks, STEP_HOLES_MAX)))
                .await?;
        }
        Ok(())
    }

    /// Runs `work` on a background worker.
    async fn step<T: Send + 'static>(
        &self,
        work: impl FnOnce(&EngineFile, &SharedState) -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let (file, common) = (self.file.clone(), self.engine.common.clone());
        let checked = move || {
            common.check()?;
            match work(&file, &common) {
                Err(_) if common.is_closed() => Err(EngineError::Closed),
                // The caller may have stopped waiting.
                Err(error) if error.is_fatal() => {
                    common.fail(error.clone());
                    Err(error)
                }
                result => result,
            }
        };
        let result = self.engine.run_in_background("engine-reclaim", checked).await;
        self.engine.fail_on_fatal(result)
    }
}

/// The free blocks, including those that the last commit has replaced: redb frees these only in another commit.
fn settled_free_blocks(writer: &Writer<'_>) -> Result<FreeBlocks, EngineError> {
    let read =
        || writer.file().pages.free_blocks().map_err(EngineError::io("read a file's free blocks"));
    // While the same reader remains, another commit would free nothing, and would itself take space.
    let is_futile = writer.file().oldest_pinned_view().is_some_and(|view| {
        let mut before = writer.file().reclaimer.pinned_view.lock();
        std::mem::replace(&mut *before, view.clone()).ptr_eq(&view)
    });
    if let Some(free) = read()?.filter(|free| !free.has_pending || is_futile) {
        return Ok(free);
    }
    writer.commit(writer.begin()?, &[])?;
    Ok(read()?.unwrap_or_default())
}

/// Punches holes, and returns whether some of `blocks` may be left. A failure affects no data.
fn punch(writer: &Writer<'_>, blocks: &BlockSet, holes_max: usize) -> bool {
    let EngineFile { pages, reclaimer, .. } = writer.file();
    let before = pages.allocated_bytes();
    let punched = pages.punch_holes(blocks, holes_max);
    let released = before.saturating_sub(pages.allocated_bytes());
    let unused = reclaimer.unused_bytes.load(Ordering::Relaxed);
    reclaimer.unused_bytes.store(unused.saturating_sub(released), Ordering::Relaxed);
    punched.unwrap_or_else(|error| {
        if !reclaimer.has_failed.swap(true, Ordering::Relaxed) {
            let file = pages.path.display();
            tracing::warn!(%file, %error, "failed to return free space; use a file system that can punch holes");
        }
        false
    })
}

/// Punches holes for all free blocks at once. Returns whether readers keep further blocks from being freed.
pub(super) fn release_all(writer: &Writer<'_>) -> Result<bool, EngineError> {
    let free = settled_free_blocks(writer)?;
    let is_pinned = free.has_pending;
    punch(writer, &writer.file().pages.find_garbage(free).all, usize::MAX);
    Ok(is_pinned)
}
