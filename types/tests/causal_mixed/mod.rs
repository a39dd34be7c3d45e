//! Random schedules of a `mixed` range, which compare the real committed state and overlay with a reference
//! model over explicit sets. The real rules must keep every invariant, and each planted bug must break one
//! within 500 seeds. A third of the schedules use plain values, a third use expiring last-write-wins values
//! under clock skew, and a third use counters. Half of all schedules close incarnations.
//!
//! `QUORATE_SEEDS=100000` sets the total number of schedules without planted bugs. `QUORATE_SEED=17` replays
//! one of them.

mod course;
#[expect(dead_code, reason = "only the eventual model joins whole ranges")]
#[path = "../causal_model/exact.rs"]
mod exact;
mod primary;
#[path = "../causal_model/random.rs"]
mod random;
mod scripts;
mod sizes;
mod table;
mod truth;
mod world;

use course::{Course, Kind, Mistake};
use world::World;

/// Default number of seeds for a run without planted bugs. `QUORATE_SEEDS` overrides it.
const SEEDS_DEFAULT: u64 = 2_000;
/// Number of seeds within which a planted bug must be detected.
const MISTAKE_SEEDS: u64 = 500;

fn seeds() -> std::ops::Range<u64> {
    match quorate_seeds::number_from("QUORATE_SEED") {
        Some(seed) => seed..seed + 1,
        None => quorate_seeds::seeds(SEEDS_DEFAULT),
    }
}

/// Runs the third of the schedules that use this kind of value. Every other one closes incarnations.
fn passes(kind: Kind) {
    let kinds = [Kind::Values, Kind::Timed, Kind::Counters];
    let of_kind = |seed: &u64| kinds[(*seed % 3) as usize] == kind;
    for seed in seeds().filter(of_kind) {
        let course = Course {
            mistake: None,
            closes: seed / 3 % 2 == 1,
            kind,
        };
        if let Err(why) = World::new(seed, course).run() {
            panic!("{why}\nreplay: QUORATE_SEED={seed} cargo test -p quorate-types causal_mixed::");
        }
    }
}

fn is_found(mistake: Mistake) {
    is_found_in(mistake.course());
}

fn is_found_in(course: Course) {
    let mut runs = (0..MISTAKE_SEEDS).map(|seed| (seed, World::new(seed, course).run()));
    let found = runs.find_map(|(seed, run)| Some((seed, run.err()?)));
    assert!(
        found.is_some(),
        "{course:?} went unnoticed in {MISTAKE_SEEDS} seeds"
    );
}

#[test]
fn nothing_is_lost_and_nothing_comes_back() {
    passes(Kind::Values);
}

#[test]
fn nothing_is_lost_and_nothing_comes_back_where_values_expire_and_clocks_are_wrong() {
    passes(Kind::Timed);
}

#[test]
fn every_increment_counts_once() {
    passes(Kind::Counters);
}

#[test]
fn a_strong_write_that_replaces_what_a_replica_holds_is_found() {
    is_found(Mistake::Unseen);
}

#[test]
fn a_context_of_live_dots_alone_is_found() {
    is_found(Mistake::LiveOnly);
}

#[test]
fn a_context_without_replaced_dots_beyond_base_is_found() {
    is_found(Mistake::Compact);
}

#[test]
fn a_committed_clock_that_forgets_is_found() {
    is_found(Mistake::Forget);
}

#[test]
fn an_overlay_dropped_when_absorption_is_proposed_is_found() {
    is_found(Mistake::Trim);
}

#[test]
fn a_snapshot_that_wipes_the_overlay_is_found() {
    is_found(Mistake::Wipe);
}

#[test]
fn a_strong_retry_that_is_applied_again_is_found() {
    is_found(Mistake::Repeat);
}

#[test]
fn a_ladder_whose_strong_attempt_is_a_put_is_found() {
    is_found(Mistake::BlindLadder);
}

#[test]
fn a_base_newer_than_the_records_beside_it_is_found() {
    is_found(Mistake::ClockNewer);
}

#[test]
fn a_context_of_maxima_is_found() {
    is_found(Mistake::Maxima);
}

#[test]
fn a_ladder_with_two_dots_is_found() {
    is_found(Mistake::TwoDots);
}

#[test]
fn a_retry_with_a_new_dot_is_found() {
    is_found(Mistake::NewDot);
}

#[test]
fn a_snapshot_without_the_clock_is_found() {
    is_found(Mistake::SnapshotWithoutClock);
}

#[test]
fn a_start_closed_before_the_last_repair_is_found() {
    is_found(Mistake::CloseEarly);
}

#[test]
fn a_start_closed_before_the_log_has_its_writes_is_found() {
    is_found(Mistake::CloseUnabsorbed);
}

#[test]
fn a_start_closed_beside_the_log_is_found() {
    is_found(Mistake::CloseUndecided);
}

#[test]
fn a_row_that_begins_empty_beside_committed_values_is_found() {
    is_found(Mistake::NoSeed);
}

#[test]
fn a_clock_merged_before_the_logs_state_is_on_disk_is_found() {
    is_found(Mistake::MergeAtOnce);
}

#[test]
fn a_row_dropped_before_the_logs_state_is_on_disk_is_found() {
    is_found(Mistake::TrimAtOnce);
}

#[test]
fn an_absent_row_that_claims_the_clock_is_found() {
    is_found(Mistake::AbsentClaims);
}

#[test]
fn a_start_that_forgets_what_it_has_to_absorb_is_found() {
    is_found(Mistake::FreshForgotten);
}

#[test]
fn a_base_before_the_last_fresh_key_is_found() {
    is_found(Mistake::BaseTooEarly);
}

/// Checks that a bug in plain values is also detected with counters.
fn is_found_in_counters(mistake: Mistake) {
    is_found_in(Course {
        kind: Kind::Counters,
        ..mistake.course()
    });
}

#[test]
fn an_increment_retried_with_a_new_dot_is_found() {
    is_found_in_counters(Mistake::NewDot);
}

#[test]
fn a_ladder_of_an_increment_with_two_dots_is_found() {
    is_found_in_counters(Mistake::TwoDots);
}

#[test]
fn a_fold_of_others_amounts_is_found() {
    is_found(Mistake::FoldOthers);
}

#[test]
fn a_fold_that_does_not_say_what_it_replaces_is_found() {
    is_found(Mistake::FoldUnsaid);
}

#[test]
fn a_fold_that_forgets_what_was_folded_before_is_found() {
    is_found(Mistake::FoldForgets);
}

#[test]
fn an_expiry_of_all_values_of_a_key_is_found() {
    is_found(Mistake::ExpireAll);
}

#[test]
fn an_expiry_that_is_forgotten_is_found() {
    is_found(Mistake::ExpireForgets);
}

#[test]
fn an_expiry_before_its_time_is_found() {
    is_found(Mistake::ExpireEarly);
}

#[test]
fn a_log_that_keeps_the_latest_value_alone_is_found() {
    is_found(Mistake::LatestAlone);
}
