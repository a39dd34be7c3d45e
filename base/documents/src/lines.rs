//! Line diff of two texts, with context lines. No I/O.

use similar::{Algorithm, ChangeTag, capture_diff_slices};

/// Number of context lines shown on each side of a change.
const CONTEXT_LINES: usize = 2;

/// One line of a diff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LineChange<'a> {
    /// A line present in both texts.
    Same(&'a str),
    /// A line present only in the old text.
    Gone(&'a str),
    /// A line present only in the new text.
    New(&'a str),
    /// This many unchanged lines are omitted.
    Skipped(usize),
}

/// Compares two texts line by line, omitting unchanged lines that are far from any change.
pub fn line_changes<'a>(before: &'a str, after: &'a str) -> Vec<LineChange<'a>> {
    let (old, new): (Vec<_>, Vec<_>) = (before.lines().collect(), after.lines().collect());
    let differences = capture_diff_slices(Algorithm::Myers, &old, &new);
    let changes = differences.iter().flat_map(|one| one.iter_changes(&old, &new));
    let changes = changes.map(|change| match change.tag() {
        ChangeTag::Equal => LineChange::Same(change.value()),
        ChangeTag::Delete => LineChange::Gone(change.value()),
        ChangeTag::Insert => LineChange::New(change.value()),
    });
    shorten(changes.collect())
}

fn shorten(all: Vec<LineChange<'_>>) -> Vec<LineChange<'_>> {
    let is_same = |line: &LineChange<'_>| matches!(line, LineChange::Same(_));
    let changed: Vec<usize> =
        (0..all.len()).filter(|line_index| !is_same(&all[*line_index])).collect();
    let near = |line_index: usize| {
        let next = changed.partition_point(|index| *index < line_index);
        let after = changed.get(next).is_some_and(|index| index - line_index <= CONTEXT_LINES);
        let before =
            next.checked_sub(1).is_some_and(|last| line_index - changed[last] <= CONTEXT_LINES);
        after || before
    };
    let mut short = Vec::new();
    for (line_index, line) in all.into_iter().enumerate() {
        if near(line_index) {
            short.push(line);
        } else if let Some(LineChange::Skipped(count)) = short.last_mut() {
            *count += 1;
        } else {
            short.push(LineChange::Skipped(1));
        }
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(before: &str, after: &str, expected: &str) {
        let changes = line_changes(before, after);
        let shown = changes.iter().map(|change| match change {
            LineChange::Same(line) => format!(" {line}"),
            LineChange::Gone(line) => format!("-{line}"),
            LineChange::New(line) => format!("+{line}"),
            LineChange::Skipped(count) => format!("…{count}"),
        });
        assert_eq!(shown.collect::<Vec<_>>().join("|"), expected);
    }

    #[test]
    fn diff_shows_only_changes_and_context() {
        check("a\nb\nc", "a\nx\nc", " a|-b|+x| c");
        check("", "a\nb", "+a|+b");
        check("a\nb", "", "-a|-b");
        check("a\nb\nc\nd", "b\nc\nd\ne", "-a| b| c| d|+e");
        check("1\n2\n3\n4\n5\n6\nx", "1\n2\n3\n4\n5\n6\ny", "…4| 5| 6|-x|+y");
        check("x\n1\n2\n3\n4\n5\n6\nx", "y\n1\n2\n3\n4\n5\n6\ny", "-x|+y| 1| 2|…2| 5| 6|-x|+y");
    }

    #[test]
    fn equal_texts_are_skipped_whole() {
        check("a\nb", "a\nb", "…2");
    }
}
