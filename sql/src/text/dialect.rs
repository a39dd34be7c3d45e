//! Rewrites Postgres syntax for SQLite: `::` casts, parameters, `ILIKE`, regular expressions,
//! `= ANY (ARRAY[…])` and schema-qualified names. It also allows the keyspace `default` to be named without
//! quotes. Everything else passes through unchanged.

use super::tokens::{Token, TokenKind, join};
use crate::error::SqlError;
use crate::value::{Cell, Kind};

/// Maximum length of the operand of `::`, in tokens. Each cast moves its operand once.
const OPERAND_MAX_TOKENS: usize = 10_000;
/// Maximum size of a statement's parameters as literals. A parameter counts once for each use.
const PARAMETERS_MAX_BYTES: usize = 64 << 20;
/// Keywords that can precede a parenthesis or an operand without being part of the operand.
const KEYWORDS: [&str; 21] = [
    "select", "distinct", "all", "where", "and", "or", "not", "on", "when", "then", "else", "case",
    "by", "having", "limit", "offset", "between", "like", "is", "from", "match",
];
/// Postgres functions and their SQLite equivalents.
const FUNCTIONS: [(&str, &str); 5] = [
    ("array_agg", "json_group_array"),
    ("json_agg", "json_group_array"),
    ("json_build_object", "json_object"),
    ("bool_and", "min"),
    ("bool_or", "max"),
];

/// Rewrites a statement for SQLite. Parameters are inlined as literals so that the planner sees them.
///
/// # Errors
///
/// A parameter is missing, or a cast names an unknown type.
pub(crate) fn rewrite(tokens: &[Token], parameters: &[Cell]) -> Result<String, SqlError> {
    let mut rewriter = Rewriter {
        rest: tokens,
        out: Vec::with_capacity(tokens.len()),
        arrays: Vec::new(),
    };
    let mut parameters_bytes = 0;
    while let Some((token, rest)) = rewriter.rest.split_first() {
        rewriter.rest = rest;
        match token.class {
            TokenKind::Parameter => {
                let literal = parameter(token, parameters)?;
                parameters_bytes += literal.len();
                if parameters_bytes > PARAMETERS_MAX_BYTES {
                    return Err(SqlError::Invalid(format!(
                        "the parameters exceed {PARAMETERS_MAX_BYTES} bytes, counting each use"
                    )));
                }
                rewriter.put(TokenKind::Literal, literal);
            }
            TokenKind::Literal if token.text.starts_with(['e', 'E']) => {
                rewriter.put(TokenKind::Literal, Cell::Text(unescaped(token)?).literal());
            }
            TokenKind::Word => rewriter.word(token),
            TokenKind::Symbol => rewriter.symbol(token)?,
            TokenKind::Name if token.name() == "public" && rewriter.take(&["."]) => {}
            TokenKind::Space | TokenKind::Name | TokenKind::Literal => {
                rewriter.out.push(token.clone())
            }
        }
    }
    Ok(join(&rewriter.out))
}

/// The column type for a Postgres type, given the first word of its name.
pub(crate) fn kind_of_type(name: &str) -> Option<Kind> {
    Some(match name {
        "bool" | "boolean" => Kind::Boolean,
        "int" | "int2" | "int4" | "int8" | "integer" | "smallint" | "bigint" | "oid" => {
            Kind::Integer
        }
        "real" | "float" | "float4" | "float8" | "double" | "numeric" | "decimal" => Kind::Real,
        "text" | "varchar" | "char" | "character" | "bpchar" | "name" | "uuid" => Kind::Text,
        "bytea" | "blob" => Kind::Blob,
        "json" | "jsonb" => Kind::Json,
        _ => return None,
    })
}

struct Rewriter<'a> {
    rest: &'a [Token],
    out: Vec<Token>,
    /// For each open `[`: whether it belongs to an `ARRAY` after `ANY` or `ALL`, whose brackets are dropped.
    arrays: Vec<bool>,
}

impl<'a> Rewriter<'a> {
    fn put(&mut self, class: TokenKind, text: impl Into<String>) {
        self.out.push(Token::new(class, text));
    }

    /// Consumes the next token that is not whitespace or a comment.
    fn next(&mut self) -> Option<&'a Token> {
        let at = self.rest.iter().position(|token| !token.is_space())?;
        let token = &self.rest[at];
        self.rest = &self.rest[at + 1..];
        Some(token)
    }

    /// Consumes these words or symbols if they all come next, in order.
    fn take(&mut self, texts: &[&str]) -> bool {
        let before = self.rest;
        let all = texts
            .iter()
            .all(|text| self.next().is_some_and(|token| token.is(text)));
        if !all {
            self.rest = before;
        }
        all
    }

    fn peek_is(&self, text: &str) -> bool {
        let mut ahead = self.rest.iter().filter(|token| !token.is_space());
        ahead.next().is_some_and(|token| token.is(text))
    }

    fn word(&mut self, token: &Token) {
        let word = token.name();
        let renamed = FUNCTIONS.iter().find(|(name, _)| *name == word);
        match (word.as_str(), renamed) {
            ("public" | "pg_catalog", _) if self.take(&["."]) => {}
            ("collate", _) if self.take(&["pg_catalog", ".", "default"]) => {}
            ("operator", _) if self.take(&["(", "pg_catalog", ".", "~", ")"]) => {
                self.put(TokenKind::Symbol, "REGEXP");
            }
            ("default", _) => self.put(TokenKind::Name, "\"default\""),
            // SQLite evaluates `MATCH` by calling the function `match`.
            ("ilike", _) => self.put(TokenKind::Word, "MATCH"),
            ("current_user" | "session_user" | "current_schema", _) if !self.peek_is("(") => {
                self.put(TokenKind::Literal, format!("{word}()"));
            }
            (_, Some((_, name))) if self.peek_is("(") => self.put(TokenKind::Word, *name),
            _ => self.out.push(token.clone()),
        }
    }

    fn symbol(&mut self, token: &Token) -> Result<(), SqlError> {
        match token.text.as_str() {
            "::" => return self.cast(),
            // Without a left operand, `~` is SQLite's bitwise complement.
            "~" if self.operand_start().is_some() => self.put(TokenKind::Symbol, " REGEXP "),
            "!~" => self.put(TokenKind::Symbol, " NOT REGEXP "),
            "~*" => self.put(TokenKind::Symbol, " REGEXP '(?i)' || "),
            "!~*" => self.put(TokenKind::Symbol, " NOT REGEXP '(?i)' || "),
            "=" if self.take(&["any", "(", "array", "["]) => self.list(" IN "),
            "<>" | "!=" if self.take(&["all", "(", "array", "["]) => self.list(" NOT IN "),
            "]" if self.arrays.pop() == Some(true) => {}
            text => {
                if text == "[" {
                    self.arrays.push(false);
                }
                self.out.push(token.clone());
            }
        }
        Ok(())
    }

    fn list(&mut self, operator: &str) {
        self.put(TokenKind::Symbol, operator);
        self.put(TokenKind::Symbol, "(");
        self.arrays.push(true);
    }

    fn cast(&mut self) -> Result<(), SqlError> {
        let start = self.operand_start();
        self.take(&["pg_catalog", "."]);
        let (Some(start), Some(name)) = (start, self.next().map(Token::name)) else {
            return Err(SqlError::Invalid("near \"::\": syntax error".to_owned()));
        };
        let _ = self.take(&["precision"]) || self.take(&["varying"]);
        let (function, end) = match kind_of_type(&name) {
            Some(Kind::Boolean) => ("to_boolean", String::new()),
            Some(Kind::Blob) => ("to_bytea", String::new()),
            Some(Kind::Json) => ("json", String::new()),
            Some(kind) => ("CAST", format!(" AS {}", kind.declaration())),
            None if name == "regclass" => ("to_regclass", String::new()),
            None if name.starts_with("reg") => return Ok(()),
            None => {
                let hint = "use text, bigint, double precision, boolean, bytea or json; \
                            times are text or numbers, for date() and strftime()";
                return Err(SqlError::unsupported(format!("the type {name}"), hint));
            }
        };
        let begin = [
            Token::new(TokenKind::Word, format!(" {function}")),
            Token::new(TokenKind::Symbol, "("),
        ];
        self.out.splice(start..start, begin);
        self.put(TokenKind::Space, end);
        self.put(TokenKind::Symbol, ")");
        Ok(())
    }

    /// The start of the last operand written, or `None` if the output does not end with an operand.
    fn operand_start(&self) -> Option<usize> {
        let mut back = (self.out.iter().enumerate().rev())
            .take(OPERAND_MAX_TOKENS)
            .filter(|(_, token)| !token.is_space())
            .peekable();
        let is_name = |token: &Token| token.is_name() && !token.is_any(&KEYWORDS);
        let (mut start, last) = back.next()?;
        if last.is_any(&[")", "end"]) {
            let (open, close) = if last.is(")") {
                ("(", ")")
            } else {
                ("case", "end")
            };
            let mut depth = 1;
            while depth > 0 {
                let (at, token) = back.next()?;
                depth += i32::from(token.is(close)) - i32::from(token.is(open));
                start = at;
            }
            let function = back.next_if(|(_, token)| last.is(")") && is_name(token));
            return Some(function.map_or(start, |(at, _)| at));
        }
        if last.class != TokenKind::Literal && !is_name(last) {
            return None;
        }
        while back.next_if(|(_, token)| token.is(".")).is_some() {
            start = back.next()?.0;
        }
        Some(start)
    }
}

fn parameter(token: &Token, parameters: &[Cell]) -> Result<String, SqlError> {
    let number = token.text[1..].parse::<usize>().ok();
    let cell = number.and_then(|number| parameters.get(number.checked_sub(1)?));
    let missing = || SqlError::Invalid(format!("there is no parameter {}", token.text));
    // The spaces keep the literal from merging with adjacent tokens.
    Ok(format!(" {} ", cell.ok_or_else(missing)?.literal()))
}

/// Decodes an escape string such as `E'a\n'`.
fn unescaped(token: &Token) -> Result<String, SqlError> {
    let mut chars = token.text[2..token.text.len() - 1].chars();
    let mut text = String::new();
    while let Some(c) = chars.next() {
        let second = matches!(c, '\\' | '\'').then(|| chars.next()).flatten();
        text.push(match second {
            None => c,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some(other) if other.is_ascii_alphanumeric() => {
                let feature = format!("the escape \\{other}");
                return Err(SqlError::unsupported(feature, "write the character itself"));
            }
            Some(other) => other,
        });
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::super::tokens::tokens;
    use super::*;

    fn check(text: &str, expected: &str) {
        let parameters = [Cell::Integer(-1), "it's".into()];
        let rewritten = match rewrite(&tokens(text).unwrap(), &parameters) {
            Ok(text) => text.split_whitespace().collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        };
        assert_eq!(rewritten, expected);
    }

    #[test]
    fn cast_applies_to_the_preceding_operand() {
        check("1 + t.a::int", "1 + CAST(t.a AS INTEGER)");
        check("f(a, (b))::pg_catalog.text", "CAST(f(a, (b)) AS TEXT)");
        check("select (a)::double precision", "select CAST((a) AS REAL)");
        check("1.5e-3::text::bool", "to_boolean( CAST(1.5e-3 AS TEXT))");
        check(
            "1+case a when 1 then 2 end::text",
            "1+ CAST(case a when 1 then 2 end AS TEXT)",
        );
        check("a::interval", "the type interval is not supported");
        check("::int", "near \"::\": syntax error");
    }

    #[test]
    fn parameters_become_literals() {
        check("2 -$1, $2", "2 - (-1) , 'it''s'");
        check("$3", "there is no parameter $3");
        check("$0", "there is no parameter $0");
    }

    #[test]
    fn a_parameter_counts_against_the_limit_for_each_use() {
        let parameters = [Cell::Text("x".repeat(1 << 20))];
        let uses = |count| rewrite(&tokens(&"$1,".repeat(count)).unwrap(), &parameters).map(drop);
        uses(63).unwrap();
        assert!(
            uses(64)
                .unwrap_err()
                .to_string()
                .contains("parameters exceed")
        );
    }

    #[test]
    fn operators_and_names_of_postgres_are_translated() {
        check(
            "a ~ 'x' and ~b and c !~ 'y'",
            "a REGEXP 'x' and ~b and c NOT REGEXP 'y'",
        );
        check("a = ANY (ARRAY['r', 'p'])", "a IN ('r', 'p')");
        check("from public.default", "from \"default\"");
        check(r"E'a\\b\'''c'", r"'a\b''''c'");
    }

    #[test]
    fn strings_names_and_comments_are_unchanged() {
        let text = "'a::b $1' \"default\" /* ~ */ x'00' [b] -- ilike";
        check(text, text);
    }
}
