//! The messages for the failed items of an import or export. Errors that differ only in numbers and quoted names
//! are equal, and a long series of them is summarized in one line.

use std::collections::BTreeMap;

/// Maximum number of repetitions of an error that are listed one by one.
const REPETITIONS_LISTED_MAX: usize = 4;
/// Maximum number of different errors whose repetitions are summarized.
const ERRORS_MAX: usize = 1000;
/// Errors are compared by at most this many characters.
const PATTERN_MAX_CHARS: usize = 200;

/// The errors so far, by their pattern.
#[derive(Debug, Default)]
pub(super) struct Failures(BTreeMap<String, Series>);

/// The items that failed with one error.
#[derive(Debug)]
struct Series {
    first_name: String,
    repetitions: usize,
    /// The messages of the first repetitions.
    withheld: Vec<String>,
}

impl Failures {
    /// Records a failure. Returns its message, unless it repeats an earlier error.
    pub(super) fn record(&mut self, name: &str, problem: &str) -> Option<String> {
        let (message, pattern) = (format!("error: {name}: {problem}"), pattern(problem));
        if let Some(series) = self.0.get_mut(&pattern) {
            series.repetitions += 1;
            if series.withheld.len() < REPETITIONS_LISTED_MAX {
                series.withheld.push(message);
            }
            return None;
        }
        if self.0.len() < ERRORS_MAX {
            let first_name = name.to_owned();
            self.0.insert(pattern, Series { first_name, repetitions: 0, withheld: Vec::new() });
        }
        Some(message)
    }

    /// The messages for all repetitions.
    pub(super) fn repetitions(&self) -> impl Iterator<Item = String> {
        self.0.values().flat_map(|Series { first_name, repetitions, withheld }| {
            if withheld.len() == *repetitions {
                return withheld.clone();
            }
            vec![format!("error: {repetitions} more failed in the same way as {first_name}")]
        })
    }
}

/// The text of an error outside of double quotes, without digits.
fn pattern(problem: &str) -> String {
    let unquoted = problem.split('"').step_by(2).flat_map(str::chars);
    unquoted.filter(|it| !it.is_ascii_digit()).take(PATTERN_MAX_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_series_of_equal_errors_is_summarized() {
        let mut failures = Failures::default();
        let many = (1..=5000).map(|it| (format!("line {it}"), format!("key \"k{it}\" repeats")));
        let few = ["a", "b"].map(|name| (name.to_owned(), "too long".to_owned()));
        let all = many.chain(few);
        let mut lines: Vec<_> = all.filter_map(|it| failures.record(&it.0, &it.1)).collect();
        lines.extend(failures.repetitions());
        assert_eq!(
            lines,
            [
                "error: line 1: key \"k1\" repeats",
                "error: a: too long",
                "error: 4999 more failed in the same way as line 1",
                "error: b: too long",
            ]
        );
    }
}
