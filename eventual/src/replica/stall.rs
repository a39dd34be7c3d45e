//! Detects that the absorption of an overlay has stopped advancing, so that only repair can clear it.

use std::time::Duration;

use quorate_types::causal::{Actor, Dot, Dots};
use tokio::time::Instant;

use super::{Replica, State};
use crate::error::EventualError;
use crate::timing::SIGNAL_TIMEOUT;

/// A write that has waited this long for the log is stuck, or part of a backlog.
pub(crate) const ABSORB_GRACE: Duration = Duration::from_secs(2);

/// Why an overlay needs repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stall {
    /// Its oldest writes have made no progress.
    Stopped,
    /// They have waited so long that a backlog no longer excuses it.
    Overdue,
}

/// The oldest part of an overlay.
pub(super) struct Watched {
    /// The dots that were lacking together, and still are.
    lacking: Dots,
    /// When `lacking` last changed, or a stall was reported.
    advanced: Instant,
    /// The last WAL entry at `since`.
    index: u64,
    since: Instant,
}

impl Replica {
    /// Whether absorption alone will not clear the overlay. Call it once per round of repair.
    pub(crate) fn absorption_stall(&self) -> Option<Stall> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if state.tree_build_cursor.is_some() {
            return None;
        }
        let (lacking, last_index) = (self.lacking_dots(&state), state.index);
        // Replicas trim absorbed rows at different times, so a repair would bring them back. Old rows count only once
        // trimming has found nothing to remove.
        let (has_rows, is_trim_stuck) = (state.overlay.rows > 0, state.overlay.is_trim_stuck);
        let first = Watched { lacking: Dots::new(), advanced: now, index: last_index, since: now };
        let watched = state.overlay.watched.get_or_insert(first);
        let left = watched.lacking.intersection(&lacking);
        let is_waiting = !left.is_empty();
        if !is_waiting || left != watched.lacking {
            (watched.lacking, watched.advanced) = (if is_waiting { left } else { lacking }, now);
        }
        let (age, index) = (now - watched.since, watched.index);
        let has_stopped = now - watched.advanced >= ABSORB_GRACE;
        // Release the lock, so that writers do not wait for the scan.
        drop(state);
        if age < ABSORB_GRACE && !has_stopped {
            return None;
        }
        let is_clear = !(is_waiting || has_rows && self.has_row_as_old_as(index).unwrap_or(true));
        let mut state = self.state.lock();
        let watched = state.overlay.watched.as_mut()?;
        if is_clear || age >= SIGNAL_TIMEOUT {
            (watched.index, watched.since) = (last_index, now);
            return (!is_clear).then_some(Stall::Overdue);
        }
        if has_stopped {
            watched.advanced = now;
        }
        (has_stopped || !is_waiting && is_trim_stuck).then_some(Stall::Stopped)
    }

    /// Whether it has rows, or dots that the log lacks.
    pub(crate) fn needs_absorption(&self) -> bool {
        self.has_log()
            && (self.may_have_rows() || !self.lacking_dots(&self.state.lock()).is_empty())
    }

    /// The clock's gaps, and its dots that the log lacks. A dot without a row, such as one of the other half of a split,
    /// reaches the leader only through repair.
    fn lacking_dots(&self, state: &State) -> Dots {
        let gaps = state.clock.gaps().map(|(actor, it)| Dot::new(actor, it.gapless() + 1));
        let mut dots: Dots = gaps.collect();
        if let Some((committed, _)) =
            self.committed_state.as_ref().and_then(|log| log.taken_in(self.range))
        {
            for (actor, counters) in state.clock.dots().without(&committed).actors() {
                if actor != Actor::LOG && !actor.is_link() {
                    dots.insert_all(actor, counters);
                }
            }
        }
        dots
    }

    /// Whether any row is unchanged since WAL entry `index`. Stops at the first such row.
    fn has_row_as_old_as(&self, index: u64) -> Result<bool, EventualError> {
        let (start, end) = self.rows.records_from(&[]);
        let mut next = Some(start);
        while let Some(start) = next {
            let page = self.page(start, end.clone())?;
            if page.rows.iter().any(|(_, row)| row.revision <= index) {
                return Ok(true);
            }
            next = page.resume;
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::Delta;

    use super::*;
    use crate::replica::log_entry::Step;
    use crate::replica::transfer::tests::replicas;

    fn receive(replica: &Replica, counter: u64) {
        let dot = Dot::new(Actor { disk: 2, start: 1 }, counter);
        let delta = Delta { value: Some("v".into()), ..Delta::no_op(dot) };
        replica.receive(&[Step::accept(counter.to_string().into(), vec![delta.encode()])]).unwrap();
    }

    async fn next_round(replica: &Replica) -> Option<Stall> {
        tokio::time::advance(ABSORB_GRACE / 2).await;
        replica.absorption_stall()
    }

    #[tokio::test(start_paused = true)]
    async fn a_gap_needs_repair_only_once_it_has_stopped_closing() {
        let (replica, _) = replicas(true);
        receive(&replica, 100);
        for counter in 1..10 {
            receive(&replica, counter);
            assert_eq!(next_round(&replica).await, None);
        }
        assert_eq!(next_round(&replica).await, None);
        assert_eq!(next_round(&replica).await, Some(Stall::Stopped));
    }

    #[tokio::test(start_paused = true)]
    async fn old_rows_need_repair_once_trimming_is_stuck_or_after_the_timeout() {
        let (replica, _) = replicas(true);
        receive(&replica, 1);
        assert_eq!(replica.absorption_stall(), None);
        tokio::time::advance(SIGNAL_TIMEOUT - ABSORB_GRACE).await;
        assert_eq!(next_round(&replica).await, None);
        assert_eq!(next_round(&replica).await, Some(Stall::Overdue));

        // No log absorbs the row.
        while !replica.state.lock().overlay.is_trim_stuck {
            replica.trim(true).unwrap();
        }
        assert_eq!(next_round(&replica).await, None);
        assert_eq!(next_round(&replica).await, Some(Stall::Stopped));
    }
}
