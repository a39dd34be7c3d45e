//! Terms and summaries between the wire and the types.

use quorate_types::FieldError;
use quorate_types::query::{Summary, Term, TermSpan};

use crate::v1::{self, term};

/// A term, or none, as it travels.
pub fn term_to_wire(term: Option<Term>) -> v1::Term {
    let term = term.map(|term| match term {
        Term::Text(text) => term::Term::Text(text),
        Term::Integer(_) | Term::Real(_) => term::Term::Number(term.to_string()),
    });
    v1::Term { term }
}

/// The term that has travelled, or none.
///
/// # Errors
/// A number that is none.
pub fn term_from_wire(wire: Option<v1::Term>) -> Result<Option<Term>, FieldError> {
    match wire.and_then(|wire| wire.term) {
        None => Ok(None),
        Some(term::Term::Text(text)) => Ok(Some(Term::Text(text))),
        Some(term::Term::Number(digits)) => Term::number(&digits).map(Some).ok_or_else(|| {
            FieldError::new(
                "terms",
                "a number is written as in JSON, such as -12 or 0.5",
            )
        }),
    }
}

/// A span as it travels.
pub fn span_to_wire(span: TermSpan) -> v1::TermSpan {
    v1::TermSpan {
        from: Some(term_to_wire(span.from)),
        to: Some(term_to_wire(span.to)),
    }
}

/// The span that has travelled.
///
/// # Errors
/// As [`term_from_wire`].
pub fn span_from_wire(wire: v1::TermSpan) -> Result<TermSpan, FieldError> {
    Ok(TermSpan {
        from: term_from_wire(wire.from)?,
        to: term_from_wire(wire.to)?,
    })
}

/// A summary as it travels.
pub fn summary_to_wire(summary: Summary) -> v1::Summary {
    v1::Summary {
        count: summary.count,
        numbers: summary.numbers,
        sum: Some(term_to_wire(summary.sum())),
        min: Some(term_to_wire(summary.min)),
        max: Some(term_to_wire(summary.max)),
    }
}

/// The summary that has travelled.
///
/// # Errors
/// As [`term_from_wire`].
pub fn summary_from_wire(wire: v1::Summary) -> Result<Summary, FieldError> {
    let bounds = (term_from_wire(wire.min)?, term_from_wire(wire.max)?);
    let sum = term_from_wire(wire.sum)?;
    Ok(Summary::told((wire.count, wire.numbers), sum, bounds))
}
