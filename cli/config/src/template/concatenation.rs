//! Rewrites `a ~ b` as `(a)|string~(b)|string`, because MiniJinja has no hook for the conversion of the operands.

use minijinja::Error;
use minijinja::machinery::{Token, parse, tokenize};
use minijinja::syntax::SyntaxConfig;

/// What the previous token allows next.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    /// The keyword of a statement.
    Statement,
    /// The name of an attribute, filter or test, which may look like a keyword.
    Name,
    Operand,
    Operator,
}

/// A run of tokens without an operator that binds less tightly than `~`.
#[derive(Default)]
struct Operand {
    start: Option<usize>,
    is_concatenated: bool,
}

/// Returns an equivalent template, with the same line numbers, that applies `string` to each operand of `~`.
///
/// # Errors
///
/// The template has a syntax error.
pub(super) fn convert_operands(template: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    // Parentheses could hide an error.
    parse(template, "", syntax.clone())?;
    let (mut operand, mut enclosing) = (Operand::default(), Vec::new());
    let (mut position, mut previous_end, mut insertions) = (Position::Operand, 0, Vec::new());
    for token in tokenize(template, false, syntax.clone()) {
        let (token, span) = token?;
        let is_separator = separates_operands(&token, position);
        if is_separator {
            let is_concatenated = matches!(token, Token::Tilde);
            if let Some(start) =
                operand.start.filter(|_| operand.is_concatenated || is_concatenated)
            {
                insertions.extend([(start, " ("), (previous_end, ")|string ")]);
            }
            operand = Operand { start: None, is_concatenated };
        } else {
            operand.start.get_or_insert(span.start_offset as usize);
        }
        previous_end = span.end_offset as usize;
        position = match token {
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
                enclosing.push(std::mem::take(&mut operand));
                Position::Operand
            }
            Token::ParenClose | Token::BracketClose | Token::BraceClose => {
                operand = enclosing.pop().unwrap_or_default();
                Position::Operator
            }
            Token::BlockStart => Position::Statement,
            _ if is_separator => Position::Operand,
            Token::Dot | Token::Pipe | Token::Ident("is" | "not") => Position::Name,
            Token::Minus | Token::Mul | Token::Div | Token::FloorDiv | Token::Mod | Token::Pow => {
                Position::Operand
            }
            _ => Position::Operator,
        };
    }
    insertions.sort_by_key(|(offset, _)| *offset);
    let (mut converted, mut copied) = (String::new(), 0);
    for (offset, text) in insertions {
        converted.extend([&template[copied..offset], text]);
        copied = offset;
    }
    converted.push_str(&template[copied..]);
    Ok(converted)
}

fn separates_operands(token: &Token<'_>, position: Position) -> bool {
    match token {
        Token::Ident("if" | "else" | "and" | "or" | "not" | "in") => position != Position::Name,
        Token::Ident("recursive") | Token::Minus => position == Position::Operator,
        Token::Ident(_) => position == Position::Statement,
        // As prefixes, they unpack arguments.
        Token::Mul | Token::Pow => position == Position::Operand,
        Token::Str(_)
        | Token::String(_)
        | Token::Int(_)
        | Token::Int128(_)
        | Token::Float(_)
        | Token::Div
        | Token::FloorDiv
        | Token::Mod
        | Token::Dot
        | Token::Pipe
        | Token::ParenOpen
        | Token::BracketOpen
        | Token::BraceOpen => false,
        _ => true,
    }
}
