//! Compares the checkers with exhaustive search on small random histories: all linearizations for
//! registers, and all serial orders for transactions. The two must always agree.
//!
//! `QUORATE_BRUTE_FORCE_HISTORIES` sets the number of histories of each kind. A failure prints its seed,
//! and `QUORATE_BRUTE_FORCE_SEED` runs only that seed.

mod recording;
mod registers;
mod rng;
mod transactions;

use std::ops::Range;

/// Default number of histories of each kind.
const HISTORIES: u64 = 10_000;

/// The seeds to run.
fn seeds() -> Range<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().expect("a number"))
    };
    match number("QUORATE_BRUTE_FORCE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("QUORATE_BRUTE_FORCE_HISTORIES").unwrap_or(HISTORIES),
    }
}
