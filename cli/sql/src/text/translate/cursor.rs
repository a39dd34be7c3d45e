//! A position in a statement's tokens, which skips whitespace and comments.

use super::Result;
use crate::error::SqlError;
use crate::text::tokens::{Token, join};

/// Keywords that end a `SELECT` list.
const CLAUSES: [&str; 9] =
    ["from", "where", "group", "having", "order", "limit", "union", "intersect", "except"];
/// Other keywords that are not an alias unless `AS` precedes them.
const NOT_ALIASES: [&str; 14] = [
    "cross", "full", "inner", "join", "left", "natural", "not", "offset", "on", "right", "using",
    "window", "fetch", "select",
];
/// Postgres syntax that has no translation, and the alternative.
const UNSUPPORTED: [(&str, &str); 13] = [
    ("at time zone", "times are in UTC; datetime(x, '+2 hours') shifts one"),
    ("between symmetric", "write the lower bound first"),
    ("distinct on", "filter on row_number() OVER (PARTITION BY …)"),
    ("except all", "use EXCEPT or NOT EXISTS"),
    ("extract (", "use strftime(), as in strftime('%Y', x)::int"),
    ("fetch first", "use LIMIT"),
    ("for update", "SQL is read-only"),
    ("grouping sets", "combine the groupings with UNION ALL"),
    ("intersect all", "use INTERSECT or EXISTS"),
    ("lateral", "use a correlated subquery"),
    ("similar to", "use LIKE or ~"),
    ("tablesample", "use ORDER BY random() LIMIT n"),
    ("within group", "use a window function"),
];

pub(super) struct Cursor<'a> {
    tokens: &'a [Token],
    /// The indexes of the tokens that are not whitespace or comments.
    words: Vec<usize>,
    /// An index into `words`.
    pub(super) position: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(tokens: &'a [Token]) -> Self {
        let words = (0..tokens.len()).filter(|at| !tokens[*at].is_space()).collect();
        Self { tokens, words, position: 0 }
    }

    fn word(&self, position: usize) -> Option<&'a Token> {
        self.words.get(position).map(|at| &self.tokens[*at])
    }

    pub(super) fn peek(&self, ahead: usize) -> Option<&'a Token> {
        self.word(self.position + ahead)
    }

    pub(super) fn next(&mut self) -> Result<&'a Token> {
        self.next_if(|_| true).ok_or_else(|| self.error())
    }

    pub(super) fn next_if(&mut self, accepts: impl FnOnce(&Token) -> bool) -> Option<&'a Token> {
        let token = self.peek(0).filter(|token| accepts(token))?;
        self.position += 1;
        Some(token)
    }

    fn matches(&self, position: usize, phrase: &str) -> bool {
        phrase
            .split(' ')
            .zip(position..)
            .all(|(text, at)| self.word(at).is_some_and(|token| token.is(text)))
    }

    /// Whether the next tokens are these keywords or symbols, separated by spaces.
    pub(super) fn is_at(&self, phrase: &str) -> bool {
        self.matches(self.position, phrase)
    }

    pub(super) fn is_at_query(&self) -> bool {
        self.peek(0).is_some_and(|token| token.is_any(&["select", "with", "values"]))
    }

    /// Consumes a phrase if it comes next.
    pub(super) fn take(&mut self, phrase: &str) -> bool {
        let found = self.is_at(phrase);
        if found {
            self.position += phrase.split(' ').count();
        }
        found
    }

    /// Consumes and returns the first of the phrases that comes next.
    pub(super) fn take_any(&mut self, phrases: &[&'static str]) -> Option<&'static str> {
        phrases.iter().copied().find(|phrase| self.take(phrase))
    }

    pub(super) fn expect(&mut self, phrase: &str) -> Result<()> {
        self.take(phrase).then_some(()).ok_or_else(|| self.error())
    }

    /// Consumes an identifier in any of SQLite's spellings, and returns it unquoted.
    pub(super) fn name(&mut self) -> Result<String> {
        if self.take("[") {
            let start = self.position;
            while self.next_if(|token| !token.is("]")).is_some() {}
            let name = self.source(start);
            return self.expect("]").map(|()| name);
        }
        let token = self.next_if(is_identifier);
        token.map(Token::unquoted).ok_or_else(|| self.error())
    }

    /// Consumes `a.b.c`, and drops the schemas `public` and `pg_catalog`.
    pub(super) fn path(&mut self) -> Result<Vec<String>> {
        let mut path = vec![self.name()?];
        while !self.is_at(". *") && self.take(".") {
            path.push(self.name()?);
        }
        if path.len() > 1 && ["public", "pg_catalog"].contains(&&*path[0].to_ascii_lowercase()) {
            path.remove(0);
        }
        Ok(path)
    }

    pub(super) fn alias(&mut self) -> Result<Option<String>> {
        if self.take("as") {
            let keyword = self.next_if(Token::is_name).map(Token::unquoted);
            return keyword.map_or_else(|| self.name(), Ok).map(Some);
        }
        Ok(self
            .next_if(|token| is_identifier(token) && !token.is_any(&NOT_ALIASES))
            .map(Token::unquoted))
    }

    /// The position after the `SELECT` list that starts here.
    pub(super) fn end_of_select_list(&self) -> usize {
        let (mut depth, mut at) = (0, self.position);
        while let Some(token) = self.word(at) {
            depth += token.nesting();
            let continues = || ["distinct", "as"].iter().any(|word| self.matches(at - 1, word));
            if depth < 0 || (depth == 0 && token.is_any(&CLAUSES) && !continues()) {
                break;
            }
            at += 1;
        }
        at
    }

    /// The source text from `start` to the current position.
    pub(super) fn source(&self, start: usize) -> String {
        let words = &self.words[start..self.position];
        words
            .first()
            .zip(words.last())
            .map(|(first, last)| join(&self.tokens[*first..=*last]))
            .unwrap_or_default()
    }

    /// The error for an unexpected token, which names the construct if it is a known one.
    pub(super) fn error(&self) -> SqlError {
        let is_near = |phrase| {
            (self.position.saturating_sub(5)..=self.position).any(|at| self.matches(at, phrase))
        };
        if let Some((phrase, hint)) = UNSUPPORTED.iter().find(|(phrase, _)| is_near(phrase)) {
            return SqlError::unsupported(phrase.trim_end_matches(" (").to_uppercase(), hint);
        }
        SqlError::Invalid(match self.peek(0) {
            None => "incomplete input".to_owned(),
            Some(token) => format!("near \"{}\": syntax error", token.text),
        })
    }
}

fn is_identifier(token: &Token) -> bool {
    (token.is_name() && !token.is_any(&CLAUSES) && !token.is("on")) || token.text.starts_with('\'')
}
