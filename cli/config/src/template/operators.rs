//! Rewrites the operators for which MiniJinja has no hook, keeping the template's line numbers.
//!
//! `a ~ b` becomes `(a)|string ~ (b)|string`, and `a < b` becomes a call of [`COMPARE`].

use std::ops::Range;

use minijinja::Error;
use minijinja::machinery::{Token, parse, tokenize};
use minijinja::syntax::SyntaxConfig;

use super::comparison::COMPARE;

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

/// A token and its role in an expression.
struct Word<'a> {
    token: Token<'a>,
    span: Range<usize>,
    /// Whether it binds at most as tightly as `~`.
    is_separator: bool,
}

/// A run of tokens that may be an operand of the rewritten operator, or a chain of them.
#[derive(Default)]
struct Run {
    start: Option<usize>,
    has_operator: bool,
}

/// Returns an equivalent template that uses the hooks.
///
/// # Errors
///
/// The template has a syntax error.
pub(super) fn rewrite(template: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    // Parentheses could hide an error.
    parse(template, "", syntax.clone())?;
    let template = replace(template, concatenations(&words(template, syntax)?));
    Ok(replace(&template, comparisons(&template, &words(&template, syntax)?)))
}

fn concatenations(words: &[Word<'_>]) -> Vec<(Range<usize>, String)> {
    let (mut operand, mut enclosing) = (Run::default(), Vec::new());
    let (mut previous_end, mut edits) = (0, Vec::new());
    for Word { token, span, is_separator } in words {
        if *is_separator {
            let has_operator = matches!(token, Token::Tilde);
            if let Some(start) = operand.start.filter(|_| operand.has_operator || has_operator) {
                edits.push((start..start, " (".to_owned()));
                edits.push((previous_end..previous_end, ")|string ".to_owned()));
            }
            operand = Run { start: None, has_operator };
        } else {
            operand.start.get_or_insert(span.start);
        }
        previous_end = span.end;
        follow_brackets(token, &mut operand, &mut enclosing);
    }
    edits
}

fn comparisons(template: &str, words: &[Word<'_>]) -> Vec<(Range<usize>, String)> {
    let (mut chain, mut enclosing) = (Run::default(), Vec::new());
    let (mut previous_end, mut is_loop_target, mut edits) = (0, false, Vec::new());
    let mut words = words.iter().peekable();
    while let Some(Word { token, span, is_separator }) = words.next() {
        let operator = match token {
            _ if !is_separator => None,
            Token::Eq | Token::Ne | Token::Lt | Token::Lte | Token::Gt | Token::Gte => {
                Some(&template[span.clone()])
            }
            Token::Ident("in") => (!std::mem::take(&mut is_loop_target)).then_some("in"),
            Token::Ident("not") => {
                words.next_if(|next| matches!(next.token, Token::Ident("in"))).map(|next| {
                    edits.push((next.span.clone(), String::new()));
                    "not in"
                })
            }
            _ => None,
        };
        if let Some(operator) = operator {
            edits.push((span.clone(), format!(", '{operator}', ")));
            chain.has_operator = true;
        } else if !is_separator || matches!(token, Token::Plus | Token::Minus | Token::Tilde) {
            chain.start.get_or_insert(span.start);
        } else {
            if let Run { start: Some(start), has_operator: true } = std::mem::take(&mut chain) {
                edits.push((start..start, format!(" {COMPARE}(")));
                edits.push((previous_end..previous_end, ") ".to_owned()));
            }
            is_loop_target |= matches!(token, Token::Ident("for"));
        }
        previous_end = span.end;
        follow_brackets(token, &mut chain, &mut enclosing);
    }
    edits
}

/// Starts a new run after an opening bracket, and resumes the enclosing one after a closing bracket.
fn follow_brackets(token: &Token<'_>, run: &mut Run, enclosing: &mut Vec<Run>) {
    match token {
        Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => {
            enclosing.push(std::mem::take(run));
        }
        Token::ParenClose | Token::BracketClose | Token::BraceClose => {
            *run = enclosing.pop().unwrap_or_default();
        }
        _ => {}
    }
}

/// Applies replacements that do not overlap.
fn replace(template: &str, mut edits: Vec<(Range<usize>, String)>) -> String {
    edits.sort_by_key(|(span, _)| (span.start, span.end));
    let (mut converted, mut copied) = (String::new(), 0);
    for (span, text) in edits {
        converted.extend([&template[copied..span.start], &text]);
        copied = span.end;
    }
    converted + &template[copied..]
}

fn words<'a>(template: &'a str, syntax: &SyntaxConfig) -> Result<Vec<Word<'a>>, Error> {
    let (mut position, mut words) = (Position::Operand, Vec::new());
    for token in tokenize(template, false, syntax.clone()) {
        let (token, span) = token?;
        let is_separator = separates_operands(&token, position);
        position = match token {
            Token::ParenOpen | Token::BracketOpen | Token::BraceOpen => Position::Operand,
            Token::ParenClose | Token::BracketClose | Token::BraceClose => Position::Operator,
            Token::BlockStart => Position::Statement,
            _ if is_separator => Position::Operand,
            Token::Dot | Token::Pipe | Token::Ident("is" | "not") => Position::Name,
            Token::Minus | Token::Mul | Token::Div | Token::FloorDiv | Token::Mod | Token::Pow => {
                Position::Operand
            }
            _ => Position::Operator,
        };
        let span = span.start_offset as usize..span.end_offset as usize;
        words.push(Word { token, span, is_separator });
    }
    Ok(words)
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
