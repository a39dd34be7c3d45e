//! Case-insensitive lookups in an index on `lower(…)`.

use quorate_types::query::{Term, TermSpan};

/// Lowercases the single terms among `spans`, if the index on `expression` has no term with a capital letter.
/// Ranges keep their bounds, because SQL relies on their bytewise meaning.
pub(crate) fn fold_terms(mut spans: Vec<TermSpan>, expression: &str) -> Vec<TermSpan> {
    if is_lowercase(expression) {
        for span in spans.iter_mut().filter(|span| span.from == span.to) {
            if let Some(Term::Text(text)) = &mut span.from {
                *text = text.to_ascii_lowercase().into();
                span.to.clone_from(&span.from);
            }
        }
    }
    spans
}

/// Whether a valid expression has no field, key, value or capital letter outside of `lower(…)`.
fn is_lowercase(expression: &str) -> bool {
    let (mut quote, mut lower_depth, mut outside) = (None, 0, String::new());
    for c in expression.chars().filter(|c| !c.is_whitespace()) {
        match (quote, c) {
            (Some(_), 'A'..='Z') if lower_depth == 0 => return false,
            (Some(_), _) => quote = quote.filter(|open| *open != c),
            (None, '\'' | '"') => quote = Some(c),
            (None, '(') if lower_depth > 0 || outside.ends_with("lower") => lower_depth += 1,
            (None, _) if lower_depth > 0 => lower_depth -= usize::from(c == ')'),
            (None, _) => outside.push(c.to_ascii_lowercase()),
        }
    }
    !["$", "key", "value"].iter().any(|operand| outside.contains(operand))
}
