//! Converts index terms and aggregate summaries to and from their wire form.

use quorate_types::FieldError;
use quorate_types::query::{Summary, Term, TermSpan};

use crate::v1::{self, term};

/// Converts an optional term to its wire form.
pub fn term_to_wire(term: Option<Term>) -> v1::Term {
    let term = term.map(|term| match term {
        Term::Text(text) => term::Term::Text(text),
        Term::Integer(_) | Term::Real(_) => term::Term::Number(term.to_string()),
    });
    v1::Term { term }
}

/// Converts an optional term from its wire form.
///
/// # Errors
/// A number is malformed.
pub fn term_from_wire(wire: Option<v1::Term>) -> Result<Option<Term>, FieldError> {
    match wire.and_then(|wire| wire.term) {
        None => Ok(None),
        Some(term::Term::Text(text)) => Ok(Some(Term::Text(text))),
        Some(term::Term::Number(digits)) => Term::number(&digits).map(Some).ok_or_else(|| {
            FieldError::new("terms", "expected a number in JSON syntax, such as -12 or 0.5")
        }),
    }
}

/// Converts a span of terms to its wire form.
pub fn span_to_wire(span: TermSpan) -> v1::TermSpan {
    v1::TermSpan { from: Some(term_to_wire(span.from)), to: Some(term_to_wire(span.to)) }
}

/// Converts a span of terms from its wire form.
///
/// # Errors
/// As [`term_from_wire`].
pub fn span_from_wire(wire: v1::TermSpan) -> Result<TermSpan, FieldError> {
    Ok(TermSpan { from: term_from_wire(wire.from)?, to: term_from_wire(wire.to)? })
}

/// Converts a summary to its wire form.
pub fn summary_to_wire(summary: Summary) -> v1::Summary {
    v1::Summary {
        count: summary.count,
        numbers: summary.numbers,
        sum: Some(term_to_wire(summary.sum())),
        min: Some(term_to_wire(summary.min)),
        max: Some(term_to_wire(summary.max)),
    }
}

/// Converts a summary from its wire form.
///
/// # Errors
/// As [`term_from_wire`].
pub fn summary_from_wire(wire: v1::Summary) -> Result<Summary, FieldError> {
    let bounds = (term_from_wire(wire.min)?, term_from_wire(wire.max)?);
    let sum = term_from_wire(wire.sum)?;
    Ok(Summary::told((wire.count, wire.numbers), sum, bounds))
}
