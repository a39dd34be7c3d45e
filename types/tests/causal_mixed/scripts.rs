//! Minimal schedules for bugs that random schedules rarely trigger. Each runs once with the correct rules,
//! and once with the bug to show that it fails.
//!
//! The rules are in `primary`.

use quorate_types::causal::{Clock, Delta, Dots};
use quorate_types::{Actor, Author, Dot, Revision, Timestamp};

use crate::causal_mixed::course::{Course, Kind, Mistake};
use crate::causal_mixed::exact::{DotSet, ExactDelta};
use crate::causal_mixed::primary::Primary;
use crate::causal_mixed::table::{Closed, Disk, Entry, Message};

const KEY: usize = 0;

/// Primaries, and the log that they apply.
struct Script {
    nodes: Vec<Primary>,
    log: Vec<Entry>,
}

fn dot(disk: u64, counter: u64) -> Dot {
    Dot::new(Actor { disk, start: 1 }, counter)
}

fn write(dot: Dot, value: Option<u64>, seen: &[Dot]) -> Message {
    let context: Dots = seen.iter().copied().collect();
    Message {
        key: KEY,
        exact: ExactDelta {
            dot,
            context: DotSet::new(),
            value,
        },
        real: Delta {
            dot,
            context,
            value: value.map(|value| Kind::Values.payload(value)),
            timestamp: Timestamp(1),
            expiry: None,
            author: Author::NONE,
        },
    }
}

impl Script {
    fn new(mistake: Option<Mistake>) -> Self {
        let course = Course {
            mistake,
            ..Course::default()
        };
        let nodes = (1..=3).map(|identity| Primary::new(identity, Disk::new(false), course));
        Self {
            nodes: nodes.collect(),
            log: Vec::new(),
        }
    }

    /// Absorbs all of a primary's rows into the log.
    fn absorb(&mut self, at: usize) {
        while let Some(absorb) = self.nodes[at].propose() {
            self.log.push(Entry::Absorb(absorb));
            self.catch_up(at);
        }
    }

    /// Applies the whole log and flushes it to disk.
    fn catch_up(&mut self, at: usize) {
        self.apply(at);
        self.nodes[at].flush();
    }

    fn apply(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        for (index, entry) in self.log.iter().enumerate().skip(node.table.index) {
            node.apply(Revision(index as u64 + 2), entry);
        }
    }

    fn trim(&mut self, at: usize) -> Result<(), String> {
        self.nodes[at].remember();
        self.nodes[at].remember();
        self.nodes[at].trim()
    }

    fn exchange(&mut self, from: usize, to: usize) {
        if self.nodes[from].rows.get(&KEY) != self.nodes[to].rows.get(&KEY) {
            let state = (self.nodes[from].view(KEY), self.nodes[from].exact_view(KEY));
            self.nodes[to].join(KEY, &state);
        }
    }

    fn shown(&self, at: usize) -> Vec<Dot> {
        let view = self.nodes[at].view(KEY);
        view.live().map(|(dot, _)| *dot).collect()
    }
}

/// The receiver creates a row after its key was compared, and before its committed state has the write for
/// which the sender has already dropped its row.
fn begun_in_repair(mistake: Option<Mistake>) -> Vec<Dot> {
    let mut script = Script::new(mistake);
    script.nodes[0].accept(&write(dot(1, 1), Some(1), &[]));
    script.absorb(0);
    script.trim(0).expect("trimming changes no value");
    assert!(script.nodes[0].rows.is_empty());
    let (base, beginnings) = (script.nodes[0].base(), script.nodes[1].beginnings);
    script.exchange(0, 1);
    script.nodes[1].accept(&write(dot(2, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].merge(&base, beginnings);
    script.shown(1)
}

#[test]
fn a_row_that_began_in_a_repair_shows_what_the_log_has() {
    assert_eq!(begun_in_repair(None), [dot(1, 1), dot(2, 1)]);
    let lost = begun_in_repair(Some(Mistake::BegunInRepair));
    assert_eq!(lost, [dot(2, 1)], "the first value is lost");
}

/// Two rows are equal, but the sender's clock also shows that a committed value is dead. The receiver's base
/// must not be absorbed while the log still has that value live, or no row could ever be dropped. Returns the
/// number of rows left.
fn merged_unsaid(mistake: Option<Mistake>) -> usize {
    let mut script = Script::new(mistake);
    for at in [0, 1] {
        script.nodes[at].accept(&write(dot(1, 1), Some(1), &[]));
        script.nodes[at].accept(&write(dot(1, 2), None, &[dot(1, 1)]));
    }
    for at in [0, 2] {
        script.nodes[at].accept(&write(dot(3, 1), Some(2), &[]));
    }
    script.absorb(2);
    script.nodes[0].accept(&write(dot(1, 3), None, &[dot(3, 1)]));
    script.catch_up(1);
    script.absorb(1);
    let (base, beginnings) = (script.nodes[0].base(), script.nodes[1].beginnings);
    assert_eq!(script.nodes[0].rows[&KEY], script.nodes[1].rows[&KEY]);
    script.exchange(0, 1);
    script.catch_up(1);
    script.nodes[1].merge(&base, beginnings);
    script.absorb(1);
    for at in [0, 1, 2] {
        script.catch_up(at);
        script.trim(at).expect("trimming changes no value");
        assert_eq!(
            script.shown(at),
            if at == 2 && mistake.is_some() {
                vec![dot(3, 1)]
            } else {
                vec![]
            }
        );
    }
    script.nodes.iter().map(|node| node.rows.len()).sum()
}

#[test]
fn a_merged_clock_goes_into_the_log_with_its_rows() {
    assert_eq!(merged_unsaid(None), 0);
    assert_eq!(merged_unsaid(Some(Mistake::MergedUnsaid)), 2);
}

/// At the checkpoint, a row records a delete beyond a gap. Once the gap closes, the row no longer records it.
fn settled_unsaid(mistake: Option<Mistake>) -> usize {
    let mut script = Script::new(mistake);
    let node = &mut script.nodes[0];
    node.accept(&write(dot(2, 2), None, &[]));
    node.remember();
    node.accept(&Message {
        key: KEY + 1,
        ..write(dot(2, 1), None, &[])
    });
    node.remember();
    let _ = node.trim();
    node.rows.len()
}

#[test]
fn a_row_whose_gap_closed_stays_until_the_log_knows_what_it_knew() {
    assert_eq!(settled_unsaid(None), 2);
    assert_eq!(settled_unsaid(Some(Mistake::SettledUnsaid)), 1);
}

/// A repair skips equal rows, and the receiver drops its row before it merges the sender's clock.
fn dropped_in_repair(mistake: Option<Mistake>) -> Result<Vec<Dot>, String> {
    let mut script = Script::new(mistake);
    for at in [0, 1] {
        script.nodes[at].accept(&write(dot(1, 1), None, &[]));
    }
    for at in [0, 2] {
        script.nodes[at].accept(&write(dot(3, 1), Some(2), &[]));
    }
    script.absorb(2);
    script.nodes[0].accept(&write(dot(1, 2), None, &[dot(3, 1)]));
    script.catch_up(1);
    script.absorb(1);
    let (base, beginnings) = (script.nodes[0].base(), script.nodes[1].beginnings);
    script.exchange(0, 1);
    if mistake == Some(Mistake::TrimInRepair) {
        script.trim(1)?;
    }
    script.nodes[1].merge(&base, beginnings);
    // The sender's disk is lost, so only the receiver can propagate the delete.
    script.absorb(1);
    Ok(script.shown(1))
}

#[test]
fn a_row_stays_while_it_is_compared() {
    assert_eq!(dropped_in_repair(None), Ok(vec![]));
    let back = dropped_in_repair(Some(Mistake::TrimInRepair));
    assert_eq!(back, Ok(vec![dot(3, 1)]), "the deleted value came back");
}

/// The values of a key that has one value from a closed incarnation, and a later value whose row was created
/// before the first was committed.
fn shown_once_closed(mistake: Option<Mistake>) -> Vec<Dot> {
    let mut script = absorbed_and_closed(mistake);
    script.nodes[1].accept(&write(dot(1, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].close_rows();
    script.shown(1)
}

/// Builds a log that absorbs a value and then closes its incarnation.
fn absorbed_and_closed(mistake: Option<Mistake>) -> Script {
    let mut script = Script::new(mistake);
    script.nodes[0].accept(&write(dot(3, 1), Some(1), &[]));
    script.absorb(0);
    let mut closed = Clock::default();
    closed.close(3, 2);
    script.log.push(Entry::Close(Closed {
        real: closed,
        exact: DotSet::new(),
    }));
    script
}

/// Together with the overlay's clock, a row that has not received a value would mark it as dead.
#[test]
fn rows_take_in_the_logs_state_before_a_start_is_closed_beside_them() {
    assert_eq!(shown_once_closed(None), [dot(1, 1), dot(3, 1)]);
    let lost = shown_once_closed(Some(Mistake::CloseBesideOldRows));
    assert_eq!(lost, [dot(1, 1)], "the first value is lost");
}

/// Like `shown_once_closed`, but the committed state that closed the incarnation is not on disk yet, and is
/// lost in a crash.
fn shown_once_closed_and_started_again(mistake: Option<Mistake>) -> Vec<Dot> {
    let mut script = absorbed_and_closed(mistake);
    script.apply(1);
    script.nodes[1].close_rows();
    script.nodes[1].restart();
    script.nodes[1].accept(&write(dot(1, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].close_rows();
    script.shown(1)
}

#[test]
fn a_start_is_closed_beside_rows_once_the_log_has_closed_it_on_disk() {
    let both = [dot(1, 1), dot(3, 1)];
    assert_eq!(shown_once_closed_and_started_again(None), both);
    let lost = shown_once_closed_and_started_again(Some(Mistake::CloseAtOnce));
    assert_eq!(lost, [dot(1, 1)], "the first value is lost");
}

/// The receiver creates no row for a key that its committed state already covers, and then loses that state
/// in a crash during the repair.
fn shown_after_a_crash_in_a_repair(goes_on: bool) -> Vec<Dot> {
    let mut script = Script::new(None);
    script.nodes[0].accept(&write(dot(1, 1), Some(1), &[]));
    while let Some(absorb) = script.nodes[0].propose() {
        script.log.push(Entry::Absorb(absorb));
        for at in [0, 1] {
            let last = script.log.len();
            script.nodes[at].apply(Revision(last as u64 + 1), &script.log[last - 1]);
        }
    }
    let (base, beginnings) = (script.nodes[0].base(), script.nodes[1].beginnings);
    script.exchange(0, 1);
    assert!(
        script.nodes[1].rows.is_empty(),
        "the committed state covers it"
    );
    script.nodes[1].restart();
    // Neither disk has any log entry, so the merge would not wait.
    if goes_on {
        script.nodes[1].merge(&base, beginnings);
    }
    script.nodes[1].accept(&write(dot(2, 1), Some(2), &[]));
    script.catch_up(1);
    script.shown(1)
}

#[test]
fn a_repair_ends_where_its_receiver_starts_again() {
    let both = [dot(1, 1), dot(2, 1)];
    assert_eq!(shown_after_a_crash_in_a_repair(false), both);
    let lost = shown_after_a_crash_in_a_repair(true);
    assert_eq!(lost, [dot(2, 1)], "the first value is lost");
}
