//! Holds the table of separations against the manual.

use super::*;

const CONSISTENCY: &str = include_str!("../../../../../docs/reference/consistency.md");

fn demand(is_write: bool, level: &str) -> Demand {
    let ladder: quorate_types::Ladder = level.parse().unwrap();
    Demand {
        is_write,
        is_fenced: false,
        levels: ladder.rungs().iter().map(|rung| rung.level).collect(),
    }
}

fn trial_for(write: &str, read: &str) -> Option<Trial> {
    let (write, read) = (demand(true, write), demand(false, read));
    SEPARATIONS.into_iter().find(|it| it.separates(&write, &read)).map(|it| it.trial)
}

/// The cells of the table whose first heading is `corner`, each with its write level and its read level.
fn cells(corner: &str) -> Vec<[&'static str; 3]> {
    let lines = CONSISTENCY.lines().map(str::trim).skip_while(|line| !line.contains(corner));
    let rows = Vec::from_iter(lines.take_while(|line| line.starts_with('|')).map(|line| {
        Vec::from_iter(line.trim_matches('|').split('|').map(|it| it.trim().trim_matches('`')))
    }));
    let mut cells = Vec::new();
    for row in &rows[2..] {
        cells.extend((1..row.len()).map(|column| [row[0], rows[0][column], row[column]]));
    }
    cells
}

#[test]
fn a_pair_has_a_fault_exactly_if_the_manual_lets_a_partition_separate_it() {
    let cells = cells("a read at ↓, after a write at →");
    assert_eq!(cells.len(), 9 * 6);
    for [read, write, cell] in cells {
        assert!(["sees", "race", "misses"].contains(&cell), "{cell}");
        assert_eq!(trial_for(write, read).is_some(), cell == "misses", "{write}, then {read}");
    }
}

#[test]
fn levels_that_do_not_overlap_on_a_healthy_cluster_have_a_fault() {
    let cells = cells("a write at ↓, then a request at →");
    assert_eq!(cells.len(), 4 * 4);
    for [write, read, cell] in cells {
        assert!(cell == "yes" || trial_for(write, read).is_some(), "{write}, then {read}");
    }
}

#[test]
fn a_ladder_permits_what_its_weakest_rung_does() {
    let (write, read) = ("linearizable@200ms > eventual:one", "linearizable@200ms > stale");
    assert_eq!(trial_for(write, "linearizable"), Some(Trial::MinorityWrite));
    assert_eq!(trial_for("linearizable", read), Some(Trial::MissedCreation));
}

#[test]
fn a_fence_sees_only_a_strict_quorum() {
    let fenced = Demand { is_fenced: true, ..demand(false, "linearizable") };
    let can_miss = |write| SEPARATIONS.iter().any(|it| it.separates(&demand(true, write), &fenced));
    assert_eq!(["eventual:quorum", "eventual:quorum,strict"].map(can_miss), [true, false]);
}

#[test]
fn a_bound_within_the_clock_offset_needs_the_leader() {
    assert_eq!(trial_for("linearizable", "bounded:100ms"), None);
    assert_eq!(trial_for("eventual:one", "bounded:100ms"), Some(Trial::MinorityWrite));
}
