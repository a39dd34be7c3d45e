//! Random schedules of an eventual range, which compare the real store with a reference model. The real rules
//! must keep every invariant, and each planted bug must break one within 1,000 seeds.
//!
//! `QUORATE_SEEDS=100000` sets the number of seeds for runs without planted bugs.

mod exact;
mod random;
mod world;

use world::{Course, Mistake, World};

/// Default number of seeds for a run without planted bugs. `QUORATE_SEEDS` overrides it.
const SEEDS_DEFAULT: u64 = 300;
/// Number of seeds within which a planted bug must be detected.
const MISTAKE_SEEDS: u64 = 1_000;

fn passes(course: Course) {
    for seed in quorate_seeds::seeds(SEEDS_DEFAULT) {
        if let Err(why) = World::new(seed, course).run() {
            panic!("seed {seed}: {why}");
        }
    }
}

fn is_found(mistake: Mistake) {
    let course = Course {
        mistake: Some(mistake),
        ..Course::default()
    };
    let found = (0..MISTAKE_SEEDS).any(|seed| World::new(seed, course).run().is_err());
    assert!(found, "{mistake:?} went unnoticed in {MISTAKE_SEEDS} seeds");
}

#[test]
fn nothing_is_lost_and_nothing_comes_back() {
    passes(Course::default());
}

#[test]
fn nothing_is_lost_and_nothing_comes_back_while_a_primary_is_away() {
    passes(Course {
        away: true,
        ..Course::default()
    });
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
fn a_clock_that_forgets_is_found() {
    is_found(Mistake::Forget);
}

#[test]
fn a_hint_deleted_after_any_primary_is_found() {
    is_found(Mistake::AnyPrimary);
}

#[test]
fn a_clock_filled_before_its_records_is_found() {
    is_found(Mistake::ClockFirst);
}

#[test]
fn a_clock_newer_than_its_records_is_found() {
    is_found(Mistake::ClockNewer);
}

#[test]
fn an_empty_primary_under_its_old_name_is_found() {
    is_found(Mistake::Empty);
}

#[test]
fn a_context_of_maxima_is_found() {
    is_found(Mistake::Maxima);
}
