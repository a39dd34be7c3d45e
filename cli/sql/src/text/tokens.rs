//! Splits SQL into tokens.

use crate::error::SqlError;

/// Multi-character symbols. Each is listed before any symbol that is a prefix of it.
const SYMBOLS: [&str; 19] = [
    "#>>", "#>", "@>", "<@", "&&", "==", "->>", "!~*", "::", "->", "!~", "~*", "<=", ">=", "<>",
    "!=", "||", "<<", ">>",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TokenKind {
    /// Whitespace or a comment.
    Space,
    /// A keyword or a name.
    Word,
    /// A name in double quotes or backticks.
    Name,
    /// A string, a blob or a number.
    Literal,
    /// `$1`, `$2`, …
    Parameter,
    Symbol,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) class: TokenKind,
    /// The source text, including quotes.
    pub(crate) text: String,
}

impl Token {
    pub(crate) fn new(class: TokenKind, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { class, text }
    }

    /// Whether the token is this keyword (ignoring case) or this symbol.
    pub(crate) fn is(&self, text: &str) -> bool {
        matches!(self.class, TokenKind::Word | TokenKind::Symbol)
            && self.text.eq_ignore_ascii_case(text)
    }

    pub(crate) fn is_any(&self, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.is(text))
    }

    pub(crate) fn is_space(&self) -> bool {
        self.class == TokenKind::Space
    }

    /// Whether the token can be an identifier.
    pub(crate) fn is_name(&self) -> bool {
        matches!(self.class, TokenKind::Word | TokenKind::Name)
    }

    /// The token's text without its quotes.
    pub(crate) fn unquoted(&self) -> String {
        match self.text.get(..1) {
            Some(quote @ ("'" | "\"" | "`")) => {
                self.text[1..self.text.len() - 1].replace(&quote.repeat(2), quote)
            }
            _ => self.text.clone(),
        }
    }

    /// The unquoted text in lowercase, for comparing names.
    pub(crate) fn name(&self) -> String {
        self.unquoted().to_ascii_lowercase()
    }

    /// The change in bracket depth: 1, -1 or 0.
    pub(crate) fn nesting(&self) -> isize {
        isize::from(self.is_any(&["(", "["])) - isize::from(self.is_any(&[")", "]"]))
    }
}

/// Tokenizes a text. Concatenating the tokens reproduces the text.
///
/// # Errors
///
/// A string, quoted name or comment is unterminated.
pub(crate) fn tokens(mut text: &str) -> Result<Vec<Token>, SqlError> {
    let mut tokens = Vec::new();
    while let Some(first) = text.chars().next() {
        let Some((class, length)) = next(first, text) else {
            let excerpt: String = text.chars().take(20).collect();
            return Err(SqlError::Invalid(format!("{excerpt}… is not closed")));
        };
        tokens.push(Token::new(class, &text[..length]));
        text = &text[length..];
    }
    Ok(tokens)
}

pub(crate) fn join(tokens: &[Token]) -> String {
    tokens.iter().map(|token| token.text.as_str()).collect()
}

fn next(first: char, text: &str) -> Option<(TokenKind, usize)> {
    let rest = &text[first.len_utf8()..];
    let run = |belongs: fn(char) -> bool| text.len() - rest.trim_start_matches(belongs).len();
    Some(match first {
        _ if first.is_ascii_whitespace() => (TokenKind::Space, run(|c| c.is_ascii_whitespace())),
        '-' if rest.starts_with('-') => (TokenKind::Space, run(|c| c != '\n')),
        '/' if rest.starts_with('*') => (TokenKind::Space, text[2..].find("*/")? + 4),
        '\'' => (TokenKind::Literal, quoted(text, false)?),
        '"' | '`' => (TokenKind::Name, quoted(text, false)?),
        'x' | 'X' if rest.starts_with('\'') => (TokenKind::Literal, 1 + quoted(rest, false)?),
        'e' | 'E' if rest.starts_with('\'') => (TokenKind::Literal, 1 + quoted(rest, true)?),
        '$' if rest.starts_with(|c: char| c.is_ascii_digit()) => {
            (TokenKind::Parameter, run(|c| c.is_ascii_digit()))
        }
        '0'..='9' => (TokenKind::Literal, number(text)),
        '.' if rest.starts_with(|c: char| c.is_ascii_digit()) => (TokenKind::Literal, number(text)),
        _ if is_word_char(first) => (TokenKind::Word, run(is_word_char)),
        _ => {
            let long = SYMBOLS.iter().find(|symbol| text.starts_with(**symbol));
            (TokenKind::Symbol, long.map_or(1, |symbol| symbol.len()))
        }
    })
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii()
}

fn number(text: &str) -> usize {
    let bytes = text.as_bytes();
    let is_hex = text.starts_with("0x") || text.starts_with("0X");
    let ends = |at: &usize| match bytes[*at] {
        b'+' | b'-' => is_hex || !bytes[at - 1].eq_ignore_ascii_case(&b'e'),
        byte => !(byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'_'),
    };
    (1..bytes.len()).find(ends).unwrap_or(bytes.len())
}

/// The length of the quoted token at the start of `text`, including its quotes.
fn quoted(text: &str, has_escapes: bool) -> Option<usize> {
    let bytes = text.as_bytes();
    let mut at = 1;
    loop {
        let byte = *bytes.get(at)?;
        if byte == bytes[0] && bytes.get(at + 1) != Some(&byte) {
            return Some(at + 1);
        }
        at += 1 + usize::from(byte == bytes[0] || (has_escapes && byte == b'\\'));
    }
}
