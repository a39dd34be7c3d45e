//! Brief pauses of writes at a leader, which let a linearizable scan of several ranges finish under load.
//!
//! A pause only helps progress. It is not in the log and ends with the leader; the scan verifies that the
//! range did not change ([`Group::is_unchanged_since`]) whether or not the pause held.
//!
//! Scans and writes are served in the order in which they began: a write waits only for the pauses of older
//! scans, and a scan waits only for writes that were admitted. Neither starves, and scans cannot deadlock.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_types::{Revision, probe};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::state_machine::AppliedState;
use crate::group::{Group, ReadError};

/// The longest time that one pause lasts, and that one write waits for pauses.
pub const WRITE_PAUSE_MAX: Duration = Duration::from_secs(2);

/// A scan's request that a leader admits no writes.
#[derive(Clone, Copy, Debug)]
pub struct WritePause {
    /// Identifies it for [`Group::resume_writes`].
    pub id: u64,
    /// When the scan began. Writes that began earlier are not paused.
    pub started: Instant,
    /// When the pause ends at the latest. Capped at [`WRITE_PAUSE_MAX`] from now.
    pub until: Instant,
}

/// The pauses of one replica, and its writes in flight.
#[derive(Default)]
pub(crate) struct WriteGate {
    state: Mutex<State>,
    /// Notified when a pause ends.
    resumed: Notify,
    /// Notified when the last write in flight ends during a pause.
    drained: Notify,
}

#[derive(Default)]
struct State {
    pauses: BTreeMap<u64, WritePause>,
    in_flight: usize,
}

/// Counts a write as in flight until it is dropped.
pub struct WritePermit<'a>(&'a WriteGate);

impl Drop for WritePermit<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.in_flight -= 1;
        if state.in_flight == 0 && !state.pauses.is_empty() {
            self.0.drained.notify_waiters();
        }
    }
}

impl WriteGate {
    /// Admits a write, or returns when the next pause that holds it ends.
    fn try_admit(&self, started: Instant) -> Result<WritePermit<'_>, Instant> {
        let mut state = self.state.lock();
        if !state.pauses.is_empty() {
            let now = Instant::now();
            state.pauses.retain(|_, pause| pause.until > now);
            let older = state.pauses.values().filter(|pause| pause.started <= started);
            if let Some(until) = older.map(|pause| pause.until).min() {
                return Err(until);
            }
        }
        state.in_flight += 1;
        Ok(WritePermit(self))
    }

    async fn admit_before(&self, started: Instant, limit: Instant) -> Option<WritePermit<'_>> {
        loop {
            let resumed = self.resumed.notified();
            match self.try_admit(started) {
                Ok(permit) => return Some(permit),
                Err(_) if Instant::now() >= limit => return None,
                Err(until) => {
                    probe!("scan: write waited for a pause");
                    let _ = tokio::time::timeout_at(until.min(limit), resumed).await;
                }
            }
        }
    }

    fn pause(&self, pause: WritePause) {
        let now = Instant::now();
        let until = pause.until.min(now + WRITE_PAUSE_MAX);
        let mut state = self.state.lock();
        state.pauses.retain(|_, pause| pause.until > now);
        let pause = WritePause { until, ..pause };
        state.pauses.entry(pause.id).or_insert(pause);
    }

    async fn drain(&self) {
        loop {
            let drained = self.drained.notified();
            if self.state.lock().in_flight == 0 {
                return;
            }
            drained.await;
        }
    }
}

impl Group {
    /// Admits a write once no scan that began before it pauses the range. It waits for at most
    /// [`WRITE_PAUSE_MAX`] and half of the time to its deadline, and is then admitted in any case.
    pub async fn admit_write(&self, started: Instant, deadline: Instant) -> WritePermit<'_> {
        if let Ok(permit) = self.gate.try_admit(started) {
            return permit;
        }
        let now = Instant::now();
        let limit = now + WRITE_PAUSE_MAX.min(deadline.saturating_duration_since(now) / 2);
        // Boxed: this is rare, and would enlarge the future of every write.
        let admitted = Box::pin(self.gate.admit_before(started, limit)).await;
        admitted.unwrap_or_else(|| {
            self.gate.state.lock().in_flight += 1;
            WritePermit(&self.gate)
        })
    }

    /// As [`Group::admit_write`], but returns `None` if the range is still paused at `limit`.
    pub async fn admit_write_before(
        &self,
        started: Instant,
        limit: Instant,
    ) -> Option<WritePermit<'_>> {
        self.gate.admit_before(started, limit).await
    }

    /// Pauses writes, and returns the applied position once all writes in flight and all transactions
    /// with reservations here have ended.
    ///
    /// # Errors
    /// As [`Group::read_barrier`]. The pause stays until it is resumed or expires.
    pub async fn pause_writes(
        &self,
        pause: WritePause,
        deadline: Instant,
    ) -> Result<AppliedState, ReadError> {
        self.gate.pause(pause);
        let drained = tokio::time::timeout_at(deadline, self.gate.drain());
        let (confirmed, drained) = tokio::join!(self.read_barrier(deadline), drained);
        confirmed?;
        drained.map_err(|_| ReadError::TimedOut)?;
        self.wait_applied_until(|at| !at.may_write, deadline).await
    }

    /// Ends a pause, if this replica has it.
    pub fn resume_writes(&self, id: u64) {
        if self.gate.state.lock().pauses.remove(&id).is_some() {
            self.gate.resumed.notify_waiters();
        }
    }

    /// Closes `revision`, and returns whether no key has changed after the log index `index`: neither
    /// before this call, nor at or below `revision`. It may return `false` although none has.
    ///
    /// `revision` must be one that some range has assigned: a leader closes it even if its own clock is
    /// behind.
    ///
    /// # Errors
    /// As [`Group::read_barrier`].
    pub async fn is_unchanged_since(
        &self,
        index: u64,
        revision: Revision,
        deadline: Instant,
    ) -> Result<bool, ReadError> {
        let is_unchanged = || self.applied().changed_index <= index;
        if !is_unchanged() {
            return Ok(false);
        }
        let close = async {
            if self.is_leader() && self.closed() < revision {
                self.propose_ceiling(revision, deadline).await?;
                self.wait_applied_until(|at| at.closed >= revision, deadline).await?;
            }
            self.close_at(revision, deadline).await
        };
        tokio::try_join!(self.read_barrier(deadline), close)?;
        Ok(is_unchanged())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn a_pause_holds_only_younger_writes_and_expires() {
        let (gate, start) = (WriteGate::default(), Instant::now());
        gate.pause(WritePause { id: 1, started: start + MS, until: start + 10 * WRITE_PAUSE_MAX });
        assert!(gate.try_admit(start).is_ok());
        assert!(gate.admit_before(start + MS, start + MS).await.is_none());
        let admitted = gate.admit_before(start + MS, start + 10 * WRITE_PAUSE_MAX);
        assert!(admitted.await.is_some());
        assert_eq!(start.elapsed(), WRITE_PAUSE_MAX);
    }
}
