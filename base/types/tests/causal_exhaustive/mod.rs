//! All schedules of one key of a `mixed` range, within a bound: three primaries, a stand-in, the log, and one move.
//!
//! Any node coordinates any attempt. Messages are delayed, reordered and duplicated, hints are deleted at any time, and each
//! node learns of the move at its own time. In every state, no write is shown or counted twice, and no primary revives a dead
//! dot. A primary that has received everything shows exactly the writes that no other write has replaced.
//!
//! Not here: crashes, expiry, retirement and several keys (`causal_mixed`); quorums, and the removal of a retry's copy after
//! the other copy was replaced (the simulator).

mod history;
mod node;
mod search;

use quorate_types::ConflictPolicy;
use quorate_types::causal::Update;

use search::search;

/// A rule that the model's nodes omit.
#[derive(Clone, Copy, PartialEq)]
enum PlantedBug {
    /// The hints have no floor for what the view has folded.
    FormerPrimaryFolds,
    /// The view has no floor for what the hints have folded.
    NewPrimaryFolds,
    /// Deleting a hint does not raise the floor.
    DeletedHintIgnored,
    /// A ladder's amount is folded before the log knows its dot.
    LadderFolded,
    /// A retry replaces the values written since its first attempt.
    RetryReplacesLater,
}

/// The schedules of one search.
struct Bound {
    /// The write at index `i` adds `10^i`, puts the byte `i`, or deletes.
    writes: Vec<Update>,
    /// Most writes with a second attempt.
    retries: usize,
    /// Most ladders, repetitions, absorptions and repairs in one schedule.
    extras: usize,
    planted_bug: Option<PlantedBug>,
}

impl Bound {
    fn increments(count: u32, extras: usize) -> Self {
        let writes = (0..count).map(|index| Update::Increment(10_i64.pow(index))).collect();
        Self { writes, retries: extras, extras, planted_bug: None }
    }

    fn puts(retries: usize, extras: usize) -> Self {
        let writes = [0, 1].map(|index| Update::Put(vec![index].into())).into();
        Self { writes, retries, extras, planted_bug: None }
    }

    fn is_counter(&self) -> bool {
        matches!(self.writes[0], Update::Increment(_))
    }

    fn policy(&self) -> ConflictPolicy {
        if self.is_counter() { ConflictPolicy::Counter } else { ConflictPolicy::Siblings }
    }

    fn has(&self, bug: PlantedBug) -> bool {
        self.planted_bug == Some(bug)
    }
}

/// `histories_min` fails a search that has shrunk unnoticed.
fn assert_passes(bound: Bound, histories_min: usize) {
    let histories = search(&bound).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(histories >= histories_min, "only {histories} histories");
}

/// The first violation that a planted bug causes.
fn find(bug: PlantedBug, bound: Bound) -> String {
    search(&Bound { planted_bug: Some(bug), ..bound }).expect_err("the bug is found")
}

#[test]
fn three_increments_count_once() {
    assert_passes(Bound::increments(3, 1), 20_000);
}

#[test]
fn two_retried_puts_are_neither_lost_nor_shown_twice() {
    assert_passes(Bound::puts(2, 0), 17_000);
}

#[test]
#[ignore = "extended: larger bounds"]
fn more_schedules_of_increments_pass() {
    assert_passes(Bound::increments(2, 2), 56_000);
    assert_passes(Bound::increments(4, 0), 1_000);
}

#[test]
#[ignore = "extended: larger bounds"]
fn a_retried_put_and_a_retried_delete_pass() {
    let mut bound = Bound::puts(2, 0);
    bound.writes[1] = Update::Delete;
    assert_passes(bound, 26_000);
}

#[test]
#[ignore = "slow"]
fn puts_with_ladders_and_exchanges_pass() {
    assert_passes(Bound::puts(0, 2), 10_000);
    assert_passes(Bound::puts(1, 1), 10_000);
}

/// The simulator found this schedule with seed 41449.
#[test]
fn a_former_primary_needs_a_floor_for_its_hints() {
    let report = [
        "node 1 shows write 0 twice, after:",
        "node 1: write 0 from its view, Eventual",
        "node 1: write 1 from its view, Eventual",
        "node 1: write 2 from its hints, Eventual",
    ];
    assert_eq!(find(PlantedBug::FormerPrimaryFolds, Bound::increments(3, 0)), report.join("\n"));
}

/// The opposite direction.
#[test]
fn a_former_stand_in_needs_a_floor_for_its_view() {
    let report = [
        "node 1 shows write 0 twice, after:",
        "node 4: write 0 from its hints, Eventual",
        "node 4: write 1 from its hints, Eventual",
        "node 4: write 2 from its view, Eventual",
    ];
    assert_eq!(find(PlantedBug::NewPrimaryFolds, Bound::increments(3, 0)), report.join("\n"));
}

#[test]
fn the_other_planted_bugs_are_found() {
    for (bug, bound, symptom) in [
        (PlantedBug::DeletedHintIgnored, Bound::increments(3, 0), "shows write 0 twice"),
        (PlantedBug::LadderFolded, Bound::increments(2, 1), "shows write 0 twice"),
        (PlantedBug::RetryReplacesLater, Bound::puts(2, 0), "to writes [0] instead of [0, 1]"),
    ] {
        let violation = find(bug, bound);
        assert!(violation.contains(symptom), "{violation}");
    }
}
