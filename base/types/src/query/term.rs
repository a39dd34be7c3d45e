//! Terms, the results of expressions: their ordering and their order-preserving encoding.

use std::cmp::Ordering;
use std::fmt;

use bytes::Bytes;

use crate::limits::TERM_STORED_MAX_BYTES;

/// First bytes of encoded terms.
const NUMBER: u8 = 1;
const TEXT: u8 = 2;

/// A number or a text. Numbers sort before texts and compare by value, so `1` equals `1.0`. Texts compare
/// bytewise. JSON's `true` and `false` are 1 and 0, as in SQLite.
#[derive(Clone, Debug, PartialEq)]
pub enum Term {
    /// An integer.
    Integer(i128),
    /// Any other number; never NaN.
    Real(f64),
    /// A text, which need not be valid UTF-8.
    Text(Bytes),
}

impl Term {
    /// Creates a text term by copying the bytes.
    pub fn text(text: impl AsRef<[u8]>) -> Term {
        Term::Text(Bytes::copy_from_slice(text.as_ref()))
    }

    /// Parses a JSON number; `None` if the text is not one.
    pub fn number(text: &str) -> Option<Term> {
        let begins = text.starts_with(|first: char| first == '-' || first.is_ascii_digit());
        let is_json = begins && super::json::parse_raw(text.as_bytes()) == Some(text);
        is_json.then(|| Term::from_json(text))?
    }

    /// Converts valid JSON; `None` for `null`. Objects and arrays become their JSON text.
    pub(super) fn from_json(json: &str) -> Option<Term> {
        Some(match json.as_bytes().first()? {
            b'n' => return None,
            b't' => Term::Integer(1),
            b'f' => Term::Integer(0),
            b'"' if !json.contains('\\') => Term::text(&json[1..json.len() - 1]),
            // A string with a lone surrogate does not decode, so it is kept as written.
            b'"' => serde_json::from_str::<String>(json).map_or(Term::text(json), Term::text),
            b'{' | b'[' => Term::text(json),
            _ => match json.parse() {
                Ok(whole) => Term::Integer(whole),
                Err(_) => Term::Real(json.parse().ok()?),
            },
        })
    }

    /// The bytes of a text, or the digits of a number, which [`Term::number`] reads back.
    pub fn into_text(self) -> Bytes {
        match self {
            Term::Text(text) => text,
            Term::Integer(whole) => whole.to_string().into(),
            Term::Real(real) if real == f64::INFINITY => Bytes::from_static(b"1e999"),
            Term::Real(real) if real == f64::NEG_INFINITY => Bytes::from_static(b"-1e999"),
            Term::Real(real) => format!("{real:?}").into(),
        }
    }

    /// Approximate memory use, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Term::Text(text) => size_of::<Term>() + text.len(),
            Term::Integer(_) | Term::Real(_) => size_of::<Term>(),
        }
    }

    /// Compares two terms in index order.
    pub fn compare(&self, other: &Term) -> Ordering {
        match (self, other) {
            (Term::Integer(one), Term::Integer(other)) => one.cmp(other),
            (Term::Text(one), Term::Text(other)) => one.cmp(other),
            (Term::Text(_), _) => Ordering::Greater,
            (_, Term::Text(_)) => Ordering::Less,
            _ => self.encode().cmp(&other.encode()),
        }
    }

    /// An order-preserving encoding. Equal terms have equal encodings.
    pub fn encode(&self) -> Bytes {
        // The nearest float, and the remainder for an integer that no float represents exactly.
        let (nearest, rest) = match self {
            Term::Text(text) => return [&[TEXT], &text[..]].concat().into(),
            Term::Integer(whole) => (*whole as f64, whole - (*whole as f64) as i128),
            Term::Real(real) => (*real, 0),
        };
        // Adding zero turns -0.0 into 0.0.
        let bits = (nearest + 0.0).to_bits();
        let sorted = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
        let mut encoded = vec![NUMBER];
        encoded.extend(sorted.to_be_bytes());
        encoded.push(u8::from(rest >= 0) + u8::from(rest > 0));
        if rest != 0 {
            encoded.extend(rest.to_be_bytes());
        }
        encoded.into()
    }

    /// The truncated encoding that an index stores. Long texts with the same prefix get the same bytes.
    pub fn stored(&self) -> Bytes {
        truncate(self.encode())
    }
}

fn truncate(encoded: Bytes) -> Bytes {
    match encoded.get(..=TERM_STORED_MAX_BYTES) {
        // Copy, so that the long buffer can be freed.
        Some(head) => Bytes::copy_from_slice(head),
        None => encoded,
    }
}

/// Human-readable form, with texts in quotes.
impl fmt::Display for Term {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.clone().into_text();
        let text = String::from_utf8_lossy(&text);
        match self {
            Term::Text(_) => write!(out, "{text:?}"),
            Term::Integer(_) | Term::Real(_) => out.write_str(&text),
        }
    }
}

/// An inclusive range of terms. With one open end it contains only terms of the other end's type (numbers or
/// texts). With both ends open it contains all terms.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TermSpan {
    /// The inclusive lower bound.
    pub from: Option<Term>,
    /// The inclusive upper bound.
    pub to: Option<Term>,
}

impl TermSpan {
    /// The span that contains only `term`.
    pub fn equal(term: Term) -> TermSpan {
        TermSpan { from: Some(term.clone()), to: Some(term) }
    }

    /// The span as a half-open interval of encoded terms.
    pub fn encoded(&self) -> (Bytes, Bytes) {
        self.bounds(Term::encode)
    }

    /// The span as a half-open interval of the truncated terms that indexes store.
    pub fn stored(&self) -> (Bytes, Bytes) {
        self.bounds(Term::stored)
    }

    fn bounds(&self, bytes: fn(&Term) -> Bytes) -> (Bytes, Bytes) {
        let (from, to) = (self.from.as_ref().map(bytes), self.to.as_ref().map(bytes));
        let end = match &to {
            Some(to) => [to, &[0][..]].concat(),
            None => vec![from.as_ref().map_or(TEXT, |from| from[0]) + 1],
        };
        let lowest = || vec![to.as_ref().map_or(NUMBER, |to| to[0])].into();
        (from.unwrap_or_else(lowest), end.into())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn encoded_terms_sort_as_their_values_do() {
        let ascending = "-1e999 -18446744073709551617 -18446744073709551616 -2.5 -2 0 1e-300 1 1.5 \
                      9007199254740992 9007199254740993 9007199254740994 18446744073709551614 \
                      18446744073709551615 1e30 1e999";
        let numbers = ascending.split(' ').map(|item| Term::number(item).unwrap());
        let terms: Vec<Term> = numbers.chain(["", "0", "a", "a\0"].map(Term::text)).collect();
        for pair in terms.windows(2) {
            assert!(pair[0].encode() < pair[1].encode(), "{pair:?}");
            assert_eq!(pair[0].compare(&pair[1]), Ordering::Less, "{pair:?}");
        }
        for term in terms.iter().filter(|item| !matches!(item, Term::Text(_))) {
            assert_eq!(Term::number(&term.to_string()).as_ref(), Some(term));
        }
        for (one, other) in [("1", "1.0"), ("0", "-0.0"), ("100", "1e2")] {
            let [one, other] = [one, other].map(|item| Term::number(item).unwrap().encode());
            assert_eq!(one, other);
        }
    }

    #[test]
    fn only_json_numbers_parse() {
        for text in ["", "007", "+1", "1 ", "1.", "-", "inf", "true", "0x1", "1-2"] {
            assert_eq!(Term::number(text), None, "{text}");
        }
    }

    #[test]
    fn open_span_contains_only_terms_of_one_type() {
        let has = |from: Option<Term>, to: Option<Term>| {
            let (start, end) = TermSpan { from, to }.encoded();
            let terms = [Term::Integer(1), Term::Integer(9), Term::text(""), Term::text("z")];
            terms.map(|term| (start.clone()..end.clone()).contains(&term.encode()))
        };
        let (five, middle) = (Some(Term::Integer(5)), Some(Term::text("m")));
        assert_eq!(has(five.clone(), None), [false, true, false, false]);
        assert_eq!(has(None, middle.clone()), [false, false, true, false]);
        assert_eq!(has(five, middle), [false, true, true, false]);
        assert_eq!(has(None, None), [true; 4]);
    }
}
