//! Tracks periods without writes to a range, for MVCC garbage collection. No I/O.
//!
//! A scan reads at its range's last revision, however old. If the floor followed only the clock, the first
//! write after a long pause would raise it past that revision and abort a scan that has just started. The
//! floor therefore stays at the start of a pause until its end also leaves the history window. This retains
//! no extra versions, since none was superseded during the pause.

use std::collections::VecDeque;

use quorate_types::Revision;

/// Minimum length of a tracked pause, in microseconds. A scan may get this much less time than the history
/// window.
const PAUSE_MIN_MICROSECONDS: u64 = 10_000_000;
/// Pauses shorter than the history window divided by this are ignored too, which bounds their number.
const PAUSES_MAX: u64 = 32;

/// The pauses of one range that end within its history window, as observed by this process.
#[derive(Debug, Default)]
pub(crate) struct WritePauses {
    last_change: Revision,
    /// The revisions before and after each pause, oldest first.
    pauses: VecDeque<(Revision, Revision)>,
}

impl WritePauses {
    /// Records the range's last change. Called in every maintenance round. `history` is in microseconds.
    pub(crate) fn record(&mut self, last_change: Revision, history: u64) {
        let before = std::mem::replace(&mut self.last_change, last_change);
        let shortest = PAUSE_MIN_MICROSECONDS.max(history / PAUSES_MAX);
        if !before.is_none() && last_change.0.saturating_sub(before.0) >= shortest {
            self.pauses.push_back((before, last_change));
        }
        let oldest = last_change.0.saturating_sub(history);
        self.pauses.retain(|(_, end)| end.0 > oldest);
    }

    /// The oldest revision that must stay readable if the history window starts at `oldest`.
    pub(crate) fn floor(&self, oldest: Revision) -> Revision {
        let first = self.pauses.iter().find(|(_, end)| *end > oldest);
        first.map_or(oldest, |(begin, _)| oldest.min(*begin))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(seconds: u64) -> Revision {
        Revision(seconds * 1_000_000)
    }

    #[test]
    fn floor_stays_at_a_pause_until_it_leaves_the_history() {
        let mut pauses = WritePauses::default();
        for at in [0, 100, 101, 900, 900, 905] {
            pauses.record(second(at), second(300).0);
        }
        for (oldest, floor) in [(50, 50), (600, 101), (899, 101), (900, 900), (903, 903)] {
            assert_eq!(pauses.floor(second(oldest)), second(floor), "{oldest}");
        }
    }

    #[test]
    fn pause_count_is_bounded() {
        let mut pauses = WritePauses::default();
        for at in 1..1000 {
            pauses.record(second(at * 10), second(320).0);
            assert!(pauses.pauses.len() as u64 <= PAUSES_MAX);
        }
    }
}
