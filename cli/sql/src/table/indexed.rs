//! Converts conditions on an indexed column to spans of terms. The spans may cover more terms than the
//! conditions match, but never fewer: SQLite rechecks each row.
//!
//! SQLite converts between text and numbers according to a column's type affinity. All terms of the other
//! type are therefore read as well; most indexes have none.

use std::fmt::{self, Display};

use quorate_types::prefix_end;
use quorate_types::query::{Term, TermSpan};
use rusqlite::types::ValueRef;

use super::span::Comparison;
use crate::value::{Cell, Kind, is_exact_as_real};

/// The index scan of a plan.
#[derive(Clone, Debug)]
pub(crate) struct IndexScan {
    pub(super) name: String,
    /// The type of the indexed column.
    pub(super) kind: Option<Kind>,
    pub(super) conditions: Vec<(Comparison, Operand)>,
}

/// The value that a column is compared with.
#[derive(Clone, Debug)]
pub(super) enum Operand {
    Constant(Cell),
    /// A value supplied at run time, at this index among the plan's arguments.
    Argument(usize),
}

impl IndexScan {
    pub(super) fn has_equal(&self) -> bool {
        let mut comparisons = self.conditions.iter().map(|(comparison, _)| comparison);
        comparisons.any(|comparison| *comparison == Comparison::Equal)
    }

    /// The spans of terms to read, or `None` if the conditions cannot exclude keys that have no term.
    pub(super) fn spans(&self, values: &[ValueRef<'_>]) -> Option<Vec<TermSpan>> {
        let mut narrowest: Option<TermSpan> = None;
        for (comparison, operand) in &self.conditions {
            let value = match operand {
                Operand::Constant(cell) => cell.as_sql(),
                Operand::Argument(at) => values[*at],
            };
            if let Some(span) = term_span(self.kind, *comparison, value) {
                narrowest = Some(narrowest.map_or(span.clone(), |known| intersect(known, span)));
            }
        }
        let span = narrowest?;
        let others = match span.from.as_ref().or(span.to.as_ref()) {
            Some(Term::Text(text)) if span.from == span.to && !may_be_number(text) => None,
            Some(Term::Text(_)) => Some(Term::Real(f64::NEG_INFINITY)),
            _ => Some(Term::text("")),
        };
        let others = others.map(|first| TermSpan { from: Some(first), to: None });
        Some([span].into_iter().chain(others).collect())
    }
}

/// The terms of the value's own type that can satisfy a condition, or `None` if they cannot be determined.
pub(super) fn term_span(
    kind: Option<Kind>,
    comparison: Comparison,
    value: ValueRef<'_>,
) -> Option<TermSpan> {
    let is_numeric = matches!(kind, None | Some(Kind::Integer | Kind::Real | Kind::Boolean));
    let term = match value {
        ValueRef::Text(text) if matches!(kind, None | Some(Kind::Text)) => Term::text(text),
        // Larger JSON numbers are rounded in a column, but not in an index.
        ValueRef::Integer(integer) if is_numeric && is_exact_as_real(integer) => {
            Term::Integer(integer.into())
        }
        ValueRef::Real(real) if is_numeric && is_exact_as_real(real as i64) => Term::Real(real),
        _ => return None,
    };
    let with_prefix = |wildcards: &[u8]| {
        let pattern = value.as_bytes().ok()?;
        let prefix = pattern.split(|byte| wildcards.contains(byte)).next()?;
        let end = Some(prefix_end(prefix)).filter(|end| !end.is_empty())?;
        Some((Some(Term::text(prefix)), Some(Term::Text(end))))
    };
    let (from, to) = match comparison {
        Comparison::Equal => (Some(term.clone()), Some(term)),
        Comparison::Above | Comparison::AtLeast => (Some(term), None),
        Comparison::Below | Comparison::AtMost => (None, Some(term)),
        Comparison::Like => with_prefix(b"%_\0")?,
        Comparison::Glob => with_prefix(b"*?[\0")?,
    };
    Some(TermSpan { from, to })
}

/// The intersection of two spans. If their terms differ in type, returns the first span.
fn intersect(one: TermSpan, other: TermSpan) -> TermSpan {
    let is_text =
        |it: &TermSpan| matches!(it.from.as_ref().or(it.to.as_ref()), Some(Term::Text(_)));
    if is_text(&one) != is_text(&other) {
        return one;
    }
    TermSpan {
        from: one.from.into_iter().chain(other.from).max_by(Term::compare),
        to: one.to.into_iter().chain(other.to).min_by(Term::compare),
    }
}

/// Whether the text could be a number that SQLite converted to text.
fn may_be_number(text: &[u8]) -> bool {
    str::from_utf8(text).is_ok_and(|text| text.trim().parse::<f64>().is_ok())
}

/// The description shown by `EXPLAIN`.
impl Display for IndexScan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "index {}", self.name)?;
        let mut operands = self.conditions.iter().map(|(_, operand)| operand);
        let is_fixed = operands.all(|operand| matches!(operand, Operand::Constant(_)));
        let spans = is_fixed.then(|| self.spans(&[])).flatten();
        let Some(TermSpan { from, to }) = spans.iter().flatten().next() else {
            return write!(out, ", one term at a time");
        };
        match (from, to) {
            (Some(from), Some(to)) if from == to => write!(out, " = {from}"),
            (Some(from), Some(to)) => write!(out, " from {from} to {to}"),
            (Some(from), None) => write!(out, " from {from}"),
            (None, Some(to)) => write!(out, " to {to}"),
            (None, None) => Ok(()),
        }
    }
}
