//! Infers column and parameter types from a query's text. Postgres clients ask for them before the query
//! runs, and SQLite knows only the types of table columns.

use super::dialect::kind_of_type;
use super::tokens::{Token, TokenKind};
use crate::value::Kind;

/// Maximum number of parameters per statement, as in the Postgres protocol.
const PARAMETERS_MAX: usize = 65_535;
/// Keywords that end a `SELECT` list.
const CLAUSES: [&str; 8] = [
    "from",
    "where",
    "group",
    "order",
    "limit",
    "union",
    "intersect",
    "except",
];

/// One item of the first `SELECT`'s list.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SelectItem {
    /// The item's last word: its alias, or its column's name.
    pub(crate) name: String,
    /// For a cast without an alias, the column's name: Postgres names `age::text` as `age`.
    pub(crate) cast_column: Option<String>,
    /// The item's type, if the expression determines it.
    pub(crate) kind: Option<Kind>,
}

/// The items of the outermost `SELECT`. A `*` is one item.
pub(crate) fn items(tokens: &[Token]) -> Vec<SelectItem> {
    let mut depth = 0;
    let with_depth = tokens
        .iter()
        .filter(|token| !token.is_space())
        .map(|token| {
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
    items.map(item).collect()
}

fn item(tokens: &[(isize, &Token)]) -> SelectItem {
    let outer = tokens.iter().filter(|(depth, _)| *depth == 0);
    let outer: Vec<&Token> = outer.map(|(_, token)| *token).collect();
    let name = outer.last().filter(|token| token.is_name());
    let expression = outer.split(|token| token.is("as")).next().unwrap_or(&[]);
    let kind = match expression {
        // In `a || b::int`, the cast does not apply to the whole expression.
        [operand @ .., cast, name] if cast.is("::") => {
            let is_operator = |token: &&Token| {
                token.class == TokenKind::Symbol && !token.is_any(&["(", ")", ".", "::"])
            };
            kind_of_type(&name.name()).filter(|_| !operand.iter().any(is_operator))
        }
        [number] if number.text.parse::<i64>().is_ok() => Some(Kind::Integer),
        [function, open, _] if open.is("(") => match function.name().as_str() {
            "count" | "length" | "unixepoch" => Some(Kind::Integer),
            "avg" | "total" | "round" => Some(Kind::Real),
            "cast" => {
                let mut inner = tokens.iter().filter(|(depth, _)| *depth == 1);
                inner.find(|(_, token)| token.is("as"));
                inner
                    .next()
                    .and_then(|(_, name)| kind_of_type(&name.name()))
            }
            _ => None,
        },
        _ => None,
    };
    let cast_column = match outer[..] {
        [.., column, cast, _] if kind.is_some() && column.is_name() && cast.is("::") => {
            Some(column)
        }
        _ => None,
    };
    SelectItem {
        cast_column: cast_column.map(Token::unquoted),
        name: name.map_or_else(|| "?column?".to_owned(), |token| token.unquoted()),
        kind,
    }
}

/// The types of `$1`, `$2` and so on: the type of a following cast, integer after `LIMIT` or `OFFSET`,
/// otherwise text.
pub(crate) fn parameters(tokens: &[Token]) -> Vec<Kind> {
    let tokens: Vec<&Token> = tokens.iter().filter(|token| !token.is_space()).collect();
    let mut kinds = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let number = (token.class == TokenKind::Parameter).then(|| token.text[1..].parse().ok());
        let Some(number @ 1..=PARAMETERS_MAX) = number.flatten() else {
            continue;
        };
        kinds.resize(kinds.len().max(number), Kind::Text);
        let known = match (&tokens[..at], &tokens[at + 1..]) {
            (_, [cast, name, ..]) if cast.is("::") => kind_of_type(&name.name()),
            ([.., before], _) if before.is_any(&["limit", "offset"]) => Some(Kind::Integer),
            _ => None,
        };
        kinds[number - 1] = known.unwrap_or(kinds[number - 1]);
    }
    kinds
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::tokens::tokens;
    use super::*;

    #[test]
    fn item_types_are_inferred_only_when_certain() {
        let text = "WITH a AS (SELECT 1, 2) SELECT count(*) AS n, count(*) || 'x', t.b, \
                    f(a, b)::int AS \"C\", a || b::int, CAST(f(a) AS real) FROM t";
        let items = items(&tokens(text).unwrap());
        let kinds: Vec<_> = items.iter().map(|item| item.kind).collect();
        let (integer, real) = (Some(Kind::Integer), Some(Kind::Real));
        assert_eq!(kinds, [integer, None, None, integer, None, real]);
        let names = [0, 2, 3].map(|at| items[at].name.as_str());
        assert_eq!(names, ["n", "b", "C"]);
    }

    #[test]
    fn types_of_parameters_follow_their_casts() {
        let tokens = tokens("SELECT $2::float8, $1, $2, $99999999999 LIMIT $4").unwrap();
        let expected = [Kind::Text, Kind::Real, Kind::Text, Kind::Integer];
        assert_eq!(parameters(&tokens), expected);
    }
}
