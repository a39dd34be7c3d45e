//! The failure rates of a sweep: one for each kind of violation.

use std::collections::BTreeMap;
use std::fmt;

use quorate_simulate::{Outcome, Violation, ViolationKind};
use serde_json::{Value as Json, json};

/// The seeds with a violation of each kind. A seed can count for several kinds.
#[derive(Default)]
pub(super) struct Rates {
    seeds: u64,
    /// The first violation, or the first that is not tolerated.
    violations: BTreeMap<(ViolationKind, u64), Violation>,
}

impl Rates {
    pub(super) fn add(&mut self, seed: u64, outcome: &Outcome) {
        self.seeds += 1;
        for violation in outcome.violations.iter().chain(&outcome.tolerated) {
            self.violations.entry((violation.kind, seed)).or_insert_with(|| violation.clone());
        }
    }

    /// The violations that count, but do not fail their seeds.
    pub(super) fn tolerated(&self) -> impl Iterator<Item = (u64, &Violation)> {
        let all = self.violations.iter().map(|((_, seed), violation)| (*seed, violation));
        all.filter(|(_, violation)| violation.is_tolerated)
    }

    /// The failed and the tolerated seeds of a kind, and both together per thousand seeds.
    fn of(&self, kind: ViolationKind) -> (Vec<u64>, Vec<u64>, f64) {
        let all = self.violations.range((kind, 0)..=(kind, u64::MAX));
        let seeds = |is_tolerated| {
            let matching = all.clone().filter(|(_, it)| it.is_tolerated == is_tolerated);
            matching.map(|((_, seed), _)| *seed).collect()
        };
        (seeds(false), seeds(true), all.clone().count() as f64 * 1_000.0 / self.seeds.max(1) as f64)
    }

    pub(super) fn to_json(&self) -> Json {
        let rates = ViolationKind::ALL.map(|kind| {
            let (failed, tolerated, rate) = self.of(kind);
            (kind.name(), json!({ "failed": failed, "tolerated": tolerated, "per_thousand": rate }))
        });
        Json::from_iter(rates)
    }
}

impl fmt::Display for Rates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rates = ViolationKind::ALL.map(|kind| {
            let (failed, tolerated, rate) = self.of(kind);
            let counts = match (failed.len(), tolerated.len()) {
                (0, 0) => String::new(),
                (failed, tolerated) => format!(" ({failed} failed, {tolerated} tolerated)"),
            };
            format!("{} {rate:.1}{counts}", kind.name())
        });
        write!(f, "per thousand seeds: {}", rates.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_counts_once_for_each_kind() {
        let (mut outcome, mut rates) = (Outcome::default(), Rates::default());
        outcome.add(Violation::progress("late".into()).tolerated_if(true));
        rates.add(1, &outcome);
        outcome.add(Violation::progress("stuck".into()));
        outcome.add(Violation::safety("lost".into()));
        outcome.add(Violation::safety("lost again".into()));
        rates.add(2, &outcome);
        assert_eq!(
            rates.to_string(),
            "per thousand seeds: safety 500.0 (1 failed, 0 tolerated), \
             progress 1000.0 (1 failed, 1 tolerated), diagnosis 0.0"
        );
        let progress = json!({ "failed": [2], "tolerated": [1], "per_thousand": 1000.0 });
        assert_eq!(rates.to_json()["progress"], progress);
    }
}
