//! Compares the checkers with exhaustive search on small random histories. A verdict must agree with the search,
//! or be unknown. `--nocapture` shows how often each verdict occurred.
//!
//! `QUORATE_BRUTE_FORCE_HISTORIES` sets the number of histories of each kind. A failure prints its seed,
//! and `QUORATE_BRUTE_FORCE_SEED` runs only that seed.

mod isolation;
mod levels;
mod long_histories;
mod objects;
mod recording;
mod registers;
mod rng;
mod transactions;

use std::ops::Range;

use quorate_jepsen::{Report, Verdict};

/// Histories per model in the default tests, and in the slow ones.
const QUICK_HISTORIES: u64 = 500;
const FULL_HISTORIES: u64 = 10_000;

/// The verdicts for one model.
#[derive(Default)]
struct Agreement {
    name: String,
    valid: usize,
    invalid: usize,
    unknown: usize,
    disagreements: Vec<String>,
}

impl Agreement {
    fn new(model: &str, consistency: &str) -> Self {
        Self { name: format!("{model} {consistency}"), ..Self::default() }
    }

    fn record(&mut self, seed: u64, report: &Report, is_valid: bool, history: impl Fn() -> String) {
        match (report.verdict, is_valid) {
            (Verdict::Valid, true) => self.valid += 1,
            (Verdict::Invalid, false) => self.invalid += 1,
            (Verdict::Unknown, _) => self.unknown += 1,
            _ => self.disagreements.push(format!(
                "seed {seed}\n{}\nwrongly {}",
                history(),
                report.to_text(&self.name)
            )),
        }
    }

    /// Also requires both verdicts to be common, and `unknown` to be rare.
    #[allow(clippy::print_stdout)]
    fn assert_all(all: &[Self]) {
        let mut problems = Vec::new();
        for Self { name, valid, invalid, unknown, disagreements } in all {
            let counts = format!("{name}: {valid} valid, {invalid} invalid, {unknown} unknown");
            println!("{counts}");
            let total = valid + invalid + unknown;
            if total >= 100 && (valid.min(invalid) * 50 < total || unknown * 10 > total) {
                problems.push(counts);
            }
            problems.extend(disagreements.iter().min_by_key(|it| it.len()).cloned());
        }
        assert!(problems.is_empty(), "{}", problems.join("\n"));
    }
}

/// The seeds to run.
fn seeds(histories: u64) -> Range<u64> {
    let number = |name: &str| {
        let text = std::env::var(name).ok()?;
        Some(text.parse::<u64>().expect("a number"))
    };
    match number("QUORATE_BRUTE_FORCE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("QUORATE_BRUTE_FORCE_HISTORIES").unwrap_or(histories),
    }
}
