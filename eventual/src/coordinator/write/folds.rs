//! Decides which of its own amounts a coordinator folds into an increment.
//!
//! A fold must be on the coordinator's disk before it is replicated, so it is deferred while that disk is slow.
//! The amount of a ladder is not folded until the log knows its dot: the log may have added it to its own sum,
//! and the fold would count it again. After that, only a view that includes the log shows whether it is still live.
//!
//! Not here: the amounts that a view or the hints may hold although they are folded (`replica::fold_floors`).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_types::causal::{Actor, Dots, KeyState};
use quorate_types::{invariant, probe};
use tracing_mutex::parkinglot::Mutex;

use crate::coordinator::write::Writer;

/// On a slow disk, an increment folds once its key has this many values of the coordinator.
const UNFOLDED_MAX: usize = 1_024;

/// The reasons not to fold. They need not survive a restart, because an incarnation folds only its own amounts.
#[derive(Default)]
pub(super) struct Folds {
    is_disk_slow: AtomicBool,
    /// By key, the amounts of ladders that the local replica of the log does not know yet.
    undecided: Mutex<BTreeMap<Bytes, Dots>>,
}

impl Folds {
    /// Records whether the last sync that a write waited for was slow.
    pub(super) fn set_disk_slow(&self, is_slow: bool) {
        self.is_disk_slow.store(is_slow, Ordering::Relaxed);
    }

    /// Whether an increment should leave all amounts of `actor` in place.
    pub(super) fn is_deferred(&self, view: &KeyState, actor: Actor) -> bool {
        self.is_disk_slow.load(Ordering::Relaxed)
            && view.live().filter(|(dot, _)| dot.actor == actor).count() < UNFOLDED_MAX
    }

    /// Records the amounts of a ladder, before they can become visible.
    pub(super) fn add_undecided(&self, key: &[u8], amounts: &Dots) {
        self.undecided.lock().entry(Bytes::copy_from_slice(key)).or_default().union(amounts);
    }

    /// The view without the amounts that must not be folded. Call it under the replica's lock.
    pub(super) fn without_undecided<'a>(
        &self,
        key: &[u8],
        view: Cow<'a, KeyState>,
    ) -> Cow<'a, KeyState> {
        let undecided = self.undecided.lock();
        match undecided.get(key) {
            Some(hidden) => {
                probe!("ladder: undecided amounts hidden from a fold");
                hide(&view, hidden)
            }
            None => view,
        }
    }
}

fn hide<'a>(view: &KeyState, hidden: &Dots) -> Cow<'a, KeyState> {
    let live = view.live().filter(|(dot, _)| !hidden.contains(*dot));
    let rest = KeyState::new(live.cloned(), view.context().without(hidden));
    invariant!(
        rest.context().intersection(hidden).is_empty(),
        "a ladder's amount is folded only once the log knows its dot"
    );
    Cow::Owned(rest)
}

impl Writer {
    /// Forgets the undecided amounts that the log knows by now.
    pub(crate) fn forget_decided_amounts(&self) {
        let keys: Vec<Bytes> = self.folds.undecided.lock().keys().cloned().collect();
        for key in keys {
            let Some(range) = self.host.placements.range_of(&key) else {
                self.folds.undecided.lock().remove(&key);
                continue;
            };
            let Ok(Some((committed, _))) = self.host.committed_state.committed(range, &key) else {
                continue;
            };
            let Ok(replica) = self.replicas.get(range) else {
                continue;
            };
            // No write is being planned from an older committed state.
            replica.record_logged_amounts(|| {
                let mut undecided = self.folds.undecided.lock();
                let amounts = undecided.remove(&key).unwrap_or_default();
                let left = amounts.without(committed.context());
                let decided = amounts.without(&left);
                if !left.is_empty() {
                    undecided.insert(key, left);
                }
                decided.actors().map(|(_, counters)| counters.top()).max().unwrap_or(0)
            });
        }
    }
}
