//! Property tests of the causal store: joins are commutative and idempotent, deltas are equivalent to full
//! states, encodings round-trip, and all other input is rejected.
//!
//! `QUORATE_SEEDS=1000000` sets the number of cases per property.

mod encodings;
mod joins;
mod sets;

use crate::causal_model::random;

use random::Random;

/// Default number of cases per property. `QUORATE_SEEDS` overrides it.
const CASES_DEFAULT: u64 = 5_000;

/// Checks a property over many seeds, and reports the seed that fails.
fn for_all(property: impl Fn(&mut Random)) {
    for seed in quorate_seeds::seeds(CASES_DEFAULT) {
        let run = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            property(&mut Random::new(seed));
        }));
        assert!(run.is_ok(), "seed {seed}: the property above does not hold");
    }
}
