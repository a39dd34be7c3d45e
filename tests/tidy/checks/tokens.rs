//! A minimal Rust tokenizer, so that checks can tell code from comments and literals.

/// An identifier, a literal with its quotes, `::`, or one punctuation character.
#[derive(Clone, Copy)]
pub struct Token<'a> {
    /// The token as written.
    pub text: &'a str,
    /// The line on which it starts, counted from 1.
    pub line: usize,
}

/// Splits source code into tokens, without comments and white space.
pub fn tokenize(source: &str) -> Vec<Token<'_>> {
    let (mut rest, mut line, mut tokens) = (source, 1, Vec::new());
    while !rest.is_empty() {
        let (text, tail) = rest.split_at(token_length(rest));
        if !(text.trim().is_empty() || text.starts_with("//") || text.starts_with("/*")) {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = tail;
    }
    tokens
}

/// Whether `tokens` starts with the given texts.
pub fn starts_with(tokens: &[Token], texts: &[&str]) -> bool {
    let first = tokens.iter().take(texts.len());
    first.map(|token| token.text).eq(texts.iter().copied())
}

/// The number of tokens in the bracketed group that `tokens` starts with, brackets included.
pub fn group_length(tokens: &[Token]) -> usize {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        match token.text {
            "(" | "[" | "{" => depth += 1,
            ")" | "]" | "}" => depth -= 1,
            _ => {}
        }
        depth == 0
    });
    end.map_or(tokens.len(), |end| end + 1)
}

/// The length in bytes of the token or comment that `source` starts with.
fn token_length(source: &str) -> usize {
    let through = |from: usize, end: &str| {
        let found = source[from..].find(end);
        found.map_or(source.len(), |at| from + at + end.len())
    };
    let word = source.find(|c: char| !c.is_alphanumeric() && c != '_');
    let word = word.unwrap_or(source.len());
    let after_hashes = source[word..].trim_start_matches('#');
    if matches!(&source[..word], "r" | "br") && after_hashes.starts_with('"') {
        let quote = source.len() - after_hashes.len();
        return through(quote + 1, &format!("\"{}", &source[word..quote]));
    }
    let mut chars = source.chars();
    match (chars.next().unwrap(), chars.next(), chars.next()) {
        _ if word > 0 => word,
        ('/', Some('/'), _) => through(2, "\n"),
        ('/', Some('*'), _) => through(2, "*/"),
        (':', Some(':'), _) => 2,
        ('\'', Some('\\'), _) => through(3, "'"),
        ('\'', Some(c), Some('\'')) => c.len_utf8() + 2,
        ('"', ..) => {
            let mut escaped = false;
            let end = source.bytes().skip(1).position(|byte| {
                let closes = byte == b'"' && !escaped;
                escaped = byte == b'\\' && !escaped;
                closes
            });
            end.map_or(source.len(), |end| end + 2)
        }
        (c, ..) => c.len_utf8(),
    }
}

#[test]
fn literals_are_single_tokens_and_comments_are_dropped() {
    let source = "a::b // c\n/* d */ '\"' '\\'' &'e \"f\\\"}\" r#\"g\"h\"#";
    let tokens = tokenize(source);
    let texts: Vec<&str> = tokens.iter().map(|token| token.text).collect();
    assert_eq!(texts.join(" "), r##"a :: b '"' '\'' & ' e "f\"}" r#"g"h"#"##);
    assert_eq!(tokens[3].line, 2);
}
