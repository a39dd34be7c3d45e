//! The bugs that the simulator finds and that are not fixed yet. Their violations are counted, but do not fail a
//! run. The change that fixes a bug removes its entry.

use crate::violation::Violation;

/// A bug that is not fixed yet.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownFailure {
    /// A short name, which sweeps print.
    pub name: &'static str,
    /// The title of the issue that will fix it.
    pub issue: &'static str,
    /// What goes wrong, in one sentence.
    pub description: &'static str,
    /// The text that a violation must contain. A checker must use it for this bug only, or it hides others.
    pub text: &'static str,
}

/// All known failures.
pub const KNOWN_FAILURES: &[KnownFailure] = &[];

/// A violation that a known failure explains.
#[derive(Clone, Debug)]
pub struct KnownViolation {
    /// The name of the known failure.
    pub name: &'static str,
    /// The description of the violation.
    pub text: String,
}

/// The entry of `list` that explains a violation.
pub(crate) fn find<'a>(list: &'a [KnownFailure], violation: &str) -> Option<&'a KnownFailure> {
    list.iter().find(|it| violation.contains(it.text))
}

/// Removes and returns the violations that `list` explains.
pub(crate) fn extract(
    list: &[KnownFailure],
    violations: &mut Vec<Violation>,
) -> Vec<KnownViolation> {
    let mut known = Vec::new();
    violations.retain(|Violation { text, .. }| {
        let failure = find(list, text);
        known.extend(failure.map(|it| KnownViolation { name: it.name, text: text.clone() }));
        failure.is_none()
    });
    known
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_matching_violations_are_extracted() {
        let list = [KnownFailure { name: "a", issue: "", description: "", text: "revived key" }];
        let mut all =
            ["lost key 1", "a revived key 2"].map(|it| Violation::safety(it.into())).into();
        let known = extract(&list, &mut all);
        assert_eq!((known.len(), known[0].name, all.len()), (1, "a", 1));
        assert_eq!(all[0].text, "lost key 1");
    }
}
