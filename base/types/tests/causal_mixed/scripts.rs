//! Minimal schedules for bugs that random schedules rarely trigger. Each runs once with the correct rules,
//! and once with the bug to show that it fails.
//!
//! The rules are in `primary`.

use quorate_types::causal::{Clock, Delta, Dots};
use quorate_types::{Actor, Author, Dot, Revision, Timestamp};

use crate::causal_mixed::config::{PlantedBug, RunConfig, ValueKind};
use crate::causal_mixed::exact::{DotSet, ExactDelta};
use crate::causal_mixed::primary::Primary;
use crate::causal_mixed::table::{ClosedIncarnations, Disk, Entry, Message};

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
        exact: ExactDelta { dot, context: DotSet::new(), value },
        real: Delta {
            dot,
            context,
            value: value.map(|value| ValueKind::Values.payload(value)),
            timestamp: Timestamp(1),
            expiry: None,
            author: Author::NONE,
            basis: None,
            attempt: None,
        },
    }
}

impl Script {
    fn new(planted_bug: Option<PlantedBug>) -> Self {
        let config = RunConfig { planted_bug, ..RunConfig::default() };
        let nodes = (1..=3).map(|identity| Primary::new(identity, Disk::new(false), config));
        Self { nodes: nodes.collect(), log: Vec::new() }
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
        self.nodes[at].take_checkpoint();
        self.nodes[at].take_checkpoint();
        self.nodes[at].trim()
    }

    fn exchange(&mut self, from: usize, to: usize) {
        if self.nodes[from].rows.get(&KEY) != self.nodes[to].rows.get(&KEY) {
            let state = (self.nodes[from].view(KEY), self.nodes[from].exact_view(KEY));
            self.nodes[to].join(KEY, &state);
        }
    }

    fn live_dots(&self, at: usize) -> Vec<Dot> {
        let view = self.nodes[at].view(KEY);
        view.live().map(|(dot, _)| *dot).collect()
    }
}

/// The receiver creates a row after its key was compared, and before its committed state has the write for
/// which the sender has already dropped its row.
fn row_created_in_repair(planted_bug: Option<PlantedBug>) -> Vec<Dot> {
    let mut script = Script::new(planted_bug);
    script.nodes[0].accept(&write(dot(1, 1), Some(1), &[]));
    script.absorb(0);
    script.trim(0).expect("trimming changes no value");
    assert!(script.nodes[0].rows.is_empty());
    let (base, rows_created) = (script.nodes[0].base(), script.nodes[1].rows_created);
    script.exchange(0, 1);
    script.nodes[1].accept(&write(dot(2, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].merge(&base, rows_created);
    script.live_dots(1)
}

#[test]
fn row_created_during_repair_keeps_committed_values() {
    assert_eq!(row_created_in_repair(None), [dot(1, 1), dot(2, 1)]);
    let lost = row_created_in_repair(Some(PlantedBug::StaleRowInRepair));
    assert_eq!(lost, [dot(2, 1)], "the first value is lost");
}

/// Two rows are equal, but the sender's clock also shows that a committed value is dead. The receiver's base
/// must not be absorbed while the log still has that value live, or no row could ever be dropped. Returns the
/// number of rows left.
fn rows_left_after_merge(planted_bug: Option<PlantedBug>) -> usize {
    let mut script = Script::new(planted_bug);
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
    let (base, rows_created) = (script.nodes[0].base(), script.nodes[1].rows_created);
    assert_eq!(script.nodes[0].rows[&KEY], script.nodes[1].rows[&KEY]);
    script.exchange(0, 1);
    script.catch_up(1);
    script.nodes[1].merge(&base, rows_created);
    script.absorb(1);
    for at in [0, 1, 2] {
        script.catch_up(at);
        script.trim(at).expect("trimming changes no value");
        assert_eq!(
            script.live_dots(at),
            if at == 2 && planted_bug.is_some() { vec![dot(3, 1)] } else { vec![] }
        );
    }
    script.nodes.iter().map(|node| node.rows.len()).sum()
}

#[test]
fn a_merged_clock_goes_into_the_log_with_its_rows() {
    assert_eq!(rows_left_after_merge(None), 0);
    assert_eq!(rows_left_after_merge(Some(PlantedBug::NoProposalAfterMerge)), 2);
}

/// At the checkpoint, a row records a delete beyond a gap. Once the gap closes, the row no longer records it.
fn rows_left_after_settle(planted_bug: Option<PlantedBug>) -> usize {
    let mut script = Script::new(planted_bug);
    let node = &mut script.nodes[0];
    node.accept(&write(dot(2, 2), None, &[]));
    node.take_checkpoint();
    node.accept(&Message { key: KEY + 1, ..write(dot(2, 1), None, &[]) });
    node.take_checkpoint();
    let _ = node.trim();
    node.rows.len()
}

#[test]
fn settled_row_stays_until_absorbed() {
    assert_eq!(rows_left_after_settle(None), 2);
    assert_eq!(rows_left_after_settle(Some(PlantedBug::SettledAsUnchanged)), 1);
}

/// A repair skips equal rows, and the receiver drops its row before it merges the sender's clock.
fn dropped_in_repair(planted_bug: Option<PlantedBug>) -> Result<Vec<Dot>, String> {
    let mut script = Script::new(planted_bug);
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
    let (base, rows_created) = (script.nodes[0].base(), script.nodes[1].rows_created);
    script.exchange(0, 1);
    if planted_bug == Some(PlantedBug::TrimInRepair) {
        script.trim(1)?;
    }
    script.nodes[1].merge(&base, rows_created);
    // The sender's disk is lost, so only the receiver can propagate the delete.
    script.absorb(1);
    Ok(script.live_dots(1))
}

#[test]
fn a_row_stays_while_it_is_compared() {
    assert_eq!(dropped_in_repair(None), Ok(vec![]));
    let resurrected = dropped_in_repair(Some(PlantedBug::TrimInRepair));
    assert_eq!(resurrected, Ok(vec![dot(3, 1)]), "the deleted value came back");
}

/// The values of a key that has one value from a closed incarnation, and a later value whose row was created
/// before the first was committed.
fn shown_once_closed(planted_bug: Option<PlantedBug>) -> Vec<Dot> {
    let mut script = absorbed_and_closed(planted_bug);
    script.nodes[1].accept(&write(dot(1, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].close_rows();
    script.live_dots(1)
}

/// Builds a log that absorbs a value and then closes its incarnation.
fn absorbed_and_closed(planted_bug: Option<PlantedBug>) -> Script {
    let mut script = Script::new(planted_bug);
    script.nodes[0].accept(&write(dot(3, 1), Some(1), &[]));
    script.absorb(0);
    let mut closed = Clock::default();
    closed.close(3, 2);
    script.log.push(Entry::Close(ClosedIncarnations { real: closed, exact: DotSet::new() }));
    script
}

/// Together with the overlay's clock, a row that has not received a value would mark it as dead.
#[test]
fn rows_join_committed_state_before_a_close() {
    assert_eq!(shown_once_closed(None), [dot(1, 1), dot(3, 1)]);
    let lost = shown_once_closed(Some(PlantedBug::CloseWithStaleRows));
    assert_eq!(lost, [dot(1, 1)], "the first value is lost");
}

/// Like `shown_once_closed`, but the committed state that closed the incarnation is not on disk yet, and is
/// lost in a crash.
fn shown_once_closed_and_started_again(planted_bug: Option<PlantedBug>) -> Vec<Dot> {
    let mut script = absorbed_and_closed(planted_bug);
    script.apply(1);
    script.nodes[1].close_rows();
    script.nodes[1].restart();
    script.nodes[1].accept(&write(dot(1, 1), Some(2), &[]));
    script.catch_up(1);
    script.nodes[1].close_rows();
    script.live_dots(1)
}

#[test]
fn overlay_closes_only_durably_closed_incarnations() {
    let both = [dot(1, 1), dot(3, 1)];
    assert_eq!(shown_once_closed_and_started_again(None), both);
    let lost = shown_once_closed_and_started_again(Some(PlantedBug::CloseBeforeFlush));
    assert_eq!(lost, [dot(1, 1)], "the first value is lost");
}

/// The receiver creates no row for a key that its committed state already covers, and then loses that state
/// in a crash during the repair.
fn shown_after_a_crash_in_a_repair(continues_repair: bool) -> Vec<Dot> {
    let mut script = Script::new(None);
    script.nodes[0].accept(&write(dot(1, 1), Some(1), &[]));
    while let Some(absorb) = script.nodes[0].propose() {
        script.log.push(Entry::Absorb(absorb));
        for at in [0, 1] {
            let last = script.log.len();
            script.nodes[at].apply(Revision(last as u64 + 1), &script.log[last - 1]);
        }
    }
    let (base, rows_created) = (script.nodes[0].base(), script.nodes[1].rows_created);
    script.exchange(0, 1);
    assert!(script.nodes[1].rows.is_empty(), "the committed state covers it");
    script.nodes[1].restart();
    // Neither disk has any log entry, so the merge would not wait.
    if continues_repair {
        script.nodes[1].merge(&base, rows_created);
    }
    script.nodes[1].accept(&write(dot(2, 1), Some(2), &[]));
    script.catch_up(1);
    script.live_dots(1)
}

#[test]
fn receiver_restart_aborts_the_repair() {
    let both = [dot(1, 1), dot(2, 1)];
    assert_eq!(shown_after_a_crash_in_a_repair(false), both);
    let lost = shown_after_a_crash_in_a_repair(true);
    assert_eq!(lost, [dot(2, 1)], "the first value is lost");
}
