//! Detours: requests for an endpoint that is cut off go to one that serves their first rung. `probe_rounds`
//! finds both.
//!
//! A detour has no timeout, because returning blindly would serve stale data again. It ends when a probe of
//! the endpoint succeeds, or the detour fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::client::Client;
use crate::endpoints::Visited;
use crate::limits::{CUT_OFF_PROBE_INTERVAL, PROBE_ROUND_INTERVAL};
use crate::probe_rounds::{RungProbe, probe_cut_off};

/// The detours of one client.
#[derive(Debug, Default)]
pub(crate) struct Detours {
    /// Whether any endpoint is cut off. Spares requests the lock.
    is_active: AtomicBool,
    /// By the endpoint that is cut off.
    detours: Mutex<BTreeMap<usize, Detour>>,
    /// The latest probe round, and when it started.
    round: Mutex<Option<(Task, Instant)>>,
}

#[derive(Debug)]
struct Detour {
    to: usize,
    /// The probe that the endpoint failed.
    probe: RungProbe,
    probed_at: Instant,
    probing: Option<Task>,
}

/// A task that ends when it is dropped, and therefore with its client.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Detours {
    /// Spawns `round()`, unless a round is running or has started within [`PROBE_ROUND_INTERVAL`].
    pub(crate) fn start_round<F>(&self, round: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut latest = self.round.lock();
        if latest.as_ref().is_none_or(|(task, started)| {
            task.0.is_finished() && started.elapsed() >= PROBE_ROUND_INTERVAL
        }) {
            *latest = Some((Task(tokio::spawn(round())), Instant::now()));
        }
    }

    /// Sends the requests for `cut_off` to `to`, including those for which it was the detour.
    pub(crate) fn divert(&self, cut_off: usize, to: usize, probe: RungProbe) {
        self.update(|detours| {
            detours.remove(&to);
            detours.values_mut().filter(|it| it.to == cut_off).for_each(|it| it.to = to);
            detours.insert(cut_off, Detour { to, probe, probed_at: Instant::now(), probing: None });
        });
    }

    /// Records that the endpoint is not cut off.
    pub(crate) fn restore(&self, index: usize) {
        self.update(|detours| drop(detours.remove(&index)));
    }

    /// Stops using an endpoint that has failed as a detour.
    pub(crate) fn drop_detour(&self, index: usize) {
        self.update(|detours| detours.retain(|_, detour| detour.to != index));
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<usize, Detour>)) {
        let mut detours = self.detours.lock();
        change(&mut detours);
        self.is_active.store(!detours.is_empty(), Ordering::Relaxed);
    }
}

impl Client {
    /// Returns `index`, or its detour if it is cut off and the request may go there.
    pub(crate) fn bypass_cut_off(&self, index: usize, may_use: impl Fn(usize) -> bool) -> usize {
        let state = &self.shared.endpoints.detours;
        if !state.is_active.load(Ordering::Relaxed) {
            return index;
        }
        let mut detours = state.detours.lock();
        let Some(detour) = detours.get_mut(&index).filter(|detour| may_use(detour.to)) else {
            return index;
        };
        if detour.probed_at.elapsed() >= CUT_OFF_PROBE_INTERVAL {
            let probing = probe_cut_off(Arc::downgrade(&self.shared), index, detour.probe.clone());
            detour.probed_at = Instant::now();
            detour.probing = Some(Task(tokio::spawn(probing)));
        }
        detour.to
    }

    /// Picks the endpoint of a call that any node can serve.
    pub(crate) fn pick_any(&self, visited: Visited) -> usize {
        let index = self.shared.endpoints.pick(None, visited);
        self.bypass_cut_off(index, |detour| !visited.has(detour))
    }
}
