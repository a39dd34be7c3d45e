//! The column names and the number of parameters of a statement, without parsing it.

use super::tokens::{Token, TokenKind};

/// Maximum number of parameters per statement, as in the Postgres protocol.
const PARAMETERS_MAX: usize = 65_535;
/// Keywords that end a `SELECT` list.
const CLAUSES: [&str; 8] =
    ["from", "where", "group", "order", "limit", "union", "intersect", "except"];

/// The last word of each item of the outermost `SELECT`: its alias, or its column's name.
pub(crate) fn item_names(tokens: &[Token]) -> Vec<String> {
    let mut depth = 0;
    let with_depth = tokens.iter().filter(|token| !token.is_space()).map(|token| {
        let before = depth;
        depth += token.nesting();
        (before.min(depth), token)
    });
    let list: Vec<_> = with_depth
        .skip_while(|(depth, token)| *depth > 0 || !token.is("select"))
        .skip(1)
        .skip_while(|(_, token)| token.is("distinct"))
        .take_while(|(depth, token)| *depth > 0 || !token.is_any(&CLAUSES))
        .collect();
    let items = list.split(|(depth, token)| *depth == 0 && token.is(","));
    let names = items.map(|item| match item.last() {
        Some((_, token)) if token.is_name() => token.unquoted(),
        _ => "?column?".to_owned(),
    });
    names.collect()
}

/// The highest number among `$1`, `$2` and so on.
pub(crate) fn parameter_count(tokens: &[Token]) -> usize {
    let parameters = tokens.iter().filter(|token| token.class == TokenKind::Parameter);
    let numbers = parameters.filter_map(|token| token.text[1..].parse().ok());
    numbers.filter(|number| *number <= PARAMETERS_MAX).max().unwrap_or(0)
}
